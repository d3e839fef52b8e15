//! Support for the tests of several modules: a group of one replica in memory, and a node whose peers follow a script.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use roost_proto::peer::{
    AttachRequest, AttachResponse, Detach, Failure, Grant, Request, Response, ShardRequest,
    ShardResponse, request, response, shard_request, shard_response,
};
use roost_proto::storage::{
    AddDevice, Command, Limits, NodeRecord, Outcome, Send, SendItem, command,
};
use roost_proto::v1::Kind;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::auth::ClusterSecret;
use crate::blobs::Blobs;
use crate::config::Config;
use crate::context::{Health, Newcomers, NodeContext, Placement, REQUEST_TIMEOUT};
use crate::limits::KeyedRateLimiter;
use crate::peer::{self, AttachmentId, Lane, Peers, PushSink, StoreAges};
use crate::raft::{GroupConfig, RaftGroup, Timing};
use crate::replica::clock::ShardClock;
use crate::replica::{self, Bounds, JobQueues, Parts, Replicas, Rules, RulesNow};
use crate::router::{Allowance, Router};
use crate::shard::UserShard;
use crate::storage::Store;
use crate::storage::memory::MemoryStore;
use crate::storage::syncer::Syncer;
use crate::types::{NodeId, ReplicaId, ShardId};

/// The binary's allocator, so that instruction counts match the binary.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The only shard.
pub(crate) const SHARD: ShardId = ShardId(0);
/// Noon on 2024-10-04 (UTC).
pub(crate) const NOON_MS: u64 = 20_000 * 86_400_000 + 43_200_000;

/// Runs `work`. `cargo xtask counts` counts the instructions of this function only.
#[inline(never)]
pub(crate) fn count_instructions<T>(work: impl FnOnce() -> T) -> T {
    work()
}

/// Returns the seed of this test run, for randomized tests that do not use proptest. It is 0
/// unless the environment overrides it, as `cargo xtask test --full` does.
pub(crate) fn seed() -> u64 {
    std::env::var("PROPTEST_RNG_SEED").map_or(0, |seed| seed.parse().expect("a numeric seed"))
}

/// Goal: property tests never draw a seed of their own, which would make a run unrepeatable.
#[test]
fn property_tests_use_the_seed_of_the_run() {
    use proptest::test_runner::{Config, RngSeed};
    assert_eq!(Config::default().rng_seed, RngSeed::Fixed(seed()));
}

/// A node by its number.
pub(crate) fn node(number: u8) -> NodeId {
    NodeId::from_random([number; 16])
}

/// A group of one replica, which leads.
pub(crate) async fn leader() -> Arc<RaftGroup> {
    let group = follower().await;
    let members = BTreeMap::from([(group.replica(), node(1))]);
    group.initialize(members).await.unwrap();
    let mut lead = group.lead();
    let leads = lead.wait_for(|lead| lead.applied_own_term && lead.is_followed);
    leads.await.unwrap();
    group
}

/// A group of one replica that is not initialized.
pub(crate) async fn follower() -> Arc<RaftGroup> {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    let group = RaftGroup::open(GroupConfig {
        shard: SHARD,
        replica: ReplicaId(1),
        syncer: Arc::new(Syncer::inline(Arc::clone(&store), |_| ())),
        store,
        machine: Arc::new(UserShard {
            shard: SHARD,
            shards: 1,
            secret: ClusterSecret::default(),
        }),
        peers: Arc::new(Script::new(|_, _| None)),
        timing: Timing::LOCAL,
        log_cache_bytes_max: 1 << 20,
        pace: Arc::default(),
        effects: Arc::new(|_| ()),
    });
    Arc::new(group.await.unwrap())
}

/// A clock that always shows noon.
pub(crate) fn noon() -> Arc<ShardClock> {
    Arc::new(ShardClock::new(Arc::new(|| NOON_MS), |_| true))
}

/// The parts of a replica of this group, on a healthy node.
pub(crate) fn parts(group: &Arc<RaftGroup>) -> Parts {
    Parts {
        shard: SHARD,
        secret: ClusterSecret::default(),
        clock: noon(),
        rules: rules(),
        bounds: Bounds {
            batch_entries_max: 4,
            batch_bytes_max: 1 << 20,
            pending_max: 100,
            pending_bytes_max: 1 << 20,
            timeout: Duration::from_secs(5),
        },
        attachments_max: 1,
        outbox: Arc::default(),
        external_jobs: JobQueues::new().0,
        disk_low: Arc::new(|| false),
        vitals: Arc::default(),
        disk_hangs: watch::channel(false).1,
        group: Arc::clone(group),
    }
}

/// [`limits`], and the newest feature level.
pub(crate) fn rules() -> RulesNow {
    Arc::new(|| Rules {
        limits: limits(),
        level: crate::versions::FEATURE_LEVEL,
    })
}

/// Limits that no test reaches.
pub(crate) fn limits() -> Limits {
    Limits {
        queue_entries_max: 1_000,
        queue_bytes_max: 1 << 20,
        dedup_window_ms: 7 * 86_400_000,
        sender_ids_max: 1_000,
        chains_max: 16,
        devices_max: 8,
        outbox_rows_max: 1_000,
        receipt_bytes_max: 1 << 20,
        receipt_age_max_ms: 30 * 86_400_000,
        device_idle_max_ms: 30 * 86_400_000,
        texts_per_day_max: 1_000,
        media_bytes_max: 200_000,
    }
}

/// Adds a user's device.
pub(crate) fn add(user: &str) -> command::Command {
    command::Command::AddDevice(AddDevice {
        user: user.to_owned(),
        name: "phone".to_owned(),
        key_hash: bytes::Bytes::new(),
        ..AddDevice::default()
    })
}

/// Messages of 10 bytes from Alice's first device, at these positions of chain 1.
pub(crate) fn messages(to: &str, positions: std::ops::RangeInclusive<u64>) -> command::Command {
    let items = positions.map(|position| SendItem {
        id: format!("m{position}"),
        chain: 1,
        position,
        kind: Kind::Data.into(),
        body: bytes::Bytes::from_static(b"ten bytes!"),
        sent_at_ms: NOON_MS,
        ttl_ms: 86_400_000,
        ..SendItem::default()
    });
    command::Command::Send(Send {
        from: "alice".to_owned(),
        device: 1,
        to: to.to_owned(),
        items: items.collect(),
        ..Send::default()
    })
}

/// Proposes commands as one batch.
pub(crate) async fn propose(group: &RaftGroup, commands: Vec<command::Command>) -> Vec<Outcome> {
    let batch = roost_proto::storage::Batch {
        time_ms: NOON_MS,
        ahead_ms: 0,
        limits: Some(limits()),
        feature_level: crate::versions::FEATURE_LEVEL,
        commands: commands
            .into_iter()
            .map(|command| Command {
                command: Some(command),
            })
            .collect(),
    };
    group.propose(batch.encode_to_vec().into()).await.unwrap()
}

type Answer = Box<dyn Fn(NodeId, &Request) -> Option<Response> + std::marker::Send + Sync>;

/// Other nodes, which answer as a test says.
pub(crate) struct Script {
    answer: Answer,
    calls: Mutex<Vec<(NodeId, Request)>>,
    /// How long each answer takes.
    delay: Duration,
    /// Attachments made so far; `None` if attaching fails.
    attached: Option<Mutex<Vec<(AttachRequest, PushSink)>>>,
    grants: Mutex<Vec<Grant>>,
    lost: watch::Sender<BTreeSet<NodeId>>,
}

impl Script {
    /// `answer` returns `None` for a node that cannot be reached.
    pub(crate) fn new(
        answer: impl Fn(NodeId, &Request) -> Option<Response> + std::marker::Send + Sync + 'static,
    ) -> Self {
        Self {
            answer: Box::new(answer),
            calls: Mutex::default(),
            delay: Duration::from_millis(1),
            attached: None,
            grants: Mutex::default(),
            lost: watch::Sender::default(),
        }
    }

    /// Makes these nodes unreachable from now on, as the links report it.
    pub(crate) fn lose(&self, nodes: impl IntoIterator<Item = NodeId>) {
        self.lost.send_replace(nodes.into_iter().collect());
    }

    /// The same, and attaching succeeds.
    pub(crate) fn attaching(mut self) -> Self {
        self.attached = Some(Mutex::default());
        self
    }

    /// The newest attachment's request, and the sink of its pushes.
    pub(crate) fn newest_attachment(&self) -> (AttachRequest, PushSink) {
        let attached = self.attached.as_ref().unwrap().lock();
        attached.last().cloned().unwrap()
    }

    /// The requests of all attachments so far.
    pub(crate) fn attachments(&self) -> Vec<AttachRequest> {
        let attached = self.attached.as_ref().unwrap().lock();
        attached
            .iter()
            .map(|(request, _)| request.clone())
            .collect()
    }

    /// Ends all attachments, as broken links do.
    pub(crate) fn drop_attachments(&self) {
        self.attached.as_ref().unwrap().lock().clear();
    }

    /// The grants so far.
    pub(crate) fn granted(&self) -> Vec<Allowance> {
        let grants = self.grants.lock();
        let rooms = grants.iter().map(|grant| Allowance {
            entries: grant.entries,
            bytes: grant.bytes,
            notices: grant.notices,
        });
        rooms.collect()
    }

    /// The nodes that were called so far.
    pub(crate) fn called(&self) -> Vec<NodeId> {
        self.calls.lock().iter().map(|(node, _)| *node).collect()
    }

    /// The commands proposed so far.
    pub(crate) fn proposed(&self) -> Vec<command::Command> {
        let calls = self.calls.lock();
        let commands = calls.iter().filter_map(|(_, request)| command_of(request));
        commands.collect()
    }
}

/// The command in a request, if it proposes one.
pub(crate) fn command_of(request: &Request) -> Option<command::Command> {
    match &request.request {
        Some(request::Request::Shard(ShardRequest {
            request: Some(shard_request::Request::Propose(proposal)),
            ..
        })) => Command::decode(&proposal.command[..]).unwrap().command,
        _ => None,
    }
}

/// An outcome as a leader sends it.
pub(crate) fn answered(outcome: roost_proto::storage::outcome::Outcome) -> Option<Response> {
    let outcome = Outcome::from(outcome);
    Some(Response {
        response: Some(response::Response::Shard(ShardResponse {
            response: Some(shard_response::Response::Outcome(outcome)),
        })),
    })
}

/// The answer of a leader that counts in limits. `None` for other requests.
pub(crate) fn counted(
    limiter: &KeyedRateLimiter<(u64, u32)>,
    request: &Request,
) -> Option<Response> {
    let Some(request::Request::Shard(ShardRequest {
        request: Some(shard_request::Request::Spend(spend)),
        ..
    })) = &request.request
    else {
        return None;
    };
    Some(Response {
        response: Some(response::Response::Shard(ShardResponse {
            response: Some(shard_response::Response::Spent(limiter.spend(spend))),
        })),
    })
}

/// A failure as a node sends it.
pub(crate) fn failed(error: replica::Error) -> Option<Response> {
    Some(Response {
        response: Some(response::Response::Failure(Failure::from(error))),
    })
}

impl Peers for Script {
    fn call(
        &self,
        node: NodeId,
        _: Lane,
        _: Duration,
        request: Request,
    ) -> BoxFuture<'_, Result<Response, peer::Error>> {
        // Unless the test says otherwise, no limit is reached.
        let allowed = || counted(&KeyedRateLimiter::default(), &request);
        let answer = (self.answer)(node, &request).or_else(allowed);
        self.calls.lock().push((node, request));
        async move {
            tokio::time::sleep(self.delay).await;
            answer.ok_or(peer::Error::Unreachable(node))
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
            let attached = self.attached.as_ref();
            let attached = attached.ok_or(peer::Error::Unreachable(node))?;
            attached.lock().push((request, pushes));
            Ok((AttachmentId(1), AttachResponse::default()))
        }
        .boxed()
    }

    fn grant(&self, _: NodeId, grant: Grant) {
        self.grants.lock().push(grant);
    }

    fn detach(&self, _: NodeId, _: Detach) {}

    fn lost(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.lost.subscribe()
    }
}

/// The router of a node that holds no replica, in a cluster of three, with one shard.
pub(crate) fn router(script: &Arc<Script>) -> Arc<Router> {
    router_of(1, script)
}

/// As [`router`], with this many shards.
pub(crate) fn router_of(shards: u32, script: &Arc<Script>) -> Arc<Router> {
    let replicas = Replicas::new(context(shards), Arc::clone(script) as Arc<_>);
    Arc::new(Router::new(Arc::new(replicas)))
}

/// The replicas of a node in a cluster of three, with one shard. None is open yet.
pub(crate) fn replicas(script: &Arc<Script>) -> Arc<Replicas> {
    Arc::new(Replicas::new(context(1), Arc::clone(script) as Arc<_>))
}

/// The first node of a cluster of three, with this many shards. All nodes have the same name.
fn context(shards: u32) -> Arc<NodeContext> {
    let record = |number| NodeRecord {
        id: node(number).to_string(),
        client_address: format!("host-{number}:7400"),
        feature_level: crate::versions::FEATURE_LEVEL,
        ..NodeRecord::default()
    };
    let nodes = (1..=3).map(record).collect();
    let plan = crate::cluster::plan("tested".to_owned(), nodes, shards, 3, bytes::Bytes::new());
    let placement = Placement::from_state(&crate::cluster::founded(&plan.unwrap()));
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    Arc::new(NodeContext {
        me: node(1),
        record: record(1),
        config: Config {
            name: String::new(),
            ..Config::default()
        },
        reloaded: watch::Sender::default(),
        request_timeout: REQUEST_TIMEOUT,
        syncer: Arc::new(Syncer::inline(Arc::clone(&store), |_| ())),
        ages: Arc::new(StoreAges::new(1, 1, Arc::clone(&store)).unwrap()),
        blobs: Arc::new(Blobs::new("/nonexistent/media".into())),
        store,
        wall: Arc::new(|| NOON_MS),
        health: Health::default(),
        newcomers: Newcomers::default(),
        metrics: None,
        placements: watch::Sender::new(Arc::new(placement.unwrap())),
        store_failed: CancellationToken::new(),
        shutdown: CancellationToken::new(),
    })
}
