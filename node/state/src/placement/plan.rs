//! The bootstrap plan: every decision made at cluster creation, in a single value that each
//! bootstrap node stores.

use std::collections::BTreeSet;

use bytes::Bytes;
use roost_base::ids::{NodeId, ShardId};
use roost_proto::storage::{BootstrapPlan, ClusterState, Member, NodeRecord, NodeState};

use super::planner::{Node, initial_placement};

/// Reason why a cluster cannot be created with the given settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The shard count is zero or too high.
    #[error("cluster.shards is {0}: it must be between 1 and 65536")]
    Shards(u32),
    /// The replication factor is zero.
    #[error("cluster.replication_factor is 0: it must be at least 1")]
    ReplicationFactor,
    /// The node list is empty or contains duplicates.
    #[error("a cluster requires at least one node, and each node must be listed only once")]
    Nodes,
    /// A node record has an invalid id.
    #[error("a bootstrap node reported an invalid node id")]
    NodeId,
}

/// Builds the plan for a new cluster. The same arguments produce the same bytes on every node,
/// regardless of the order of `nodes`.
///
/// # Errors
/// Returns a [`PlanError`] that identifies the invalid setting.
pub fn plan(
    cluster_id: String,
    mut nodes: Vec<NodeRecord>,
    shards: u32,
    replication_factor: u32,
    admin_token_hash: Bytes,
) -> Result<BootstrapPlan, PlanError> {
    if !(1..=ShardId::COUNT_MAX).contains(&shards) {
        return Err(PlanError::Shards(shards));
    }
    if replication_factor == 0 {
        return Err(PlanError::ReplicationFactor);
    }
    let ids: Result<BTreeSet<NodeId>, _> = nodes.iter().map(|n| NodeId::parse(&n.id)).collect();
    let ids = ids.map_err(|_| PlanError::NodeId)?;
    if ids.is_empty() || ids.len() != nodes.len() {
        return Err(PlanError::Nodes);
    }
    nodes.sort_by(|a, b| a.id.cmp(&b.id));
    let zones = nodes.iter().map(|node| node.zone.clone());
    let planner_nodes: Vec<Node> = ids
        .into_iter()
        .zip(zones)
        .map(|(id, zone)| Node::new(id, zone))
        .collect();
    let placement = initial_placement(&planner_nodes, shards, replication_factor);
    let replicas = placement.iter().flat_map(|shard| &shard.replicas);
    let last_replica = replicas.map(|replica| replica.replica).max();
    let levels = nodes.iter().map(|node| node.feature_level_max);
    Ok(BootstrapPlan {
        active_level: levels.min().unwrap_or_default(),
        restores: Vec::new(),
        restore_digest: Bytes::new(),
        cluster_id,
        shards,
        replication_factor,
        nodes,
        next_replica: last_replica.unwrap_or(0) + 1,
        placement,
        admin_token_hash,
        secret: Bytes::new(),
    })
}

/// Returns the state of a cluster newly created from `plan`. Its epoch is 0 because the meta shard
/// has not recorded it yet.
#[must_use]
pub fn initial_state(plan: &BootstrapPlan) -> ClusterState {
    let member = |node: &NodeRecord| Member {
        record: Some(node.clone()),
        state: NodeState::Serving.into(),
    };
    ClusterState {
        cluster_id: plan.cluster_id.clone(),
        epoch: 0,
        shards: plan.shards,
        replication_factor: plan.replication_factor,
        admin_token_hash: plan.admin_token_hash.clone(),
        secret: plan.secret.clone(),
        nodes: plan.nodes.iter().map(member).collect(),
        placement: plan.placement.clone(),
        next_replica: plan.next_replica,
        moves: Vec::new(),
        retired_nodes: Vec::new(),
        moves_paused: false,
        recoveries: Vec::new(),
        active_level: plan.active_level,
        all_upgraded_since_ms: 0,
        backup_ms: plan.restores.last().map_or(0, |last| last.backup_ms),
        restores: plan.restores.clone(),
        admin_token: String::new(),
        target_shards: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(seed: u8) -> NodeRecord {
        NodeRecord {
            id: NodeId::from_random([seed; 16]).to_string(),
            ..NodeRecord::default()
        }
    }

    fn make_plan(
        nodes: Vec<NodeRecord>,
        shards: u32,
        factor: u32,
    ) -> Result<BootstrapPlan, PlanError> {
        plan("c".to_owned(), nodes, shards, factor, Bytes::new())
    }

    #[test]
    fn plan_is_independent_of_node_order() {
        let plan = make_plan(vec![record(1), record(2), record(3)], 4, 3)
            .expect("the plan should be valid");
        assert_eq!(
            make_plan(vec![record(3), record(1), record(2)], 4, 3),
            Ok(plan.clone())
        );
        assert_eq!((plan.next_replica, plan.placement.len()), (16, 5));
    }

    #[test]
    fn reports_invalid_settings() {
        assert_eq!(
            make_plan(vec![record(1)], 65_537, 1),
            Err(PlanError::Shards(65_537))
        );
        assert_eq!(make_plan(vec![record(1)], 0, 1), Err(PlanError::Shards(0)));
        assert_eq!(
            make_plan(vec![record(1)], 4, 0),
            Err(PlanError::ReplicationFactor)
        );
        assert_eq!(make_plan(vec![], 4, 1), Err(PlanError::Nodes));
        assert_eq!(
            make_plan(vec![record(1), record(1)], 4, 1),
            Err(PlanError::Nodes)
        );
        assert_eq!(
            make_plan(vec![NodeRecord::default()], 4, 1),
            Err(PlanError::NodeId)
        );
    }
}
