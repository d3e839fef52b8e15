//! Admits new nodes to the cluster, and lets a new disk take the place of a lost one.

use std::time::Duration;

use futures::future::join_all;
use roost_base::types::{NodeId, ShardId};
use roost_proto::storage::{JoinNode, NodeRecord, NodeState, SetNodeState, command, outcome};
use roost_proto::v1;

use super::loss_analysis::{Loss, losses};
use super::{Controller, TICK};
use crate::router::{Router, client_errors};

impl Controller {
    /// Asks the meta shard to admit the nodes that have introduced themselves here. All at once, because one of them may have to
    /// wait for a shard that does not answer.
    pub(super) async fn admit_newcomers(&self) {
        let waiting = self.context.newcomers.waiting();
        join_all(waiting.iter().map(|record| self.answer(record))).await;
    }

    async fn answer(&self, record: &NodeRecord) {
        let Ok(id) = NodeId::parse(&record.id) else {
            return;
        };
        let rejection = self.admit(id, record).await.err();
        if rejection.is_none() {
            tracing::info!(node = %id, name = record.name, address = record.peer_address, "a new node joins the cluster");
            self.refresh().await;
        }
        self.context.newcomers.answer(id, rejection);
    }

    async fn admit(&self, id: NodeId, record: &NodeRecord) -> Result<(), String> {
        if let Some((former, name)) = self.former(record) {
            self.give_up(former, &name, id).await?;
        }
        let join = JoinNode {
            node: Some(record.clone()),
        };
        let joined = change(&self.router, command::Command::JoinNode(join), TICK).await;
        joined.map_err(|error| error.message)
    }

    /// The node that had this name and this address before, with another disk.
    fn former(&self, record: &NodeRecord) -> Option<(NodeId, String)> {
        let placement = self.router.placement();
        let mut nodes = placement.nodes().iter();
        let (id, known) = nodes.find(|(id, known)| {
            let is_there = placement.standing(**id) != Some(NodeState::Lost);
            let is_same =
                (&known.name, &known.peer_address) == (&record.name, &record.peer_address);
            is_there && is_same && known.id != record.id
        })?;
        Some((*id, known.name.clone()))
    }

    /// Records that a node's disk is lost, if the node has been silent for long enough and no shard needs the disk. It may be
    /// intact, and only not be mounted.
    async fn give_up(&self, former: NodeId, name: &str, newcomer: NodeId) -> Result<(), String> {
        let known = format!("the cluster knows node {name} at this address with another disk");
        let limit = Duration::from_millis(self.context.config.cluster.replace_after_ms);
        let silence = if former == self.context.me {
            // This node's name and address were given to another one by mistake.
            Duration::ZERO
        } else {
            self.router.replicas.vitals.silence(former)
        };
        if let Some(left) = limit.checked_sub(silence).filter(|left| !left.is_zero()) {
            return Err(format!(
                "{known}. If that disk is lost, this node takes its place in {} s, or at once after `roost node remove {name} --lost`",
                left.as_secs() + 1
            ));
        }
        let losses = losses(&self.router, former, TICK).await;
        if losses.iter().any(|(_, loss)| *loss == Loss::NothingYet) {
            return Err(format!("{known}, which other nodes still reach"));
        }
        if let Some((shard, loss)) = losses.iter().find(|(_, loss)| *loss != Loss::Nothing) {
            return Err(format!(
                "{known}, and still needs that disk: without it, shard {shard} {loss}. Is its volume mounted, and do the other \
                 nodes run?"
            ));
        }
        // The newcomer has the former node's address. So while the newcomer asks, the former node has not started again.
        if !self.context.newcomers.asks_again(newcomer).await {
            return Err(format!("{known}, which may be back"));
        }
        let lost = SetNodeState {
            node: former.to_string(),
            state: NodeState::Lost.into(),
            accepts_loss: false,
        };
        let given_up = change(&self.router, command::Command::SetNodeState(lost), TICK).await;
        given_up.map_err(|error| error.message)?;
        tracing::warn!(node = %former, name, "a new disk takes the place of a silent node's, which counts as lost");
        Ok(())
    }
}

/// Proposes a change of the cluster to the meta shard, and waits for its answer.
///
/// # Errors
/// The meta shard's rejection, or that it does not answer.
pub async fn change(
    router: &Router,
    command: command::Command,
    within: Duration,
) -> Result<(), v1::Error> {
    let response = router.propose(ShardId::META, command, within).await;
    let response = response.map_err(|error| client_errors::from_router(&error))?;
    match response.outcome {
        Some(outcome::Outcome::Rejected(error)) => Err(error),
        _ => Ok(()),
    }
}
