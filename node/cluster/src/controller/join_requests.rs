//! Admits new nodes to the cluster, and lets a new disk take the place of a lost one.

use std::time::Duration;

use futures::future::join_all;
use roost_base::types::{NodeId, ShardId};
use roost_proto::storage::{JoinNode, NodeRecord, NodeState, SetNodeState, command, outcome};
use roost_proto::v1;

use super::loss_analysis::{Loss, analyze_loss};
use super::{Controller, TICK};
use crate::router::{Router, client_errors};

impl Controller {
    /// Asks the meta shard to admit the nodes that have introduced themselves here. All at once, because one of them may have to
    /// wait for a shard that does not answer.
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
            tracing::info!(node = %id, name = record.name, address = record.peer_address, "a new node joins the cluster");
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
        let result = propose_change(&self.router, command::Command::JoinNode(join), TICK).await;
        result.map_err(|error| error.message)
    }

    /// The node that had this name and this address before, with another disk.
    fn find_predecessor(&self, record: &NodeRecord) -> Option<(NodeId, String)> {
        let placement = self.router.placement();
        let mut nodes = placement.nodes().iter();
        let (id, existing) = nodes.find(|(id, existing)| {
            let is_present = placement.node_state(**id) != Some(NodeState::Lost);
            let is_same =
                (&existing.name, &existing.peer_address) == (&record.name, &record.peer_address);
            is_present && is_same && existing.id != record.id
        })?;
        Some((*id, existing.name.clone()))
    }

    /// Records that a node's disk is lost, if the node has been silent for long enough and no shard needs the disk. It may be
    /// intact, and only not be mounted.
    async fn mark_lost(
        &self,
        predecessor: NodeId,
        name: &str,
        new_node: NodeId,
    ) -> Result<(), String> {
        let conflict = format!("the cluster knows node {name} at this address with another disk");
        let replace_after = Duration::from_millis(self.context.config.cluster.replace_after_ms);
        let silence = if predecessor == self.context.node_id {
            // This node's name and address were given to another one by mistake.
            Duration::ZERO
        } else {
            self.router.replicas.peer_health.silence(predecessor)
        };
        if let Some(remaining) = replace_after
            .checked_sub(silence)
            .filter(|remaining| !remaining.is_zero())
        {
            return Err(format!(
                "{conflict}. If that disk is lost, this node takes its place in {} s, or at once after `roost node remove {name} --lost`",
                remaining.as_secs() + 1
            ));
        }
        let losses = analyze_loss(&self.router, predecessor, TICK).await;
        if losses.iter().any(|(_, loss)| *loss == Loss::StillReachable) {
            return Err(format!("{conflict}, which other nodes still reach"));
        }
        if let Some((shard, loss)) = losses.iter().find(|(_, loss)| *loss != Loss::Nothing) {
            return Err(format!(
                "{conflict}, and still needs that disk: without it, shard {shard} {loss}. Is its volume mounted, and do the other \
                 nodes run?"
            ));
        }
        // The newcomer has the former node's address. So while the newcomer asks, the former node has not started again.
        if !self.context.join_requests.wait_for_retry(new_node).await {
            return Err(format!("{conflict}, which may be back"));
        }
        let lost = SetNodeState {
            node: predecessor.to_string(),
            state: NodeState::Lost.into(),
            accepts_loss: false,
        };
        let result = propose_change(&self.router, command::Command::SetNodeState(lost), TICK).await;
        result.map_err(|error| error.message)?;
        tracing::warn!(node = %predecessor, name, "a new disk takes the place of a silent node's, which counts as lost");
        Ok(())
    }
}

/// Proposes a change of the cluster to the meta shard, and waits for its answer.
///
/// # Errors
/// The meta shard's rejection, or that it does not answer.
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
