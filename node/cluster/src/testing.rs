//! Shared test support: a single-replica group in memory, and a node with mock peers.

#![allow(clippy::unwrap_used, missing_docs)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use roost_base::auth::ClusterSecret;
use roost_base::config::Config;
use roost_base::ids::{NodeId, ReplicaId};
use roost_base::rate_limiters::KeyedRateLimiter;
use roost_proto::peer::{
    AttachRequest, AttachResponse, AuthenticateResponse, Detach, Failure, GrantCredits, Request,
    Response, ShardRequest, ShardResponse, request, response, shard_request, shard_response,
};
use roost_proto::storage::{Command, NodeRecord, Outcome, SendOutcome, command, outcome};
use roost_proto::v1;
use roost_state::shard::UserShard;
use roost_state::storage::Store;
use roost_state::storage::memory::MemoryStore;
pub use roost_state::testing::{NOON_MS, SHARD, add, limits, messages, node, seed};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::blobs::Blobs;
use crate::context::{Health, JoinRequests, NodeContext, Placement, REQUEST_TIMEOUT};
use crate::peer::{self, AttachmentId, Lane, Peers, PushSink, SyncCounts};
use crate::raft::{CacheLimit, CampaignLimit, GroupConfig, RaftGroup, Timing};
use crate::replica::clock::ShardClock;
use crate::replica::{
    self, BatchRules, JobQueues, ProposerLimits, ReplicaConfig, Replicas, RulesProvider,
};
use crate::router::{Credits, Router};
use crate::syncer::Syncer;

/// Creates a single-replica group and waits until its replica becomes the leader.
pub async fn leader() -> Arc<RaftGroup> {
    let group = open_group(Some(BTreeMap::from([(ReplicaId(1), node(1))]))).await;
    let mut leader_info = group.leader_info();
    let election = leader_info
        .wait_for(|leader_info| leader_info.applied_own_term && leader_info.has_quorum_ack);
    election.await.unwrap();
    group
}

/// Creates an uninitialized single-replica group.
pub async fn follower() -> Arc<RaftGroup> {
    open_group(None).await
}

async fn open_group(initial_members: Option<BTreeMap<ReplicaId, NodeId>>) -> Arc<RaftGroup> {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    let group = RaftGroup::open(GroupConfig {
        split_hold: Default::default(),
        shard: SHARD,
        replica: ReplicaId(1),
        syncer: Arc::new(Syncer::inline(Arc::clone(&store), |_| ())),
        store,
        machine: Arc::new(UserShard {
            shard: SHARD,
            shards: 1,
            secret: ClusterSecret::default(),
        }),
        peers: Arc::new(MockPeers::new(|_, _| None)),
        timing: Timing::LOCAL,
        cache_limit: CacheLimit::new(1 << 20),
        snapshot_limits: Arc::default(),
        initial_members,
        first_election_delay: Duration::ZERO,
        campaign_limit: CampaignLimit::default(),
        effects: Arc::new(|_| ()),
    });
    Arc::new(group.await.unwrap())
}

/// Returns a clock that is fixed at noon.
pub fn noon_clock() -> Arc<ShardClock> {
    Arc::new(ShardClock::new(Arc::new(|| NOON_MS), |_| true))
}

/// Returns the config for a replica of `group` on a healthy node.
pub fn replica_config(group: &Arc<RaftGroup>) -> ReplicaConfig {
    ReplicaConfig {
        shard: SHARD,
        secret: ClusterSecret::default(),
        clock: noon_clock(),
        rules: rules(),
        limits: ProposerLimits {
            batch_entries_max: 4,
            batch_bytes_max: 1 << 20,
            pending_max: 100,
            pending_bytes_max: 1 << 20,
            timeout: Duration::from_secs(5),
        },
        attachments_max: 1,
        ticker_origin: tokio::time::Instant::now(),
        outbox: Arc::default(),
        external_jobs: JobQueues::new().0,
        disk_low: Arc::new(|| false),
        peer_health: Arc::default(),
        disk_stalled: watch::channel(false).1,
        group: Arc::clone(group),
    }
}

/// Returns rules with [`limits`] and the latest feature level.
pub fn rules() -> RulesProvider {
    Arc::new(|| BatchRules {
        shards: 1,
        limits: limits(),
        level: roost_base::versions::FEATURE_LEVEL,
    })
}

/// Proposes commands as one batch.
pub async fn propose(group: &RaftGroup, commands: Vec<command::Command>) -> Vec<Outcome> {
    propose_after(group, None, commands).await
}

/// Like [`propose`], with a cleanup that is applied first.
pub async fn propose_after(
    group: &RaftGroup,
    cleanup: Option<roost_proto::storage::Cleanup>,
    commands: Vec<command::Command>,
) -> Vec<Outcome> {
    let batch = roost_proto::storage::Batch {
        shards: 1,
        time_ms: NOON_MS,
        time_ahead_ms: 0,
        clock_step_ms: 0,
        limits: Some(limits()),
        feature_level: roost_base::versions::FEATURE_LEVEL,
        commands: commands
            .into_iter()
            .map(|command| Command {
                command: Some(command),
            })
            .collect(),
        cleanup,
    };
    group.propose(batch.encode_to_vec().into()).await.unwrap()
}

type Handler = Box<dyn Fn(NodeId, &Request) -> Option<Response> + std::marker::Send + Sync>;

/// Mock peers whose responses are scripted by the test.
pub struct MockPeers {
    handler: Handler,
    calls: Mutex<Vec<(NodeId, Request)>>,
    /// Latency of each response.
    delay: Duration,
    /// Attachments made so far, or `None` if attach requests should fail.
    attachment_log: Option<Mutex<Vec<(AttachRequest, PushSink)>>>,
    grants: Mutex<Vec<GrantCredits>>,
    unreachable: watch::Sender<BTreeSet<NodeId>>,
}

impl MockPeers {
    /// Creates mock peers. `handler` returns `None` for an unreachable node.
    pub fn new(
        handler: impl Fn(NodeId, &Request) -> Option<Response> + std::marker::Send + Sync + 'static,
    ) -> Self {
        Self {
            handler: Box::new(handler),
            calls: Mutex::default(),
            delay: Duration::from_millis(1),
            attachment_log: None,
            grants: Mutex::default(),
            unreachable: watch::Sender::default(),
        }
    }

    /// Makes the peer links report these nodes as unreachable from now on.
    pub fn set_unreachable(&self, nodes: impl IntoIterator<Item = NodeId>) {
        self.unreachable.send_replace(nodes.into_iter().collect());
    }

    /// Makes attach requests succeed.
    pub fn with_attachments(mut self) -> Self {
        self.attachment_log = Some(Mutex::default());
        self
    }

    /// Returns the latest attachment's request and its push sink.
    pub fn last_attachment(&self) -> (AttachRequest, PushSink) {
        let attachments = self.attachment_log.as_ref().unwrap().lock();
        attachments.last().cloned().unwrap()
    }

    /// Returns all attach requests received so far.
    pub fn attachments(&self) -> Vec<AttachRequest> {
        let attachments = self.attachment_log.as_ref().unwrap().lock();
        attachments
            .iter()
            .map(|(request, _)| request.clone())
            .collect()
    }

    /// Drops all attachments, as a broken link does.
    pub fn drop_attachments(&self) {
        self.attachment_log.as_ref().unwrap().lock().clear();
    }

    /// Returns the window credits granted so far.
    pub fn granted_credits(&self) -> Vec<Credits> {
        let grants = self.grants.lock();
        let grants = (grants.iter()).filter(|it| it.memory_bytes == 0 && !it.reclaims_memory);
        let credits = grants.map(|grant| Credits {
            entries: grant.entries,
            bytes: grant.bytes,
            notices: grant.notifications,
        });
        credits.collect()
    }

    /// Returns the nodes called so far.
    pub fn called_nodes(&self) -> Vec<NodeId> {
        self.calls.lock().iter().map(|(node, _)| *node).collect()
    }

    /// Returns the commands proposed so far.
    pub fn proposed_commands(&self) -> Vec<command::Command> {
        let calls = self.calls.lock();
        let commands = calls
            .iter()
            .filter_map(|(_, request)| proposed_command(request));
        commands.collect()
    }
}

/// Returns the command that a request proposes, if any.
pub fn proposed_command(request: &Request) -> Option<command::Command> {
    match &request.request {
        Some(request::Request::Shard(ShardRequest {
            request: Some(shard_request::Request::Propose(proposal)),
            ..
        })) => Command::decode(&proposal.command[..]).unwrap().command,
        _ => None,
    }
}

/// Wraps an outcome in a leader's response.
pub fn outcome_response(outcome: outcome::Outcome) -> Option<Response> {
    let outcome = Outcome::from(outcome);
    Some(Response {
        response: Some(response::Response::Shard(ShardResponse {
            response: Some(shard_response::Response::Outcome(outcome)),
        })),
    })
}

/// Returns a leader's response to a rate-limit charge, or `None` for other requests.
pub fn charge_response(
    limiter: &KeyedRateLimiter<(u64, u32)>,
    request: &Request,
) -> Option<Response> {
    let Some(request::Request::Shard(ShardRequest {
        request: Some(shard_request::Request::ChargeBudget(charge)),
        ..
    })) = &request.request
    else {
        return None;
    };
    Some(Response {
        response: Some(response::Response::Shard(ShardResponse {
            response: Some(shard_response::Response::ChargeBudgetResponse(
                limiter.handle_charge(charge),
            )),
        })),
    })
}

/// Wraps an error in a node's failure response.
pub fn failure_response(error: replica::Error) -> Option<Response> {
    Some(Response {
        response: Some(response::Response::Failure(Failure::from(error))),
    })
}

impl Peers for MockPeers {
    fn call(
        &self,
        node: NodeId,
        _: Lane,
        _: Duration,
        request: Request,
    ) -> BoxFuture<'_, Result<Response, peer::Error>> {
        // Unless the test's handler responds itself, rate-limit charges always succeed.
        let default_response = || charge_response(&KeyedRateLimiter::default(), &request);
        let response = (self.handler)(node, &request).or_else(default_response);
        self.calls.lock().push((node, request));
        async move {
            tokio::time::sleep(self.delay).await;
            response.ok_or(peer::Error::Unreachable(node))
        }
        .boxed()
    }

    fn attach(
        &self,
        node: NodeId,
        _: Duration,
        request: AttachRequest,
        pushes: PushSink,
    ) -> BoxFuture<'_, Result<(AttachmentId, AttachResponse), peer::Error>> {
        async move {
            tokio::time::sleep(self.delay).await;
            let attachments = self.attachment_log.as_ref();
            let attachments = attachments.ok_or(peer::Error::Unreachable(node))?;
            attachments.lock().push((request, pushes));
            Ok((AttachmentId(1), AttachResponse::default()))
        }
        .boxed()
    }

    fn grant(&self, _: NodeId, grant: GrantCredits) {
        self.grants.lock().push(grant);
    }

    fn detach(&self, _: NodeId, _: Detach) {}

    fn unreachable_nodes(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.unreachable.subscribe()
    }
}

/// Creates the router of a node without replicas, in a three-node cluster with one shard.
pub fn router(peers: &Arc<MockPeers>) -> Arc<Router> {
    router_with_shards(1, peers)
}

/// Like [`router`], but with the given number of shards.
pub fn router_with_shards(shards: u32, peers: &Arc<MockPeers>) -> Arc<Router> {
    let replicas = Replicas::new(context(shards), Arc::clone(peers) as Arc<_>);
    Arc::new(Router::new(Arc::new(replicas)))
}

/// Creates the empty replica registry of a node in a three-node cluster with one shard.
pub fn replicas(peers: &Arc<MockPeers>) -> Arc<Replicas> {
    Arc::new(Replicas::new(context(1), Arc::clone(peers) as Arc<_>))
}

/// Creates the context of the first node in a three-node cluster with the given number of shards.
/// All nodes have the same name.
fn context(shards: u32) -> Arc<NodeContext> {
    let record = |number| NodeRecord {
        id: node(number).to_string(),
        client_address: format!("host-{number}:7400"),
        feature_level_max: roost_base::versions::FEATURE_LEVEL,
        ..NodeRecord::default()
    };
    let nodes = (1..=3).map(record).collect();
    let plan =
        roost_state::placement::plan("tested".to_owned(), nodes, shards, 3, bytes::Bytes::new());
    let placement = Placement::from_state(&roost_state::placement::initial_state(&plan.unwrap()));
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    Arc::new(NodeContext {
        node_id: node(1),
        record: record(1),
        config: Config {
            name: String::new(),
            ..Config::default()
        },
        current_config: watch::Sender::default(),
        request_timeout: REQUEST_TIMEOUT,
        syncer: Arc::new(Syncer::inline(Arc::clone(&store), |_| ())),
        sync_counts: Arc::new(SyncCounts::new(1, 1, Arc::clone(&store)).unwrap()),
        blobs: Arc::new(Blobs::new("/nonexistent/media".into())),
        store,
        space: Arc::default(),
        wall_clock: Arc::new(|| NOON_MS),
        health: Health::default(),
        join_requests: JoinRequests::default(),
        metrics: None,
        placements: watch::Sender::new(Arc::new(placement.unwrap())),
        store_failed: CancellationToken::new(),
        shutdown: CancellationToken::new(),
    })
}

/// Returns the first message to the user with this number.
pub fn first_send(number: usize) -> v1::Send {
    v1::Send {
        id: format!("m{number}"),
        to: format!("+49151{number:08}"),
        producer_id: 1,
        position: 1,
        kind: v1::Kind::Text.into(),
        body: bytes::Bytes::from_static(&[7; 256]),
        ..v1::Send::default()
    }
}

/// Authenticates every device and accepts every message without any checks.
pub fn accept_all(request: &Request) -> Option<Response> {
    match &request.request {
        Some(request::Request::Shard(ShardRequest {
            request: Some(shard_request::Request::Propose(_)),
            ..
        })) => outcome_response(outcome::Outcome::Send(SendOutcome {
            responses: vec![v1::SendResponse::default()],
            ..SendOutcome::default()
        })),
        _ => Some(Response {
            response: Some(response::Response::Shard(ShardResponse {
                response: Some(shard_response::Response::AuthenticateResponse(
                    AuthenticateResponse::default(),
                )),
            })),
        }),
    }
}

/// Returns the initial placement of a cluster with three replicas per shard.
///
/// # Panics
/// Panics if either number is 0.
#[must_use]
pub fn placement(nodes: u8, shards: u32) -> crate::context::Placement {
    let records = (0..nodes).map(|number| roost_proto::storage::NodeRecord {
        id: NodeId::from_random([number; 16]).to_string(),
        ..Default::default()
    });
    let id = String::new();
    let token_hash = bytes::Bytes::new();
    let plan = roost_state::placement::plan(id, records.collect(), shards, 3, token_hash);
    let state = roost_state::placement::initial_state(&plan.expect("the plan should be valid"));
    crate::context::Placement::from_state(&state).expect("the node ids should be valid")
}
