//! Uses the data of a single replica to recover a shard that has permanently lost its majority.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, join_all};
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_proto::peer::{HealthProbe, RecoverResponse, Request, StatusRequest, request, response};
use roost_proto::storage::LocalReplica;
use roost_state::meta::RecoveringMetaShard;
use roost_state::shard::Leap;

use super::{Error, Replicas};
use crate::peer::Lane;
use crate::raft::{self, State, Survivor};
use crate::space;

/// Timeout for probing another node. If the node responds, its vote still counts.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time that a caller waits for a recovery before it has to poll again. A recovery can take
/// longer, because it copies the shard.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which a recovery waits for disk space before it fails with the reason.
const SPACE_TIMEOUT: Duration = Duration::from_secs(10);

/// A recovery in progress.
pub(super) type RecoveryFuture = Shared<BoxFuture<'static, Result<ReplicaId, String>>>;

/// The status of a voter, as reported by its node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VoterStatus {
    /// The replica is running.
    Running,
    /// The node is running, but its replica is lost or corrupt.
    Missing,
    /// The node is running but does not report its replicas.
    Unknown,
    /// The node does not respond.
    Unreachable,
}

impl Replicas {
    /// Makes this node's replica the shard's only voter, under a new id. Any data that existed only
    /// on other replicas is lost. Returns `None` if the recovery is still in progress; call again
    /// in that case. Every unreachable member must have left the cluster or be listed in
    /// `lost_nodes`, the nodes that the operator has declared permanently lost.
    ///
    /// # Errors
    /// [`Error::Internal`], with a reason for the operator, if the shard cannot be recovered now.
    pub async fn recover(
        self: &Arc<Self>,
        shard: ShardId,
        lost_nodes: Vec<NodeId>,
    ) -> Result<Option<ReplicaId>, Error> {
        let start = || {
            let replicas = Arc::clone(self);
            // Use a separate task, because the replica must be reopened even if the caller goes
            // away.
            let task = tokio::spawn(async move {
                let recovery_result = replicas.recover_as_sole_voter(shard, &lost_nodes).await;
                // An error is retained until a caller has received it. A successful result does not
                // have to be retained, because a later call sees that the replica is already the
                // sole voter.
                if recovery_result.is_ok() {
                    replicas.recoveries.lock().remove(&shard);
                }
                recovery_result
            });
            let result = task.map(|result| result.unwrap_or_else(|error| Err(error.to_string())));
            result.boxed().shared()
        };
        let recovery = self
            .recoveries
            .lock()
            .entry(shard)
            .or_insert_with(start)
            .clone();
        let Ok(result) = tokio::time::timeout(WAIT_TIMEOUT, recovery).await else {
            return Ok(None);
        };
        self.recoveries.lock().remove(&shard);
        result.map(Some).map_err(Error::Internal)
    }

    /// Reports what a recovery from this node's replica would retain, and what currently blocks it.
    ///
    /// # Errors
    /// [`Error::NoReplica`], or [`Error::Internal`] if the replica is corrupt.
    pub async fn preview_recovery(
        &self,
        shard: ShardId,
        lost_nodes: &[NodeId],
    ) -> Result<RecoverResponse, Error> {
        let is_in_progress = |recovery: &RecoveryFuture| recovery.peek().is_none();
        if self
            .recoveries
            .lock()
            .get(&shard)
            .is_some_and(is_in_progress)
        {
            return Ok(RecoverResponse {
                in_progress: true,
                ..RecoverResponse::default()
            });
        }
        let replica = self.get(shard).ok_or(Error::NoReplica)?;
        let state = replica.group().state().current();
        let blocked_reason = self.check_majority_is_lost(&state, replica.id(), lost_nodes);
        let end = replica.group().log_end();
        let end = end.map_err(|error| replica.handle_read_error(error))?;
        let blocked_reason = blocked_reason.await.err().unwrap_or_default();
        // A leader that has just lost its majority still considers itself the leader.
        let has_majority = state.voters == [replica.id()] || !blocked_reason.is_empty();
        Ok(RecoverResponse {
            blocked_reason,
            is_leader: replica.is_serving() && has_majority,
            last_term: end.term,
            last_index: end.index,
            last_command_time_ms: end.newest_ms,
            in_progress: false,
        })
    }

    async fn recover_as_sole_voter(
        self: &Arc<Self>,
        shard: ShardId,
        lost_nodes: &[NodeId],
    ) -> Result<ReplicaId, String> {
        let (id, state) = match self.get(shard) {
            Some(replica) => (replica.id(), replica.group().state().current()),
            None => return Err("this node does not have a replica of the shard".to_owned()),
        };
        if state.voters == [id] {
            return Ok(id);
        }
        self.check_majority_is_lost(&state, id, lost_nodes).await?;
        let bytes = self.get(shard).map_or(0, |replica| replica.view().size());
        let request = space::Request {
            work: space::Work::Recovery(shard),
            bytes,
            replaced_bytes: bytes,
        };
        let reservation = self.context.space.reserve(request, SPACE_TIMEOUT).await;
        let _reservation = reservation.map_err(|shortage| shortage.to_string())?;
        tracing::warn!(%shard, replica = %id,
            "the shard has lost its majority; recovering it from this replica alone, so messages \
             may be lost");
        self.close(shard).await;
        let placement = self.context.placement();
        let machine = match shard {
            ShardId::META => Arc::new(RecoveringMetaShard {
                admin_token: placement.admin_token.clone(),
                active_level: placement.active_level,
            }),
            _ => self.machine(shard),
        };
        let earlier_recoveries = placement
            .recoveries
            .iter()
            .filter(|recovery| recovery.shard == shard.0);
        let children = shard.children().filter(|child| child.0 < placement.shards);
        let children = children.map(|child| (child, placement.replicas(child).to_vec()));
        let result = raft::recover(Survivor {
            children: children.collect(),
            shard,
            replica: id,
            node: self.context.node_id,
            store: Arc::clone(&self.context.store),
            syncer: Arc::clone(&self.context.syncer),
            machine,
            leap: Leap::recovery(earlier_recoveries.count()),
        });
        let result = result.await.map_err(|error| error.to_string());
        let active_id = match result {
            Ok(()) => id.successor(),
            Err(_) => id,
        };
        let row = LocalReplica {
            shard: shard.0,
            replica: active_id.0,
            ..LocalReplica::default()
        };
        let open_result = self.open(&row, None).await;
        let children_result = self.open_recovered_children(shard);
        result?;
        children_result.map_err(|error| error.to_string())?;
        open_result.map_err(|error| error.to_string())?;
        Ok(active_id)
    }

    /// Checks that the shard has permanently lost its majority.
    ///
    /// # Errors
    /// Fails with the reason if the other members might still form a majority.
    async fn check_majority_is_lost(
        &self,
        state: &State,
        id: ReplicaId,
        lost_nodes: &[NodeId],
    ) -> Result<(), String> {
        if state.voters == [id] {
            return Ok(());
        }
        if state.last_log.is_none() {
            return Err("this node's replica is empty".to_owned());
        }
        let voters = state.voters.iter();
        let voters = voters.filter_map(|id| Some((*id, *state.members.get(id)?)));
        let probes = voters.map(async |(id, node)| (node, self.probe(node, id).await));
        let probes = join_all(probes).await;
        let placement = self.context.placement();
        for (node, status) in &probes {
            let name = self.node_name(*node);
            match status {
                VoterStatus::Unreachable
                    if !lost_nodes.contains(node) && !placement.has_left(*node) =>
                {
                    return Err(format!(
                        "node {name} is not responding but may come back; if its disk is \
                         permanently lost, add --lost {name}"
                    ));
                }
                VoterStatus::Unknown => {
                    return Err(format!(
                        "node {name} is running but did not report its replicas; check its disk \
                         and try again"
                    ));
                }
                VoterStatus::Running | VoterStatus::Missing | VoterStatus::Unreachable => {}
            }
        }
        let count = |expected| {
            probes
                .iter()
                .filter(|(_, actual)| *actual == expected)
                .count()
        };
        let running = count(VoterStatus::Running);
        let missing = count(VoterStatus::Missing);
        if 2 * running > state.voters.len() {
            Err(
                "a majority of the shard's replicas is up, so the shard does not need recovery"
                    .to_owned(),
            )
        } else if 2 * (running + missing) > state.voters.len() {
            Err(self.format_stop_advice(&probes))
        } else {
            Ok(())
        }
    }

    /// Returns instructions for the operator about nodes that are running without their replicas.
    /// These nodes must be stopped and declared lost, because their stores may merely be unmounted
    /// or moved aside, and would form a second majority if they came back.
    fn format_stop_advice(&self, probes: &[(NodeId, VoterStatus)]) -> String {
        // A node hosts two voters while its replica is being replaced.
        let has_replica = |node: NodeId| probes.contains(&(node, VoterStatus::Running));
        let nodes = probes.iter().map(|(node, _)| *node);
        let nodes = nodes.filter(|node| *node != self.context.node_id && !has_replica(*node));
        let names: BTreeSet<String> = nodes.map(|node| self.node_name(node)).collect();
        let names = Vec::from_iter(names).join(",");
        format!(
            "the shard has no majority: its replicas on {names} are missing or corrupt. If you \
             can, restore the stores of these nodes. Otherwise, stop these nodes and repeat the \
             command with --lost {names}; they can then rejoin with empty data directories"
        )
    }

    /// Queries whether a node is running the given replica.
    async fn probe(&self, node: NodeId, replica: ReplicaId) -> VoterStatus {
        let request = Request {
            request: Some(request::Request::Status(StatusRequest {
                is_brief: true,
                skips_links: true,
            })),
        };
        let status = self.peers.call(node, Lane::Control, PROBE_TIMEOUT, request);
        // A status request may need the disk, so its failure alone does not prove that the node is
        // down.
        let (status, is_reachable) = tokio::join!(status, self.is_reachable(node));
        match status.map(|response| response.response) {
            Ok(Some(response::Response::Status(status))) => {
                if status
                    .replicas
                    .iter()
                    .any(|replica_status| replica_status.replica == replica.0)
                {
                    VoterStatus::Running
                } else {
                    VoterStatus::Missing
                }
            }
            _ if is_reachable => VoterStatus::Unknown,
            _ => VoterStatus::Unreachable,
        }
    }

    /// Returns a node's name, for messages to the operator.
    #[must_use]
    pub fn node_name(&self, node: NodeId) -> String {
        let placement = self.context.placement();
        let record = placement.nodes().get(&node);
        record.map_or_else(|| node.to_string(), |record| record.name.clone())
    }

    /// Whether the node currently responds to requests.
    pub async fn is_reachable(&self, node: NodeId) -> bool {
        let request = Request {
            request: Some(request::Request::HealthProbe(HealthProbe {})),
        };
        let response = self.peers.call(node, Lane::Control, PROBE_TIMEOUT, request);
        response.await.is_ok()
    }
}
