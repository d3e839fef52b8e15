//! Three nodes, and a fourth one that may join. The core of each is built as in `roost_server::node`, over a disk, a network and a clock in memory, without
//! listeners.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use roost_base::config::Config;
use roost_base::types::{NodeId, ReplicaId, ShardId};
use roost_cluster::blobs::Blobs;
use roost_cluster::context::{Health, Newcomers, NodeContext, Placement, WallClock};
use roost_cluster::peer::memory::Network;
use roost_cluster::peer::{LinkLimits, StoreAges};
use roost_cluster::raft::Keep;
use roost_cluster::replica::{Replica, Replicas};
use roost_cluster::router::Router;
use roost_cluster::syncer::Syncer;
use roost_messaging::session::Sessions;
use roost_proto::storage::{
    ClusterState, JoinNode, LocalReplica, NodeRecord, Plan, ReplicaState, StartMove, command,
    outcome,
};
use roost_server::node::Core;
use roost_state::storage::keys::Key;
use roost_state::storage::memory::MemoryStore;
use roost_state::storage::{Batch, Column, Read as _, Store, keys, value};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::disk::Watched;
use super::observer::Observer;
use super::{replica_equality, shard_agreement};

/// The founding nodes. Each shard has a replica on as many nodes.
pub(super) const NODES: usize = 3;
pub(super) const SHARDS: u32 = 4;
/// Larger bodies are rejected permanently.
pub(super) const BODY_BYTES_MAX: usize = 1024;
/// The most that a correct clock may be ahead.
pub(super) const CLOCK_ERROR_MAX_MS: u64 = 2_000;
/// Noon on 2024-10-04 (UTC).
const EPOCH_MS: u64 = 20_000 * 86_400_000 + 43_200_000;
/// Shorter than usual, so that requests fail within a fault.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Time between two purges of the logs. A node that was down for longer needs a snapshot.
const COLLECT: Duration = Duration::from_secs(2);
/// How long a node is silent until a new disk may take its place.
pub(super) const REPLACE_AFTER: Duration = Duration::from_secs(20);
/// Time limit for a node to join.
const JOIN_WITHIN: Duration = Duration::from_secs(10);
/// Pause after a rejection to let it join.
const JOIN_AGAIN: Duration = Duration::from_millis(200);

/// The cluster. Nodes are numbered from 0.
pub(super) struct Cluster {
    pub(super) network: Network,
    pub(super) observer: RefCell<Observer>,
    pub(super) truncations: Arc<AtomicU64>,
    plan: Plan,
    /// The wall clock's start.
    start: Instant,
    nodes: RefCell<Vec<Node>>,
    disks_lie: Cell<bool>,
}

struct Node {
    id: NodeId,
    disk: MemoryStore,
    /// Changes when the disk is replaced.
    store_id: u64,
    /// The difference between its wall clock and the virtual clock.
    offset_ms: Arc<AtomicI64>,
    running: Option<Running>,
}

struct Running {
    /// The process: when it is cancelled, everything ends.
    life: CancellationToken,
    core: Core,
}

impl Cluster {
    /// A founded cluster whose nodes all run. `offsets_ms` are the errors of their wall clocks.
    pub(super) async fn start(seed: u64, offsets_ms: [u64; NODES]) -> Self {
        roost_cluster::raft::seed(seed);
        let ids: Vec<NodeId> = (1..=NODES as u128)
            .map(|number| NodeId::from_bytes(number.to_be_bytes()))
            .collect();
        let records = ids.iter().copied().map(record);
        let plan = roost_state::placement::plan(
            "simulated".to_owned(),
            records.collect(),
            SHARDS,
            NODES as u32,
            bytes::Bytes::new(),
        );
        let cluster = Self {
            network: Network::new(seed, LinkLimits::default()),
            observer: RefCell::default(),
            truncations: Arc::default(),
            plan: plan.expect("three nodes make a cluster"),
            start: Instant::now(),
            nodes: RefCell::default(),
            disks_lie: Cell::new(false),
        };
        cluster.network.delay(0..=3);
        for (id, offset_ms) in ids.into_iter().zip(offsets_ms) {
            let node = Node {
                id,
                disk: cluster.founded_disk(id),
                store_id: 1,
                offset_ms: Arc::new(AtomicI64::new(offset_ms.cast_signed())),
                running: None,
            };
            cluster.nodes.borrow_mut().push(node);
        }
        for number in 0..NODES {
            cluster.power_on(number).await;
        }
        cluster
    }

    /// Adds another node, which holds no replicas yet.
    pub(super) async fn join(&self, router: &Router) {
        let number = self.size();
        let id = NodeId::from_bytes((number as u128 + 1).to_be_bytes());
        let join = JoinNode {
            node: Some(record(id)),
        };
        // Rejected until the plan is recorded.
        loop {
            let command = command::Command::JoinNode(join.clone());
            let joined = router.propose(ShardId::META, command, JOIN_WITHIN).await;
            let joined = joined.expect("the first faults come later");
            if let Some(outcome::Outcome::Done(_)) = joined.outcome {
                break;
            }
            tokio::time::sleep(JOIN_AGAIN).await;
        }
        self.nodes.borrow_mut().push(Node {
            id,
            disk: MemoryStore::new(),
            store_id: 1,
            offset_ms: Arc::default(),
            running: None,
        });
        self.power_on(number).await;
    }

    /// Number of nodes, whether they run or not.
    pub(super) fn size(&self) -> usize {
        self.nodes.borrow().len()
    }

    /// The order to move a replica of a shard, the first, second or third, to a node that has none.
    pub(super) fn draw_move(&self, shard: ShardId, replica: usize) -> Option<StartMove> {
        let placement = self.newest_placement();
        let placed = placement.replicas(shard);
        let nodes = self.nodes.borrow();
        let is_free = |node: &&Node| placed.iter().all(|(_, on)| *on != node.id);
        let target = nodes.iter().find(is_free)?;
        Some(StartMove {
            shard: shard.0,
            from: placed.get(replica)?.0.0,
            node: target.id.to_string(),
            reason: "for a test".to_owned(),
            store: target.store_id,
        })
    }

    /// Whether the cluster has placed a shard on this replica.
    pub(super) fn is_placed(&self, shard: ShardId, replica: u64) -> bool {
        let placement = self.newest_placement();
        let mut placed = placement.replicas(shard).iter();
        placed.any(|(id, _)| id.0 == replica)
    }

    /// A disk as it is after the cluster was founded.
    fn founded_disk(&self, id: NodeId) -> MemoryStore {
        let disk = MemoryStore::new();
        let mut batch = Batch::default();
        let id = id.to_string();
        for shard in &self.plan.placement {
            for replica in shard.replicas.iter().filter(|replica| replica.node == id) {
                let mut local = LocalReplica {
                    replica: replica.replica,
                    shard: shard.shard,
                    ..LocalReplica::default()
                };
                local.set_state(ReplicaState::Active);
                batch.put_row(&Key::Replica(ReplicaId(replica.replica)), &local);
            }
        }
        disk.write(batch).expect("the store is whole");
        disk.sync().expect("the store is whole");
        disk
    }

    pub(super) fn id(&self, number: usize) -> NodeId {
        self.nodes.borrow()[number].id
    }

    /// The node that leads a shard, if one does.
    pub(super) fn leader(&self, shard: ShardId) -> Option<usize> {
        let nodes = self.nodes.borrow();
        let leads = |node: &Node| {
            let replica = node.running.as_ref()?.core.replicas.get(shard)?;
            Some(replica.serves())
        };
        nodes.iter().position(|node| leads(node) == Some(true))
    }

    pub(super) fn is_up(&self, number: usize) -> bool {
        self.nodes.borrow()[number].running.is_some()
    }

    /// Nodes that have ended themselves and are not restarted yet.
    pub(super) fn ended(&self) -> Vec<usize> {
        let nodes = self.nodes.borrow();
        let ended = |node: &Node| {
            let running = node.running.as_ref();
            running.is_some_and(|running| running.life.is_cancelled())
        };
        let numbers = 0..nodes.len();
        numbers.filter(|&number| ended(&nodes[number])).collect()
    }

    /// Index of the last entry in the log of a shard's replica on a node that runs.
    pub(super) fn last_log(&self, number: usize, shard: ShardId) -> Option<u64> {
        let nodes = self.nodes.borrow();
        let replicas = &nodes[number].running.as_ref()?.core.replicas;
        replicas.get(shard)?.group().state().now().last_log
    }

    pub(super) fn router(&self, number: usize) -> Option<Arc<Router>> {
        let nodes = self.nodes.borrow();
        Some(Arc::clone(&nodes[number].running.as_ref()?.core.router))
    }

    /// A running node's sessions, and a token that is cancelled with the node.
    pub(super) fn door(&self, number: usize) -> Option<(Arc<Sessions>, CancellationToken)> {
        let nodes = self.nodes.borrow();
        let running = nodes[number].running.as_ref()?;
        Some((
            Arc::clone(&running.core.sessions),
            running.life.child_token(),
        ))
    }

    /// Whether disks report syncs that they do not do, from now on and after every crash.
    pub(super) fn lie_about_syncs(&self, lie: bool) {
        self.disks_lie.set(lie);
        for node in &*self.nodes.borrow() {
            node.disk.lie_about_syncs(lie);
        }
    }

    /// Batches that a node's crash could lose now.
    pub(super) fn unsynced(&self, number: usize) -> usize {
        self.nodes.borrow()[number].disk.unsynced()
    }

    /// Keys of the queue entries on a node's disk.
    pub(super) fn entry_keys(&self, number: usize) -> Vec<bytes::Bytes> {
        let disk = self.nodes.borrow()[number].disk.clone();
        let rows = disk.scan(Column::State, everything());
        let keys = rows.filter_map(|row| row.ok().map(|(key, _)| key));
        keys.filter(|key| matches!(Key::decode(Column::State, key), Ok(Key::Entry(..))))
            .collect()
    }

    /// Flips a bit of a row on a node's disk.
    pub(super) fn flip_bit(&self, number: usize, key: &[u8]) {
        self.nodes.borrow()[number]
            .disk
            .flip_bit(Column::State, key);
    }

    /// Gives a node's replica of a shard a row that no command has written, with a right checksum. Returns the replica.
    pub(super) fn invent_row(&self, number: usize, shard: ShardId, user: &str) -> Arc<Replica> {
        let router = self.router(number).expect("it runs");
        let replica = router.replicas.get(shard).expect("every node has one");
        let (view, mut batch) = (replica.view(), roost_state::storage::Batch::default());
        batch.put_row(&Key::Block(view.home(), user, user), &());
        view.store().write(batch).expect("the disk works");
        replica
    }

    /// Moves a node's wall clock.
    pub(super) fn move_clock(&self, number: usize, by_ms: i64) {
        let nodes = self.nodes.borrow();
        nodes[number].offset_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    /// Power loss: the first `keep` unsynced batches survive.
    pub(super) fn crash(&self, number: usize, keep: usize) {
        let mut nodes = self.nodes.borrow_mut();
        let node = &mut nodes[number];
        let Some(Running { life, core }) = node.running.take() else {
            return;
        };
        node.disk = node.disk.crash(keep);
        node.disk.lie_about_syncs(self.disks_lie.get());
        self.network.crash(node.id);
        life.cancel();
        // Tasks cannot be killed as a process can: they continue without disk and network until they notice.
        tokio::spawn(async move {
            for replica in core.replicas.all() {
                core.replicas.close(replica.shard()).await;
            }
        });
    }

    /// Replaces the disk of a stopped node by an empty one. The node keeps only its id, like a real node, whose id is
    /// in a file beside its store.
    pub(super) fn wipe(&self, number: usize) {
        let node = &mut self.nodes.borrow_mut()[number];
        assert!(
            node.running.is_none(),
            "only a node that is down loses its disk"
        );
        node.disk = MemoryStore::new();
        node.disk.lie_about_syncs(self.disks_lie.get());
        node.store_id += 1;
    }

    /// Starts a node with what is on its disk, unless it runs.
    pub(super) async fn power_on(&self, number: usize) {
        if self.is_up(number) {
            return;
        }
        let running = self.build(number).await;
        self.nodes.borrow_mut()[number].running = Some(running);
    }

    async fn build(&self, number: usize) -> Running {
        let (id, disk, store_id, wall) = {
            let nodes = self.nodes.borrow();
            let node = &nodes[number];
            (node.id, node.disk.clone(), node.store_id, self.wall(node))
        };
        let life = CancellationToken::new();
        let config = config(id);
        let cached = value::get(&disk, &Key::ClusterCache).expect("this row is never damaged");
        let cluster: ClusterState =
            cached.unwrap_or_else(|| roost_state::placement::founded(&self.plan));
        let placement = Placement::from_state(&cluster).expect("the plan is our own");
        let store: Arc<dyn Store> = Arc::new(Watched {
            disk,
            truncations: Arc::clone(&self.truncations),
        });
        let ages = StoreAges::new(store_id, 1, Arc::clone(&store));
        let died = life.clone();
        let syncer = Arc::new(Syncer::inline(Arc::clone(&store), move |_| died.cancel()));
        let context = Arc::new(NodeContext {
            me: id,
            record: record(id),
            reloaded: watch::Sender::new(Arc::new(config.clone())),
            config,
            request_timeout: REQUEST_TIMEOUT,
            store,
            syncer,
            ages: Arc::new(ages.expect("this row is never damaged")),
            blobs: Arc::new(Blobs::new("/nonexistent/media".into())),
            wall,
            health: Health::default(),
            newcomers: Newcomers::default(),
            metrics: None,
            placements: watch::Sender::new(Arc::new(placement)),
            store_failed: life.clone(),
            shutdown: life.clone(),
        });
        let links = self.network.links(id, life.clone());
        let core = Core::build(Arc::clone(&context), links, self.plan.clone()).await;
        let core = core.expect("what a crash leaves can be opened");
        context.health.joined();
        let beats = heartbeats(Arc::clone(&core.replicas));
        let purges = purges(Arc::clone(&core.replicas));
        context.spawn(beats);
        context.spawn(purges);
        self.network.serve(id, Arc::clone(&core.service) as Arc<_>);
        Running { life, core }
    }

    fn wall(&self, node: &Node) -> WallClock {
        let (start, offset_ms) = (self.start, Arc::clone(&node.offset_ms));
        Arc::new(move || {
            let passed = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
            (EPOCH_MS + passed).saturating_add_signed(offset_ms.load(Ordering::Relaxed))
        })
    }

    /// Shows the state of every replica to the observer.
    pub(super) fn observe(&self) {
        let mut observer = self.observer.borrow_mut();
        for node in &*self.nodes.borrow() {
            let running = node.running.iter();
            for replica in running.flat_map(|running| running.core.replicas.all()) {
                let state = replica.group().state();
                observer.look(replica.id(), node.store_id, &state.now());
            }
        }
    }

    /// Number of placed replicas that are not in the founding plan.
    pub(super) fn replaced(&self) -> u64 {
        let founded = self.plan.next_replica;
        let newest = self.newest_placement();
        let ids: BTreeSet<ReplicaId> = newest
            .all_shards()
            .flat_map(|shard| newest.replicas(shard))
            .map(|(id, _)| *id)
            .collect();
        ids.iter().filter(|id| id.0 >= founded).count() as u64
    }

    /// Whether every node runs, and every placed replica exists and needs no replacement.
    pub(super) fn is_whole(&self) -> bool {
        self.lacks().is_empty()
    }

    /// What the cluster lacks to be whole.
    pub(super) fn lacks(&self) -> Vec<String> {
        let nodes = self.nodes.borrow();
        let mut lacks = Vec::new();
        for (number, node) in nodes.iter().enumerate() {
            for (key, bytes) in node
                .disk
                .scan(Column::Node, keys::replicas())
                .filter_map(Result::ok)
            {
                let local: LocalReplica =
                    value::decode("a replica", &key, bytes).expect("this row is never damaged");
                if matches!(local.state(), ReplicaState::Failed | ReplicaState::Lost) {
                    lacks.push(format!("node {number} has {local:?}"));
                }
            }
            let Some(running) = node.running.as_ref() else {
                lacks.push(format!("node {number} is down"));
                continue;
            };
            let placement = running.core.router.placement();
            if placement.epoch == 0 {
                lacks.push(format!("node {number} knows no placement"));
            }
            for order in placement.moves() {
                lacks.push(format!("node {number} sees {order:?}"));
            }
            for shard in placement.all_shards() {
                let wanted = placement.replicas(shard).iter();
                for (id, _) in wanted.filter(|(_, on)| *on == node.id) {
                    let here = running.core.replicas.get(shard);
                    let here = here.map(|replica| replica.id());
                    if here != Some(*id) {
                        lacks.push(format!(
                            "node {number} has {here:?} of shard {shard} in place of {id}"
                        ));
                    }
                }
            }
        }
        lacks
    }

    /// The newest placement that a running node knows.
    fn newest_placement(&self) -> Arc<Placement> {
        let nodes = self.nodes.borrow();
        let running = nodes.iter().filter_map(|node| node.running.as_ref());
        let known = running.map(|node| node.core.router.placement());
        known
            .max_by_key(|placement| placement.epoch)
            .unwrap_or_default()
    }

    /// Compares the replicas of each shard. The result is empty if all have applied the same entries and hold the same
    /// state.
    pub(super) fn compare(&self) -> Compared {
        let mut shards: BTreeMap<ShardId, Vec<Arc<Replica>>> = BTreeMap::new();
        for running in self
            .nodes
            .borrow()
            .iter()
            .filter_map(|n| n.running.as_ref())
        {
            for replica in running.core.replicas.all() {
                shards.entry(replica.shard()).or_default().push(replica);
            }
        }
        let mut compared = Compared::default();
        for (shard, replicas) in shards {
            let applied = |replica: &Arc<Replica>| replica.group().state().now().last_applied;
            let same = |pair: &[Arc<Replica>]| applied(&pair[0]) == applied(&pair[1]);
            if replicas.len() != NODES || !replicas.windows(2).all(same) {
                compared.behind.push(shard);
                continue;
            }
            // A damaged row that no client needs any more is found here. The node then replaces the replica.
            let state = |replica: &Arc<Replica>| {
                let rows = replica_equality::rows(&replica.view());
                rows.map_err(|error| replica.read_failed(error)).ok()
            };
            let states: Vec<_> = replicas.iter().map(state).collect();
            let equal =
                |pair: &[Option<replica_equality::Rows>]| pair[0].is_some() && pair[0] == pair[1];
            if !states.windows(2).all(equal) {
                compared.different.push(shard);
            }
        }
        compared
    }

    /// Returns the facts on which two shards disagree. The replicas of each shard must be equal.
    pub(super) fn disagreements(&self) -> Vec<String> {
        let routers: Vec<_> = (0..self.size())
            .filter_map(|number| self.router(number))
            .collect();
        let view = |shard| routers.iter().find_map(|router| router.replicas.get(shard));
        let views: Vec<_> = (0..SHARDS)
            .map(ShardId)
            .filter_map(view)
            .map(|it| it.view())
            .collect();
        let shards = views
            .iter()
            .map(|view| (view.store().as_ref() as _, view.home()));
        shard_agreement::disagreements(&shards.collect::<Vec<_>>())
    }

    /// Everything on a node's disk.
    pub(super) fn dump(&self, number: usize, mut row: impl FnMut(&[u8], &[u8])) {
        let disk = self.nodes.borrow()[number].disk.clone();
        for column in [Column::Node, Column::Log, Column::State] {
            for (key, value) in disk.scan(column, everything()).filter_map(Result::ok) {
                row(&key, &value);
            }
        }
    }
}

/// Shards whose replicas are not equal.
#[derive(Debug, Default)]
pub(super) struct Compared {
    /// The replicas have not all applied the same entries yet.
    pub(super) behind: Vec<ShardId>,
    /// The replicas have applied the same entries, and their states differ.
    pub(super) different: Vec<ShardId>,
}

/// All keys of a column.
fn everything() -> std::ops::Range<bytes::Bytes> {
    // Replica ids and kinds are small numbers, so every key is lower than this end.
    bytes::Bytes::new()..bytes::Bytes::from_static(&[u8::MAX; 9])
}

fn record(id: NodeId) -> NodeRecord {
    NodeRecord {
        id: id.to_string(),
        name: id.to_string(),
        peer_address: id.to_string(),
        feature_level: roost_base::versions::FEATURE_LEVEL,
        ..NodeRecord::default()
    }
}

fn config(id: NodeId) -> Config {
    let mut config = Config {
        name: id.to_string(),
        // This directory does not exist, and is not created.
        data_dir: PathBuf::from("/nonexistent/simulated"),
        ..Config::default()
    };
    config.cluster.shards = SHARDS;
    config.cluster.replace_after_ms = REPLACE_AFTER.as_millis() as u64;
    config.queue.body_bytes_max = BODY_BYTES_MAX as u64;
    // Half as many heartbeats as usual: they are most of the work of a quiet cluster.
    config.raft.election_timeout_ms = 400;
    config
}

async fn heartbeats(replicas: Arc<Replicas>) {
    loop {
        tokio::time::sleep(replicas.timing.heartbeat).await;
        replicas.heartbeat().await;
    }
}

async fn purges(replicas: Arc<Replicas>) {
    loop {
        tokio::time::sleep(COLLECT).await;
        for replica in replicas.all() {
            let keep = Keep {
                age: COLLECT * 2,
                bytes: 64 * 1024,
            };
            // Errors are ignored: a node that loses its disk meanwhile ends anyway.
            drop(replica.group().collect(keep).await);
        }
    }
}
