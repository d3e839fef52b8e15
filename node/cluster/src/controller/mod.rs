//! Background work of a node for the cluster. The controller reads the clocks of the other nodes, keeps the placement
//! up to date, and moves leaderships: back to their preferred nodes, and away from a node whose disk is full or whose
//! clock is wrong. It also admits [new nodes](newcomers), [plans moves of replicas](planning), and raises the active feature level.

pub mod join_requests;
pub mod loss_analysis;
pub mod rebalance;
mod uptime;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use roost_base::failure_detector::{CLOCK_OFFSET_MAX_MS, Recovery};
use roost_base::metrics;
use roost_base::types::{NodeId, ReplicaId, ShardId};
use roost_proto::peer::{ClockRequest, Request, request, response};
use roost_proto::storage::{
    Bootstrap, ClusterState, Outcome, Plan, RaiseLevel, UpdateNode, command, outcome,
};
use roost_state::meta::RAISE_AFTER_MS;
use roost_state::storage::keys::Key;
use roost_state::storage::value;
use tokio::time::{Instant, MissedTickBehavior};
use uptime::Uptime;

use crate::context::NodeContext;
use crate::peer::Lane;
use crate::replica::Replica;
use crate::replica::clock::Reading;
use crate::router::Router;

/// Time between two rounds.
const TICK: Duration = Duration::from_secs(1);
/// Time-out for reading another node's clock. A slower answer would be too inexact.
const CLOCK_WITHIN: Duration = Duration::from_millis(500);
/// Time between two reads of the meta shard, for nodes that hold no replica of it.
const REFRESH: Duration = Duration::from_secs(5);
/// Pause after a failed hand-over of a shard's leadership. Each attempt delays the shard's proposals.
const HAND_OVER_AGAIN: Duration = Duration::from_secs(60);
/// Maximum hand-overs to preferred nodes in one round, so that a returning node is not flooded.
const RETURNS_MAX: usize = 4;

/// The controller of one node.
pub struct Controller {
    context: Arc<NodeContext>,
    router: Arc<Router>,
    /// The plan that this cluster was created with. The meta shard's leader records it there.
    plan: Plan,
    /// Which nodes get their leaderships back.
    recovery: Recovery,
    /// When the last hand-over of each shard failed.
    rejected: BTreeMap<ShardId, Instant>,
    uptime: Uptime,
}

impl Controller {
    /// The controller of this router's node.
    #[must_use]
    pub fn new(router: Arc<Router>, plan: Plan) -> Self {
        Self {
            context: Arc::clone(&router.context),
            router,
            plan,
            recovery: Recovery::default(),
            rejected: BTreeMap::new(),
            uptime: Uptime::default(),
        }
    }

    /// Runs until the node shuts down.
    pub async fn run(mut self) {
        let shutdown = self.context.shutdown.clone();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut refreshed: Option<Instant> = None;
        while shutdown.run_until_cancelled(tick.tick()).await.is_some() {
            let all_are_up = self.read_clocks().await;
            self.uptime.record(all_are_up);
            self.warn_of_clock();
            self.warn_of_disk();
            self.record_founding().await;
            self.announce().await;
            let is_old = refreshed.is_none_or(|at| at.elapsed() >= REFRESH);
            if is_old || self.lacks_replicas() || self.lacks_nodes() {
                self.refresh().await;
                refreshed = Some(Instant::now());
            }
            self.note_fit();
            self.move_leaders().await;
            self.admit_newcomers().await;
            self.plan_moves().await;
            self.raise_level().await;
            self.measure_backup();
        }
    }

    /// Lets a higher feature level become active a day after all nodes have announced it, if this node leads the meta shard.
    /// The level does not rise while a node is down, because afterwards no node can roll back.
    async fn raise_level(&self) {
        let meta = self.router.replicas.get(ShardId::META);
        let Some(meta) = meta.filter(|meta| meta.serves()) else {
            return;
        };
        let placement = self.router.placement();
        let level = placement.levels().min().unwrap_or_default();
        let is_due = match placement.upgraded_ms {
            0 => true,
            since_ms => {
                meta.time().shard_ms >= since_ms + RAISE_AFTER_MS && self.uptime.is_stable()
            }
        };
        if level > placement.active_level && is_due {
            let raise = command::Command::RaiseLevel(RaiseLevel { level, waits: true });
            // Errors are ignored: the next round tries again.
            let _ = join_requests::change(&self.router, raise, TICK).await;
        }
    }

    fn measure_backup(&self) {
        let backup_ms = self.router.placement().backup_ms;
        if backup_ms > 0 {
            let age_ms = (self.context.wall)().saturating_sub(backup_ms);
            metrics::BACKUP_AGE.handle().set(age_ms as f64 / 1_000.0);
        }
    }

    fn warn_of_clock(&self) {
        let warning =
            "the wall clock is far from the majority's: this node leads no shard; set its clock";
        let is_off = self.clock_is_off(&self.all_nodes());
        let warning = is_off.then(|| warning.to_owned());
        self.context.health.note("clock", warning);
    }

    fn warn_of_disk(&self) {
        let warning =
            "the disk is far slower than those of the other nodes: this node leads no shard";
        let warning = self.is_slow().then(|| warning.to_owned());
        self.context.health.note("slow disk", warning);
    }

    /// Whether this node's disk is far slower than those of the other nodes.
    fn is_slow(&self) -> bool {
        let sync = self.context.syncer.stats().usual;
        self.router.replicas.vitals.is_slow(sync)
    }

    /// Notes which nodes are fit to lead now.
    fn note_fit(&mut self) {
        let vitals = &self.router.replicas.vitals;
        // Half of the offset at which a node gives up its leaderships. Otherwise a node near the limit would get them
        // back at once.
        let within_ms = CLOCK_OFFSET_MAX_MS / 2;
        for node in self.router.placement().nodes().keys() {
            let is_fit = vitals.clock_within(*node, within_ms) && vitals.may_lead(*node);
            self.recovery.note(*node, is_fit, Instant::now());
        }
    }

    /// Returns whether every node that is not lost has answered and is not stopping.
    async fn read_clocks(&self) -> bool {
        let placement = self.router.placement();
        let others: Vec<NodeId> = placement
            .nodes()
            .keys()
            .copied()
            .filter(|node| *node != self.context.me)
            .collect();
        let readings = others.iter().map(|node| async {
            let asked = Instant::now();
            self.router.replicas.vitals.asks(*node);
            let ask = Request {
                request: Some(request::Request::Clock(ClockRequest {})),
            };
            let response = self
                .router
                .peers
                .call(*node, Lane::Control, CLOCK_WITHIN, ask)
                .await
                .ok()?;
            let Some(response::Response::Clock(clock)) = response.response else {
                return None;
            };
            // The clock was read about half a round trip ago, and CLOCK_WITHIN bounds the round trip.
            let way_back = u64::try_from(asked.elapsed().as_millis() / 2).unwrap_or(0);
            let reading = Reading {
                wall_ms: clock.wall_ms.saturating_add(way_back),
                disk_low: clock.disk_low,
                leaving: clock.leaving,
                sync: Duration::from_micros(clock.sync_us),
                disk_slow: clock.disk_slow,
                sessions: clock.sessions,
            };
            let vitals = &self.router.replicas.vitals;
            vitals.note(*node, reading, (self.context.wall)());
            self.context
                .ages
                .note(*node, clock.sync_count.unwrap_or_default());
            Some(reading)
        });
        let readings = futures::future::join_all(readings).await;
        if let Some(offset_ms) = self.clock_offset_ms(&self.all_nodes()) {
            metrics::CLOCK_OFFSET
                .handle()
                .set(offset_ms as f64 / 1_000.0);
        }
        others.iter().zip(readings).all(|(node, reading)| {
            placement.has_left(*node) || reading.is_some_and(|reading| !reading.leaving)
        })
    }

    fn all_nodes(&self) -> BTreeSet<NodeId> {
        self.router.placement().nodes().keys().copied().collect()
    }

    fn clock_offset_ms(&self, nodes: &BTreeSet<NodeId>) -> Option<i64> {
        let vitals = &self.router.replicas.vitals;
        vitals.clock_offset_ms(nodes, (self.context.wall)(), CLOCK_OFFSET_MAX_MS)
    }

    /// Whether this node's clock is far from the time that most of these nodes agree on.
    fn clock_is_off(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.clock_offset_ms(nodes)
            .is_some_and(|offset| offset.unsigned_abs() > CLOCK_OFFSET_MAX_MS)
    }

    /// Whether this node must give up the leadership of a shard at once, because it accepts no messages for it, or is slow. The
    /// clocks that count are those of the shard's nodes, because the shard's time follows them.
    fn sheds(&self, replica: &Replica) -> bool {
        self.context.health.disk_low()
            || self.is_slow()
            || self.clock_is_off(&replica.group().lead().borrow().voting_nodes())
    }

    /// Proposes the meta shard's first command. Until it is applied, the meta shard has no cluster state.
    async fn record_founding(&self) {
        let meta = self.router.replicas.get(ShardId::META);
        let Some(meta) = meta.filter(|meta| meta.serves()) else {
            return;
        };
        let view = meta.view();
        let recorded =
            value::get::<ClusterState>(view.store().as_ref(), &Key::Cluster(view.home()));
        if let Ok(None) = recorded {
            let found = command::Command::Bootstrap(Bootstrap {
                plan: Some(self.plan.clone()),
            });
            // Errors are ignored: the next round tries again, here or at the next leader.
            let _ = meta.propose(found).await;
        }
    }

    /// Updates this node's record in the meta shard, if its name, an address or its build has changed.
    async fn announce(&self) {
        let record = &self.context.record;
        if self.router.placement().nodes().get(&self.context.me) == Some(record) {
            return;
        }
        let update = command::Command::UpdateNode(UpdateNode {
            node: Some(record.clone()),
        });
        match self.router.propose(ShardId::META, update, TICK).await {
            Ok(Outcome {
                outcome: Some(outcome::Outcome::Done(_)),
                ..
            }) => {
                tracing::info!(
                    name = record.name,
                    address = record.peer_address,
                    "this node announced its record to the meta shard"
                );
                self.refresh().await;
            }
            // The next round tries again.
            other => tracing::debug!(
                ?other,
                "the meta shard has not updated this node's record yet"
            ),
        }
    }

    /// Whether a replica that is placed on this node is not open. The meta shard is about to order its replacement.
    fn lacks_replicas(&self) -> bool {
        let placement = self.router.placement();
        let is_open = |shard, id| {
            let open = self.router.replicas.get(shard);
            open.is_some_and(|replica| replica.id() == id)
        };
        placement.all_shards().any(|shard| {
            let mut placed = placement.replicas(shard).iter();
            placed.any(|(id, node)| *node == self.context.me && !is_open(shard, *id))
        })
    }

    /// Whether a shard has a voter on a node that this node does not know. That node would be rejected here.
    fn lacks_nodes(&self) -> bool {
        let placement = self.router.placement();
        let replicas = self.router.replicas.all();
        replicas.iter().any(|replica| {
            let lead = replica.group().lead();
            let lead = lead.borrow();
            let mut voters = lead.voters.iter();
            voters.any(|node| !placement.nodes().contains_key(node))
        })
    }

    async fn refresh(&self) {
        // Errors are ignored: the node keeps the state that it has, and soon tries again.
        let _ = self.router.refresh_placement(TICK).await;
    }

    async fn move_leaders(&mut self) {
        self.rejected.retain(|_, at| at.elapsed() < HAND_OVER_AGAIN);
        let mut returned = 0;
        for replica in self.router.replicas.all() {
            if !replica.serves() {
                continue;
            }
            let (shard, sheds) = (replica.shard(), self.sheds(&replica));
            // A leader that accepts no messages has no proposals that another attempt could delay.
            if !sheds && (returned == RETURNS_MAX || self.rejected.contains_key(&shard)) {
                continue;
            }
            let Some((id, node)) = self.better_leader(&replica, sheds) else {
                continue;
            };
            returned += usize::from(!sheds);
            let handed = replica.hand_over(&*self.router.peers, node, id).await;
            if handed.is_err() {
                self.rejected.insert(shard, Instant::now());
            }
            tracing::info!(%shard, %node, ok = handed.is_ok(), "leadership handed over");
        }
    }

    fn better_leader(&self, replica: &Replica, sheds: bool) -> Option<(ReplicaId, NodeId)> {
        let placement = self.router.placement();
        let leaving = placement.move_of(replica.shard()).map(|known| known.from);
        // A leader that rejects messages does not wait until another node has been healthy for long.
        let well = |node: NodeId| {
            if sheds {
                self.router.replicas.vitals.may_lead(node)
            } else {
                self.recovery.is_over(node, Instant::now())
            }
        };
        let fit = |(id, node): &&(ReplicaId, NodeId)| {
            let stays = leaving != Some(id.0);
            *node != self.context.me && stays && well(*node) && replica.can_hand_over_to(*id)
        };
        let replicas = placement.replicas(replica.shard());
        if sheds {
            replicas.iter().find(fit).copied()
        } else {
            // Never hand over to a preferred node that may not lead: it would give the leadership away again at once.
            replicas
                .first()
                .filter(|first| first.1 != self.context.me)
                .filter(fit)
                .copied()
        }
    }
}

/// Hands over everything that this node leads to nodes that can take it, before this node stops.
pub async fn hand_over_all(router: &Router) {
    let (me, peers) = (router.context.me, &*router.peers);
    let placement = router.placement();
    let hand_overs = router.replicas.all().into_iter().map(|replica| {
        let placement = Arc::clone(&placement);
        async move {
            let candidates = placement.replicas(replica.shard()).to_vec();
            for (id, node) in candidates {
                if node != me
                    && replica.serves()
                    && replica.hand_over(peers, node, id).await.is_ok()
                {
                    return;
                }
            }
        }
    });
    futures::future::join_all(hand_overs).await;
}
