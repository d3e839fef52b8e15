//! Routes requests to a shard's leader. Leader changes are transparent to the caller.
//!
//! The router retries a request with the same ids until its deadline. If the outcome of an attempt
//! is unknown, the retry may apply the request a second time, so every command must be idempotent.
//!
//! A request for a user follows that user when their shard splits.
//!
//! The router also serves requests from the routers of other nodes ([`peer_service`]).

mod background;
mod batch_limit;
pub mod client_errors;
mod delivery_stream;
mod fan_out_pacer;
pub mod files;
pub mod health;
mod leader_cache;
pub mod outbox_relay;
pub mod peer_service;
mod quorum_loss_recovery;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

pub use background::Background;
pub use batch_limit::BatchLimit;
pub use delivery_stream::{Credits, PushStream};
use futures::channel::mpsc;
use leader_cache::LeaderCache;
use parking_lot::Mutex;
use roost_base::ids::{NodeId, ShardId, user_hash};
use roost_base::metrics;
use roost_proto::peer::{
    AttachRequest, AttachResponse, ChargeBudget, ReadCluster, Request, Response, ShardRequest,
    request, response, shard_request, shard_response,
};
use roost_proto::storage::{Outcome, Proposal, command};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::context::{NodeContext, Placement};
use crate::peer::{self, Lane, Peers};
use crate::replica;
use crate::replica::{Replicas, ownership, proposal_encoding};

/// Minimum backoff between attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Maximum backoff between attempts.
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// Timeout for charging a rate limit. Long enough for a new leader to be elected.
const CHARGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Error returned when the router gives up on a request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// No leader responded before the deadline. The request may or may not have been applied.
    #[error("shard {shard} has no reachable leader; check that a majority of its nodes is up")]
    Unavailable {
        /// The shard.
        shard: ShardId,
    },
    /// The leader, or the link to it, is overloaded.
    #[error("the shard's leader is overloaded")]
    Overloaded {
        /// Backoff before a retry, in milliseconds.
        retry_after_ms: u64,
    },
    /// The leader is rejecting new messages because disk space is low.
    #[error("the disk is nearly full on the shard's leader or on too many of its replicas")]
    DiskLow,
    /// The shard has split, and the request does not belong to just one of the halves. It had no
    /// effect, and the router now knows the new shard count.
    #[error("the shard has split; retry the request")]
    Moved {
        /// The new shard count.
        shards: u32,
    },
    /// A node failure or a bug.
    #[error("{0}")]
    Internal(String),
}

/// Sends requests to the leaders of all shards.
pub struct Router {
    /// State shared by all components of this node.
    pub context: Arc<NodeContext>,
    /// The replicas on this node.
    pub replicas: Arc<Replicas>,
    /// The links to all nodes.
    pub peers: Arc<dyn Peers>,
    /// Batches the work that no user is waiting for.
    pub background: Arc<Background>,
    leaders: LeaderCache,
    inventory: files::Inventory,
}

impl Router {
    /// Creates the router for the node that hosts `replicas`.
    #[must_use]
    pub fn new(replicas: Arc<Replicas>) -> Self {
        Self {
            context: Arc::clone(&replicas.context),
            peers: Arc::clone(&replicas.peers),
            background: Arc::new(Background::new(Arc::clone(&replicas.peers))),
            inventory: files::Inventory::default(),
            leaders: LeaderCache::new(Arc::clone(&replicas)),
            replicas,
        }
    }

    /// Returns the current shard placement.
    #[must_use]
    pub fn placement(&self) -> Arc<Placement> {
        self.context.placement()
    }

    /// Reads the cluster state from the meta shard's leader. Returns the placement that the leader
    /// confirmed, even if this node has learned about a newer placement from another source.
    ///
    /// # Errors
    /// See [`Error`]. On error, this node keeps its current placement.
    pub async fn refresh_placement(&self, timeout: Duration) -> Result<Arc<Placement>, Error> {
        let current = self.placement();
        let request = shard_request::Request::ReadCluster(ReadCluster {
            known_epoch: current.epoch,
        });
        let shard_response::Response::Cluster(cluster) =
            self.request(ShardId::META, request, timeout).await?
        else {
            return Err(unexpected_response());
        };
        if cluster.epoch == current.epoch {
            Ok(current)
        } else {
            self.context
                .update_placement(&cluster)
                .ok_or_else(unexpected_response)
        }
    }

    /// Returns a user's shard.
    #[must_use]
    pub fn shard_of(&self, user: &roost_base::ids::UserId) -> ShardId {
        ShardId::of(user, self.replicas.shard_count())
    }

    /// Whether the shard has gone without responding to any of this node's requests for longer than
    /// an election takes. Returns false if there were no requests.
    #[must_use]
    pub fn is_unresponsive(&self, shard: ShardId) -> bool {
        self.leaders.is_unresponsive(shard)
    }

    /// Checks that clients may be routed to this node: it is a member of its cluster, is not
    /// shutting down, and its replicas have caught up.
    ///
    /// # Errors
    /// Returns a message for the operator that describes what the node is waiting for.
    pub fn readiness(&self) -> Result<(), String> {
        self.context.health.readiness()?;
        if self.placement().has_left(self.context.node_id) {
            let reason = "this node has left the cluster; stop it and delete its data directory";
            return Err(reason.to_owned());
        }
        self.replicas.readiness()
    }

    /// See [`Replicas::watch_partitioned`].
    #[must_use]
    pub fn watch_partitioned(&self) -> watch::Receiver<bool> {
        self.replicas.watch_partitioned()
    }

    /// Proposes a command to the shard's leader, local or remote, and waits until it is committed
    /// and applied.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn propose(
        &self,
        shard: ShardId,
        command: command::Command,
        timeout: Duration,
    ) -> Result<Outcome, Error> {
        self.propose_encoded(shard, proposal_encoding::encode(command), timeout)
            .await
    }

    /// Like [`Router::propose`], but takes an encoded command.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn propose_encoded(
        &self,
        shard: ShardId,
        proposal: Proposal,
        timeout: Duration,
    ) -> Result<Outcome, Error> {
        let active_level = self.context.placements.borrow().active_level;
        proposal_encoding::check_level(&proposal, active_level).map_err(Error::Internal)?;
        let request = shard_request::Request::Propose(proposal);
        match self.request(shard, request, timeout).await? {
            shard_response::Response::Outcome(outcome) => Ok(outcome),
            _ => Err(unexpected_response()),
        }
    }

    /// Sends a request to the shard's leader, local or remote.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn request(
        &self,
        shard: ShardId,
        request: shard_request::Request,
        timeout: Duration,
    ) -> Result<shard_response::Response, Error> {
        let subjects = ownership::subjects(&request);
        let request = ShardRequest {
            shard: shard.0,
            request: Some(request),
            unreachable_nodes: Vec::new(),
        };
        let reply = self.call_owner(
            shard,
            &subjects,
            timeout,
            |shard, node, attempt_timeout, unreachable| {
                let request = ShardRequest {
                    shard: shard.0,
                    unreachable_nodes: unreachable,
                    ..request.clone()
                };
                let request = Request {
                    request: Some(request::Request::Shard(request)),
                };
                async move {
                    self.peers
                        .call(node, Lane::Traffic, attempt_timeout, request)
                        .await
                }
            },
        );
        match reply.await?.response {
            Some(response::Response::Shard(response)) => {
                response.response.ok_or_else(unexpected_response)
            }
            _ => Err(unexpected_response()),
        }
    }

    /// Charges a cluster-wide rate limit. Returns the time to wait, or zero if the operation is
    /// allowed.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn charge(&self, shard: ShardId, charge: ChargeBudget) -> Result<Duration, Error> {
        let request = shard_request::Request::ChargeBudget(charge);
        match self.request(shard, request, CHARGE_TIMEOUT).await? {
            shard_response::Response::ChargeBudgetResponse(response) => {
                Ok(Duration::from_micros(response.wait_us))
            }
            _ => Err(unexpected_response()),
        }
    }

    /// Attaches a session to the leader of the user's shard, local or remote.
    ///
    /// # Errors
    /// See [`Error`]. Rejections are returned in the response.
    pub async fn attach(
        &self,
        request: AttachRequest,
        timeout: Duration,
    ) -> Result<(PushStream, AttachResponse), Error> {
        let shard = ShardId(request.shard);
        let subjects = [user_hash(&request.user)];
        let stream: Mutex<Option<PushStream>> = Mutex::default();
        let reply = self.call_owner(
            shard,
            &subjects,
            timeout,
            |shard, node, attempt_timeout, _| {
                let request = AttachRequest {
                    shard: shard.0,
                    ..request.clone()
                };
                let stream = &stream;
                // Create the watch before sending the request, so that a leader elected while the
                // request is in flight counts as a leader change.
                let leader_watch = self.leaders.watch_leader(shard, node);
                async move {
                    // Bounded by the flow-control windows in `request`: every push except the final
                    // one requires a credit.
                    let (sink, pushes) = mpsc::unbounded();
                    let (attachment_id, response) = self
                        .peers
                        .attach(node, attempt_timeout, request, sink)
                        .await?;
                    let peers = Arc::clone(&self.peers);
                    *stream.lock() = Some(PushStream {
                        background: Arc::clone(&self.background),
                        peers,
                        node,
                        attachment_id,
                        shard,
                        pushes,
                        leader_watch,
                    });
                    Ok(Response {
                        response: Some(response::Response::Attach(response)),
                    })
                }
            },
        );
        let response = match reply.await?.response {
            Some(response::Response::Attach(response)) => response,
            _ => return Err(unexpected_response()),
        };
        let push_stream = stream.into_inner().ok_or_else(unexpected_response)?;
        Ok((push_stream, response))
    }

    /// Calls the leader of `shard` or, if all `subjects` have moved to one of its descendants, the
    /// leader of that descendant.
    async fn call_owner<A>(
        &self,
        shard: ShardId,
        subjects: &[u64],
        timeout: Duration,
        attempt: impl Fn(ShardId, NodeId, Duration, Vec<String>) -> A,
    ) -> Result<Response, Error>
    where
        A: Future<Output = Result<Response, peer::Error>>,
    {
        let deadline = Instant::now() + timeout;
        let mut shard = self.follow_splits(shard, subjects);
        loop {
            let result = self.call_leader(shard, deadline, &attempt).await;
            let Err(Error::Moved { shards }) = result else {
                return result;
            };
            self.replicas.learn_shard_count(shards);
            // Each repetition goes to a higher shard, so this ends.
            match self.follow_splits(shard, subjects) {
                owner if owner == shard => return result,
                owner => shard = owner,
            }
        }
    }

    fn follow_splits(&self, shard: ShardId, subjects: &[u64]) -> ShardId {
        let shards = self.replicas.shard_count();
        let mut owners = subjects.iter().map(|hash| ShardId::of_hash(*hash, shards));
        let owner = owners.next().filter(|first| owners.all(|it| it == *first));
        let is_descendant = |owner: &ShardId| owner.or_ancestor(shard.0.saturating_add(1)) == shard;
        owner
            .filter(|owner| *owner > shard && is_descendant(owner))
            .unwrap_or(shard)
    }

    /// Tries nodes until one responds as the leader. `attempt` receives the list of the shard's
    /// nodes that are unreachable from this node, so that the node it calls can forward the request
    /// to them.
    async fn call_leader<A>(
        &self,
        shard: ShardId,
        deadline: Instant,
        attempt: impl Fn(ShardId, NodeId, Duration, Vec<String>) -> A,
    ) -> Result<Response, Error>
    where
        A: Future<Output = Result<Response, peer::Error>>,
    {
        let remaining = || deadline.saturating_duration_since(Instant::now());
        let mut search = self.leaders.begin_search(shard);
        let mut backoff = BACKOFF_MIN;
        while !remaining().is_zero()
            && let Some(node) = search.next_node()
        {
            let mut leader_watch = self.leaders.watch_leader(shard, node);
            let reply = tokio::select! {
                reply = attempt(shard, node, remaining(), search.unreachable_nodes()) => {
                    if let Err(peer::Error::Unreachable(_) | peer::Error::TimedOut(_)) = &reply {
                        search.skip(node);
                    }
                    reply
                }
                () = leader_watch.wait_for_other_leader() => Err(peer::Error::TimedOut(node)),
                () = search.wait_until_unresponsive(node) => {
                    search.skip(node);
                    Err(peer::Error::TimedOut(node))
                }
            };
            match classify_reply(shard, node, reply) {
                NextAction::Return(response) => {
                    search.record_response(node);
                    return Ok(response);
                }
                NextAction::Fail(error) => return Err(error),
                NextAction::Redirect(leader) => {
                    if search.follow_redirect(node, leader) {
                        continue;
                    }
                }
                NextAction::Retry => search.record_failure(node),
            }
            tokio::select! {
                () = tokio::time::sleep(backoff.min(remaining())) => {}
                () = leader_watch.wait_for_election() => search.clear_failure(),
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
        metrics::FORWARDS.of("unavailable").increment(1);
        Err(Error::Unavailable { shard })
    }
}

/// Decides how to proceed based on the reply to an attempt.
fn classify_reply(
    shard: ShardId,
    node: NodeId,
    reply: Result<Response, peer::Error>,
) -> NextAction {
    let failure = match reply {
        Err(peer::Error::Failed(_, failure)) => failure,
        Ok(Response {
            response: Some(response::Response::Failure(failure)),
        }) => failure,
        Ok(response) => {
            metrics::FORWARDS.of("ok").increment(1);
            return NextAction::Return(response);
        }
        Err(peer::Error::Overloaded(_)) => {
            metrics::FORWARDS.of("overloaded").increment(1);
            return NextAction::Fail(Error::Overloaded {
                retry_after_ms: LINK_OVERLOAD_RETRY_MS,
            });
        }
        Err(_) => {
            metrics::FORWARDS.of("unreachable").increment(1);
            return NextAction::Retry;
        }
    };
    match replica::Error::from(failure) {
        replica::Error::NotLeader {
            leader: Some(leader),
        } if leader != node => {
            metrics::FORWARDS.of("moved").increment(1);
            NextAction::Redirect(leader)
        }
        replica::Error::Overloaded { retry_after_ms } => {
            metrics::FORWARDS.of("overloaded").increment(1);
            NextAction::Fail(Error::Overloaded { retry_after_ms })
        }
        replica::Error::Moved { shards } => NextAction::Fail(Error::Moved { shards }),
        replica::Error::DiskLow => NextAction::Fail(Error::DiskLow),
        replica::Error::Internal(message) => {
            tracing::warn!(
                %shard,
                %node,
                message,
                "request failed with an internal error on the target node"
            );
            metrics::FORWARDS.of("failed").increment(1);
            NextAction::Retry
        }
        replica::Error::NotLeader { .. }
        | replica::Error::NoReplica
        | replica::Error::Unknown
        | replica::Error::Stopping => {
            metrics::FORWARDS.of("retried").increment(1);
            NextAction::Retry
        }
    }
}

/// Backoff for callers when the link to the leader is full, in milliseconds.
const LINK_OVERLOAD_RETRY_MS: u64 = 50;

enum NextAction {
    Return(Response),
    Fail(Error),
    Redirect(NodeId),
    Retry,
}

fn unexpected_response() -> Error {
    Error::Internal("a node returned an unexpected response type".to_owned())
}
