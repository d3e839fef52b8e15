//! The same log must produce the same bytes: in two processes, with different batching, and with a
//! restart and a snapshot along the way.
//!
//! The processes are child runs of this test binary. Their sources of randomness (`HashMap` order,
//! addresses) differ, and must not affect the state.

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};
use std::path::Path;
use std::process::Command as Process;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_cluster::peer::simulated_network::Network;
use roost_cluster::peer::{LinkId, LinkLimits, LinkPushes, Peers, Service};
use roost_cluster::raft::{
    CacheLimit, CampaignLimit, GroupConfig, Heartbeater, LogRetention, RaftGroup, Timing,
};
use roost_cluster::rocks::{Options, RocksStore};
use roost_cluster::syncer::Syncer;
use roost_proto::peer::{
    AttachRequest, Detach, GrantCredits, Request, Response, request, response,
};
use roost_proto::storage::command::Command as Kind;
use roost_proto::storage::{AddDevice, outcome};
use roost_state::command_generator;
use roost_state::meta::MetaShard;
use roost_state::shard::read::Reader;
use roost_state::shard::{Machine, Txn};
use roost_state::storage::keys::StatePrefix;
use roost_state::storage::memory::MemoryStore;
use roost_state::storage::{Batch as WriteBatch, Store};
use tokio_util::sync::CancellationToken;

const SEEDS: [u64; 3] = [11, 12, 13];
const COMMAND_COUNT: usize = 600;
const BATCH_MAX: usize = 16;
/// Environment variable with a child process's task: `seed mode`.
const TASK_ENV: &str = "ROOST_DETERMINISM_TASK";
const SHARD: ShardId = ShardId(0);

/// Returns the seed of this test run: 0 unless the environment overrides it.
fn run_seed() -> u64 {
    std::env::var("PROPTEST_RNG_SEED").map_or(0, |seed| {
        seed.parse().expect("PROPTEST_RNG_SEED is a number")
    })
}

/// One process applies the commands one at a time. The other replicates batches to three replicas,
/// restarts one of them, and initializes the third from a snapshot. Both also apply the commands to
/// the meta shard.
#[test]
fn same_log_produces_same_state_across_processes() {
    for seed in SEEDS.map(|seed| seed + run_seed()) {
        let plain_digests = run_child(seed, "plain");
        let replicated_digests = run_child(seed, "replicated");
        let [user, meta] = &plain_digests[..] else {
            panic!("seed {seed}: {plain_digests:?}");
        };
        let expected = [user, user, user, meta].map(String::as_str);
        assert_eq!(replicated_digests, expected, "seed {seed}");
    }
}

/// Each kind of command is accepted in at least one of 30 generated logs.
#[test]
fn logs_cover_every_command_kind() {
    let mut remaining = command_generator::kinds();
    // The applier carries out a split, because it spans two shards.
    remaining.retain(|kind| !matches!(kind, Kind::Split(_)));
    for log in (0..30).map(generate_log) {
        let accepted = [
            apply(&command_generator::machine(), &log).1,
            apply(&MetaShard, &log).1,
        ];
        let accepted = accepted.concat();
        remaining.retain(|kind| !accepted.contains(&discriminant(kind)));
    }
    assert_eq!(remaining, []);
}

/// The log changes the state, and a different last command changes the digest.
#[test]
fn different_log_produces_different_digest() {
    let mut log = generate_log(SEEDS[0]);
    let (original_digest, accepted) = apply(&command_generator::machine(), &log);
    let accepted = accepted.len();
    assert!(
        accepted * 3 > COMMAND_COUNT,
        "only {accepted} commands were accepted"
    );
    let (time_ms, _, cleanup) = log.pop().expect("the log is not empty");
    let add = AddDevice {
        user: "erin".to_owned(),
        ..AddDevice::default()
    };
    log.push((time_ms, Kind::AddDevice(add), cleanup));
    assert_ne!(
        apply(&command_generator::machine(), &log).0,
        original_digest
    );
}

/// Entry point of the child processes. Does nothing when run directly.
#[test]
fn child() {
    let Ok(task) = std::env::var(TASK_ENV) else {
        return;
    };
    let (seed, mode) = task
        .split_once(' ')
        .expect("the task has the form `seed mode`");
    let seed = seed.parse().expect("the seed is a number");
    let mut digests = match mode {
        "plain" => vec![apply(&command_generator::machine(), &generate_log(seed)).0],
        _ => replicate(seed),
    };
    digests.push(apply(&MetaShard, &generate_log(seed)).0);
    for digest in digests {
        println!("digest {digest:032x}");
    }
}

/// Runs [`child`] in a separate process and returns the digests that it prints.
fn run_child(seed: u64, mode: &str) -> Vec<String> {
    let test_binary = std::env::current_exe().expect("the test binary has a path");
    let output = Process::new(test_binary)
        .args(["log_replay_determinism::child", "--exact", "--nocapture"])
        .env(TASK_ENV, format!("{seed} {mode}"))
        .output()
        .expect("the test binary can be spawned");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "seed {seed}, {mode}: {stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    // The test runner may have printed a prefix on the same line.
    let digests = stdout
        .split("digest ")
        .skip(1)
        .filter_map(|rest| rest.get(..32));
    digests.map(str::to_owned).collect()
}

/// Applies the commands one at a time, in memory. Returns the digest and the kinds of the accepted
/// commands.
fn apply(
    machine: &impl Machine,
    log: &[command_generator::Proposed],
) -> (u128, Vec<Discriminant<Kind>>) {
    let store = MemoryStore::new();
    let prefix = StatePrefix {
        replica: ReplicaId(1),
        generation: 1,
    };
    let mut accepted = Vec::new();
    let mut rest = log;
    for (_, kind, _) in log {
        let batch = command_generator::next_batch(&mut rest, 1).expect("each command is a batch");
        let mut txn = Txn::new(&store, prefix);
        let applied = machine.apply(&mut txn, &batch);
        let outcomes = applied.expect("the store is healthy").outcomes;
        let is_accepted = match &outcomes[0].outcome {
            Some(outcome::Outcome::Send(send)) => send
                .responses
                .iter()
                .any(|response| response.error.is_none()),
            Some(outcome::Outcome::Rejected(_)) | None => false,
            Some(_) => true,
        };
        accepted.extend(is_accepted.then(|| discriminant(kind)));
        let write_result = store.write(WriteBatch(txn.into_ops()));
        write_result.expect("the store is healthy");
    }
    let digest = Reader::new(&store, prefix).digest();
    (digest.expect("the store is healthy"), accepted)
}

/// Replicates the log in randomly sized batches. The first replica, on RocksDB, restarts after a
/// third of the log. The third replica starts after two thirds, once the start of the log has been
/// purged.
fn replicate(seed: u64) -> Vec<u128> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let runtime = runtime.expect("the runtime builds");
    runtime.block_on(async {
        roost_cluster::raft::seed(seed);
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        let network = Network::new(seed, LinkLimits::default());
        let mut rng = StdRng::seed_from_u64(seed);
        let log = generate_log(seed);
        let (first, rest) = log.split_at(COMMAND_COUNT / 3);
        let (second, third) = rest.split_at(COMMAND_COUNT / 3);

        let rocks_replica = RunningReplica::open(&network, 1, open_rocks(dir.path()).await).await;
        let memory_replica = RunningReplica::open(&network, 2, Arc::new(MemoryStore::new())).await;
        propose(&[&rocks_replica, &memory_replica], first, &mut rng).await;
        rocks_replica.stop(&network).await;
        let rocks_replica = RunningReplica::open(&network, 1, open_rocks(dir.path()).await).await;
        propose(&[&rocks_replica, &memory_replica], second, &mut rng).await;
        for replica in [&rocks_replica, &memory_replica] {
            replica.purge().await;
        }
        let late_replica = RunningReplica::open(&network, 3, Arc::new(MemoryStore::new())).await;
        let replicas = [&rocks_replica, &memory_replica, &late_replica];
        propose(&replicas, third, &mut rng).await;
        let last = wait_for_leader(&replicas)
            .await
            .group
            .state()
            .current()
            .last_applied;
        for replica in replicas {
            replica.wait_until_applied(last).await;
        }
        let generation = late_replica.group.view().prefix().generation;
        assert!(generation > rocks_replica.group.view().prefix().generation);
        replicas.map(RunningReplica::digest).to_vec()
    })
}

/// A replica and the token that stops its tasks.
struct RunningReplica {
    number: u64,
    group: Arc<RaftGroup>,
    shutdown: CancellationToken,
}

impl RunningReplica {
    async fn open(network: &Network, number: u64, store: Arc<dyn Store>) -> Self {
        let shutdown = CancellationToken::new();
        let timing = Timing::LOCAL;
        let peers: Arc<dyn Peers> = Arc::new(network.links(node(number), shutdown.clone()));
        let group = RaftGroup::open(GroupConfig {
            split_hold: Default::default(),
            shard: SHARD,
            replica: ReplicaId(number),
            syncer: Arc::new(Syncer::inline(Arc::clone(&store), |error| {
                panic!("a sync failed: {error}")
            })),
            store,
            machine: Arc::new(command_generator::machine()),
            peers: Arc::clone(&peers),
            timing,
            cache_limit: CacheLimit::new(1 << 20),
            snapshot_limits: Arc::default(),
            initial_members: Some(members()),
            first_election_delay: Duration::ZERO,
            campaign_limit: CampaignLimit::default(),
            effects: Arc::new(|_| ()),
        });
        let group = Arc::new(group.await.expect("the store is healthy"));
        let heartbeater = Arc::new(Heartbeater::new(peers, timing));
        let service = RaftOnlyService(Arc::clone(&group), Arc::clone(&heartbeater));
        network.serve(node(number), Arc::new(service));
        let heartbeat_group = Arc::clone(&group);
        let stopped = shutdown.clone();
        tokio::spawn(async move {
            let heartbeats = async {
                loop {
                    tokio::time::sleep(timing.heartbeat).await;
                    heartbeater.send([&heartbeat_group]);
                }
            };
            stopped.run_until_cancelled(heartbeats).await
        });
        Self {
            number,
            group,
            shutdown,
        }
    }

    async fn stop(self, network: &Network) {
        network.crash(node(self.number));
        self.shutdown.cancel();
        self.group.shutdown().await;
    }

    /// Purges the log as far as possible.
    async fn purge(&self) {
        let retention = LogRetention {
            age_max: Duration::ZERO,
            bytes_max: 0,
        };
        let up_to = self
            .group
            .enforce_retention(retention)
            .await
            .expect("the store is healthy");
        assert!(up_to.is_some(), "nothing to purge");
        let mut state = self.group.state();
        let result = state.wait_for(|state| state.purged >= up_to).await;
        result.expect("the group is running");
    }

    async fn wait_until_applied(&self, index: Option<u64>) {
        let mut state = self.group.state();
        let applied = state.wait_for(|state| state.last_applied >= index);
        let applied = tokio::time::timeout(Duration::from_secs(60), applied).await;
        applied
            .expect("the replica catches up before the timeout")
            .expect("the group is running");
        self.group.catch_up().await.expect("the store is healthy");
    }

    fn digest(&self) -> u128 {
        let view = self.group.view();
        let digest = Reader::new(view.store().as_ref(), view.prefix()).digest();
        digest.expect("the store is healthy")
    }
}

/// Handles only Raft requests.
struct RaftOnlyService(Arc<RaftGroup>, Arc<Heartbeater>);

impl Service for RaftOnlyService {
    fn call(&self, from: NodeId, request: Request) -> BoxFuture<'static, Response> {
        let group = Arc::clone(&self.0);
        let heartbeater = Arc::clone(&self.1);
        async move {
            let response = match request.request {
                Some(request::Request::Raft(raft)) => match group.handle(raft).await {
                    Ok(reply) => Some(response::Response::Raft(reply)),
                    Err(failure) => Some(response::Response::Failure(failure)),
                },
                Some(request::Request::Heartbeats(heartbeats)) => Some(
                    response::Response::Heartbeats(
                        heartbeater.handle(from, &heartbeats, |_| Some(Arc::clone(&group))),
                    ),
                ),
                _ => None,
            };
            Response { response }
        }
        .boxed()
    }

    fn attach(
        &self,
        _: NodeId,
        _: LinkId,
        _: LinkPushes,
        _: AttachRequest,
    ) -> BoxFuture<'static, Response> {
        async { Response::default() }.boxed()
    }

    fn grant(&self, _: LinkId, _: GrantCredits) {}

    fn detach(&self, _: LinkId, _: Detach) {}

    fn link_closed(&self, _: LinkId) {}
}

/// Opens the store, once its previous owner has released it.
async fn open_rocks(dir: &Path) -> Arc<dyn Store> {
    for _ in 0..1_000 {
        match RocksStore::open(dir, &Options::default()) {
            Ok(store) => return Arc::new(store),
            Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    }
    let result = RocksStore::open(dir, &Options::default());
    Arc::new(result.expect("the store can be opened"))
}

/// Proposes commands in randomly sized batches. Each batch is proposed exactly once, since this
/// test does not inject failures.
async fn propose(
    replicas: &[&RunningReplica],
    log: &[command_generator::Proposed],
    rng: &mut StdRng,
) {
    let mut rest = log;
    while let Some(batch) =
        command_generator::next_batch(&mut rest, rng.random_range(1..=BATCH_MAX))
    {
        let group = &wait_for_leader(replicas).await.group;
        let result = group.propose(batch.encode_to_vec().into()).await;
        let outcomes = result.expect("no failures are injected");
        assert_eq!(outcomes.len(), batch.commands.len());
    }
}

async fn wait_for_leader<'a>(replicas: &[&'a RunningReplica]) -> &'a RunningReplica {
    for _ in 0..100_000 {
        for replica in replicas {
            if replica.group.state().current().is_serving()
                && replica.group.confirm_read().await.is_ok()
            {
                return replica;
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("a majority is up, but there is no leader")
}

fn node(number: u64) -> NodeId {
    NodeId::from_bytes(u128::from(number).to_be_bytes())
}

fn members() -> BTreeMap<ReplicaId, NodeId> {
    (1..=3)
        .map(|number| (ReplicaId(number), node(number)))
        .collect()
}

/// Generates a log with commands of every kind.
fn generate_log(seed: u64) -> Vec<command_generator::Proposed> {
    let mut bytes = vec![0; COMMAND_COUNT * 100];
    StdRng::seed_from_u64(seed).fill(&mut bytes[..]);
    command_generator::generate_log(&bytes, COMMAND_COUNT)
}
