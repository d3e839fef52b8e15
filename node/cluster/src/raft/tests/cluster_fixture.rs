//! Single-threaded test cluster with one replica per node, on a simulated network.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::versions::FEATURE_LEVEL;
use roost_proto::peer::{
    AttachRequest, AttachResponse, Detach, GrantCredits, Request, Response, request, response,
};
use roost_proto::storage::{Batch, DeviceOutcome, Outcome, outcome};
use roost_state::rows::{self, Row as _, View as _};
use roost_state::shard::{BatchOutcome, Effects, Machine, Txn};
use roost_state::storage::memory::MemoryStore;
use roost_state::storage::{Column, Store, value};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::super::{
    CacheLimit, CampaignLimit, GroupConfig, Heartbeater, LogRetention, RaftGroup, Role,
    SnapshotLimits, Survivor, Timing, recover,
};
use crate::peer::{self, AttachmentId, Lane, Peers, PushSink};
use crate::syncer::Syncer;

/// State machine that counts batches. Each batch adds a row keyed by its time, and its outcome is
/// the number of batches so far.
pub(super) struct Counter;

impl Machine for Counter {
    fn apply(
        &self,
        txn: &mut Txn<'_>,
        batch: &Batch,
    ) -> Result<BatchOutcome, roost_state::storage::Error> {
        // Bypass the row cache, so that each batch reads the store.
        let total_key = rows::Applied.encode_key(txn.prefix(), ());
        let stored = txn.get_raw(&total_key)?;
        let total = stored.map(|total| value::decode("total", &total_key, total));
        let mut applied: roost_proto::storage::AppliedState =
            total.transpose()?.unwrap_or_default();
        applied.accounts += 1;
        let (accounts, total) = (applied.accounts, value::encode(&total_key, &applied));
        txn.write_raw(total_key, Some(total), false);
        // Make the rows large enough for a snapshot to span several chunks.
        let row = rows::Entry.encode_key(txn.prefix(), ("counter".into(), batch.time_ms));
        let value = value::encode_raw(&row, &vec![7; 3_000]);
        txn.write_raw(row, Some(value), false);
        // Also add a key-only row.
        let row = rows::Trim.encode_key(txn.prefix(), "counter".into());
        txn.write_raw(row, Some(Bytes::new()), false);
        let outcome = Outcome::from(outcome::Outcome::Device(DeviceOutcome {
            is_pin_verified: false,
            device: u32::try_from(accounts).unwrap(),
            incarnation: 0,
            is_encrypted: false,
        }));
        Ok(BatchOutcome {
            outcomes: vec![outcome],
            effects: Effects::default(),
        })
    }

    fn renumber(
        &self,
        _: &mut Txn<'_>,
        _: roost_state::shard::Leap,
        _: Option<&str>,
    ) -> Result<Option<String>, roost_state::storage::Error> {
        Ok(None)
    }
}

/// Returns the batch that [`Counter`] stores under this number.
pub(super) fn batch(number: u64) -> Bytes {
    batch_with_level(number, FEATURE_LEVEL)
}

/// Like [`batch`], with the given feature level.
pub(super) fn batch_with_level(number: u64, feature_level: u32) -> Bytes {
    let batch = Batch {
        time_ms: number,
        feature_level,
        ..Batch::default()
    };
    batch.encode_to_vec().into()
}

pub(super) fn node(number: u64) -> NodeId {
    NodeId::from_bytes(u128::from(number).to_be_bytes())
}

/// Hook that runs whenever a node sends a response.
pub(super) type ResponseHook = Arc<dyn Fn(u64, &MemoryStore, &Request) + Send + Sync>;

#[derive(Clone, Default)]
pub(super) struct Net(Arc<Mutex<NetState>>);

/// A running node's number, replica, disk and heartbeater.
type Endpoint = (u64, Arc<RaftGroup>, MemoryStore, Arc<Heartbeater>);

#[derive(Default)]
struct NetState {
    running_nodes: BTreeMap<NodeId, Endpoint>,
    /// Blocked directed links: nothing passes from the first node to the second.
    blocked: BTreeSet<(NodeId, NodeId)>,
    response_hook: Option<ResponseHook>,
    /// Extra delay for entries, as on a low-bandwidth link.
    entry_delay: Duration,
    /// A node whose outgoing entries are dropped, while its other messages still arrive.
    muted: Option<NodeId>,
    /// Number of Raft requests and individual heartbeats delivered so far.
    group_messages: usize,
    /// Nodes whose processes have died. All other nodes notice this immediately.
    unreachable: watch::Sender<BTreeSet<NodeId>>,
}

/// One node's connection to the simulated network.
struct NetPeers {
    from: NodeId,
    net: Net,
}

const ONE_WAY_LATENCY: Duration = Duration::from_micros(500);

impl Peers for NetPeers {
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        deadline: Duration,
        request: Request,
    ) -> BoxFuture<'_, Result<Response, peer::Error>> {
        let exchange = async move {
            let delay = match (lane, &*self.net.0.lock()) {
                (Lane::Traffic, net) if net.muted == Some(self.from) => {
                    return Err(peer::Error::Unreachable(to));
                }
                (Lane::Traffic, net) => net.entry_delay,
                _ => Duration::ZERO,
            };
            tokio::time::sleep(ONE_WAY_LATENCY + delay).await;
            let Some((number, group, store, heartbeater)) = self.net.route(self.from, to) else {
                return Err(peer::Error::Unreachable(to));
            };
            self.net.0.lock().group_messages += match &request.request {
                Some(request::Request::Heartbeats(call)) => call.heartbeats.len(),
                _ => 1,
            };
            let response = match request.request.clone() {
                Some(request::Request::Raft(raft)) => {
                    group.handle(raft).await.map(response::Response::Raft)
                }
                Some(request::Request::Heartbeats(heartbeats)) => {
                    Ok(response::Response::Heartbeats(heartbeater.handle(
                        self.from,
                        &heartbeats,
                        |id| (id == group.replica()).then(|| group.clone()),
                    )))
                }
                _ => return Err(peer::Error::Unreachable(to)),
            };
            let hook = self.net.0.lock().response_hook.clone();
            if let Some(callback) = hook {
                callback(number, &store, &request);
            }
            tokio::time::sleep(ONE_WAY_LATENCY).await;
            if self.net.route(to, self.from).is_none() {
                return Err(peer::Error::TimedOut(to));
            }
            Ok(Response {
                response: Some(response.unwrap_or_else(response::Response::Failure)),
            })
        };
        async move {
            let result = tokio::time::timeout(deadline, exchange).await;
            result.unwrap_or(Err(peer::Error::TimedOut(to)))
        }
        .boxed()
    }

    fn attach(
        &self,
        node: NodeId,
        _: Duration,
        _: AttachRequest,
        _: PushSink,
    ) -> BoxFuture<'_, Result<(AttachmentId, AttachResponse), peer::Error>> {
        async move { Err(peer::Error::Unreachable(node)) }.boxed()
    }

    fn grant(&self, _: NodeId, _: GrantCredits) {}

    fn detach(&self, _: NodeId, _: Detach) {}

    fn unreachable_nodes(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.net.0.lock().unreachable.subscribe()
    }
}

impl Net {
    fn route(&self, from: NodeId, to: NodeId) -> Option<Endpoint> {
        let state = self.0.lock();
        let is_open =
            !state.blocked.contains(&(from, to)) && state.running_nodes.contains_key(&from);
        is_open
            .then(|| state.running_nodes.get(&to).cloned())
            .flatten()
    }
}

struct Node {
    group: Arc<RaftGroup>,
    ticker: JoinHandle<()>,
}

/// The test cluster. A node and its first replica have the same number.
pub(super) struct Cluster {
    pub net: Net,
    disks: BTreeMap<u64, MemoryStore>,
    /// The replica on each node.
    replicas: BTreeMap<u64, ReplicaId>,
    nodes: BTreeMap<u64, Node>,
    initial_members: BTreeMap<ReplicaId, NodeId>,
    snapshots: SnapshotSettings,
    /// Duration of each sync. If `None`, syncs are instantaneous.
    sync_latency: Option<Arc<Mutex<Duration>>>,
}

#[derive(Clone, Copy)]
pub(super) struct SnapshotSettings {
    pub bytes_per_second: u64,
    pub ttl: Duration,
}

impl SnapshotSettings {
    const UNTHROTTLED: Self = Self {
        bytes_per_second: 1 << 40,
        ttl: Timing::LOCAL.snapshot_lifetime,
    };
}

impl Cluster {
    /// Starts nodes 1 to 3 and waits for a leader.
    pub(super) async fn start(seed: u64) -> Self {
        Self::start_with_nodes(3, seed).await
    }

    /// Starts nodes 1 to `nodes` and waits for a leader.
    pub(super) async fn start_with_nodes(nodes: u64, seed: u64) -> Self {
        Self::start_with(nodes, seed, SnapshotSettings::UNTHROTTLED).await
    }

    /// Like [`Cluster::start_with_nodes`], with these snapshot limits.
    pub(super) async fn start_with(nodes: u64, seed: u64, snapshots: SnapshotSettings) -> Self {
        Self::bootstrap(nodes, seed, snapshots, None).await
    }

    /// Starts nodes 1 to 3 on disks that [`Cluster::set_sync_latency`] can slow down.
    pub(super) async fn start_with_sync_latency(seed: u64) -> Self {
        Self::bootstrap(3, seed, SnapshotSettings::UNTHROTTLED, Some(Arc::default())).await
    }

    async fn bootstrap(
        nodes: u64,
        seed: u64,
        snapshots: SnapshotSettings,
        sync_latency: Option<Arc<Mutex<Duration>>>,
    ) -> Self {
        super::super::seed(seed + crate::testing::seed());
        let mut cluster = Self {
            net: Net::default(),
            disks: BTreeMap::new(),
            replicas: BTreeMap::new(),
            nodes: BTreeMap::new(),
            initial_members: (1..=nodes)
                .map(|number| (ReplicaId(number), node(number)))
                .collect(),
            snapshots,
            sync_latency,
        };
        for number in 1..=nodes {
            cluster.disks.insert(number, MemoryStore::new());
            cluster.replicas.insert(number, ReplicaId(number));
            cluster.start_replica(number).await;
        }
        cluster.leader().await;
        cluster
    }

    pub(super) fn group(&self, number: u64) -> Arc<RaftGroup> {
        self.nodes[&number].group.clone()
    }

    pub(super) fn disk(&self, number: u64) -> MemoryStore {
        self.disks[&number].clone()
    }

    /// Delays all subsequent entries by `delay`.
    pub(super) fn set_entry_delay(&self, delay: Duration) {
        self.net.0.lock().entry_delay = delay;
    }

    /// Sets the duration of subsequent syncs on every node.
    pub(super) fn set_sync_latency(&self, latency: Duration) {
        *self.sync_latency.as_ref().unwrap().lock() = latency;
    }

    fn syncer(&self, store: Arc<dyn Store>) -> Syncer {
        match self.sync_latency.clone() {
            None => Syncer::inline(store, |_| ()),
            Some(latency) => Syncer::with_simulated_latency(store, move || *latency.lock(), |_| ()),
        }
    }

    /// Drops all subsequent entries that a node sends.
    pub(super) fn drop_entries_from(&self, number: u64) {
        self.net.0.lock().muted = Some(node(number));
    }

    pub(super) fn set_response_hook(&self, hook: ResponseHook) {
        self.net.0.lock().response_hook = Some(hook);
    }

    /// Starts a node's replica from the data on its disk.
    pub(super) async fn start_replica(&mut self, number: u64) {
        let disk = self.disk(number);
        let replica = self.replicas[&number];
        let store: Arc<dyn Store> = Arc::new(disk.clone());
        let peers: Arc<dyn Peers> = Arc::new(NetPeers {
            from: node(number),
            net: self.net.clone(),
        });
        let group = RaftGroup::open(GroupConfig {
            split_hold: Default::default(),
            shard: ShardId(0),
            replica,
            syncer: Arc::new(self.syncer(store.clone())),
            store,
            machine: Arc::new(Counter),
            peers: Arc::clone(&peers),
            timing: Timing {
                snapshot_lifetime: self.snapshots.ttl,
                ..Timing::LOCAL
            },
            cache_limit: CacheLimit::new(1 << 20),
            snapshot_limits: Arc::new(SnapshotLimits::new(self.snapshots.bytes_per_second, 2)),
            initial_members: Some(self.initial_members.clone())
                .filter(|members| members.contains_key(&replica)),
            first_election_delay: Duration::ZERO,
            campaign_limit: CampaignLimit::default(),
            effects: Arc::new(|_| ()),
        });
        let group = Arc::new(group.await.unwrap());
        let heartbeater = Arc::new(Heartbeater::new(peers, Timing::LOCAL));
        let state = (number, group.clone(), disk, heartbeater.clone());
        {
            let mut net = self.net.0.lock();
            net.running_nodes.insert(node(number), state);
            net.unreachable
                .send_if_modified(|unreachable| unreachable.remove(&node(number)));
        }
        let ticker_group = group.clone();
        let ticker = tokio::spawn(async move {
            loop {
                tokio::time::sleep(Timing::LOCAL.heartbeat).await;
                heartbeater.send([&ticker_group]);
            }
        });
        self.nodes.insert(number, Node { group, ticker });
    }

    /// Kills the node's process, which the other nodes notice. Unsynced batches are lost, except
    /// for the first `surviving_batches`.
    pub(super) async fn crash(&mut self, number: u64, surviving_batches: usize) {
        let node_id = node(number);
        {
            let mut net = self.net.0.lock();
            net.running_nodes.remove(&node_id);
            net.unreachable
                .send_if_modified(|unreachable| unreachable.insert(node_id));
        }
        let Some(crashed_node) = self.nodes.remove(&number) else {
            return;
        };
        crashed_node.ticker.abort();
        let disk = self.disks[&number].crash(surviving_batches);
        self.disks.insert(number, disk);
        crashed_node.group.shutdown().await;
    }

    /// Gives the node an empty disk and a new replica. Adds the node if it does not exist.
    pub(super) async fn replace(&mut self, number: u64, replica: ReplicaId) {
        self.crash(number, 0).await;
        self.disks.insert(number, MemoryStore::new());
        self.replicas.insert(number, replica);
        self.start_replica(number).await;
    }

    /// Recovers a dead node's replica as a single-member group, under a new id.
    pub(super) async fn recover(&mut self, number: u64) {
        let replica = self.replicas[&number];
        let store: Arc<dyn Store> = Arc::new(self.disk(number));
        let survivor = Survivor {
            children: Vec::new(),
            shard: ShardId(0),
            replica,
            node: node(number),
            syncer: Arc::new(self.syncer(store.clone())),
            store,
            machine: Arc::new(Counter),
            leap: roost_state::shard::Leap::recovery(0),
        };
        recover(survivor).await.unwrap();
        self.replicas.insert(number, replica.successor());
        self.start_replica(number).await;
    }

    /// Stops a node's replica, but keeps the node running.
    pub(super) async fn close_replica(&self, number: u64) {
        let (_, group, _, heartbeater) = self.net.route(node(number), node(number)).unwrap();
        heartbeater.revoke_leases([]);
        group.shutdown().await;
    }

    /// Delivers the heartbeat call that node `from` makes while it leads another idle group.
    pub(super) fn extend_leases(&self, from: u64, to: u64) {
        let (_, _, _, heartbeater) = self.net.route(node(from), node(to)).unwrap();
        let call = roost_proto::peer::Heartbeats {
            extends_leases: true,
            heartbeats: Vec::new(),
        };
        heartbeater.handle(node(from), &call, |_| None);
    }

    /// Returns the number of Raft requests and individual heartbeats delivered so far.
    pub(super) fn group_messages(&self) -> usize {
        self.net.0.lock().group_messages
    }

    pub(super) fn block(&self, from: u64, to: u64) {
        self.net.0.lock().blocked.insert((node(from), node(to)));
    }

    /// Partitions a node from all others, in both directions.
    pub(super) fn isolate(&self, number: u64) {
        for other in self.nodes.keys().filter(|other| **other != number) {
            self.block(number, *other);
            self.block(*other, number);
        }
    }

    pub(super) fn heal(&self) {
        self.net.0.lock().blocked.clear();
    }

    /// Waits for a serving leader that a majority confirms, and returns its node number.
    pub(super) async fn leader(&self) -> u64 {
        let search = async {
            loop {
                for (number, node) in &self.nodes {
                    if node.group.state().current().is_serving()
                        && node.group.confirm_read().await.is_ok()
                    {
                        return *number;
                    }
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), search)
            .await
            .expect("a leader should be elected while a majority is up")
    }

    /// Proposes a batch on the current leader, retrying until it is committed.
    pub(super) async fn commit_batch(&self, number: u64) -> Outcome {
        let retry_loop = async {
            loop {
                let group = self.group(self.leader().await);
                let proposal = group.propose(batch(number));
                let timeout = Duration::from_secs(2);
                if let Ok(Ok(mut outcomes)) = tokio::time::timeout(timeout, proposal).await {
                    return outcomes.remove(0);
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(60), retry_loop)
            .await
            .expect("the batch should commit while a majority is up")
    }

    /// Returns the numbers of the batches in a node's applied state.
    pub(super) fn applied_batches(&self, number: u64) -> BTreeSet<u64> {
        let view = self.group(number).view();
        let range = rows::Entry.range(view.prefix(), roost_base::ids::UserRef::new("counter"));
        let rows: Vec<_> = view
            .store()
            .scan(Column::State, range)
            .map(|row| row.unwrap())
            .collect();
        let number = |key: &Bytes| rows::Entry.decode_key(key).unwrap().1;
        rows.iter().map(|(key, _)| number(key)).collect()
    }

    /// Waits until a node has applied everything that the leader has.
    pub(super) async fn wait_for_catch_up(&self, number: u64) {
        let leader = self.leader().await;
        let target = self.group(leader).state().current().last_applied;
        let mut state = self.group(number).state();
        let caught_up = state.wait_for(|state| state.last_applied >= target);
        tokio::time::timeout(Duration::from_secs(60), caught_up)
            .await
            .expect("the replica should catch up")
            .expect("the group should be running");
        self.group(number).catch_up().await.unwrap();
    }

    /// Purges as much of a node's log as possible.
    pub(super) async fn purge(&self, number: u64) -> Option<u64> {
        let retention = LogRetention {
            age_max: Duration::ZERO,
            bytes_max: 0,
        };
        self.group(number)
            .enforce_retention(retention)
            .await
            .unwrap()
    }

    pub(super) fn term(&self, number: u64) -> u64 {
        self.group(number).state().current().term
    }

    pub(super) fn role(&self, number: u64) -> Role {
        self.group(number).state().current().role
    }
}
