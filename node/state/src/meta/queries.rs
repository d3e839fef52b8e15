//! Cluster state queries shared by several commands.

use roost_base::ids::ShardId;
use roost_proto::storage::{ClusterState, Member, NodeState, ReplicaPlacement};

use crate::placement::{keeps_majority, voters};

/// Returns the node with the given id.
pub(super) fn member_mut<'c>(cluster: &'c mut ClusterState, id: &str) -> Option<&'c mut Member> {
    cluster.nodes.iter_mut().find(|member| has_id(member, id))
}

/// Whether the node's disk is marked as lost.
pub(super) fn is_lost(cluster: &ClusterState, id: &str) -> bool {
    let mut members = cluster.nodes.iter();
    members.any(|member| member.state() == NodeState::Lost && has_id(member, id))
}

fn has_id(member: &Member, id: &str) -> bool {
    member.record.as_ref().is_some_and(|node| node.id == id)
}

/// Replaces replica `from` with `new`, or appends `new` if `from` is not in the list.
pub(super) fn replace_or_add(
    replicas: &mut Vec<ReplicaPlacement>,
    from: u64,
    new: ReplicaPlacement,
) {
    match replicas.iter_mut().find(|old| old.replica == from) {
        Some(old) => *old = new,
        None => replicas.push(new),
    }
}

/// Returns the first shard that would lose its majority of voters if this node were also lost.
///
/// During a move, either the old or the new set of voters may be in effect, so both sets need a
/// majority. A replica that is being replaced in place is corrupt and does not count.
pub(super) fn shard_losing_majority(cluster: &ClusterState, node: &str) -> Option<ShardId> {
    let loses_majority = |replicas: &[ReplicaPlacement], corrupt_id: u64| {
        let is_unavailable = |candidate: &ReplicaPlacement| {
            candidate.node == node
                || candidate.replica == corrupt_id
                || is_lost(cluster, &candidate.node)
        };
        let mut voters = voters(replicas).iter();
        voters.any(|candidate| candidate.node == node) && !keeps_majority(replicas, is_unavailable)
    };
    let mut shards = cluster.placement.iter();
    let affected_shard = shards.find(|shard| {
        let mut moves = cluster.moves.iter();
        let Some(active_move) = moves.find(|candidate| candidate.shard == shard.shard) else {
            return loses_majority(&shard.replicas, 0);
        };
        let mut current_replicas = shard.replicas.iter();
        let is_corrupt = current_replicas
            .any(|old| old.replica == active_move.from && old.node == active_move.node);
        let mut after_move = shard.replicas.clone();
        let replica = active_move.to;
        let node = active_move.node.clone();
        replace_or_add(
            &mut after_move,
            active_move.from,
            ReplicaPlacement { replica, node },
        );
        loses_majority(
            &shard.replicas,
            if is_corrupt { active_move.from } else { 0 },
        ) || loses_majority(&after_move, 0)
    });
    affected_shard.map(|shard| ShardId(shard.shard))
}

/// Whether a node has left the cluster.
pub(super) fn is_retired(cluster: &ClusterState, node: &str) -> bool {
    cluster.retired_nodes.iter().any(|it| it.id == node)
}
