//! Per-node background controller. It probes the clocks of other nodes and keeps the placement up
//! to date. It transfers leadership back to the preferred nodes, and away from a node with a full
//! disk or a skewed clock. It also replaces [leaders that do not commit](progress), admits [new
//! nodes](join_requests), [plans replica moves](rebalance), [splits shards](splits), and raises the
//! active feature level.

mod auto_upgrade_delay;
mod bounced_transfers;
pub mod disk_loss_impact;
pub mod join_requests;
mod progress;
pub mod rebalance;
pub mod splits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use auto_upgrade_delay::Uptime;
use bounced_transfers::BouncedTransfers;
use rebalance::Rebalancer;
use roost_base::failure_detector::{CLOCK_OFFSET_MAX_MS, HealthTracker};
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::metrics;
use roost_base::problems::Code;
use roost_proto::peer::{HealthProbe, Request, request, response};
use roost_proto::storage::{
    Bootstrap, BootstrapPlan, Outcome, RaiseFeatureLevel, UpdateNode, command, outcome,
};
use roost_state::meta::AUTO_RAISE_DELAY_MS;
use roost_state::rows::{self, View as _};
use roost_state::shard::read::Reader;
use tokio::time::{Instant, MissedTickBehavior};

use crate::context::{NodeContext, Placement};
use crate::peer::Lane;
use crate::replica::Replica;
use crate::replica::clock::HealthReading;
use crate::router::Router;

/// Interval between controller rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for reading another node's clock. A slower response would make the reading too
/// imprecise.
const CLOCK_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between reads of the meta shard's state on nodes that do not host a replica of it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before retrying a failed leader transfer. Each attempt stalls the shard's proposals.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum number of leader transfers to preferred nodes per round, so that a returning node is not
/// overwhelmed. The limit increases by one for every [`REPLICAS_PER_TRANSFER`] local replicas.
const PREFERRED_TRANSFERS_MAX: usize = 4;
/// See [`PREFERRED_TRANSFERS_MAX`].
const REPLICAS_PER_TRANSFER: usize = 64;

/// Number of other nodes that a node probes in addition to those that it shares a shard with. They
/// are its sample of the cluster's clocks, disks and sessions.
const SAMPLED_PEERS: usize = 16;

/// The controller of one node.
pub struct Controller {
    context: Arc<NodeContext>,
    router: Arc<Router>,
    /// The plan that this cluster was created with. The meta shard's leader records it in the meta
    /// shard.
    plan: BootstrapPlan,
    /// Tracks which nodes have been healthy for long enough to lead shards again.
    health_tracker: HealthTracker,
    /// Time of each shard's last failed leader transfer.
    failed_transfers: BTreeMap<ShardId, Instant>,
    bounced_transfers: BouncedTransfers,
    uptime: Uptime,
}

impl Controller {
    /// Creates the controller for the router's node.
    #[must_use]
    pub fn new(router: Arc<Router>, plan: BootstrapPlan) -> Self {
        Self {
            context: Arc::clone(&router.context),
            router,
            plan,
            health_tracker: HealthTracker::default(),
            failed_transfers: BTreeMap::new(),
            bounced_transfers: BouncedTransfers::default(),
            uptime: Uptime::default(),
        }
    }

    /// Runs until the node shuts down.
    pub async fn run(mut self) {
        let shutdown = self.context.shutdown.clone();
        self.context
            .spawn(Rebalancer::new(Arc::clone(&self.router)).run());
        self.context.spawn(splits::run(Arc::clone(&self.router)));
        self.context
            .spawn(progress::run(Arc::clone(&self.router.replicas)));
        let mut interval = tokio::time::interval(ROUND_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut refreshed_at: Option<Instant> = None;
        while shutdown
            .run_until_cancelled(interval.tick())
            .await
            .is_some()
        {
            let all_up = self.probe_peers().await;
            self.uptime.record(all_up);
            self.update_problems();
            self.propose_bootstrap().await;
            self.update_node_record().await;
            let is_stale = refreshed_at.is_none_or(|time| time.elapsed() >= REFRESH_INTERVAL);
            if is_stale || self.has_missing_replicas() || self.has_unknown_voters() {
                self.refresh_placement().await;
                refreshed_at = Some(Instant::now());
            }
            self.record_leader_eligibility();
            self.transfer_leaders().await;
            self.handle_join_requests().await;
            self.raise_feature_level().await;
            self.record_backup_age();
        }
    }

    /// On the meta shard's leader, activates a higher feature level one day after all nodes have
    /// announced support for it. The level is not raised while a node is down, because raising it
    /// makes a rollback impossible.
    async fn raise_feature_level(&self) {
        let meta = self.router.replicas.get(ShardId::META);
        let Some(meta) = meta.filter(|meta| meta.is_serving()) else {
            return;
        };
        let placement = self.router.placement();
        let level = placement.feature_levels().min().unwrap_or_default();
        let is_due = match placement.upgraded_ms {
            0 => true,
            since_ms => {
                meta.time().shard_ms >= since_ms + AUTO_RAISE_DELAY_MS && self.uptime.is_stable()
            }
        };
        if level > placement.active_level && is_due {
            let command = command::Command::RaiseFeatureLevel(RaiseFeatureLevel {
                level,
                is_delayed: true,
            });
            // Errors are ignored: the next round retries.
            let _ = join_requests::propose_change(&self.router, command, ROUND_INTERVAL).await;
        }
    }

    fn record_backup_age(&self) {
        let backup_ms = self.router.placement().backup_ms;
        if backup_ms > 0 {
            let age_ms = (self.context.wall_clock)().saturating_sub(backup_ms);
            metrics::BACKUP_AGE.handle().set(age_ms as f64 / 1_000.0);
        }
    }

    fn update_problems(&self) {
        let health = &self.context.health;
        let description = "the wall clock differs too much from that of most other nodes, so this \
             node will not lead any shards; correct its clock";
        let is_skewed = self.is_clock_skewed(&self.watched_nodes());
        health.set_problem(Code::ClockSkew, is_skewed.then_some(description));
        let description = if self.is_disk_slow() {
            Some(
                "the disk is much slower than the other nodes' disks, so this node will not lead \
                 any shards",
            )
        } else {
            (self.context.syncer.stats().median_latency >= Duration::from_secs(1))
                .then_some("most disk syncs take more than a second; check the storage")
        };
        health.set_problem(Code::DiskSlow, description);
    }

    /// Whether this node's disk is far slower than those of the other nodes.
    fn is_disk_slow(&self) -> bool {
        let sync_latency = self.context.syncer.stats().median_latency;
        self.router.replicas.peer_health.is_disk_slow(sync_latency)
    }

    /// Records which nodes are currently eligible to lead.
    fn record_leader_eligibility(&mut self) {
        let peer_health = &self.router.replicas.peer_health;
        // Use half of the clock offset at which a node gives up leadership. Without this
        // hysteresis, a node near the limit would regain leadership immediately.
        let offset_max_ms = CLOCK_OFFSET_MAX_MS / 2;
        for node in self.router.placement().nodes().keys() {
            let is_eligible =
                peer_health.is_clock_in_sync(*node, offset_max_ms) && peer_health.can_lead(*node);
            self.health_tracker
                .record(*node, is_eligible, Instant::now());
        }
    }

    /// Reads the clock and health of the [`watched_peers`]. Returns true if all of them, except for
    /// lost nodes, responded and are not shutting down.
    async fn probe_peers(&self) -> bool {
        let placement = self.router.placement();
        // The meta shard's leader plans for all nodes, and a joining node may replace any of them.
        let watches_all = self.router.replicas.get(ShardId::META).is_some()
            || !self.context.join_requests.pending().is_empty();
        let peer_ids = watched_peers(&placement, self.context.node_id, watches_all);
        self.router.replicas.peer_health.retain(&peer_ids);
        let readings = peer_ids.iter().map(|node| async {
            let sent_at = Instant::now();
            self.router.replicas.peer_health.record_probe(*node);
            let request = Request {
                request: Some(request::Request::HealthProbe(HealthProbe {})),
            };
            let response = self
                .router
                .peers
                .call(*node, Lane::Control, CLOCK_TIMEOUT, request)
                .await
                .ok()?;
            let Some(response::Response::HealthProbeResponse(clock)) = response.response else {
                return None;
            };
            // The clock was read about half a round trip ago.
            let one_way_ms = u64::try_from(sent_at.elapsed().as_millis() / 2).unwrap_or(0);
            let reading = HealthReading {
                wall_ms: clock.wall_ms.saturating_add(one_way_ms),
                disk_low: clock.disk_low,
                is_shutting_down: clock.is_shutting_down,
                sync_latency: Duration::from_micros(clock.sync_latency_us),
                disk_slow: clock.disk_slow,
                is_link_broken: clock.cannot_reach_caller
                    || (self.router.peers.unreachable_nodes().borrow()).contains(node),
                is_on_probation: clock.is_on_probation,
                sessions: clock.sessions,
            };
            let peer_health = &self.router.replicas.peer_health;
            peer_health.record(*node, reading, (self.context.wall_clock)());
            self.context
                .sync_counts
                .record(*node, clock.sync_count.unwrap_or_default());
            Some(reading)
        });
        let readings = futures::future::join_all(readings).await;
        if let Some(offset_ms) = self.clock_offset_ms(&self.watched_nodes()) {
            metrics::CLOCK_OFFSET
                .handle()
                .set(offset_ms as f64 / 1_000.0);
        }
        peer_ids.iter().zip(readings).all(|(node, reading)| {
            placement.has_left(*node) || reading.is_some_and(|reading| !reading.is_shutting_down)
        })
    }

    /// Returns this node and the nodes that it probes.
    fn watched_nodes(&self) -> BTreeSet<NodeId> {
        let placement = self.router.placement();
        let health = &self.router.replicas.peer_health;
        let nodes = placement.nodes().keys().copied();
        nodes
            .filter(|node| *node == self.context.node_id || health.is_watched(*node))
            .collect()
    }

    fn clock_offset_ms(&self, nodes: &BTreeSet<NodeId>) -> Option<i64> {
        let peer_health = &self.router.replicas.peer_health;
        peer_health.clock_offset_ms(nodes, (self.context.wall_clock)(), CLOCK_OFFSET_MAX_MS)
    }

    /// Whether this node's clock is far from the time that most of `nodes` agree on.
    fn is_clock_skewed(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.clock_offset_ms(nodes)
            .is_some_and(|offset| offset.unsigned_abs() > CLOCK_OFFSET_MAX_MS)
    }

    /// Whether this node must give up leadership of a shard immediately, because its disk is full
    /// or slow or its clock is skewed. The clock is compared only with the shard's own nodes,
    /// because shard time is derived from their clocks.
    fn should_step_down(&self, replica: &Replica) -> bool {
        self.context.health.disk_low()
            || self.is_disk_slow()
            || self.is_clock_skewed(&replica.group().leader_info().borrow().voting_nodes())
    }

    /// Proposes the meta shard's first command. Until it is applied, the meta shard does not have a
    /// cluster state.
    async fn propose_bootstrap(&self) {
        let meta = self.router.replicas.get(ShardId::META);
        let Some(meta) = meta.filter(|meta| meta.is_serving()) else {
            return;
        };
        let view = meta.view();
        let cluster_state =
            Reader::new(view.store().as_ref(), view.prefix()).get(rows::Cluster, ());
        if let Ok(None) = cluster_state {
            let bootstrap = command::Command::Bootstrap(Bootstrap {
                plan: Some(self.plan.clone()),
            });
            // Errors are ignored: the next round retries, on this node or on the next leader.
            let _ = meta.propose(bootstrap).await;
        }
    }

    /// Updates this node's record in the meta shard if its name, addresses or build have changed.
    async fn update_node_record(&self) {
        let record = &self.context.record;
        if self.router.placement().nodes().get(&self.context.node_id) == Some(record) {
            return;
        }
        let update = command::Command::UpdateNode(UpdateNode {
            node: Some(record.clone()),
        });
        match self
            .router
            .propose(ShardId::META, update, ROUND_INTERVAL)
            .await
        {
            Ok(Outcome {
                outcome: Some(outcome::Outcome::Done(_)),
                ..
            }) => {
                tracing::info!(
                    name = record.name,
                    address = record.peer_address,
                    "updated this node's record in the meta shard"
                );
                self.refresh_placement().await;
            }
            // The next round retries.
            other => tracing::debug!(
                ?other,
                "the meta shard has not updated this node's record yet"
            ),
        }
    }

    /// Whether a replica assigned to this node is not open, in which case the meta shard is about
    /// to schedule its replacement.
    fn has_missing_replicas(&self) -> bool {
        let placement = self.router.placement();
        let is_open = |shard, id| {
            let local_replica = self.router.replicas.get(shard);
            local_replica.is_some_and(|replica| replica.id() == id)
        };
        placement.all_shards().any(|shard| {
            let mut assigned_replicas = placement.replicas(shard).iter();
            assigned_replicas
                .any(|(id, node)| *node == self.context.node_id && !is_open(shard, *id))
        })
    }

    /// Whether a shard has a voter on a node that is missing from the local placement. This node
    /// would reject peer links from that node.
    fn has_unknown_voters(&self) -> bool {
        let placement = self.router.placement();
        let replicas = self.router.replicas.all();
        replicas.iter().any(|replica| {
            let leader_info = replica.group().leader_info();
            let leader_info = leader_info.borrow();
            let mut voters = leader_info.voters.iter();
            voters.any(|node| !placement.nodes().contains_key(node))
        })
    }

    async fn refresh_placement(&self) {
        // Errors are ignored: the node keeps its current placement and retries shortly.
        let _ = self.router.refresh_placement(ROUND_INTERVAL).await;
    }

    async fn transfer_leaders(&mut self) {
        self.failed_transfers
            .retain(|_, time| time.elapsed() < TRANSFER_RETRY_DELAY);
        let mut preferred_transfers = 0;
        let replicas = self.router.replicas.all();
        let transfers_max = PREFERRED_TRANSFERS_MAX + replicas.len() / REPLICAS_PER_TRANSFER;
        // Transfers take longer on slow disks and networks, and must not delay the health probes.
        let deadline = Instant::now() + ROUND_INTERVAL;
        for replica in replicas {
            if !replica.is_serving() {
                continue;
            }
            let shard = replica.shard();
            let epoch = self.router.placement().epoch;
            self.bounced_transfers.record_leadership(shard, epoch);
            let should_step_down = self.should_step_down(&replica);
            // The retry delay does not apply to a leader that must step down: it is rejecting
            // messages, so a transfer would not stall any proposals.
            if !should_step_down
                && (preferred_transfers == transfers_max
                    || Instant::now() > deadline
                    || self.failed_transfers.contains_key(&shard))
            {
                continue;
            }
            let Some((id, node)) = self.transfer_target(&replica, should_step_down) else {
                continue;
            };
            preferred_transfers += usize::from(!should_step_down);
            let result = replica
                .transfer_leadership(&*self.router.peers, node, id)
                .await;
            if result.is_err() {
                self.failed_transfers.insert(shard, Instant::now());
            } else {
                self.bounced_transfers.record_transfer(shard, node, epoch);
            }
            tracing::info!(%shard, %node, ok = result.is_ok(), "leader transfer finished");
        }
    }

    fn transfer_target(
        &self,
        replica: &Replica,
        should_step_down: bool,
    ) -> Option<(ReplicaId, NodeId)> {
        let placement = self.router.placement();
        let departing_replica = placement
            .move_of(replica.shard())
            .map(|replica_move| replica_move.from);
        // A leader that must step down accepts any healthy target, even one that has only just
        // recovered.
        let is_healthy = |node: NodeId| {
            if should_step_down {
                self.router.replicas.peer_health.can_lead(node)
            } else {
                self.health_tracker.has_recovered(node, Instant::now())
                    && self.bounced_transfers.allows(node)
            }
        };
        let is_eligible = |(id, node): &&(ReplicaId, NodeId)| {
            let is_staying = departing_replica != Some(id.0);
            *node != self.context.node_id
                && is_staying
                && is_healthy(*node)
                && replica.can_transfer_to(*id)
        };
        let replicas = placement.replicas(replica.shard());
        if should_step_down {
            replicas.iter().find(is_eligible).copied()
        } else {
            // Never transfer to an ineligible preferred node: it would give up leadership again
            // immediately.
            replicas
                .first()
                .filter(|first| first.1 != self.context.node_id)
                .filter(is_eligible)
                .copied()
        }
    }
}

/// Returns the other nodes whose health `local` must know. Unless it `watches_all`, their number
/// depends on its replicas, not on the size of the cluster.
pub(crate) fn watched_peers(
    placement: &Placement,
    local: NodeId,
    watches_all: bool,
) -> BTreeSet<NodeId> {
    let nodes = placement.nodes();
    let successors = nodes.range(local..).chain(nodes.range(..local));
    let successors = successors.map(|(id, _)| *id).filter(|id| *id != local);
    let count = if watches_all {
        usize::MAX
    } else {
        SAMPLED_PEERS
    };
    let mut peers: BTreeSet<NodeId> = successors.take(count).collect();
    for shard in placement.all_shards() {
        let target = (placement.move_of(shard)).and_then(|it| NodeId::parse(&it.node).ok());
        let hosts = placement.hosts(shard).chain(target);
        if hosts.clone().any(|node| node == local) {
            peers.extend(hosts.filter(|node| *node != local));
        }
    }
    peers
}

/// Transfers leadership of every shard that this node leads to other nodes. Called before shutdown.
pub async fn transfer_all_leaders(router: &Router) {
    let local_node = router.context.node_id;
    let peers = &*router.peers;
    let placement = router.placement();
    let transfers = router.replicas.all().into_iter().map(|replica| {
        let placement = Arc::clone(&placement);
        async move {
            let mut candidates = placement.replicas(replica.shard()).to_vec();
            candidates.sort_by_key(|(_, node)| !router.replicas.peer_health.can_lead(*node));
            for (id, node) in candidates {
                if node != local_node
                    && replica.is_serving()
                    && replica.transfer_leadership(peers, node, id).await.is_ok()
                {
                    return;
                }
            }
        }
    });
    futures::future::join_all(transfers).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_cover_shared_shards_and_do_not_grow_with_the_cluster() {
        for nodes in [3, 17, 64, 255] {
            let placement = crate::testing::placement(nodes, u32::from(nodes));
            for &node in placement.nodes().keys() {
                let peers = watched_peers(&placement, node, false);
                let shards = placement.all_shards().map(|shard| placement.hosts(shard));
                let shared: Vec<_> = shards
                    .filter(|it| it.clone().any(|id| id == node))
                    .collect();
                assert!(peers.len() >= SAMPLED_PEERS.min(usize::from(nodes) - 1));
                assert!(peers.len() <= SAMPLED_PEERS + 2 * shared.len());
                let mut hosts = shared.into_iter().flatten();
                assert!(hosts.all(|host| (host == node) != peers.contains(&host)));
            }
        }
    }
}
