//! Sends requests to the leader of a shard. The caller does not notice when the leader changes.
//!
//! The router retries a request with unchanged ids until its deadline. If the outcome of an attempt is unknown, the retry
//! may apply the request a second time, so every command must be safe to apply twice.
//!
//! The router also answers what the routers of other nodes ask this node ([`peer_service`]).

pub mod client_errors;
mod leader_cache;
pub mod outbox_relay;
pub mod peer_service;
mod push_stream;
mod recovery;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use leader_cache::LeaderCache;
use parking_lot::Mutex;
pub use push_stream::{Credits, PushStream};
use roost_base::metrics;
use roost_base::types::{NodeId, ShardId};
use roost_proto::peer::{
    AttachRequest, AttachResponse, Charge, ReadCluster, Request, Response, ShardRequest, request,
    response, shard_request, shard_response,
};
use roost_proto::storage::{Outcome, Proposal, command};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::context::{NodeContext, Placement};
use crate::peer::{self, Lane, Peers};
use crate::replica::{self, Replicas, proposal};

/// Shortest back-off between two attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// Longest back-off between two attempts.
const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// Time limit for counting in a limit. A new leader is elected within this time.
const CHARGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Why the router gave up a request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// No leader answered within the deadline. It is unknown whether the request was applied.
    #[error("shard {shard} has no leader that answers; is a majority of its nodes up?")]
    Unavailable {
        /// The shard.
        shard: ShardId,
    },
    /// The leader or the link to it is full.
    #[error("the shard's leader is overloaded")]
    Overloaded {
        /// Back-off before a retry, milliseconds.
        retry_after_ms: u64,
    },
    /// The leader takes no new messages.
    #[error("the disk of the shard's leader, or of too many of its replicas, is nearly full")]
    DiskLow,
    /// A broken node or a bug.
    #[error("{0}")]
    Internal(String),
}

/// Sends requests to the leaders of all shards.
pub struct Router {
    /// What all parts of this node share.
    pub context: Arc<NodeContext>,
    /// The replicas on this node.
    pub replicas: Arc<Replicas>,
    /// The links to all nodes.
    pub peers: Arc<dyn Peers>,
    leaders: LeaderCache,
}

impl Router {
    /// The router of the node that has these replicas.
    #[must_use]
    pub fn new(replicas: Arc<Replicas>) -> Self {
        Self {
            context: Arc::clone(&replicas.context),
            peers: Arc::clone(&replicas.peers),
            leaders: LeaderCache::new(Arc::clone(&replicas)),
            replicas,
        }
    }

    /// Where shards live now.
    #[must_use]
    pub fn placement(&self) -> Arc<Placement> {
        self.context.placement()
    }

    /// Reads the cluster's state from the meta shard's leader. The returned placement is what that leader confirmed, and not a
    /// newer one that this node has heard of elsewhere.
    ///
    /// # Errors
    /// See [`Error`]. This node then keeps the placement that it has.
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

    /// The shard of a user.
    #[must_use]
    pub fn shard_of(&self, user: &roost_base::types::UserId) -> ShardId {
        ShardId::of(user, self.context.placements.borrow().shards)
    }

    /// Whether the shard has answered none of this node's requests for longer than an election takes. False if there was
    /// no request.
    #[must_use]
    pub fn is_unresponsive(&self, shard: ShardId) -> bool {
        self.leaders.is_unresponsive(shard)
    }

    /// Checks that clients may be sent to this node: it belongs to its cluster, is not stopping, and its replicas have
    /// caught up.
    ///
    /// # Errors
    /// What the node waits for, as a text for the operator.
    pub fn readiness(&self) -> Result<(), String> {
        self.context.health.readiness()?;
        if self.placement().has_left(self.context.node_id) {
            let reason = "this node has left the cluster: stop it, and delete its data directory";
            return Err(reason.to_owned());
        }
        self.replicas.readiness()
    }

    /// See [`Replicas::cut_off`].
    #[must_use]
    pub fn watch_partitioned(&self) -> watch::Receiver<bool> {
        self.replicas.watch_partitioned()
    }

    /// Proposes a command at the shard's leader, wherever it is, and waits until it is committed and applied.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn propose(
        &self,
        shard: ShardId,
        command: command::Command,
        timeout: Duration,
    ) -> Result<Outcome, Error> {
        self.propose_encoded(shard, proposal::encode(command), timeout)
            .await
    }

    /// As [`Router::propose`], for an encoded command.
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
        proposal::check_level(&proposal, active_level).map_err(Error::Internal)?;
        let request = shard_request::Request::Propose(proposal);
        match self.request(shard, request, timeout).await? {
            shard_response::Response::Outcome(outcome) => Ok(outcome),
            _ => Err(unexpected_response()),
        }
    }

    /// Asks the shard's leader, wherever it is.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn request(
        &self,
        shard: ShardId,
        request: shard_request::Request,
        timeout: Duration,
    ) -> Result<shard_response::Response, Error> {
        let request = ShardRequest {
            shard: shard.0,
            request: Some(request),
            unreachable: Vec::new(),
        };
        let reply = self.call_leader(shard, timeout, |node, attempt_timeout, unreachable| {
            let request = ShardRequest {
                unreachable,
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
        });
        match reply.await?.response {
            Some(response::Response::Shard(response)) => {
                response.response.ok_or_else(unexpected_response)
            }
            _ => Err(unexpected_response()),
        }
    }

    /// Takes from a limit that holds on all nodes together. Returns how long to wait; zero if it is allowed.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn charge(&self, shard: ShardId, charge: Charge) -> Result<Duration, Error> {
        let request = shard_request::Request::Charge(charge);
        match self.request(shard, request, CHARGE_TIMEOUT).await? {
            shard_response::Response::Charge(response) => {
                Ok(Duration::from_micros(response.wait_us))
            }
            _ => Err(unexpected_response()),
        }
    }

    /// Attaches a session at the leader of the user's shard, wherever that is.
    ///
    /// # Errors
    /// See [`Error`]; a rejection is in the response.
    pub async fn attach(
        &self,
        request: AttachRequest,
        timeout: Duration,
    ) -> Result<(PushStream, AttachResponse), Error> {
        let shard = ShardId(request.shard);
        let stream: Mutex<Option<PushStream>> = Mutex::default();
        let reply = self.call_leader(shard, timeout, |node, attempt_timeout, _| {
            let request = request.clone();
            let stream = &stream;
            // Create this before the request is sent: a leader that is elected while the request is on its way must count
            // as news.
            let leader_watch = self.leaders.watch_leader(shard, node);
            async move {
                // Bounded by the windows of `request`: every push needs credit, except the last.
                let (sink, pushes) = mpsc::unbounded();
                let (number, response) = self
                    .peers
                    .attach(node, attempt_timeout, request, sink)
                    .await?;
                let peers = Arc::clone(&self.peers);
                *stream.lock() = Some(PushStream {
                    peers,
                    node,
                    number,
                    shard,
                    pushes,
                    leader_watch,
                });
                Ok(Response {
                    response: Some(response::Response::Attach(response)),
                })
            }
        });
        let response = match reply.await?.response {
            Some(response::Response::Attach(response)) => response,
            _ => return Err(unexpected_response()),
        };
        let attached = stream.into_inner().ok_or_else(unexpected_response)?;
        Ok((attached, response))
    }

    /// Tries nodes until one answers as the leader. `attempt` receives the shard's nodes that cannot be reached from this
    /// node, so that another node can pass the request on to them.
    async fn call_leader<A>(
        &self,
        shard: ShardId,
        timeout: Duration,
        attempt: impl Fn(NodeId, Duration, Vec<String>) -> A,
    ) -> Result<Response, Error>
    where
        A: Future<Output = Result<Response, peer::Error>>,
    {
        let deadline = Instant::now() + timeout;
        let remaining = || deadline.saturating_duration_since(Instant::now());
        let mut search = self.leaders.begin_search(shard);
        let mut backoff = BACKOFF_MIN;
        while !remaining().is_zero()
            && let Some(node) = search.next_node()
        {
            let mut leader_watch = self.leaders.watch_leader(shard, node);
            let reply = tokio::select! {
                reply = attempt(node, remaining(), search.unreachable()) => {
                    if let Err(peer::Error::Unreachable(_) | peer::Error::TimedOut(_)) = &reply {
                        search.skip(node);
                    }
                    reply
                }
                () = leader_watch.wait_for_move() => Err(peer::Error::TimedOut(node)),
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
                NextAction::Retry => search.last_failed(node),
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

/// What an attempt's answer means for the request.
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
            metrics::FORWARDS.of("answered").increment(1);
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
        replica::Error::DiskLow => NextAction::Fail(Error::DiskLow),
        replica::Error::Internal(message) => {
            tracing::warn!(%shard, %node, message, "a node failed to perform a request");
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

/// Back-off for callers when the link to the leader is full, milliseconds.
const LINK_OVERLOAD_RETRY_MS: u64 = 50;

enum NextAction {
    Return(Response),
    Fail(Error),
    Redirect(NodeId),
    Retry,
}

fn unexpected_response() -> Error {
    Error::Internal("a node's answer does not fit the request".to_owned())
}
