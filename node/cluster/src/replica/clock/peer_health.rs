//! Clock and disk reports from the other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::failure_detector;
use roost_base::failure_detector::REPORT_AGE_MAX;
use roost_base::ids::NodeId;
use tokio::time::Instant;

use super::{UNCONFIRMED_STEP_MS, millis};

/// The clock and disk health of the other nodes. Each node has one `PeerHealth`, which its
/// controller updates.
#[derive(Debug, Default)]
pub struct PeerHealth {
    reports: Mutex<BTreeMap<NodeId, Report>>,
    /// Time at which this node first probed each peer.
    first_probed: Mutex<BTreeMap<NodeId, Instant>>,
    /// For each link that has ever passed a test, the time at which it last failed one.
    link_failures: Mutex<BTreeMap<NodeId, Option<Instant>>>,
}

#[derive(Debug, Clone, Copy)]
struct Report {
    reading: HealthReading,
    received_at: Instant,
    /// This node's wall clock at the time of the reading.
    local_wall_ms: u64,
    /// Whether this reading and the previous one both found the link broken. One is not enough,
    /// because a node that has just returned does not open all of its links at the same moment.
    stays_broken: bool,
}

/// A node's report on its own health.
#[derive(Debug, Clone, Copy, Default)]
pub struct HealthReading {
    /// The node's wall clock at the time of the reading, in milliseconds since the Unix epoch. This
    /// is not stored as an offset from the local clock, because a stale offset would still confirm
    /// the local clock after a jump.
    pub wall_ms: u64,
    /// Whether the node's free disk space is below its reserve.
    pub disk_low: bool,
    /// Whether the node is shutting down.
    pub is_shutting_down: bool,
    /// Typical sync latency of the node's disk; zero if unknown.
    pub sync_latency: Duration,
    /// Whether the node's disk is much slower than those of the other nodes.
    pub disk_slow: bool,
    /// Whether either node cannot open a link for requests and entries to the other, although this
    /// reading has arrived.
    pub is_link_broken: bool,
    /// See [`Probation`](failure_detector::Probation).
    pub is_on_probation: bool,
    /// Number of sessions on the node, or `None` while clients should not be sent to it.
    pub sessions: Option<u64>,
}

impl PeerHealth {
    /// Records that a node is about to be probed. Until the node reports,
    /// [`PeerHealth::time_since_report`] is measured from the first probe.
    pub fn record_probe(&self, node: NodeId) {
        let mut first_probed = self.first_probed.lock();
        first_probed.entry(node).or_insert_with(Instant::now);
    }

    /// Forgets all nodes except `watched`, so that the others do not count as silent.
    pub fn retain(&self, watched: &BTreeSet<NodeId>) {
        self.reports.lock().retain(|id, _| watched.contains(id));
        (self.link_failures.lock()).retain(|id, _| watched.contains(id));
        self.first_probed
            .lock()
            .retain(|id, _| watched.contains(id));
    }

    /// Whether this node probes a peer. In a large cluster, it knows nothing about the others.
    #[must_use]
    pub fn is_watched(&self, node: NodeId) -> bool {
        self.first_probed.lock().contains_key(&node)
    }

    /// Records a peer's reading, taken when the local wall clock was `local_wall_ms`.
    pub fn record(&self, node: NodeId, reading: HealthReading, local_wall_ms: u64) {
        let mut reports = self.reports.lock();
        let was_broken = reports.get(&node).is_some_and(Report::shows_broken_link);
        let report = Report {
            reading,
            received_at: Instant::now(),
            local_wall_ms,
            stays_broken: was_broken && reading.is_link_broken,
        };
        reports.insert(node, report);
    }

    /// Whether a peer is running, but cannot exchange requests and entries with this node.
    #[must_use]
    pub fn is_link_broken(&self, node: NodeId) -> bool {
        let reports = self.reports.lock();
        let report = reports.get(&node);
        report.is_some_and(|report| report.stays_broken && report.shows_broken_link())
    }

    /// Records a test of the link to a peer, and returns the time since the link last failed one.
    /// Failures before its first success do not count, because this node may have just started.
    pub fn record_link_test(&self, node: NodeId, has_passed: bool) -> Option<Duration> {
        let mut failures = self.link_failures.lock();
        if has_passed {
            failures.entry(node).or_default();
        } else if let Some(failed_at) = failures.get_mut(&node) {
            *failed_at = Some(Instant::now());
        }
        failures.get(&node)?.map(|failed_at| failed_at.elapsed())
    }

    /// Whether the links to a majority of `voters` are [broken](Self::is_link_broken).
    #[must_use]
    pub fn is_cut_off(&self, voters: &[NodeId]) -> bool {
        let broken = voters.iter().filter(|node| self.is_link_broken(**node));
        2 * broken.count() > voters.len()
    }

    /// Whether the clocks of a majority of `nodes` are within `tolerance_ms` of `wall_ms`, the
    /// current local time. This node counts as one of `nodes`. Readings taken before a jump of the
    /// local clock are ignored, because the peer's clock may have been as wrong then as the local
    /// clock is now. Each node is probed again within 1 s.
    #[must_use]
    pub fn is_clock_confirmed(
        &self,
        nodes: &BTreeSet<NodeId>,
        wall_ms: u64,
        tolerance_ms: u64,
    ) -> bool {
        let agreeing_peers = self
            .fresh_reports(nodes)
            .filter(|report| report.local_wall_ms.abs_diff(wall_ms) <= UNCONFIRMED_STEP_MS)
            .filter(|report| report.reading.wall_ms.abs_diff(wall_ms) <= tolerance_ms)
            .count();
        2 * (agreeing_peers + 1) > nodes.len()
    }

    /// Returns the offset of the local time `wall_ms` from the time that most clocks of `nodes`
    /// agree on, in milliseconds. The offset is positive if the local clock is ahead. Returns
    /// `None` unless a majority of `nodes` has responded recently and most of their clocks are
    /// within `tolerance_ms` of each other, because when two clocks differ, either could be wrong.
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
        let closest_majority = clocks.windows(majority).min_by_key(spread)?;
        let agreed_ms = closest_majority[(majority - 1) / 2];
        (spread(&closest_majority) <= tolerance_ms)
            .then(|| wall_ms.cast_signed().wrapping_sub(agreed_ms.cast_signed()))
    }

    /// Returns the time since a peer's last report or, if it has never reported, since the first
    /// probe. Returns zero if the peer was never probed.
    #[must_use]
    pub fn time_since_report(&self, node: NodeId) -> Duration {
        let reported_at = self
            .reports
            .lock()
            .get(&node)
            .map(|report| report.received_at);
        let since = reported_at.or_else(|| self.first_probed.lock().get(&node).copied());
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the session counts of the peers that have recently reported that they accept
    /// clients.
    #[must_use]
    pub fn sessions(&self) -> BTreeMap<NodeId, u64> {
        let reports = self.reports.lock();
        let fresh_reports = reports
            .iter()
            .filter(|(_, report)| is_fresh(report.received_at));
        let counts =
            fresh_reports.filter_map(|(node, report)| Some((*node, report.reading.sessions?)));
        counts.collect()
    }

    /// Whether a peer has recently reported that its disk is nearly full.
    #[must_use]
    pub fn is_disk_low(&self, node: NodeId) -> bool {
        let reports = self.reports.lock();
        let report = reports.get(&node);
        report.is_some_and(|report| is_fresh(report.received_at) && report.reading.disk_low)
    }

    /// Whether a peer's last report said that it is on probation.
    #[must_use]
    pub fn is_on_probation(&self, node: NodeId) -> bool {
        let reports = self.reports.lock();
        (reports.get(&node)).is_some_and(|report| report.reading.is_on_probation)
    }

    /// Whether a node has recently reported that its disk is neither full nor slow, that its link
    /// to this node works, and that it is neither on probation nor shutting down.
    #[must_use]
    pub fn can_lead(&self, node: NodeId) -> bool {
        let reports = self.reports.lock();
        reports.get(&node).is_some_and(
            |Report {
                 reading,
                 received_at: at,
                 ..
             }| {
                is_fresh(*at)
                    && !(reading.disk_low || reading.disk_slow || reading.is_shutting_down)
                    && !(reading.is_link_broken || reading.is_on_probation)
            },
        )
    }

    /// Whether the local disk, with the given typical sync latency, is far slower than those of the
    /// other nodes.
    #[must_use]
    pub fn is_disk_slow(&self, sync_latency: Duration) -> bool {
        let reports = self.reports.lock();
        let fresh_reports = reports
            .values()
            .filter(|report| is_fresh(report.received_at));
        failure_detector::is_disk_slow(
            sync_latency,
            fresh_reports.map(|report| report.reading.sync_latency),
        )
    }

    /// Whether a node's clock was within `tolerance_ms` of the local clock at the last reading.
    #[must_use]
    pub fn is_clock_in_sync(&self, node: NodeId, tolerance_ms: u64) -> bool {
        let reports = self.reports.lock();
        reports.get(&node).is_some_and(|report| {
            report.reading.wall_ms.abs_diff(report.local_wall_ms) <= tolerance_ms
        })
    }

    /// Returns the recent reports from `nodes`, with their clocks advanced by the time elapsed
    /// since each reading.
    fn fresh_reports(&self, nodes: &BTreeSet<NodeId>) -> impl Iterator<Item = Report> + use<> {
        let reports = self.reports.lock();
        let node_reports = nodes.iter().filter_map(|node| reports.get(node));
        let fresh_reports = node_reports.filter(|report| is_fresh(report.received_at));
        let fresh_reports: Vec<Report> = fresh_reports
            .map(|report| {
                let elapsed_ms = millis(report.received_at.elapsed());
                let mut report = *report;
                report.reading.wall_ms = report.reading.wall_ms.saturating_add(elapsed_ms);
                report.local_wall_ms = report.local_wall_ms.saturating_add(elapsed_ms);
                report
            })
            .collect();
        fresh_reports.into_iter()
    }
}

impl Report {
    /// Whether the link was broken in one of the last few probes. An older report may come from a
    /// node that has since stopped.
    fn shows_broken_link(&self) -> bool {
        self.reading.is_link_broken && self.received_at.elapsed() < REPORT_AGE_MAX / 3
    }
}

fn is_fresh(received_at: Instant) -> bool {
    received_at.elapsed() < REPORT_AGE_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that is shutting down or has a full or slow disk is not eligible to lead. Otherwise
    /// the other nodes would transfer leadership back to a node that is shutting down but still
    /// responds.
    #[tokio::test(start_paused = true)]
    async fn node_shutting_down_or_with_unhealthy_disk_cannot_lead() {
        let health = PeerHealth::default();
        let node = NodeId::from_random([1; 16]);
        assert!(
            !health.can_lead(node),
            "a node that has not reported should not be eligible"
        );
        let healthy_reading = HealthReading::default();
        for (reading, expected) in [
            (healthy_reading, true),
            (
                HealthReading {
                    is_shutting_down: true,
                    ..healthy_reading
                },
                false,
            ),
            (
                HealthReading {
                    disk_low: true,
                    ..healthy_reading
                },
                false,
            ),
            (
                HealthReading {
                    disk_slow: true,
                    ..healthy_reading
                },
                false,
            ),
            (healthy_reading, true),
        ] {
            health.record(node, reading, 0);
            assert_eq!(health.can_lead(node), expected, "{reading:?}");
        }
        assert!(
            !health.is_clock_in_sync(NodeId::from_random([2; 16]), 10),
            "an unknown node should not count as in sync"
        );
        for (local_wall_ms, in_sync) in [(0, true), (10, true), (11, false)] {
            health.record(
                node,
                HealthReading {
                    wall_ms: 0,
                    ..healthy_reading
                },
                local_wall_ms,
            );
            assert_eq!(
                health.is_clock_in_sync(node, 10),
                in_sync,
                "{local_wall_ms}"
            );
        }
        tokio::time::advance(REPORT_AGE_MAX).await;
        assert!(
            !health.can_lead(node),
            "a node with a stale report should not be eligible"
        );
    }

    /// Regression: a node that had just joined was considered unresponsive for the entire time
    /// since the observing node started.
    #[tokio::test(start_paused = true)]
    async fn time_since_report_starts_at_first_probe() {
        const HOUR: Duration = Duration::from_secs(3_600);
        let health = PeerHealth::default();
        tokio::time::advance(HOUR).await;
        assert_eq!(health.time_since_report(node(1)), Duration::ZERO);
        for _ in 0..2 {
            health.record_probe(node(1));
            tokio::time::advance(HOUR).await;
        }
        assert_eq!(health.time_since_report(node(1)), 2 * HOUR);
        health.record(node(1), HealthReading::default(), 0);
        assert_eq!(health.time_since_report(node(1)), Duration::ZERO);
    }

    fn node(number: u8) -> NodeId {
        NodeId::from_random([number; 16])
    }

    /// Returns the ids of the nodes with these numbers. Node 0 is the local node.
    fn nodes(numbers: std::ops::Range<u8>) -> BTreeSet<NodeId> {
        numbers.map(node).collect()
    }

    fn reading_at(wall_ms: u64) -> HealthReading {
        HealthReading {
            wall_ms,
            ..HealthReading::default()
        }
    }

    /// Regression: a leader's clock jumped and readings from before the jump confirmed it, which
    /// would have expired messages that the shard had accepted.
    #[tokio::test(start_paused = true)]
    async fn readings_before_clock_jump_do_not_confirm_it() {
        const TEN_YEARS_MS: u64 = 315_360_000_000;
        let health = PeerHealth::default();
        let all_nodes = nodes(0..3);
        let now = 1_000_000_000_000;
        for other in &nodes(1..3) {
            health.record(*other, reading_at(now), now);
        }
        assert!(health.is_clock_confirmed(&all_nodes, now, 30_000));
        assert!(!health.is_clock_confirmed(&all_nodes, now + TEN_YEARS_MS, 30_000));
        assert_eq!(
            health.clock_offset_ms(&all_nodes, now + TEN_YEARS_MS, 30_000),
            Some(TEN_YEARS_MS.cast_signed())
        );
        assert!(!health.is_clock_confirmed(&all_nodes, now - TEN_YEARS_MS, 30_000));
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(
            health.clock_offset_ms(&all_nodes, now + 5_000, 30_000),
            Some(0),
            "the peers' readings should advance with elapsed time"
        );
    }

    /// Regression: a peer's clock was wrong for a while, and later the local clock was wrong by the
    /// same amount. The peer's old reading confirmed the jump, leaving shard time ten minutes ahead
    /// of all clocks. Found by the simulation.
    #[tokio::test(start_paused = true)]
    async fn old_reading_with_same_skew_does_not_confirm_jump() {
        const TEN_MINUTES_MS: u64 = 600_000;
        let health = PeerHealth::default();
        let all_nodes = nodes(0..3);
        let node = node(1);
        let now = 1_000_000_000_000;
        health.record(node, reading_at(now + TEN_MINUTES_MS), now);
        assert!(!health.is_clock_confirmed(&all_nodes, now + TEN_MINUTES_MS, 30_000));
        health.record(node, reading_at(now + TEN_MINUTES_MS), now + TEN_MINUTES_MS);
        assert!(
            health.is_clock_confirmed(&all_nodes, now + TEN_MINUTES_MS, 30_000),
            "a reading taken after the jump should confirm it"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn majority_includes_local_node() {
        let health = PeerHealth::default();
        let all_nodes = nodes(0..3);
        let now = 1_000_000;
        assert!(health.is_clock_confirmed(&nodes(0..1), now, 30_000));
        assert!(!health.is_clock_confirmed(&all_nodes, now, 30_000));
        health.record(node(1), reading_at(now + 40_000), now);
        health.record(node(2), reading_at(now + 41_000), now);
        assert!(
            !health.is_clock_confirmed(&all_nodes, now, 30_000),
            "the clock should not be confirmed when both peers disagree"
        );
        assert_eq!(
            health.clock_offset_ms(&all_nodes, now, 30_000),
            Some(-40_000),
            "the local clock should be reported as behind"
        );
        health.record(node(2), reading_at(now - 20), now);
        assert!(health.is_clock_confirmed(&all_nodes, now, 30_000));
        tokio::time::advance(REPORT_AGE_MAX).await;
        assert!(
            !health.is_clock_confirmed(&all_nodes, now + 10_000, 30_000),
            "stale readings should not count"
        );
    }

    /// Regression: with half of a cluster down, shards that still had a majority rejected messages
    /// and logins, because the dead nodes counted toward the majority needed to confirm a clock. In
    /// a five-node cluster, only the shard's three nodes can confirm or reject a clock.
    #[tokio::test(start_paused = true)]
    async fn only_shard_nodes_confirm_time() {
        let health = PeerHealth::default();
        let now = 1_000_000;
        let shard = nodes(0..3);
        health.record(node(1), reading_at(now), now);
        assert!(health.is_clock_confirmed(&shard, now, 30_000));
        assert!(
            !health.is_clock_confirmed(&nodes(0..5), now, 30_000),
            "two of five nodes should not be a majority"
        );
        health.record(node(1), reading_at(now + 40_000), now);
        for other in &nodes(3..5) {
            health.record(*other, reading_at(now), now);
        }
        assert!(!health.is_clock_confirmed(&shard, now, 30_000));
        assert!(health.is_clock_confirmed(&nodes(0..5), now, 30_000));
    }

    /// Regression: with one of three nodes down, the node with the correct clock transferred
    /// leadership of its shards to the node that was ten years ahead, because the later of two
    /// clocks counted as the median.
    #[tokio::test(start_paused = true)]
    async fn offset_is_unknown_when_two_clocks_disagree() {
        let health = PeerHealth::default();
        let all_nodes = nodes(0..3);
        let now: u64 = 1_000_000;
        for ahead_ms in [-40_000, 40_000] {
            health.record(
                node(1),
                reading_at(now.saturating_add_signed(ahead_ms)),
                now,
            );
            assert_eq!(health.clock_offset_ms(&all_nodes, now, 30_000), None);
        }
        health.record(node(2), reading_at(now + 40_010), now);
        assert_eq!(
            health.clock_offset_ms(&all_nodes, now, 30_000),
            Some(-40_000)
        );
    }
}
