//! Admits new nodes to the cluster, and lets a new disk replace a lost one.

use std::time::Duration;

use futures::future::join_all;
use roost_base::ids::{NodeId, ShardId};
use roost_proto::storage::{JoinNode, NodeRecord, NodeState, SetNodeState, command, outcome};
use roost_proto::v1;

use super::disk_loss_impact::{Loss, analyze_loss};
use super::{Controller, ROUND_INTERVAL};
use crate::router::{Router, client_errors};

impl Controller {
    /// Submits the pending join requests to the meta shard. They are handled concurrently, because
    /// a request may have to wait for an unresponsive shard.
    pub(super) async fn handle_join_requests(&self) {
        let pending = self.context.join_requests.pending();
        join_all(
            pending
                .iter()
                .map(|record| self.handle_join_request(record)),
        )
        .await;
    }

    async fn handle_join_request(&self, record: &NodeRecord) {
        let Ok(id) = NodeId::parse(&record.id) else {
            return;
        };
        let rejection = self.admit(id, record).await.err();
        if rejection.is_none() {
            tracing::info!(
                node = %id,
                name = record.name,
                address = record.peer_address,
                "admitted a new node to the cluster"
            );
            self.refresh_placement().await;
        }
        self.context.join_requests.record_result(id, rejection);
    }

    async fn admit(&self, id: NodeId, record: &NodeRecord) -> Result<(), String> {
        if let Some((predecessor, name)) = self.find_predecessor(record) {
            self.mark_lost(predecessor, &name, id).await?;
        }
        let join = JoinNode {
            node: Some(record.clone()),
        };
        let result = propose_change(
            &self.router,
            command::Command::JoinNode(join),
            ROUND_INTERVAL,
        )
        .await;
        result.map_err(|error| error.message)
    }

    /// Returns the node that previously had the same name and address, but a different disk.
    fn find_predecessor(&self, record: &NodeRecord) -> Option<(NodeId, String)> {
        let placement = self.router.placement();
        let mut nodes = placement.nodes().iter();
        let (id, candidate) = nodes.find(|(id, candidate)| {
            let is_not_lost = placement.node_state(**id) != Some(NodeState::Lost);
            let has_same_name_and_address =
                (&candidate.name, &candidate.peer_address) == (&record.name, &record.peer_address);
            is_not_lost && has_same_name_and_address && candidate.id != record.id
        })?;
        Some((*id, candidate.name.clone()))
    }

    /// Marks a node's disk as lost, provided that the node has been unresponsive for long enough
    /// and no shard needs the disk. These checks matter because the disk may be intact and merely
    /// unmounted.
    async fn mark_lost(
        &self,
        predecessor: NodeId,
        name: &str,
        new_node: NodeId,
    ) -> Result<(), String> {
        let conflict =
            format!("the cluster has another disk on record for node {name} at this address");
        let replace_after = Duration::from_millis(self.context.config.cluster.replace_after_ms);
        let silence = if predecessor == self.context.node_id {
            // Another node was given this node's name and address by mistake.
            Duration::ZERO
        } else {
            self.router
                .replicas
                .peer_health
                .time_since_report(predecessor)
        };
        if let Some(remaining) = replace_after
            .checked_sub(silence)
            .filter(|remaining| !remaining.is_zero())
        {
            return Err(format!(
                "{conflict}. If that disk is lost, this node will replace it in {} s, or \
                 immediately after `roost node remove {name} --lost`",
                remaining.as_secs() + 1
            ));
        }
        let losses = analyze_loss(&self.router, predecessor, ROUND_INTERVAL).await;
        if losses.iter().any(|(_, loss)| *loss == Loss::StillReachable) {
            return Err(format!(
                "{conflict}, and other nodes can still reach the node with that disk"
            ));
        }
        if let Some((shard, loss)) = losses.iter().find(|(_, loss)| *loss != Loss::Nothing) {
            return Err(format!(
                "{conflict}, and still needs that disk: without it, shard {shard} {loss}. Check \
                 that its volume is mounted and that the other nodes are running"
            ));
        }
        // The two nodes share an address, so another join request from the new node proves that
        // the predecessor has not restarted.
        if !self.context.join_requests.wait_for_retry(new_node).await {
            return Err(format!(
                "{conflict}, and the node with that disk may have restarted"
            ));
        }
        let set_lost = SetNodeState {
            node: predecessor.to_string(),
            state: NodeState::Lost.into(),
            allows_quorum_loss: false,
        };
        let result = propose_change(
            &self.router,
            command::Command::SetNodeState(set_lost),
            ROUND_INTERVAL,
        )
        .await;
        result.map_err(|error| error.message)?;
        tracing::warn!(
            node = %predecessor,
            name,
            "marked an unresponsive node's disk as lost; a new disk will replace it"
        );
        Ok(())
    }
}

/// Proposes a cluster change to the meta shard and waits for the outcome.
///
/// # Errors
/// Fails if the meta shard rejects the change or does not respond.
pub async fn propose_change(
    router: &Router,
    command: command::Command,
    timeout: Duration,
) -> Result<(), v1::Error> {
    let response = router.propose(ShardId::META, command, timeout).await;
    let response = response.map_err(|error| client_errors::from_router(&error))?;
    match response.outcome {
        Some(outcome::Outcome::Rejected(error)) => Err(error),
        _ => Ok(()),
    }
}
