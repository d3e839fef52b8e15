//! Cluster membership: nodes join, update their records, change state, and leave.

use roost_base::ids::NodeId;
use roost_proto::storage::{
    ClusterState, JoinNode, Member, NodeRecord, NodeState, Outcome, RetireNode, RetiredNode,
    SetNodeState, UpdateNode,
};
use roost_proto::v1::Code;

use super::feature_levels;
use super::queries::{is_lost, is_retired, member_mut, shard_losing_majority};
use crate::shard::{done, rejected};

/// Error message for any command that would reuse a lost disk.
const DISK_LOST: &str = "this node's disk is marked as lost and cannot be reused";

/// Adds a node. If the node has already joined, only updates its record.
pub(super) fn join(cluster: &mut ClusterState, join: &JoinNode) -> Outcome {
    let Some(node) = &join.node else {
        return rejected(Code::Invalid, "missing node record");
    };
    if NodeId::parse(&node.id).is_err() {
        return rejected(Code::Invalid, "invalid node id");
    }
    if is_retired(cluster, &node.id) {
        return rejected(
            Code::Forbidden,
            "this node has left the cluster, and its id cannot be reused",
        );
    }
    if is_lost(cluster, &node.id) {
        return rejected(Code::Forbidden, DISK_LOST);
    }
    if let Some(conflict) = find_conflict(cluster, node) {
        return rejected(Code::AlreadyExists, conflict);
    }
    if member_mut(cluster, &node.id).is_some() {
        return put_record(cluster, node);
    }
    if let Err(rejection) = feature_levels::check_supported(cluster, node) {
        return rejection;
    }
    cluster.nodes.push(Member {
        record: Some(node.clone()),
        state: NodeState::Serving.into(),
    });
    feature_levels::reset_delay_if_lagging(cluster);
    cluster.epoch += 1;
    done()
}

/// Returns an error message if the node's name or peer address is in use by another node that is
/// not lost.
fn find_conflict(cluster: &ClusterState, node: &NodeRecord) -> Option<&'static str> {
    let members = cluster.nodes.iter();
    let live_members = members.filter(|other| other.state() != NodeState::Lost);
    let records = live_members.filter_map(|other| other.record.as_ref());
    let others: Vec<_> = records.filter(|other| other.id != node.id).collect();
    if others.iter().any(|other| other.name == node.name) {
        return Some("another node of the cluster has this name");
    }
    let is_taken = others
        .iter()
        .any(|other| other.peer_address == node.peer_address);
    is_taken.then_some("peer address is already in use by another node")
}

/// Stores a node's self-reported record. If the node is not a member because the meta shard was
/// recovered from an older copy, the node rejoins.
pub(super) fn update(cluster: &mut ClusterState, update: &UpdateNode) -> Outcome {
    match &update.node {
        Some(node) if member_mut(cluster, &node.id).is_some() => put_record(cluster, node),
        node => join(cluster, &JoinNode { node: node.clone() }),
    }
}

fn put_record(cluster: &mut ClusterState, node: &NodeRecord) -> Outcome {
    if let Err(rejection) = feature_levels::check_supported(cluster, node) {
        return rejection;
    }
    let Some(member) = member_mut(cluster, &node.id) else {
        return unknown_node();
    };
    if member.record.as_ref() != Some(node) {
        member.record = Some(node.clone());
        feature_levels::reset_delay_if_lagging(cluster);
        cluster.epoch += 1;
    }
    done()
}

/// Changes a node's state. *Lost* is final: the node's replicas are rebuilt from other nodes, after
/// which its disk may be missing messages and votes. Marking a node as lost is rejected if any
/// shard would be unable to rebuild its replica, unless the command accepts the loss.
pub(super) fn set_state(cluster: &mut ClusterState, set: &SetNodeState) -> Outcome {
    let state = set.state();
    if state == NodeState::Unspecified {
        return rejected(Code::Invalid, "missing node state");
    }
    let Some(old_state) = member_mut(cluster, &set.node).map(|member| member.state()) else {
        return unknown_node();
    };
    if old_state == state {
        return done();
    }
    if old_state == NodeState::Lost {
        return rejected(Code::Forbidden, DISK_LOST);
    }
    if state == NodeState::Lost
        && !set.allows_quorum_loss
        && let Some(shard) = shard_losing_majority(cluster, &set.node)
    {
        let reason = format!(
            "without this disk, shard {shard} would have no majority of its replicas and become \
             unavailable. Bring back this disk or the other missing ones. If they are permanently \
             lost, see `roost shard recover --help`"
        );
        return rejected(Code::Forbidden, &reason);
    }
    if let Some(member) = member_mut(cluster, &set.node) {
        member.set_state(state);
        cluster.epoch += 1;
    }
    done()
}

/// Permanently removes a leaving or lost node once all its replicas have moved away.
pub(super) fn retire(cluster: &mut ClusterState, retire: &RetireNode) -> Outcome {
    let id = &retire.node;
    if is_retired(cluster, id) {
        return done();
    }
    match member_mut(cluster, id).map(|item| item.state()) {
        None => return unknown_node(),
        Some(NodeState::Leaving | NodeState::Lost) => {}
        Some(_) => return rejected(Code::Forbidden, "the node is neither leaving nor lost"),
    }
    let mut replicas = cluster.placement.iter().flat_map(|shard| &shard.replicas);
    if replicas.any(|replica| replica.node == *id) {
        return rejected(Code::Unavailable, "the node still holds replicas");
    }
    if cluster.moves.iter().any(|item| item.node == *id) {
        return rejected(Code::Unavailable, "a replica is still moving to the node");
    }
    let record = member_mut(cluster, id).and_then(|member| member.record.take());
    cluster.nodes.retain(|member| member.record.is_some());
    cluster.retired_nodes.push(RetiredNode {
        id: id.clone(),
        name: record.unwrap_or_default().name,
    });
    cluster.epoch += 1;
    done()
}

fn unknown_node() -> Outcome {
    rejected(Code::NotFound, "unknown node id")
}
