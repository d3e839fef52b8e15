//! The registry of this node's replicas, by shard and by id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use roost_base::config::Config;
use roost_base::failure_detector::CLOCK_OFFSET_MAX_MS;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::rate_limiters::ByteThrottle;
use roost_proto::peer::{
    AttachRequest, AttachResponse, Detach, GrantCredits, Heartbeats, HeartbeatsResponse,
    RaftRequest, RaftResponse, ShardResponse, shard_request,
};
use roost_proto::storage::{Limits, LocalReplica};
use roost_state::meta::MetaShard;
use roost_state::shard::{Effects, Machine, UserShard};
use roost_state::storage;
use tokio::sync::Notify;

use super::clock::{PeerHealth, ShardClock};
use super::node_readiness::NodeFaults;
use super::quorum_loss_recovery::RecoveryFuture;
use super::split::CopyOrder;
use super::{
    BatchRules, Checkpoints, DeliveryTarget, Error, JobQueues, JobReceivers, OutboxSignals,
    ProposerLimits, Replica, ReplicaConfig, RulesProvider,
};
use crate::context::NodeContext;
use crate::peer::{LinkId, Peers};
use crate::raft::{
    CacheLimit, CampaignLimit, GroupConfig, Heartbeater, RaftGroup, Role, SNAPSHOTS_MAX,
    SnapshotLimits, SplitHold, Timing,
};

/// Maximum number of attachments and watches on a shard's leader. `session.sessions_max` applies
/// instead if it is larger, so that a cluster of large nodes has capacity for its sessions. At the
/// limit, new sessions do not receive anything until capacity frees up.
const ATTACHMENTS_MAX: usize = 100_000;

/// Maximum number of producers tracked per sender device and recipient. A client creates a new
/// producer at startup, so older producers are rarely resumed. At the limit, the producer that has
/// been idle longest is evicted, and its client gets `UNKNOWN_PRODUCER`.
const PRODUCERS_MAX: u32 = 64;

/// Maximum number of devices per user, far more than anyone owns. Each device adds work to every
/// message for the user. At the limit, adding a device is rejected with `TOO_MANY_DEVICES`.
const DEVICES_MAX: u32 = 32;

/// Maximum number of outbox rows from one shard to another, which amounts to a few hundred
/// megabytes. Rows accumulate only while the destination shard is without a leader. At the limit,
/// acks that would add a row get the retryable error `OVERLOADED`.
const OUTBOX_ROWS_MAX: u64 = 1_000_000;

/// Maximum bytes of receipts pending for a user's devices (about 200,000 receipts). At the limit,
/// the oldest are dropped, and devices that had not acknowledged them are notified.
const RECEIPT_BYTES_MAX: u64 = 16 << 20;

/// All replicas on this node.
pub struct Replicas {
    /// State shared by all components of this node.
    pub context: Arc<NodeContext>,
    /// The links to all nodes.
    pub peers: Arc<dyn Peers>,
    /// Clock and disk reports from the other nodes.
    pub peer_health: Arc<PeerHealth>,
    /// Wakes the outbox relay.
    pub outbox: Arc<OutboxSignals>,
    job_queues: JobQueues,
    job_receivers: Mutex<Option<JobReceivers>>,
    pub(super) by_shard: RwLock<BTreeMap<ShardId, Arc<Replica>>>,
    /// The same replicas as `by_shard`.
    by_id: RwLock<BTreeMap<ReplicaId, Arc<Replica>>>,
    /// The last observed state generation and shard count of each replica. A new generation with
    /// the same count means that a snapshot was installed.
    pub(super) generations: Mutex<BTreeMap<ReplicaId, (u32, u32)>>,
    /// Shard recoveries that are in progress, or whose failure has not been reported to a caller
    /// yet.
    pub(super) recoveries: Mutex<BTreeMap<ShardId, RecoveryFuture>>,
    /// The shards whose gauges this node has set.
    pub(super) reported_shards: Mutex<BTreeSet<ShardId>>,
    /// The number of times that the gauges have been updated.
    pub(super) metrics_round: AtomicU32,
    /// The timeouts and intervals of all groups.
    pub timing: Timing,
    created_at: tokio::time::Instant,
    pub(super) snapshot_throttle: Arc<SnapshotLimits>,
    pub(super) faults: NodeFaults,
    heartbeater: Heartbeater,
    /// Limits the concurrent campaigns of all replicas.
    pub campaign_limit: CampaignLimit,
    cache_limit: CacheLimit,
    /// The highest shard count that this node has seen in a shard's state.
    pub(super) seen_shard_count: Arc<AtomicU32>,
    /// Notified when a split has created a replica on this node.
    pub child_opened: Notify,
    pub(super) copy_order: CopyOrder,
    /// The checkpoints of running backups.
    pub checkpoints: Checkpoints,
}

impl Replicas {
    /// Creates an empty registry.
    #[must_use]
    pub fn new(context: Arc<NodeContext>, peers: Arc<dyn Peers>) -> Self {
        let config = &context.config;
        let snapshot_limits =
            SnapshotLimits::new(config.raft.snapshot_bytes_per_second, SNAPSHOTS_MAX)
                .with_space(Arc::clone(&context.space));
        let base_timing =
            Timing::from_election_timeout(Duration::from_millis(config.raft.election_timeout_ms));
        let (jobs, receivers) = JobQueues::new();
        Self {
            timing: Timing {
                snapshot_lifetime: config.storage.snapshot_ttl(),
                ..base_timing
            },
            snapshot_throttle: Arc::new(snapshot_limits),
            heartbeater: Heartbeater::new(Arc::clone(&peers), base_timing),
            created_at: tokio::time::Instant::now(),
            checkpoints: Checkpoints::new(config.raft.snapshot_bytes_per_second),
            context,
            peers,
            peer_health: Arc::default(),
            outbox: Arc::default(),
            job_queues: jobs,
            job_receivers: Mutex::new(Some(receivers)),
            by_shard: RwLock::default(),
            by_id: RwLock::default(),
            generations: Mutex::default(),
            recoveries: Mutex::default(),
            reported_shards: Mutex::default(),
            metrics_round: AtomicU32::default(),
            faults: NodeFaults::default(),
            campaign_limit: CampaignLimit::default(),
            cache_limit: CacheLimit::default(),
            seen_shard_count: Arc::default(),
            child_opened: Notify::new(),
            copy_order: CopyOrder::default(),
        }
    }

    /// Takes the receivers from which workers get the due external jobs of all shards that this
    /// node leads. Returns `None` if the receivers were already taken.
    ///
    /// After each job, the worker proposes a `FinishJob` command to the job's shard. If it does
    /// not, the job is dispatched again after about a minute. The job is also dispatched again if
    /// the shard's leader changes in the meantime.
    #[must_use]
    pub fn external_jobs(&self) -> Option<JobReceivers> {
        self.job_receivers.lock().take()
    }

    /// Returns the node's throttle for snapshots, splits and file repair.
    #[must_use]
    pub fn snapshot_throttle(&self) -> &ByteThrottle {
        &self.snapshot_throttle.rate_limiter
    }

    /// Sends the batched heartbeats of all shards that this node leads.
    pub fn send_heartbeats(&self) {
        let replicas = self.by_shard.read();
        self.heartbeater
            .send(replicas.values().map(|replica| replica.group()));
    }

    /// Handles another node's heartbeats.
    pub fn handle_heartbeats(&self, from: NodeId, heartbeats: &Heartbeats) -> HeartbeatsResponse {
        let find_group = |id| Some(Arc::clone(self.by_id(id)?.group()));
        self.heartbeater.handle(from, heartbeats, find_group)
    }

    /// Opens a replica from this node's disk and starts it. `members` initializes a group that does
    /// not have a log yet. All bootstrap members must pass the same `members`.
    ///
    /// # Errors
    /// Fails on corruption, an unknown format, or a disk failure.
    pub async fn open(
        self: &Arc<Self>,
        local: &LocalReplica,
        members: Option<BTreeMap<ReplicaId, NodeId>>,
    ) -> Result<Arc<Replica>, storage::Error> {
        let shard = ShardId(local.shard);
        let id = ReplicaId(local.replica);
        let config = &self.context.config;
        let weak_self = Arc::downgrade(self);
        let group = RaftGroup::open(GroupConfig {
            shard,
            replica: id,
            store: Arc::clone(&self.context.store),
            syncer: Arc::clone(&self.context.syncer),
            peers: Arc::clone(&self.peers),
            machine: self.machine(shard),
            timing: self.timing,
            cache_limit: self.cache_limit.clone(),
            snapshot_limits: Arc::clone(&self.snapshot_throttle),
            split_hold: self.split_hold(shard),
            initial_members: members,
            first_election_delay: self.first_election_delay(shard, id),
            campaign_limit: self.campaign_limit.clone(),
            effects: Arc::new(move |effects| {
                if let Some(replicas) = weak_self.upgrade() {
                    replicas.apply_effects(shard, effects);
                }
            }),
        })
        .await?;
        let group = Arc::new(group);
        let replica = Replica::start(
            id,
            ReplicaConfig {
                shard,
                group: Arc::clone(&group),
                secret: self.context.placement().secret.clone(),
                clock: Arc::new(self.shard_clock(&group)),
                rules: self.rules(),
                limits: self.proposer_limits(),
                attachments_max: config.session.sessions_max.max(ATTACHMENTS_MAX),
                outbox: Arc::clone(&self.outbox),
                external_jobs: self.job_queues.clone(),
                disk_low: self.disk_low(),
                peer_health: Arc::clone(&self.peer_health),
                disk_stalled: self.faults.disk_stalled.subscribe(),
                ticker_origin: self.created_at,
            },
        );
        self.learn_shard_count(group.view().shards());
        self.by_id.write().insert(id, Arc::clone(&replica));
        self.by_shard.write().insert(shard, Arc::clone(&replica));
        self.divide_caches();
        Ok(replica)
    }

    /// Returns how long a replica leaves a new shard's first election to the preferred leader.
    fn first_election_delay(&self, shard: ShardId, id: ReplicaId) -> Duration {
        /// Allowance for each of the other elections on the preferred leader's node.
        const DELAY_PER_SHARD: Duration = Duration::from_millis(10);
        let placement = self.context.placement();
        if placement.is_new(shard) {
            // The parent's leader applies the split first.
            let parent = shard.parent().and_then(|parent| self.get(parent));
            let leader = parent.and_then(|parent| *parent.leader().borrow());
            let is_preferred = leader.is_none_or(|node| node == self.context.node_id);
            return if is_preferred {
                Duration::ZERO
            } else {
                self.timing.sync_max
            };
        }
        match placement.replicas(shard).first() {
            Some((preferred, _)) if *preferred != id => {
                let node_count = u32::try_from(placement.nodes().len()).unwrap_or(u32::MAX);
                self.timing.sync_max + DELAY_PER_SHARD * placement.shards / node_count.max(1)
            }
            _ => Duration::ZERO,
        }
    }

    fn split_hold(&self, shard: ShardId) -> SplitHold {
        let context = Arc::clone(&self.context);
        SplitHold::new(move |shards| {
            let child = shard.last_child(shards);
            child.is_some_and(|child| context.placements.borrow().is_new(child))
        })
    }

    pub(super) fn machine(&self, shard: ShardId) -> Arc<dyn Machine> {
        match shard {
            ShardId::META => Arc::new(MetaShard),
            _ => Arc::new(UserShard {
                shard,
                shards: self.context.placement().shards,
                secret: self.context.placement().secret.clone(),
            }),
        }
    }

    /// Returns this node's replica of a shard.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<Arc<Replica>> {
        self.by_shard.read().get(&shard).cloned()
    }

    /// Returns all replicas.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Replica>> {
        self.by_shard.read().values().cloned().collect()
    }

    /// Takes a replica out of service and stops it.
    pub async fn close(&self, shard: ShardId) {
        let replica = self.by_shard.write().remove(&shard);
        if let Some(replica) = replica {
            self.by_id.write().remove(&replica.id());
            self.divide_caches();
            let role = replica.group().leader_info().borrow().role;
            if matches!(role, Role::Leader | Role::Stopped) {
                let others = self.by_shard.read();
                self.heartbeater
                    .revoke_leases(others.values().map(|other| other.group()));
            }
            replica.stop().await;
        }
    }

    /// Handles a request addressed to a shard's leader.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn handle(
        &self,
        shard: ShardId,
        request: shard_request::Request,
    ) -> Result<ShardResponse, Error> {
        let replica = self.get(shard).ok_or(Error::NoReplica)?;
        let response = replica.handle(request).await;
        if let Err(Error::Moved { shards }) = response {
            self.learn_shard_count(shards);
        }
        response
    }

    /// Attaches a session to a shard that this node leads.
    ///
    /// # Errors
    /// See [`Error`]. Rejections are returned in the response.
    pub async fn attach(
        &self,
        request: AttachRequest,
        target: DeliveryTarget,
    ) -> Result<AttachResponse, Error> {
        let replica = self.get(ShardId(request.shard)).ok_or(Error::NoReplica)?;
        replica.attach(request, target).await
    }

    /// Adds credits to a session's window.
    pub fn grant(&self, link: LinkId, grant: &GrantCredits) {
        if let Some(replica) = self.get(ShardId(grant.shard)) {
            replica.grant(link, grant);
        }
    }

    /// Removes the attachment of a session that has ended.
    pub fn detach(&self, link: LinkId, detach: &Detach) {
        if let Some(replica) = self.get(ShardId(detach.shard)) {
            replica.delivery().detach(link, detach.attachment);
        }
    }

    /// Removes all attachments of a closed link.
    pub fn handle_link_closed(&self, link: LinkId) {
        for replica in self.by_shard.read().values() {
            replica.delivery().handle_link_closed(link);
        }
    }

    /// Handles a Raft request from another replica, if the target replica is on this node.
    ///
    /// # Errors
    /// [`Error::NoReplica`] if this node does not have a replica with that id, or the replica has
    /// failed; [`Error::DiskLow`] if its entries do not fit.
    pub async fn handle_raft(&self, request: RaftRequest) -> Result<RaftResponse, Error> {
        let replica = self
            .by_id(ReplicaId(request.replica))
            .ok_or(Error::NoReplica)?;
        if self.context.health.file_space_low() {
            Box::pin(self.wait_for_log_space(&replica, &request)).await?;
        }
        replica.group().handle(request).await.map_err(Error::from)
    }

    /// Starts an election to take over leadership. The old leader requests this once it has paused
    /// proposals and this replica has caught up.
    ///
    /// # Errors
    /// [`Error::NoReplica`] if the replica is not running on this node.
    pub async fn start_election(&self, id: ReplicaId) -> Result<(), Error> {
        self.by_id(id)
            .ok_or(Error::NoReplica)?
            .group()
            .elect()
            .await
            .map_err(|_| Error::NoReplica)
    }

    pub(super) fn by_id(&self, id: ReplicaId) -> Option<Arc<Replica>> {
        self.by_id.read().get(&id).cloned()
    }

    fn apply_effects(self: &Arc<Self>, shard: ShardId, mut effects: Effects) {
        if let Some(child) = effects.split {
            self.learn_shard_count(child.0 + 1);
        }
        if let Some(row) = effects.child_replica.take() {
            self.open_child(row);
        }
        if let Some(cluster) = effects.cluster.take() {
            let _ = self.context.update_placement(&cluster);
        }
        // A replica that is still being opened is not registered yet, and does not have any
        // attachments.
        if let Some(replica) = self.get(shard) {
            replica.apply_effects(effects);
        }
    }

    /// Creates a shard's clock. Only the nodes that currently host the shard's replicas confirm its
    /// time, so a shard with a majority does not depend on any other node.
    fn shard_clock(&self, group: &RaftGroup) -> ShardClock {
        let peer_health = Arc::clone(&self.peer_health);
        let leader_info = group.leader_info();
        ShardClock::new(Arc::clone(&self.context.wall_clock), move |wall_ms| {
            // Only a leader is sure to be one of the voters. Any other replica could confirm its
            // own wrong clock, and use that time in its first proposal after an election.
            let (role, nodes) = {
                let leader_info = leader_info.borrow();
                (leader_info.role, leader_info.voting_nodes())
            };
            role == Role::Leader
                && peer_health.is_clock_confirmed(&nodes, wall_ms, CLOCK_OFFSET_MAX_MS)
        })
    }

    /// Gives each replica an equal share of the log cache, and as much for its write-back cache.
    fn divide_caches(&self) {
        let replica_count = self.by_shard.read().len().max(1) as u64;
        let share = self.context.config.storage.log_cache_bytes() / replica_count;
        self.cache_limit
            .set(usize::try_from(share).unwrap_or(usize::MAX));
    }

    fn disk_low(&self) -> Arc<dyn Fn() -> bool + Send + Sync> {
        let context = Arc::clone(&self.context);
        Arc::new(move || context.health.disk_low())
    }

    fn rules(&self) -> RulesProvider {
        let context = Arc::clone(&self.context);
        let seen_shard_count = Arc::clone(&self.seen_shard_count);
        Arc::new(move || {
            let placement = context.placement();
            BatchRules {
                limits: limits(&context.settings()),
                level: placement.active_level,
                shards: (placement.shards).max(seen_shard_count.load(Ordering::Relaxed)),
            }
        })
    }

    /// Returns the proposer limits. A proposal may use half of the client request timeout, which
    /// leaves time to retry the request on another leader.
    fn proposer_limits(&self) -> ProposerLimits {
        ProposerLimits {
            timeout: self.context.request_timeout / 2,
            ..ProposerLimits::default()
        }
    }
}

/// Returns the limits that a leader with these settings writes into its batches.
#[must_use]
pub fn limits(config: &Config) -> Limits {
    let queue = &config.queue;
    let sms = &config.sms;
    let session = &config.session;
    Limits {
        queue_entries_max: queue.entries_max,
        queue_bytes_max: queue.bytes_max,
        dedup_window_ms: queue.dedup_window_ms,
        sender_ids_max: queue.sender_ids_max,
        producers_max: PRODUCERS_MAX,
        devices_max: DEVICES_MAX,
        outbox_rows_max: OUTBOX_ROWS_MAX,
        receipt_bytes_max: RECEIPT_BYTES_MAX,
        receipt_age_max_ms: queue.ttl_max_ms,
        device_idle_max_ms: session.device_idle_max_ms,
        sms_per_day_max: sms.per_day_max,
        media_bytes_max: config.media.user_bytes_max,
        media_ttl_ms: config.media.ttl_ms,
        history_ms: queue.history_ms,
        restricts_app_users: config.app.restrict_users,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::testing::{MockPeers, SHARD, node, replicas};

    fn row() -> LocalReplica {
        LocalReplica {
            shard: SHARD.0,
            replica: 1,
            ..LocalReplica::default()
        }
    }

    /// Regression test: a new replica without any members adopted its node's clock, which was ten
    /// years ahead. When it later became the leader, the shard's messages expired.
    #[tokio::test(start_paused = true)]
    async fn replica_without_members_does_not_trust_its_clock() {
        let replicas = replicas(&Arc::new(MockPeers::new(|_, _| None)));
        let replica = replicas.open(&row(), None).await.unwrap();
        assert_eq!(replica.time().shard_ms, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn replica_does_not_campaign_while_campaigns_are_paused() {
        let replicas = replicas(&Arc::new(MockPeers::new(|_, _| None)));
        let pause = replicas.campaign_limit.pause().await;
        let members = BTreeMap::from([(ReplicaId(1), node(1))]);
        let replica = replicas.open(&row(), Some(members)).await.unwrap();
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(!replica.is_serving());
        drop(pause);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(replica.is_serving());
    }
}
