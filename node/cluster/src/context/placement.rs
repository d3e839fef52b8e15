//! The nodes of the cluster and the shards that they hold, by the last known state of the meta shard. A new state
//! replaces the whole value.

use std::collections::{BTreeMap, BTreeSet};

use roost_base::auth::{AdminToken, ClusterSecret};
use roost_base::types::{InvalidId, NodeId, ReplicaId, ShardId};
use roost_proto::storage::{ClusterState, Move, NodeRecord, NodeState, Recovery};
use roost_proto::v1::RestoreInfo;

/// The nodes of the cluster and the shards that they hold. The placement only says where to look first; the shard's own
/// committed membership is authoritative.
#[derive(Debug, Clone, Default)]
pub struct Placement {
    /// Rises with every change. 0 until the meta shard has recorded the founding plan.
    pub epoch: u64,
    /// The id of this cluster.
    pub cluster_id: String,
    /// Number of user shards.
    pub shards: u32,
    /// The copies that each shard should have, once there are enough nodes.
    pub replication_factor: u32,
    /// SHA-256 of the admin token.
    pub admin_token_hash: Vec<u8>,
    /// The admin token, once it was changed.
    pub admin_token: Option<AdminToken>,
    /// Computes PINs and keyed hashes.
    pub secret: ClusterSecret,
    /// No new move of a replica may start.
    pub moves_paused: bool,
    /// The shards that continued with one replica after the loss of their majority.
    pub recoveries: Vec<Recovery>,
    /// The feature level whose formats the cluster uses.
    pub active_level: u32,
    /// Since when all nodes understand a higher level, in the meta shard's time; 0 if one does not.
    pub upgraded_ms: u64,
    /// When the newest complete backup was made, milliseconds since the Unix epoch; 0 if there is none.
    pub backup_ms: u64,
    /// The newest restorations from a backup, the oldest first.
    pub restores: Vec<RestoreInfo>,
    replicas: BTreeMap<ShardId, Vec<(ReplicaId, NodeId)>>,
    /// Shards whose replicas may have moved since this state was written.
    outdated: BTreeSet<ShardId>,
    nodes: BTreeMap<NodeId, NodeRecord>,
    node_states: BTreeMap<NodeId, NodeState>,
    retired: BTreeSet<NodeId>,
    moves: Vec<Move>,
}

impl Placement {
    /// Reads the placement from the meta shard's row.
    ///
    /// # Errors
    /// [`Invalid::Node`]: the row holds an invalid node id, so another program wrote it.
    pub fn from_state(state: &ClusterState) -> Result<Self, InvalidId> {
        let outdated = state.placement.iter().filter(|shard| shard.is_outdated);
        let mut replicas = BTreeMap::new();
        for shard in &state.placement {
            let shard_replicas = shard
                .replicas
                .iter()
                .map(|replica| Ok((ReplicaId(replica.replica), NodeId::parse(&replica.node)?)))
                .collect::<Result<Vec<_>, InvalidId>>()?;
            replicas.insert(ShardId(shard.shard), shard_replicas);
        }
        let (mut nodes, mut node_states) = (BTreeMap::new(), BTreeMap::new());
        for member in &state.nodes {
            let record = member.record.clone().unwrap_or_default();
            let id = NodeId::parse(&record.id)?;
            nodes.insert(id, record);
            node_states.insert(id, member.state());
        }
        let retired = state.retired.iter().map(|id| NodeId::parse(id));
        Ok(Self {
            epoch: state.epoch,
            cluster_id: state.cluster_id.clone(),
            shards: state.shards,
            replication_factor: state.replication_factor,
            admin_token_hash: state.admin_token_hash.to_vec(),
            secret: ClusterSecret::new(&state.secret),
            moves_paused: state.moves_paused,
            recoveries: state.recoveries.clone(),
            admin_token: AdminToken::parse(&state.admin_token).ok(),
            active_level: state.active_level,
            upgraded_ms: state.upgraded_ms,
            backup_ms: state.backup_ms,
            restores: state.restores.clone(),
            replicas,
            outdated: outdated.map(|shard| ShardId(shard.shard)).collect(),
            nodes,
            node_states,
            retired: retired.collect::<Result<_, InvalidId>>()?,
            moves: state.moves.clone(),
        })
    }

    /// A shard's replicas, the preferred leader first.
    #[must_use]
    pub fn replicas(&self, shard: ShardId) -> &[(ReplicaId, NodeId)] {
        self.replicas.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// All nodes.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, NodeRecord> {
        &self.nodes
    }

    /// The newest feature level of each node that is not lost.
    pub fn feature_levels(&self) -> impl Iterator<Item = u32> + '_ {
        let live = self.nodes.iter().filter(|(id, _)| !self.has_left(**id));
        live.map(|(_, node)| node.feature_level)
    }

    /// What a node is used for. `None` if it does not belong to the cluster.
    #[must_use]
    pub fn node_state(&self, node: NodeId) -> Option<NodeState> {
        self.node_states.get(&node).copied()
    }

    /// Whether a node once belonged to the cluster and was removed, or its disk counts as lost. It is never admitted again.
    #[must_use]
    pub fn has_left(&self, node: NodeId) -> bool {
        self.retired.contains(&node) || self.node_state(node) == Some(NodeState::Lost)
    }

    /// The moves under way, at most one for each shard.
    #[must_use]
    pub fn moves(&self) -> &[Move] {
        &self.moves
    }

    /// The move of a shard, if there is one.
    #[must_use]
    pub fn move_of(&self, shard: ShardId) -> Option<&Move> {
        self.moves
            .iter()
            .find(|pending_move| pending_move.shard == shard.0)
    }

    /// Whether the cluster has, or may have, a use for this replica: the shard is placed on it, or moves to it.
    #[must_use]
    pub fn needs_replica(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.assigned_replicas(shard).any(|id| id == replica)
            || self.must_report_replicas(shard, replica)
    }

    /// Whether the shard's leader must tell the meta shard which replicas the shard has: because the meta shard was recovered, or
    /// because this replica continues the shard in place of one that the cluster uses.
    #[must_use]
    pub fn must_report_replicas(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.outdated.contains(&shard)
            || self
                .assigned_replicas(shard)
                .any(|id| replica.is_successor_of(id))
    }

    /// The replicas on which the shard is placed, and the one to which it moves.
    fn assigned_replicas(&self, shard: ShardId) -> impl Iterator<Item = ReplicaId> {
        let target = self
            .move_of(shard)
            .map(|pending_move| ReplicaId(pending_move.to));
        let placed = self.replicas(shard).iter().map(|(id, _)| *id);
        placed.chain(target)
    }

    /// Whether a replica is on its way to another node. Until it has arrived, the shard has all its copies without it.
    #[must_use]
    pub fn is_arriving(&self, shard: ShardId, replica: ReplicaId) -> bool {
        self.move_of(shard).is_some_and(|pending_move| {
            let mut placed = self.replicas(shard).iter();
            let on_same_node = placed.any(|(id, node)| {
                id.0 == pending_move.from && node.to_string() == pending_move.node
            });
            pending_move.to == replica.0 && !on_same_node
        })
    }

    /// Every shard, the meta shard last.
    pub fn all_shards(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.replicas.keys().copied()
    }

    /// The user shards.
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
        let mut state = placement::initial_state(&plan.expect("a plan"));
        for is_outdated in [false, true] {
            state.placement[0].is_outdated = is_outdated;
            let placement = Placement::from_state(&state).expect("a valid state");
            assert_eq!(placement.needs_replica(SHARD, ReplicaId(99)), is_outdated);
        }
    }
}
