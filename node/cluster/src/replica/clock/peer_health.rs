//! What the other nodes report about their clocks and disks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::failure_detector;
use roost_base::failure_detector::REPORT_AGE_MAX;
use roost_base::types::NodeId;
use tokio::time::Instant;

use super::{UNCONFIRMED_STEP_MS, millis};

/// What this node knows about the clocks and disks of the other nodes. Each node has one `Vitals`, filled by its
/// controller.
#[derive(Debug, Default)]
pub struct PeerHealth {
    reports: Mutex<BTreeMap<NodeId, Report>>,
    /// When this node first asked each other one.
    first_probed: Mutex<BTreeMap<NodeId, Instant>>,
}

#[derive(Debug, Clone, Copy)]
struct Report {
    reading: HealthReading,
    at: Instant,
    /// This node's wall clock at the time of the reading.
    own_wall_ms: u64,
}

/// What another node has reported about itself.
#[derive(Debug, Clone, Copy, Default)]
pub struct HealthReading {
    /// The other node's wall clock at the time of the reading, milliseconds since the Unix epoch. Not its offset from
    /// this node's clock: an old offset would still confirm this node's clock after that has jumped.
    pub wall_ms: u64,
    /// The node's disk is below its reserve.
    pub disk_low: bool,
    /// The node is stopping.
    pub leaving: bool,
    /// How long a sync of the node's disk usually takes; zero if that is not known.
    pub sync_latency: Duration,
    /// The node's disk is far slower than those of the others.
    pub disk_slow: bool,
    /// The node's sessions. `None` while it should get no clients.
    pub sessions: Option<u64>,
}

impl PeerHealth {
    /// Call this before a node is asked for a reading. Its silence begins with the first question.
    pub fn record_probe(&self, node: NodeId) {
        let mut first_probed = self.first_probed.lock();
        first_probed.entry(node).or_insert_with(Instant::now);
    }

    /// Notes another node's reading, while this node's wall clock shows `own_wall_ms`.
    pub fn record(&self, node: NodeId, reading: HealthReading, own_wall_ms: u64) {
        let report = Report {
            reading,
            at: Instant::now(),
            own_wall_ms,
        };
        self.reports.lock().insert(node, report);
    }

    /// Whether the clocks of a majority of `nodes` are within `within_ms` of `wall_ms`, which this node's clock shows
    /// now. This node counts as one of `nodes`. Readings from before a jump of this node's clock do not count: the other
    /// clock may have been as wrong then as this node's clock is now. Each node is asked again within 1 s.
    #[must_use]
    pub fn is_clock_confirmed(
        &self,
        nodes: &BTreeSet<NodeId>,
        wall_ms: u64,
        tolerance_ms: u64,
    ) -> bool {
        let agreeing = self
            .fresh_reports(nodes)
            .filter(|report| report.own_wall_ms.abs_diff(wall_ms) <= UNCONFIRMED_STEP_MS)
            .filter(|report| report.reading.wall_ms.abs_diff(wall_ms) <= tolerance_ms)
            .count();
        2 * (agreeing + 1) > nodes.len()
    }

    /// This node's clock, which shows `wall_ms` now, minus the time that most clocks of `nodes` agree on, milliseconds.
    /// `None` if a majority of `nodes` has not answered lately, or if most of their clocks are not within `within_ms` of
    /// each other: when two clocks differ, it is unknown which of them is wrong.
    #[must_use]
    pub fn clock_offset_ms(
        &self,
        nodes: &BTreeSet<NodeId>,
        wall_ms: u64,
        tolerance_ms: u64,
    ) -> Option<i64> {
        let clocks = self
            .fresh_reports(nodes)
            .map(|report| report.reading.wall_ms);
        let mut clocks: Vec<u64> = clocks.collect();
        clocks.push(wall_ms);
        if 2 * clocks.len() <= nodes.len() {
            return None;
        }
        clocks.sort_unstable();
        let majority = clocks.len() / 2 + 1;
        let spread = |clocks: &&[u64]| clocks[majority - 1] - clocks[0];
        let closest = clocks.windows(majority).min_by_key(spread)?;
        let agreed = closest[(majority - 1) / 2];
        (spread(&closest) <= tolerance_ms)
            .then(|| wall_ms.cast_signed().wrapping_sub(agreed.cast_signed()))
    }

    /// Time since another node's last report. If there was none, time since this node first asked; zero if it never asked.
    #[must_use]
    pub fn silence(&self, node: NodeId) -> Duration {
        let reported = self.reports.lock().get(&node).map(|report| report.at);
        let since = reported.or_else(|| self.first_probed.lock().get(&node).copied());
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The sessions of the other nodes that have reported lately that they take clients.
    #[must_use]
    pub fn sessions(&self) -> BTreeMap<NodeId, u64> {
        let reports = self.reports.lock();
        let fresh = reports.iter().filter(|(_, report)| is_fresh(report.at));
        let counts = fresh.filter_map(|(node, report)| Some((*node, report.reading.sessions?)));
        counts.collect()
    }

    /// Whether another node has reported lately that its disk is nearly full.
    #[must_use]
    pub fn is_disk_low(&self, node: NodeId) -> bool {
        let reports = self.reports.lock();
        let report = reports.get(&node);
        report.is_some_and(|report| is_fresh(report.at) && report.reading.disk_low)
    }

    /// Whether a node has reported lately that its disk has room and is not slow, and that it is not stopping.
    #[must_use]
    pub fn can_lead(&self, node: NodeId) -> bool {
        let reports = self.reports.lock();
        reports
            .get(&node)
            .is_some_and(|Report { reading, at, .. }| {
                is_fresh(*at) && !(reading.disk_low || reading.disk_slow || reading.leaving)
            })
    }

    /// Whether this node's disk, whose syncs usually take so long, is far slower than those of the other nodes.
    #[must_use]
    pub fn is_disk_slow(&self, sync_latency: Duration) -> bool {
        let reports = self.reports.lock();
        let fresh = reports.values().filter(|report| is_fresh(report.at));
        failure_detector::is_slow(
            sync_latency,
            fresh.map(|report| report.reading.sync_latency),
        )
    }

    /// Whether a node's clock was within `within_ms` of this node's clock at the last reading.
    #[must_use]
    pub fn is_clock_in_sync(&self, node: NodeId, tolerance_ms: u64) -> bool {
        let reports = self.reports.lock();
        reports.get(&node).is_some_and(|report| {
            report.reading.wall_ms.abs_diff(report.own_wall_ms) <= tolerance_ms
        })
    }

    /// The recent readings of `nodes`. Their clocks are advanced by the time that has passed since each reading.
    fn fresh_reports(&self, nodes: &BTreeSet<NodeId>) -> impl Iterator<Item = Report> + use<> {
        let reports = self.reports.lock();
        let existing = nodes.iter().filter_map(|node| reports.get(node));
        let fresh = existing.filter(|report| is_fresh(report.at));
        let fresh: Vec<Report> = fresh
            .map(|report| {
                let elapsed_ms = millis(report.at.elapsed());
                let mut report = *report;
                report.reading.wall_ms = report.reading.wall_ms.saturating_add(elapsed_ms);
                report.own_wall_ms = report.own_wall_ms.saturating_add(elapsed_ms);
                report
            })
            .collect();
        fresh.into_iter()
    }
}

fn is_fresh(at: Instant) -> bool {
    at.elapsed() < REPORT_AGE_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise the other nodes would return leaderships to a node that is stopping but still answers them.
    #[tokio::test(start_paused = true)]
    async fn stopping_or_disk_low_node_cannot_lead() {
        let health = PeerHealth::default();
        let node = NodeId::from_random([1; 16]);
        assert!(!health.can_lead(node), "nothing is known of it");
        let healthy = HealthReading::default();
        for (reading, expected) in [
            (healthy, true),
            (
                HealthReading {
                    leaving: true,
                    ..healthy
                },
                false,
            ),
            (
                HealthReading {
                    disk_low: true,
                    ..healthy
                },
                false,
            ),
            (
                HealthReading {
                    disk_slow: true,
                    ..healthy
                },
                false,
            ),
            (healthy, true),
        ] {
            health.record(node, reading, 0);
            assert_eq!(health.can_lead(node), expected, "{reading:?}");
        }
        assert!(
            !health.is_clock_in_sync(NodeId::from_random([2; 16]), 10),
            "not heard of"
        );
        for (own_wall_ms, in_sync) in [(0, true), (10, true), (11, false)] {
            health.record(
                node,
                HealthReading {
                    wall_ms: 0,
                    ..healthy
                },
                own_wall_ms,
            );
            assert_eq!(health.is_clock_in_sync(node, 10), in_sync, "{own_wall_ms}");
        }
        tokio::time::advance(REPORT_AGE_MAX).await;
        assert!(!health.can_lead(node), "it has not been heard of lately");
    }

    /// A node that joined a moment ago once counted as silent since the start of the node that judged it.
    #[tokio::test(start_paused = true)]
    async fn silence_is_measured_from_first_probe() {
        const LONG: Duration = Duration::from_secs(3_600);
        let health = PeerHealth::default();
        tokio::time::advance(LONG).await;
        assert_eq!(health.silence(node(1)), Duration::ZERO);
        for _ in 0..2 {
            health.record_probe(node(1));
            tokio::time::advance(LONG).await;
        }
        assert_eq!(health.silence(node(1)), 2 * LONG);
        health.record(node(1), HealthReading::default(), 0);
        assert_eq!(health.silence(node(1)), Duration::ZERO);
    }

    fn node(number: u8) -> NodeId {
        NodeId::from_random([number; 16])
    }

    /// Node 0 is this node.
    fn nodes(numbers: std::ops::Range<u8>) -> BTreeSet<NodeId> {
        numbers.map(node).collect()
    }

    fn reading_at(wall_ms: u64) -> HealthReading {
        HealthReading {
            wall_ms,
            ..HealthReading::default()
        }
    }

    /// A leader's clock jumped, and readings from before the jump confirmed it: messages that the shard had accepted
    /// would have expired. Method: paused time; the other clocks are noted once, this node's clock jumps between two
    /// checks.
    #[tokio::test(start_paused = true)]
    async fn readings_before_clock_jump_do_not_confirm_it() {
        const TEN_YEARS_MS: u64 = 315_360_000_000;
        let (health, all) = (PeerHealth::default(), nodes(0..3));
        let now = 1_000_000_000_000;
        for other in &nodes(1..3) {
            health.record(*other, reading_at(now), now);
        }
        assert!(health.is_clock_confirmed(&all, now, 30_000));
        assert!(!health.is_clock_confirmed(&all, now + TEN_YEARS_MS, 30_000));
        assert_eq!(
            health.clock_offset_ms(&all, now + TEN_YEARS_MS, 30_000),
            Some(TEN_YEARS_MS.cast_signed())
        );
        assert!(!health.is_clock_confirmed(&all, now - TEN_YEARS_MS, 30_000));
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(
            health.clock_offset_ms(&all, now + 5_000, 30_000),
            Some(0),
            "the others' clocks went on"
        );
    }

    /// Another node's clock was wrong for a while, and then this node's clock was wrong by the same amount. The old
    /// reading of the other clock confirmed the jump, and shard time was ten minutes ahead of all clocks. Found by the
    /// simulation.
    #[tokio::test(start_paused = true)]
    async fn old_reading_with_same_skew_does_not_confirm_jump() {
        const TEN_MINUTES_MS: u64 = 600_000;
        let (health, all) = (PeerHealth::default(), nodes(0..3));
        let (node, now) = (node(1), 1_000_000_000_000);
        health.record(node, reading_at(now + TEN_MINUTES_MS), now);
        assert!(!health.is_clock_confirmed(&all, now + TEN_MINUTES_MS, 30_000));
        health.record(node, reading_at(now + TEN_MINUTES_MS), now + TEN_MINUTES_MS);
        assert!(
            health.is_clock_confirmed(&all, now + TEN_MINUTES_MS, 30_000),
            "a reading from after the jump confirms it"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn majority_includes_local_node() {
        let (health, all) = (PeerHealth::default(), nodes(0..3));
        let now = 1_000_000;
        assert!(health.is_clock_confirmed(&nodes(0..1), now, 30_000));
        assert!(!health.is_clock_confirmed(&all, now, 30_000));
        health.record(node(1), reading_at(now + 40_000), now);
        health.record(node(2), reading_at(now + 41_000), now);
        assert!(
            !health.is_clock_confirmed(&all, now, 30_000),
            "both others disagree"
        );
        assert_eq!(
            health.clock_offset_ms(&all, now, 30_000),
            Some(-40_000),
            "so this one is slow"
        );
        health.record(node(2), reading_at(now - 20), now);
        assert!(health.is_clock_confirmed(&all, now, 30_000));
        tokio::time::advance(REPORT_AGE_MAX).await;
        assert!(
            !health.is_clock_confirmed(&all, now + 10_000, 30_000),
            "old readings do not count"
        );
    }

    /// With half of a cluster dead, shards that had their majority rejected messages and logins, because the dead nodes
    /// were asked for the time too. Method: five nodes; the three nodes of one shard are judged alone, once for and once
    /// against a clock.
    #[tokio::test(start_paused = true)]
    async fn only_shard_nodes_confirm_time() {
        let (health, now) = (PeerHealth::default(), 1_000_000);
        let shard = nodes(0..3);
        health.record(node(1), reading_at(now), now);
        assert!(health.is_clock_confirmed(&shard, now, 30_000));
        assert!(
            !health.is_clock_confirmed(&nodes(0..5), now, 30_000),
            "three are dead"
        );
        health.record(node(1), reading_at(now + 40_000), now);
        for other in &nodes(3..5) {
            health.record(*other, reading_at(now), now);
        }
        assert!(!health.is_clock_confirmed(&shard, now, 30_000));
        assert!(health.is_clock_confirmed(&nodes(0..5), now, 30_000));
    }

    /// With one of three nodes dead, the node with the right clock gave its leaderships to the node whose clock was ten
    /// years ahead: the later of two clocks counted as the median.
    #[tokio::test(start_paused = true)]
    async fn offset_is_unknown_when_two_clocks_disagree() {
        let (health, all) = (PeerHealth::default(), nodes(0..3));
        let now: u64 = 1_000_000;
        for ahead_ms in [-40_000, 40_000] {
            health.record(
                node(1),
                reading_at(now.saturating_add_signed(ahead_ms)),
                now,
            );
            assert_eq!(health.clock_offset_ms(&all, now, 30_000), None);
        }
        health.record(node(2), reading_at(now + 40_010), now);
        assert_eq!(health.clock_offset_ms(&all, now, 30_000), Some(-40_000));
    }
}
