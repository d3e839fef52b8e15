//! What several commands ask of the cluster's state.

use roost_base::types::ShardId;
use roost_proto::storage::{ClusterState, Member, NodeState, ReplicaPlacement};

use crate::placement::{keeps_majority, voters};

/// The node with this id.
pub(super) fn member<'c>(cluster: &'c mut ClusterState, id: &str) -> Option<&'c mut Member> {
    cluster.nodes.iter_mut().find(|member| has_id(member, id))
}

/// Whether a node's disk counts as lost.
pub(super) fn is_lost(cluster: &ClusterState, id: &str) -> bool {
    let mut lost = cluster.nodes.iter();
    lost.any(|member| member.state() == NodeState::Lost && has_id(member, id))
}

fn has_id(member: &Member, id: &str) -> bool {
    member.record.as_ref().is_some_and(|node| node.id == id)
}

/// Puts a new replica in the place of an old one, or adds it.
pub(super) fn put(replicas: &mut Vec<ReplicaPlacement>, from: u64, new: ReplicaPlacement) {
    match replicas.iter_mut().find(|old| old.replica == from) {
        Some(old) => *old = new,
        None => replicas.push(new),
    }
}

/// The first shard that would have no majority of voters any more if this node was lost as well.
///
/// While a shard has a move, its voters may be those from before or from after it, so both need a majority. A replica that is
/// replaced on its own node is damaged, and does not count.
pub(super) fn left_without_majority(cluster: &ClusterState, node: &str) -> Option<ShardId> {
    let loses = |replicas: &[ReplicaPlacement], damaged: u64| {
        let is_gone = |known: &ReplicaPlacement| {
            known.node == node || known.replica == damaged || is_lost(cluster, &known.node)
        };
        let mut voters = voters(replicas).iter();
        voters.any(|known| known.node == node) && !keeps_majority(replicas, is_gone)
    };
    let mut shards = cluster.placement.iter();
    let found = shards.find(|shard| {
        let mut moves = cluster.moves.iter();
        let Some(order) = moves.find(|known| known.shard == shard.shard) else {
            return loses(&shard.replicas, 0);
        };
        let mut placed = shard.replicas.iter();
        let is_damaged = placed.any(|old| old.replica == order.from && old.node == order.node);
        let mut later = shard.replicas.clone();
        let (replica, node) = (order.to, order.node.clone());
        put(&mut later, order.from, ReplicaPlacement { replica, node });
        loses(&shard.replicas, if is_damaged { order.from } else { 0 }) || loses(&later, 0)
    });
    found.map(|shard| ShardId(shard.shard))
}
