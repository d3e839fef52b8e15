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
use leader_cache::Leaders;
use parking_lot::Mutex;
pub use push_stream::{Allowance, PushStream};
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
const BACK_OFF_MIN: Duration = Duration::from_millis(10);
/// Longest back-off between two attempts.
const BACK_OFF_MAX: Duration = Duration::from_millis(200);

/// Time limit for counting in a limit. A new leader is elected within this time.
const SPEND_WITHIN: Duration = Duration::from_secs(3);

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
    leaders: Leaders,
}

impl Router {
    /// The router of the node that has these replicas.
    #[must_use]
    pub fn new(replicas: Arc<Replicas>) -> Self {
        Self {
            context: Arc::clone(&replicas.context),
            peers: Arc::clone(&replicas.peers),
            leaders: Leaders::new(Arc::clone(&replicas)),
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
    pub async fn refresh_placement(&self, within: Duration) -> Result<Arc<Placement>, Error> {
        let known = self.placement();
        let ask = shard_request::Request::ReadCluster(ReadCluster {
            known_epoch: known.epoch,
        });
        let shard_response::Response::Cluster(cluster) =
            self.request(ShardId::META, ask, within).await?
        else {
            return Err(unexpected());
        };
        if cluster.epoch == known.epoch {
            Ok(known)
        } else {
            self.context.learn(&cluster).ok_or_else(unexpected)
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
    pub fn is_silent(&self, shard: ShardId) -> bool {
        self.leaders.is_silent(shard)
    }

    /// Checks that clients may be sent to this node: it belongs to its cluster, is not stopping, and its replicas have
    /// caught up.
    ///
    /// # Errors
    /// What the node waits for, as a text for the operator.
    pub fn readiness(&self) -> Result<(), String> {
        self.context.health.readiness()?;
        if self.placement().has_left(self.context.me) {
            let why = "this node has left the cluster: stop it, and delete its data directory";
            return Err(why.to_owned());
        }
        self.replicas.readiness()
    }

    /// See [`Replicas::cut_off`].
    #[must_use]
    pub fn cut_off(&self) -> watch::Receiver<bool> {
        self.replicas.cut_off()
    }

    /// Proposes a command at the shard's leader, wherever it is, and waits until it is committed and applied.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn propose(
        &self,
        shard: ShardId,
        command: command::Command,
        within: Duration,
    ) -> Result<Outcome, Error> {
        self.propose_encoded(shard, proposal::encode(command), within)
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
        within: Duration,
    ) -> Result<Outcome, Error> {
        let active_level = self.context.placements.borrow().active_level;
        proposal::check_level(&proposal, active_level).map_err(Error::Internal)?;
        let request = shard_request::Request::Propose(proposal);
        match self.request(shard, request, within).await? {
            shard_response::Response::Outcome(outcome) => Ok(outcome),
            _ => Err(unexpected()),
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
        within: Duration,
    ) -> Result<shard_response::Response, Error> {
        let request = ShardRequest {
            shard: shard.0,
            request: Some(request),
            unreachable: Vec::new(),
        };
        let reply = self.at_leader(shard, within, |node, limit, unreachable| {
            let request = ShardRequest {
                unreachable,
                ..request.clone()
            };
            let request = Request {
                request: Some(request::Request::Shard(request)),
            };
            async move { self.peers.call(node, Lane::Traffic, limit, request).await }
        });
        match reply.await?.response {
            Some(response::Response::Shard(response)) => response.response.ok_or_else(unexpected),
            _ => Err(unexpected()),
        }
    }

    /// Takes from a limit that holds on all nodes together. Returns how long to wait; zero if it is allowed.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn spend(&self, shard: ShardId, spend: Charge) -> Result<Duration, Error> {
        let request = shard_request::Request::Charge(spend);
        match self.request(shard, request, SPEND_WITHIN).await? {
            shard_response::Response::Charge(spent) => Ok(Duration::from_micros(spent.wait_us)),
            _ => Err(unexpected()),
        }
    }

    /// Attaches a session at the leader of the user's shard, wherever that is.
    ///
    /// # Errors
    /// See [`Error`]; a rejection is in the response.
    pub async fn attach(
        &self,
        request: AttachRequest,
        within: Duration,
    ) -> Result<(PushStream, AttachResponse), Error> {
        let shard = ShardId(request.shard);
        let held: Mutex<Option<PushStream>> = Mutex::default();
        let reply = self.at_leader(shard, within, |node, limit, _| {
            let request = request.clone();
            let held = &held;
            // Create this before the request is sent: a leader that is elected while the request is on its way must count
            // as news.
            let news = self.leaders.news(shard, node);
            async move {
                // Bounded by the windows of `request`: every push needs credit, except the last.
                let (sink, pushes) = mpsc::unbounded();
                let (number, response) = self.peers.attach(node, limit, request, sink).await?;
                let peers = Arc::clone(&self.peers);
                *held.lock() = Some(PushStream {
                    peers,
                    node,
                    number,
                    shard,
                    pushes,
                    news,
                });
                Ok(Response {
                    response: Some(response::Response::Attach(response)),
                })
            }
        });
        let response = match reply.await?.response {
            Some(response::Response::Attach(response)) => response,
            _ => return Err(unexpected()),
        };
        let attached = held.into_inner().ok_or_else(unexpected)?;
        Ok((attached, response))
    }

    /// Tries nodes until one answers as the leader. `attempt` receives the shard's nodes that cannot be reached from this
    /// node, so that another node can pass the request on to them.
    async fn at_leader<A>(
        &self,
        shard: ShardId,
        within: Duration,
        attempt: impl Fn(NodeId, Duration, Vec<String>) -> A,
    ) -> Result<Response, Error>
    where
        A: Future<Output = Result<Response, peer::Error>>,
    {
        let deadline = Instant::now() + within;
        let left = || deadline.saturating_duration_since(Instant::now());
        let mut search = self.leaders.search(shard);
        let mut back_off = BACK_OFF_MIN;
        while !left().is_zero()
            && let Some(node) = search.next_node()
        {
            let mut news = self.leaders.news(shard, node);
            let reply = tokio::select! {
                reply = attempt(node, left(), search.unreachable()) => {
                    if let Err(peer::Error::Unreachable(_) | peer::Error::TimedOut(_)) = &reply {
                        search.skip(node);
                    }
                    reply
                }
                () = news.moved() => Err(peer::Error::TimedOut(node)),
                () = search.no_answer_from(node) => {
                    search.skip(node);
                    Err(peer::Error::TimedOut(node))
                }
            };
            match judge(shard, node, reply) {
                Reaction::Answer(response) => {
                    search.answered(node);
                    return Ok(response);
                }
                Reaction::GiveUp(error) => return Err(error),
                Reaction::TryAt(leader) => {
                    if search.follow(node, leader) {
                        continue;
                    }
                }
                Reaction::TryOther => search.failed(node),
            }
            tokio::select! {
                () = tokio::time::sleep(back_off.min(left())) => {}
                () = news.elected() => search.forget_failure(),
            }
            back_off = (back_off * 2).min(BACK_OFF_MAX);
        }
        metrics::FORWARDS.of("unavailable").increment(1);
        Err(Error::Unavailable { shard })
    }
}

/// What an attempt's answer means for the request.
fn judge(shard: ShardId, node: NodeId, reply: Result<Response, peer::Error>) -> Reaction {
    let failure = match reply {
        Err(peer::Error::Failed(_, failure)) => failure,
        Ok(Response {
            response: Some(response::Response::Failure(failure)),
        }) => failure,
        Ok(response) => {
            metrics::FORWARDS.of("answered").increment(1);
            return Reaction::Answer(response);
        }
        Err(peer::Error::Overloaded(_)) => {
            metrics::FORWARDS.of("overloaded").increment(1);
            return Reaction::GiveUp(Error::Overloaded {
                retry_after_ms: LINK_OVERLOAD_RETRY_MS,
            });
        }
        Err(_) => {
            metrics::FORWARDS.of("unreachable").increment(1);
            return Reaction::TryOther;
        }
    };
    match replica::Error::from(failure) {
        replica::Error::NotLeader {
            leader: Some(leader),
        } if leader != node => {
            metrics::FORWARDS.of("moved").increment(1);
            Reaction::TryAt(leader)
        }
        replica::Error::Overloaded { retry_after_ms } => {
            metrics::FORWARDS.of("overloaded").increment(1);
            Reaction::GiveUp(Error::Overloaded { retry_after_ms })
        }
        replica::Error::DiskLow => Reaction::GiveUp(Error::DiskLow),
        replica::Error::Internal(message) => {
            tracing::warn!(%shard, %node, message, "a node failed to perform a request");
            metrics::FORWARDS.of("failed").increment(1);
            Reaction::TryOther
        }
        replica::Error::NotLeader { .. }
        | replica::Error::NoReplica
        | replica::Error::Unknown
        | replica::Error::Stopping => {
            metrics::FORWARDS.of("retried").increment(1);
            Reaction::TryOther
        }
    }
}

/// Back-off for callers when the link to the leader is full, milliseconds.
const LINK_OVERLOAD_RETRY_MS: u64 = 50;

enum Reaction {
    Answer(Response),
    GiveUp(Error),
    TryAt(NodeId),
    TryOther,
}

fn unexpected() -> Error {
    Error::Internal("a node's answer does not fit the request".to_owned())
}
