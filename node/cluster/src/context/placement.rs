//! The cluster's nodes and their shards, according to the last known state of the meta shard. Each
//! update replaces the entire placement.

use std::collections::{BTreeMap, BTreeSet};

use roost_base::auth::{AdminToken, ClusterSecret};
use roost_base::ids::{InvalidId, NodeId, ReplicaId, ShardId};
use roost_proto::storage::{ClusterState, Move, NodeRecord, NodeState, Recovery};
use roost_proto::v1::RestoreInfo;

/// The cluster's nodes and their shards. The placement is only a routing hint; each shard's
/// committed membership is authoritative.
#[derive(Debug, Clone, Default)]
pub struct Placement {
    /// Increases with every change. 0 until the meta shard has recorded the bootstrap plan.
    pub epoch: u64,
    /// The id of this cluster.
    pub cluster_id: String,
    /// Number of user shards.
    pub shards: u32,
    /// Shards split one at a time while `shards` is below this number.
    pub target_shards: u32,
    /// Target number of replicas per shard, once there are enough nodes.
    pub replication_factor: u32,
    /// SHA-256 of the admin token.
    pub admin_token_hash: Vec<u8>,
    /// The admin token, if it has been rotated.
    pub admin_token: Option<AdminToken>,
    /// The secret used to compute PINs and keyed hashes.
    pub secret: ClusterSecret,
    /// Whether rebalancing is paused, so that new replica moves are not started.
    pub moves_paused: bool,
    /// Shards that were recovered from a single replica after losing their majority.
    pub recoveries: Vec<Recovery>,
    /// The active feature level, which determines the formats that the cluster uses.
    pub active_level: u32,
    /// Time, on the meta shard's clock, since which all nodes have supported a higher feature level
    /// than the active one. 0 if at least one node does not.
    pub upgraded_ms: u64,
    /// Time of the latest complete backup, in milliseconds since the Unix epoch; 0 if there is
    /// none.
    pub backup_ms: u64,
    /// The most recent restores from a backup, oldest first.
    pub restores: Vec<RestoreInfo>,
    replicas: BTreeMap<ShardId, Vec<(ReplicaId, NodeId)>>,
    /// Shards whose replicas may have moved since this state was written.
    outdated_shards: BTreeSet<ShardId>,
    /// Shards that have split from their parent and have not had a leader yet.
    new_shards: BTreeSet<ShardId>,
    nodes: BTreeMap<NodeId, NodeRecord>,
    node_states: BTreeMap<NodeId, NodeState>,
    /// The nodes that have left, oldest first, with their names.
    retired_nodes: Vec<(NodeId, String)>,
    moves: Vec<Move>,
}

impl Placement {
    /// Builds the placement from the meta shard's row.
    ///
    /// # Errors
    /// [`InvalidId::Node`] if the row contains an invalid node id, which means that it was not
    /// written by Roost.
    pub fn from_state(state: &ClusterState) -> Result<Self, InvalidId> {
        let outdated_shards = state.placement.iter().filter(|shard| shard.is_outdated);
        let new_shards = state.placement.iter().filter(|shard| shard.is_new);
        let mut replicas = BTreeMap::new();
        for shard in &state.placement {
            let shard_replicas = shard
                .replicas
                .iter()
                .map(|replica| Ok((ReplicaId(replica.replica), NodeId::parse(&replica.node)?)))
                .collect::<Result<Vec<_>, InvalidId>>()?;
            replicas.insert(ShardId(shard.shard), shard_replicas);
        }
        let mut nodes = BTreeMap::new();
        let mut node_states = BTreeMap::new();
        for member in &state.nodes {
            let record = member.record.clone().unwrap_or_default();
            let id = NodeId::parse(&record.id)?;
            nodes.insert(id, record);
            node_states.insert(id, member.state());
        }
        let retired_nodes = state.retired_nodes.iter();
        let retired_nodes = retired_nodes.map(|it| Ok((NodeId::parse(&it.id)?, it.name.clone())));
        Ok(Self {
            epoch: state.epoch,
            cluster_id: state.cluster_id.clone(),
            shards: state.shards,
            target_shards: state.target_shards,
            new_shards: new_shards.map(|shard| ShardId(shard.shard)).collect(),
            replication_factor: state.replication_factor,
            admin_token_hash: state.admin_token_hash.to_vec(),
            secret: ClusterSecret::new(&state.secret),
            moves_paused: state.moves_paused,
            recoveries: state.recoveries.clone(),
            admin_token: AdminToken::parse(&state.admin_token).ok(),
            active_level: state.active_level,
            upgraded_ms: state.all_upgraded_since_ms,
            backup_ms: state.backup_ms,
            restores: state.restores.clone(),
            replicas,
            outdated_shards: outdated_shards.map(|shard| ShardId(shard.shard)).collect(),
            nodes,
            node_states,
            retired_nodes: retired_nodes.collect::<Result<_, InvalidId>>()?,
            moves: state.moves.clone(),
        })
    }

    /// Returns a shard's replicas, preferred leader first.
    #[must_use]
    pub fn replicas(&self, shard: ShardId) -> &[(ReplicaId, NodeId)] {
        self.replicas.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// Returns the nodes that host a shard. A child that is not in the placement yet is on the
    /// nodes of its parent.
    pub fn hosts(&self, shard: ShardId) -> impl ExactSizeIterator<Item = NodeId> + Clone {
        let replicas = self.replicas(shard.or_ancestor(self.shards));
        replicas.iter().map(|(_, node)| *node)
    }

    /// Whether a shard has not had a leader since it split from its parent, or is not in the
    /// placement yet.
    #[must_use]
    pub fn is_new(&self, shard: ShardId) -> bool {
        !self.replicas.contains_key(&shard) || self.new_shards.contains(&shard)
    }

    /// Returns all nodes.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, NodeRecord> {
        &self.nodes
    }

    /// Returns the highest supported feature level of each node that is not lost.
    pub fn feature_levels(&self) -> impl Iterator<Item = u32> + '_ {
        let live_nodes = self.nodes.iter().filter(|(id, _)| !self.has_left(**id));
        live_nodes.map(|(_, node)| node.feature_level_max)
    }

    /// Whether `media.bucket` is the same on all nodes that are not lost.
    #[must_use]
    pub fn agrees_on_bucket(&self) -> bool {
        let live_nodes = self.nodes.iter().filter(|(id, _)| !self.has_left(**id));
        live_nodes
            .map(|(_, node)| &node.bucket)
            .collect::<BTreeSet<_>>()
            .len()
            <= 1
    }

    /// Returns a node's state, or `None` if it is not in the cluster.
    #[must_use]
    pub fn node_state(&self, node: NodeId) -> Option<NodeState> {
        self.node_states.get(&node).copied()
    }

    /// Whether a node was removed from the cluster or its disk is considered lost. In either case,
    /// the node is never readmitted.
    #[must_use]
    pub fn has_left(&self, node: NodeId) -> bool {
        self.retired_nodes.iter().any(|(id, _)| *id == node)
            || self.node_state(node) == Some(NodeState::Lost)
    }

    /// Returns the last node with this name or id that has left the cluster.
    #[must_use]
    pub fn retired_node(&self, name: &str) -> Option<NodeId> {
        let mut nodes = self.retired_nodes.iter();
        let node = nodes.rfind(|(id, other)| other == name || id.to_string() == name);
        node.map(|(id, _)| *id)
    }

    /// Returns the moves in progress, at most one per shard.
    #[must_use]
    pub fn moves(&self) -> &[Move] {
        &self.moves
    }

    /// Returns a shard's move in progress, if any.
    #[must_use]
    pub fn move_of(&self, shard: ShardId) -> Option<&Move> {
        self.moves
            .iter()
            .find(|pending_move| pending_move.shard == shard.0)
    }

    /// Whether the cluster needs or may need this replica, because the shard is placed on it or is
    /// moving to it.
    #[must_use]
    pub fn needs_replica(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.assigned_replicas(shard).any(|id| id == replica)
            || self.must_report_replicas(shard, replica)
            || self.is_new(shard)
    }

    /// Whether the shard's leader must report the shard's replicas to the meta shard, either
    /// because the meta shard was recovered or because this replica is the successor of an assigned
    /// replica.
    #[must_use]
    pub fn must_report_replicas(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.outdated_shards.contains(&shard)
            || self
                .assigned_replicas(shard)
                .any(|id| replica.is_successor_of(id))
    }

    /// Returns the shard's replicas according to the placement, plus the target of its move, if
    /// any.
    fn assigned_replicas(&self, shard: ShardId) -> impl Iterator<Item = ReplicaId> {
        let target = self
            .move_of(shard)
            .map(|pending_move| ReplicaId(pending_move.to));
        let placed_replicas = self.replicas(shard).iter().map(|(id, _)| *id);
        placed_replicas.chain(target)
    }

    /// Whether a replica is the target of a move to another node. Until the move completes, the
    /// shard is fully replicated without it.
    #[must_use]
    pub fn is_incoming_replica(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.move_of(shard).is_some_and(|pending_move| {
            let mut placed_replicas = self.replicas(shard).iter();
            let on_same_node = placed_replicas.any(|(id, node)| {
                id.0 == pending_move.from && node.to_string() == pending_move.node
            });
            pending_move.to == replica.0 && !on_same_node
        })
    }

    /// Returns all shards, with the meta shard last.
    pub fn all_shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.replicas.keys().copied()
    }

    /// Returns the user shards.
    pub fn user_shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shards).map(ShardId)
    }
}

#[cfg(test)]
mod tests {
    use roost_proto::storage::NodeRecord;
    use roost_state::placement;

    use super::*;
    use crate::testing::{SHARD, node};

    #[test]
    fn outdated_shard_keeps_unknown_replicas() {
        let nodes = vec![NodeRecord {
            id: node(1).to_string(),
            ..NodeRecord::default()
        }];
        let plan = placement::plan("test".to_owned(), nodes, 1, 1, bytes::Bytes::new());
        let mut state = placement::initial_state(&plan.expect("the plan should be valid"));
        for is_outdated in [false, true] {
            state.placement[0].is_outdated = is_outdated;
            let placement = Placement::from_state(&state).expect("the state should be valid");
            assert_eq!(placement.needs_replica(SHARD, ReplicaId(99)), is_outdated);
        }
    }
}
