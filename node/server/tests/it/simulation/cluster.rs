//! A cluster of three nodes, plus a fourth that may join. Each node's core is built as in
//! `roost_server::node`, but on an in-memory disk, network and clock, and without listeners.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::config::Config;
use roost_base::ids::{NodeId, ReplicaId, ShardId, UserRef};
use roost_cluster::blobs::{Blobs, MemoryVolume};
use roost_cluster::context::{Health, JoinRequests, NodeContext, Placement, WallClock};
use roost_cluster::controller::join_requests::propose_change;
use roost_cluster::peer::simulated_network::Network;
use roost_cluster::peer::{LinkLimits, SyncCounts};
use roost_cluster::raft::LogRetention;
use roost_cluster::replica::{Replica, Replicas};
use roost_cluster::router::Router;
use roost_cluster::syncer::Syncer;
use roost_messaging::media::Media;
use roost_messaging::session::Sessions;
use roost_proto::storage::{
    BootstrapPlan, ClusterState, JoinNode, LocalReplica, NodeRecord, ReplicaState, SetShardTarget,
    StartMove, SyncCount, command, outcome,
};
use roost_server::node::Core;
use roost_state::rows::{self, Row as _};
use roost_state::storage::keys::Key;
use roost_state::storage::memory::MemoryStore;
use roost_state::storage::{Batch, Column, Read as _, Store, keys, value};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::instrumented_store::{InstrumentedStore, StoreCounts};
use super::raft_invariants::Observer;
use super::{cross_shard_invariants, replica_equality};

/// Number of bootstrap nodes, which is also the replication factor.
pub(super) const NODES: usize = 3;
pub(super) const SHARDS: u32 = 4;
/// Maximum body size. Larger bodies are rejected permanently.
pub(super) const BODY_BYTES_MAX: usize = 1024;
/// Maximum amount by which a correct clock may run ahead.
pub(super) const CLOCK_ERROR_MAX_MS: u64 = 2_000;
/// Noon on 2024-10-04 (UTC).
const EPOCH_MS: u64 = 20_000 * 86_400_000 + 43_200_000;
/// Request timeout. It is shorter than the default, so that requests time out during a fault.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval between log purges. A node that was down for longer needs a snapshot.
const PURGE_INTERVAL: Duration = Duration::from_secs(2);
/// Time that a node must be unresponsive before a node with a new disk may replace it.
pub(super) const REPLACE_AFTER: Duration = Duration::from_secs(20);
/// Timeout for a join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before retrying a rejected join request.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The size of a cluster at bootstrap.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) nodes: usize,
    pub(super) shards: u32,
    /// Number of zones, to which the nodes are assigned in turn, or 0 for none.
    pub(super) zones: usize,
    /// Whether nodes announce the ids of their stores. If not, the planner cannot start moves.
    pub(super) announces_stores: bool,
    /// Whether logs are purged every [`PURGE_INTERVAL`], so that short faults lead to snapshots.
    pub(super) has_short_logs: bool,
    /// Round-trip time between nodes in milliseconds, in addition to a few random ones. The election
    /// timeout is set for it as the manual says.
    pub(super) round_trip_ms: u64,
}

/// The cluster. Nodes are numbered from 0.
pub(super) struct Cluster {
    pub(super) network: Network,
    pub(super) observer: RefCell<Observer>,
    pub(super) store_counts: Arc<Mutex<StoreCounts>>,
    layout: Layout,
    plan: BootstrapPlan,
    /// The instant at which the wall clock started.
    start: Instant,
    nodes: RefCell<Vec<Node>>,
    skip_syncs: Cell<bool>,
}

struct Node {
    id: NodeId,
    disk: MemoryStore,
    /// The part of the disk that holds user files.
    volume: Arc<MemoryVolume>,
    /// Changes when the disk is replaced.
    store_id: u64,
    /// Offset of the node's wall clock from the virtual clock.
    offset_ms: Arc<AtomicI64>,
    running: Option<RunningNode>,
}

struct RunningNode {
    /// Stands in for the process: canceling it stops everything.
    shutdown: CancellationToken,
    core: Core,
    media: Arc<Media>,
}

impl Cluster {
    /// Starts a bootstrapped cluster with all nodes running. `offsets_ms` holds their wall clock
    /// offsets.
    pub(super) async fn start(seed: u64, offsets_ms: [u64; NODES]) -> Self {
        let layout = Layout {
            has_short_logs: true,
            ..Layout::SMALL
        };
        Self::start_with(seed, layout, &offsets_ms).await
    }

    /// Like [`Cluster::start`], with any layout. Nodes without an offset have an exact clock.
    pub(super) async fn start_with(seed: u64, layout: Layout, offsets_ms: &[u64]) -> Self {
        roost_cluster::raft::seed(seed);
        let records = (0..layout.nodes).map(|index| layout.node_record(index));
        let plan = roost_state::placement::plan(
            "simulated".to_owned(),
            records.collect(),
            layout.shards,
            NODES as u32,
            bytes::Bytes::new(),
        );
        let cluster = Self {
            network: Network::new(seed, LinkLimits::new(&layout.config(node_id(0)).raft)),
            observer: RefCell::default(),
            store_counts: Arc::default(),
            layout,
            plan: plan.expect("the plan is valid"),
            start: Instant::now(),
            nodes: RefCell::default(),
            skip_syncs: Cell::new(false),
        };
        let delay_ms = layout.round_trip_ms / 2;
        cluster.network.set_delay(delay_ms..=delay_ms + 3);
        for index in 0..layout.nodes {
            let id = node_id(index);
            let offset_ms = offsets_ms.get(index).copied().unwrap_or(0);
            let node = Node {
                id,
                disk: cluster.bootstrapped_disk(id),
                volume: Arc::default(),
                store_id: 1,
                offset_ms: Arc::new(AtomicI64::new(offset_ms.cast_signed())),
                running: None,
            };
            cluster.nodes.borrow_mut().push(node);
        }
        for index in 0..layout.nodes {
            cluster.power_on(index).await;
        }
        cluster
    }

    /// Adds a node that does not have any replicas yet.
    pub(super) async fn add_node(&self, router: &Router) {
        let index = self.node_count();
        let id = node_id(index);
        let join = JoinNode {
            node: Some(self.layout.node_record(index)),
        };
        // Retry, because the join is rejected until the meta shard has recorded the plan.
        loop {
            let command = command::Command::JoinNode(join.clone());
            let response = router.propose(ShardId::META, command, JOIN_TIMEOUT).await;
            let response = response.expect("no faults have been injected yet");
            if let Some(outcome::Outcome::Done(_)) = response.outcome {
                break;
            }
            tokio::time::sleep(JOIN_RETRY_DELAY).await;
        }
        self.nodes.borrow_mut().push(Node {
            id,
            disk: MemoryStore::new(),
            volume: Arc::default(),
            store_id: 1,
            offset_ms: Arc::default(),
            running: None,
        });
        self.power_on(index).await;
    }

    /// Makes the shards split until there are `shards`. Node 0 must be running.
    pub(super) async fn set_shard_target(&self, shards: u32) {
        let router = self.router(0).expect("the node is running");
        let command = command::Command::SetShardTarget(SetShardTarget { shards });
        // Retry, because the command is rejected until the meta shard has recorded the plan.
        while propose_change(&router, command.clone(), JOIN_TIMEOUT)
            .await
            .is_err()
        {
            tokio::time::sleep(JOIN_RETRY_DELAY).await;
        }
    }

    /// Returns the number of nodes, running or not.
    pub(super) fn node_count(&self) -> usize {
        self.nodes.borrow().len()
    }

    /// Returns a command that moves the shard's replica at index `replica` to a node that does not
    /// have a replica of that shard.
    pub(super) fn plan_move(&self, shard: ShardId, replica: usize) -> Option<StartMove> {
        let placement = self.latest_placement();
        let assigned_replicas = placement.replicas(shard);
        let nodes = self.nodes.borrow();
        let is_free = |node: &&Node| assigned_replicas.iter().all(|(_, host)| *host != node.id);
        let target = nodes.iter().find(is_free)?;
        Some(StartMove {
            shard: shard.0,
            from: assigned_replicas.get(replica)?.0.0,
            node: target.id.to_string(),
            reason: "for a test".to_owned(),
            store_id: target.store_id,
        })
    }

    /// Whether `replica` is in the shard's placement.
    pub(super) fn is_placed(&self, shard: ShardId, replica: u64) -> bool {
        let placement = self.latest_placement();
        let mut assigned_replicas = placement.replicas(shard).iter();
        assigned_replicas.any(|(id, _)| id.0 == replica)
    }

    /// Returns a node's disk as it is right after bootstrap.
    fn bootstrapped_disk(&self, id: NodeId) -> MemoryStore {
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
        disk.write(batch).expect("the store is healthy");
        disk.sync().expect("the store is healthy");
        disk
    }

    pub(super) fn node_id(&self, index: usize) -> NodeId {
        self.nodes.borrow()[index].id
    }

    /// Returns the node that leads a shard, if any.
    pub(super) fn leader(&self, shard: ShardId) -> Option<usize> {
        let nodes = self.nodes.borrow();
        let is_leader = |node: &Node| {
            let replica = node.running.as_ref()?.core.replicas.get(shard)?;
            Some(replica.is_serving())
        };
        nodes.iter().position(|node| is_leader(node) == Some(true))
    }

    pub(super) fn is_up(&self, index: usize) -> bool {
        self.nodes.borrow()[index].running.is_some()
    }

    /// Returns the nodes that exited on their own and have not been restarted.
    pub(super) fn exited_nodes(&self) -> Vec<usize> {
        let nodes = self.nodes.borrow();
        let has_exited = |node: &Node| {
            let running = node.running.as_ref();
            running.is_some_and(|running| running.shutdown.is_cancelled())
        };
        let numbers = 0..nodes.len();
        numbers.filter(|&index| has_exited(&nodes[index])).collect()
    }

    /// Returns the last log index of a shard's replica on a running node.
    pub(super) fn last_log(&self, index: usize, shard: ShardId) -> Option<u64> {
        let nodes = self.nodes.borrow();
        let replicas = &nodes[index].running.as_ref()?.core.replicas;
        replicas.get(shard)?.group().state().current().last_log
    }

    pub(super) fn router(&self, index: usize) -> Option<Arc<Router>> {
        let nodes = self.nodes.borrow();
        Some(Arc::clone(&nodes[index].running.as_ref()?.core.router))
    }

    /// Returns a running node's sessions, and a token that is canceled when the node stops.
    pub(super) fn sessions(&self, index: usize) -> Option<(Arc<Sessions>, CancellationToken)> {
        let nodes = self.nodes.borrow();
        let running = nodes[index].running.as_ref()?;
        Some((
            Arc::clone(&running.core.sessions),
            running.shutdown.child_token(),
        ))
    }

    /// Like [`Cluster::sessions`], for the media service.
    pub(super) fn media(&self, index: usize) -> Option<(Arc<Media>, CancellationToken)> {
        let nodes = self.nodes.borrow();
        let running = nodes[index].running.as_ref()?;
        Some((Arc::clone(&running.media), running.shutdown.child_token()))
    }

    pub(super) fn volume(&self, index: usize) -> Arc<MemoryVolume> {
        Arc::clone(&self.nodes.borrow()[index].volume)
    }

    /// Sets whether disks acknowledge syncs without performing them. The setting survives crashes.
    pub(super) fn set_skip_syncs(&self, skip: bool) {
        self.skip_syncs.set(skip);
        for node in &*self.nodes.borrow() {
            node.disk.skip_syncs(skip);
        }
    }

    /// Returns the number of batches that the node could lose if it crashed now.
    pub(super) fn unsynced_batch_count(&self, index: usize) -> usize {
        self.nodes.borrow()[index].disk.unsynced_batches()
    }

    /// Returns the keys of the queue entries on a node's disk.
    pub(super) fn entry_keys(&self, index: usize) -> Vec<bytes::Bytes> {
        let disk = self.nodes.borrow()[index].disk.clone();
        let rows = disk.scan(Column::State, all_keys());
        let keys = rows.filter_map(|row| row.ok().map(|(key, _)| key));
        keys.filter(|key| rows::Entry.decode_key(key).is_ok())
            .collect()
    }

    /// Flips a bit in a row on a node's disk.
    pub(super) fn flip_bit(&self, index: usize, key: &[u8]) {
        self.nodes.borrow()[index].disk.flip_bit(Column::State, key);
    }

    /// Inserts a row that no command wrote, with a valid checksum, into a node's replica of a
    /// shard. Returns the replica.
    pub(super) fn inject_row(&self, index: usize, shard: ShardId, user: &str) -> Arc<Replica> {
        let router = self.router(index).expect("the node is running");
        let replica = router
            .replicas
            .get(shard)
            .expect("every node has a replica");
        let view = replica.view();
        let txn = rows::Txn::new(view.store().as_ref(), view.prefix());
        txn.put(rows::Block, (UserRef::new(user), UserRef::new(user)), ());
        let batch = roost_state::storage::Batch(txn.into_ops());
        view.store().write(batch).expect("the store is healthy");
        replica
    }

    /// Shifts a node's wall clock.
    pub(super) fn shift_clock(&self, index: usize, by_ms: i64) {
        let nodes = self.nodes.borrow();
        nodes[index].offset_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    /// Simulates a power loss in which the first `surviving_batches` unsynced batches survive.
    pub(super) fn crash(&self, index: usize, surviving_batches: usize) {
        let mut nodes = self.nodes.borrow_mut();
        let node = &mut nodes[index];
        let Some(RunningNode { shutdown, core, .. }) = node.running.take() else {
            return;
        };
        node.disk = node.disk.crash(surviving_batches);
        node.disk.skip_syncs(self.skip_syncs.get());
        node.volume = Arc::new(node.volume.crash());
        self.network.crash(node.id);
        shutdown.cancel();
        // Unlike a process, tasks cannot be killed. They keep running without disk or network
        // access until they notice the shutdown.
        tokio::spawn(async move {
            for replica in core.replicas.all() {
                core.replicas.close(replica.shard()).await;
            }
        });
    }

    /// Replaces a stopped node's disk with an empty one. The node keeps only its id, like a real
    /// node, whose id is stored in a file next to its store.
    pub(super) fn wipe(&self, index: usize) {
        let node = &mut self.nodes.borrow_mut()[index];
        assert!(node.running.is_none(), "only a stopped node can be wiped");
        node.disk = MemoryStore::new();
        node.disk.skip_syncs(self.skip_syncs.get());
        node.volume = Arc::default();
        node.store_id += 1;
    }

    /// Starts a node from its disk, unless it is already running.
    pub(super) async fn power_on(&self, index: usize) {
        if self.is_up(index) {
            return;
        }
        let running = self.build(index).await;
        self.nodes.borrow_mut()[index].running = Some(running);
    }

    async fn build(&self, index: usize) -> RunningNode {
        let (id, disk, store_id, wall_clock) = {
            let nodes = self.nodes.borrow();
            let node = &nodes[index];
            (
                node.id,
                node.disk.clone(),
                node.store_id,
                self.wall_clock(node),
            )
        };
        let shutdown = CancellationToken::new();
        let config = self.layout.config(id);
        let cached = value::get(&disk, &Key::ClusterCache).expect("this row is never corrupted");
        let cluster: ClusterState =
            cached.unwrap_or_else(|| roost_state::placement::initial_state(&self.plan));
        let placement = Placement::from_state(&cluster).expect("the placement is valid");
        let store: Arc<dyn Store> = Arc::new(InstrumentedStore {
            disk,
            counts: Arc::clone(&self.store_counts),
        });
        let sync_counts = SyncCounts::new(store_id, 1, Arc::clone(&store));
        let on_failure = shutdown.clone();
        let syncer = Arc::new(Syncer::inline(Arc::clone(&store), move |_| {
            on_failure.cancel()
        }));
        let blobs = Blobs::on_volume(self.volume(index), "/media".into());
        blobs.recover().expect("the volume is readable");
        let context = Arc::new(NodeContext {
            space: Arc::default(),
            node_id: id,
            record: self.layout.node_record(index),
            current_config: watch::Sender::new(Arc::new(config.clone())),
            config,
            request_timeout: REQUEST_TIMEOUT,
            store,
            syncer,
            sync_counts: Arc::new(sync_counts.expect("this row is never corrupted")),
            blobs: Arc::new(blobs),
            wall_clock,
            health: Health::default(),
            join_requests: JoinRequests::default(),
            metrics: None,
            placements: watch::Sender::new(Arc::new(placement)),
            store_failed: shutdown.clone(),
            shutdown: shutdown.clone(),
        });
        let links = self.network.links(id, shutdown.clone());
        let core = Core::build(Arc::clone(&context), links, self.plan.clone(), None).await;
        let core = core.expect("the store opens after a crash");
        context.health.set_joined();
        let heartbeat_task = send_heartbeats(Arc::clone(&core.replicas));
        context.spawn(heartbeat_task);
        if self.layout.has_short_logs {
            context.spawn(purge_logs(Arc::clone(&core.replicas)));
        }
        self.network.serve(id, Arc::clone(&core.service) as Arc<_>);
        let media = Media::new(Arc::clone(&core.sessions.limiter), None);
        RunningNode {
            shutdown,
            core,
            media,
        }
    }

    fn wall_clock(&self, node: &Node) -> WallClock {
        let start = self.start;
        let offset_ms = Arc::clone(&node.offset_ms);
        Arc::new(move || {
            let elapsed_ms = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
            (EPOCH_MS + elapsed_ms).saturating_add_signed(offset_ms.load(Ordering::Relaxed))
        })
    }

    /// Passes every replica's state to the observer.
    pub(super) fn observe(&self) {
        let mut observer = self.observer.borrow_mut();
        for node in &*self.nodes.borrow() {
            let running = node.running.iter();
            for replica in running.flat_map(|running| running.core.replicas.all()) {
                let state = replica.group().state();
                observer.observe(replica.id(), node.store_id, &state.current());
            }
        }
    }

    /// Returns the number of placed replicas that moves have created.
    pub(super) fn replaced_count(&self) -> u64 {
        let new_ids = self.plan.next_replica..ReplicaId::SPLIT_IDS.start;
        let latest = self.latest_placement();
        let ids: BTreeSet<ReplicaId> = latest
            .all_shards()
            .flat_map(|shard| latest.replicas(shard))
            .map(|(id, _)| *id)
            .collect();
        ids.iter().filter(|id| new_ids.contains(&id.0)).count() as u64
    }

    /// Whether every node is running, and every placed replica exists and does not need to be
    /// replaced.
    pub(super) fn is_healthy(&self) -> bool {
        self.health_problems().is_empty()
    }

    /// Lists the reasons why the cluster is not healthy.
    pub(super) fn health_problems(&self) -> Vec<String> {
        let nodes = self.nodes.borrow();
        let mut problems = Vec::new();
        for (index, node) in nodes.iter().enumerate() {
            for (key, bytes) in node
                .disk
                .scan(Column::Node, keys::replicas())
                .filter_map(Result::ok)
            {
                let local: LocalReplica =
                    value::decode("a replica", &key, bytes).expect("this row is never corrupted");
                if matches!(local.state(), ReplicaState::Failed | ReplicaState::Lost) {
                    problems.push(format!(
                        "node {index} has a failed or lost replica: {local:?}"
                    ));
                }
            }
            let Some(running) = node.running.as_ref() else {
                problems.push(format!("node {index} is down"));
                continue;
            };
            let placement = running.core.router.placement();
            if placement.epoch == 0 {
                problems.push(format!("node {index} has not received a placement yet"));
            }
            for replica_move in placement.moves() {
                problems.push(format!(
                    "node {index} reports a move in progress: {replica_move:?}"
                ));
            }
            for shard in placement.all_shards() {
                let expected = placement.replicas(shard).iter();
                for (id, _) in expected.filter(|(_, host)| *host == node.id) {
                    let actual = running.core.replicas.get(shard);
                    let actual = actual.map(|replica| replica.id());
                    if actual != Some(*id) {
                        problems.push(format!(
                            "node {index} has replica {actual:?} of shard {shard} instead of {id}"
                        ));
                    }
                }
            }
        }
        problems
    }

    /// Returns the latest placement known to any running node.
    pub(super) fn latest_placement(&self) -> Arc<Placement> {
        let nodes = self.nodes.borrow();
        let running = nodes.iter().filter_map(|node| node.running.as_ref());
        let placements = running.map(|node| node.core.router.placement());
        placements
            .max_by_key(|placement| placement.epoch)
            .unwrap_or_default()
    }

    /// Compares the replicas of each shard. The result is empty if all have applied the same
    /// entries and hold the same state.
    pub(super) fn compare_replicas(&self) -> ReplicaComparison {
        let mut shards: BTreeMap<ShardId, Vec<Arc<Replica>>> = BTreeMap::new();
        for running in self
            .nodes
            .borrow()
            .iter()
            .filter_map(|node| node.running.as_ref())
        {
            for replica in running.core.replicas.all() {
                shards.entry(replica.shard()).or_default().push(replica);
            }
        }
        let mut comparison = ReplicaComparison::default();
        for (shard, replicas) in shards {
            let applied = |replica: &Arc<Replica>| replica.group().state().current().last_applied;
            let has_same_applied = |pair: &[Arc<Replica>]| applied(&pair[0]) == applied(&pair[1]);
            if replicas.len() != NODES || !replicas.windows(2).all(has_same_applied) {
                comparison.lagging.push(shard);
                continue;
            }
            // Reading all rows also detects corrupt rows that clients no longer read. The node then
            // replaces the replica.
            let read_rows = |replica: &Arc<Replica>| {
                let rows = replica_equality::rows(&replica.view());
                rows.map_err(|error| replica.handle_read_error(error)).ok()
            };
            let replica_rows: Vec<_> = replicas.iter().map(read_rows).collect();
            let has_equal_rows =
                |pair: &[Option<replica_equality::Rows>]| pair[0].is_some() && pair[0] == pair[1];
            if !replica_rows.windows(2).all(has_equal_rows) {
                comparison.diverged.push(shard);
            }
        }
        comparison
    }

    /// Returns the facts on which two shards disagree. Requires the replicas of each shard to be
    /// identical.
    pub(super) fn disagreements(&self) -> Vec<String> {
        let routers: Vec<_> = (0..self.node_count())
            .filter_map(|index| self.router(index))
            .collect();
        let view = |shard| routers.iter().find_map(|router| router.replicas.get(shard));
        let views: Vec<_> = self
            .latest_placement()
            .user_shards()
            .filter_map(view)
            .map(|replica| replica.view())
            .collect();
        let shards = views
            .iter()
            .map(|view| (view.store().as_ref() as _, view.prefix()));
        cross_shard_invariants::disagreements(&shards.collect::<Vec<_>>())
    }

    /// Calls `visit` for every row on a node's disk.
    pub(super) fn for_each_row(&self, index: usize, mut visit: impl FnMut(&[u8], &[u8])) {
        let disk = self.nodes.borrow()[index].disk.clone();
        for column in [Column::Node, Column::Log, Column::State] {
            for (key, value) in disk.scan(column, all_keys()).filter_map(Result::ok) {
                visit(&key, &value);
            }
        }
    }
}

/// Shards whose replicas are not equal.
#[derive(Debug, Default)]
pub(super) struct ReplicaComparison {
    /// Shards whose replicas have not all applied the same entries yet.
    pub(super) lagging: Vec<ShardId>,
    /// Shards whose replicas have applied the same entries but hold different data.
    pub(super) diverged: Vec<ShardId>,
}

/// Returns a range that covers all keys of a column family.
fn all_keys() -> std::ops::Range<bytes::Bytes> {
    // Replica ids and kinds are small numbers, so every key sorts below this upper bound.
    bytes::Bytes::new()..bytes::Bytes::from_static(&[u8::MAX; 9])
}

fn node_id(index: usize) -> NodeId {
    NodeId::from_bytes((index as u128 + 1).to_be_bytes())
}

impl Layout {
    /// Three nearby nodes, each with a replica of every shard.
    pub(super) const SMALL: Self = Self {
        nodes: NODES,
        shards: SHARDS,
        zones: 0,
        announces_stores: false,
        has_short_logs: false,
        round_trip_ms: 0,
    };

    fn node_record(self, index: usize) -> NodeRecord {
        let id = node_id(index);
        let zone = index
            .checked_rem(self.zones)
            .map(|zone| format!("zone-{zone}"));
        NodeRecord {
            id: id.to_string(),
            name: id.to_string(),
            peer_address: id.to_string(),
            zone: zone.unwrap_or_default(),
            sync_count: self.announces_stores.then(|| SyncCount {
                store_id: 1,
                ..SyncCount::default()
            }),
            feature_level_max: roost_base::versions::FEATURE_LEVEL,
            ..NodeRecord::default()
        }
    }

    fn config(self, id: NodeId) -> Config {
        let mut config = Config {
            name: id.to_string(),
            // This directory does not exist and is never created.
            data_dir: PathBuf::from("/nonexistent/simulated"),
            ..Config::default()
        };
        config.cluster.shards = SHARDS;
        config.cluster.replace_after_ms = REPLACE_AFTER.as_millis() as u64;
        config.queue.body_bytes_max = BODY_BYTES_MAX as u64;
        // Make the file cleaner and the scrub run every ten seconds.
        config.storage.purge_deadline_ms = 600_000;
        // Halve the heartbeat rate, because heartbeats are most of an idle cluster's work.
        config.raft.election_timeout_ms = (10 * self.round_trip_ms).max(400);
        config
    }
}

async fn send_heartbeats(replicas: Arc<Replicas>) {
    loop {
        tokio::time::sleep(replicas.timing.heartbeat).await;
        replicas.send_heartbeats();
    }
}

async fn purge_logs(replicas: Arc<Replicas>) {
    loop {
        tokio::time::sleep(PURGE_INTERVAL).await;
        for replica in replicas.all() {
            let retention = LogRetention {
                age_max: PURGE_INTERVAL * 2,
                bytes_max: 64 * 1024,
            };
            // Ignore errors, since a node that loses its disk in the meantime exits anyway.
            drop(replica.group().enforce_retention(retention).await);
        }
    }
}
