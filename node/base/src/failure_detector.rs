//! Failure detection for nodes and shards. The detectors take timestamped observations, never read
//! a clock, and only return verdicts, which the callers act on:
//!
//! | fault | verdict | consequence |
//! |---|---|---|
//! | a sync stalls on this node | `sync_max` | heartbeats stop, and its replicas stop serving |
//! | a sync, or every thread, stalls for a minute | [`SYNC_STUCK_TIMEOUT`] | the liveness check fails |
//! | this node cannot reach any other node | [`PartitionDetector`] | it redirects its sessions and is not ready |
//! | a shard has lost its majority | [`NO_MAJORITY_MAX`] | its nodes become ready without it |
//! | a leader loses contact with its majority | [`QUORUM_SILENCE_MAX`] | it stops serving reads and attachments |
//! | a leader does not commit, and others could | `commit_timeout` | it resigns, and its node goes on [`Probation`] |
//! | a node's disk is far slower than its peers' | [`is_disk_slow`] | it transfers leadership away |
//! | a peer is silent for longer than a restart takes | [`NODE_DOWN_TIMEOUT`] | moves to it are canceled |
//! | a peer has a full or slow disk or clock skew, or is stopping | [`HealthTracker`] | leadership is not transferred to it |
//! | a leader does not respond | [`ResponseTracker::silent_at`] | the router tries another node |
//! | a shard does not respond | [`ResponseTracker::is_silent`] | sessions shed load beyond the share reserved for silent shards |
//! | a node cannot find the leader of an account's shard | [`NO_LEADER_MAX`] | the session is redirected |
//! | a node refuses connections | `Peers::unreachable_nodes` | requests are routed through other nodes |
//!
//! The callers are `replica/node_readiness.rs` and `context/mod.rs` for this node,
//! `replica/clock/peer_health.rs` and `controller/mod.rs` for peers, `replica/leadership_checks.rs`
//! for what a leader may serve, `controller/progress.rs` for whether it commits, and
//! `router/leader_cache.rs` for leader discovery. Election timeouts are in `Timing`, and link
//! timeouts are in `peer`.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::ids::NodeId;

/// Sync duration after which the process counts as stuck and needs a restart.
pub const SYNC_STUCK_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum offset between a node's wall clock and the clocks of the majority, in milliseconds.
/// Beyond this offset, shard time ignores the node's clock and the node transfers leadership away.
/// Synchronized clocks differ by far less, so only a faulty clock reaches this limit.
pub const CLOCK_OFFSET_MAX_MS: u64 = 30_000;

/// Maximum time without contact with a quorum before a leader must assume that it may have been
/// replaced. A longer election timeout takes its place.
pub const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(1);

/// Time without a response after which a shard counts as silent. Longer than an election, so a
/// leader change does not trigger it.
pub const SHARD_SILENCE_MAX: Duration = Duration::from_secs(1);

/// Time without contact with a leader or a majority after which a replica no longer blocks its
/// node's readiness, unless the node cannot reach any other node. Longer than a starting node needs
/// to reach its leaders.
pub const NO_MAJORITY_MAX: Duration = Duration::from_secs(10);

/// Time after which a node counts as silent if it has not responded to any request for a shard.
/// Longer than the corresponding limit for a shard, because a busy node responds late and a second
/// request would add to its load.
pub const NODE_SILENCE_MAX: Duration = Duration::from_secs(3);

/// Maximum time that a node spends finding the leader for a session's account. Longer than an
/// election, so exceeding it suggests that the node is partitioned from the shard and that another
/// node would serve the client better.
pub const NO_LEADER_MAX: Duration = Duration::from_secs(3);

/// Maximum age of a node's health report; older reports are ignored. Each node is polled once per
/// second.
pub const REPORT_AGE_MAX: Duration = Duration::from_secs(10);

/// Time without contact after which a node counts as down. Longer than a process restart and most
/// host reboots.
pub const NODE_DOWN_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a faulty node must stay healthy before it regains leadership.
pub const HEALTHY_PERIOD: Duration = Duration::from_secs(5);

/// Sync latency below which a disk never counts as slow.
const SLOW_SYNC_MIN: Duration = Duration::from_millis(100);

/// Factor by which a disk must be slower than the other nodes' disks to count as slow.
const SLOW_SYNC_FACTOR: u32 = 10;

/// Whether a disk is far slower than most other disks. The arguments are typical sync latencies, or
/// zero if unknown. Requires at least two other disks for comparison.
pub fn is_disk_slow(sync: Duration, others: impl IntoIterator<Item = Duration>) -> bool {
    let known_latencies = others.into_iter().filter(|sync| !sync.is_zero());
    let mut others: Vec<Duration> = known_latencies.collect();
    others.sort_unstable();
    // With two other disks, this picks the slower one.
    let median = others.get(others.len() / 2).copied().unwrap_or_default();
    others.len() >= 2 && sync >= SLOW_SYNC_MIN && sync >= SLOW_SYNC_FACTOR * median
}

/// Time without contact, in multiples of the maximum election timeout, after which a node counts as
/// partitioned. By then the other nodes have elected new leaders.
const PARTITION_ELECTION_TIMEOUTS: u32 = 3;

/// Number of consecutive checks that must detect silence. A node that has just resumed from a pause
/// sees a long silence at first, because it has not yet read what its peers sent in the meantime.
const PARTITION_CHECKS: u32 = 4;

/// Detects whether this node is partitioned from its peers, based on what its replicas receive.
#[derive(Debug, Default)]
pub struct PartitionDetector {
    /// Number of consecutive checks that detected silence.
    silent_checks: u32,
}

impl PartitionDetector {
    /// Runs a check and returns whether the node is partitioned. `silences` yields, for each
    /// running replica, the time since its last contact with a leader or a majority. `election_max`
    /// is the maximum election timeout.
    pub fn check(
        &mut self,
        silences: impl IntoIterator<Item = Duration>,
        election_max: Duration,
    ) -> bool {
        let mut silent_flags = silences
            .into_iter()
            .map(|silence| silence > PARTITION_ELECTION_TIMEOUTS * election_max);
        // A single replica in contact with a peer rules out a partition. A node without replicas
        // has nothing to go on, and does not count as partitioned.
        self.silent_checks =
            if silent_flags.next() == Some(true) && silent_flags.all(|is_silent| is_silent) {
                self.silent_checks.saturating_add(1)
            } else {
                0
            };
        self.silent_checks >= PARTITION_CHECKS
    }
}

/// Tracks a shard's most recent response to this node's requests.
#[derive(Clone, Copy, Debug)]
pub struct ResponseTracker {
    /// Time of the last response, or of the first request if there has been none.
    last_response: Instant,
    /// The node that sent the last response.
    responder: Option<NodeId>,
}

impl ResponseTracker {
    /// Creates a tracker for a shard whose first request is sent at `now`.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            last_response: now,
            responder: None,
        }
    }

    /// Records a response from `node` for the shard.
    pub fn record(&mut self, node: NodeId, now: Instant) {
        *self = Self {
            last_response: now,
            responder: Some(node),
        };
    }

    /// Whether the shard has stopped responding.
    #[must_use]
    pub fn is_silent(&self, now: Instant) -> bool {
        now.duration_since(self.last_response) >= SHARD_SILENCE_MAX
    }

    /// Returns the time at which `node` counts as silent if a request made at `sent_at` is still
    /// pending. A node that responds to other requests for the shard is merely busy, so each
    /// response extends this deadline. On a slow network, a response may take `call_timeout_min`.
    #[must_use]
    pub fn silent_at(&self, node: NodeId, sent_at: Instant, call_timeout_min: Duration) -> Instant {
        let silent_since = if self.responder == Some(node) {
            self.last_response.max(sent_at)
        } else {
            sent_at
        };
        silent_since + NODE_SILENCE_MAX.max(call_timeout_min)
    }
}

/// Tracks how long each node has been healthy enough to lead. Nodes without an entry are unhealthy.
#[derive(Debug, Default)]
pub struct HealthTracker(BTreeMap<NodeId, Instant>);

impl HealthTracker {
    /// Records whether a node is currently healthy enough to lead.
    pub fn record(&mut self, node: NodeId, is_healthy: bool, now: Instant) {
        if is_healthy {
            self.0.entry(node).or_insert(now);
        } else {
            self.0.remove(&node);
        }
    }

    /// Whether a node has been healthy for long enough to regain leadership.
    #[must_use]
    pub fn has_recovered(&self, node: NodeId, now: Instant) -> bool {
        let since = self.0.get(&node);
        since.is_some_and(|since| now.duration_since(*since) >= HEALTHY_PERIOD)
    }
}

/// Shortest [`Probation`].
const PROBATION_MIN: Duration = Duration::from_secs(15);
/// Longest [`Probation`]. A node that has been free of it for this long starts over.
const PROBATION_MAX: Duration = Duration::from_secs(16 * 60);

/// The period in which a node that failed to commit does not get leadership back. It doubles with
/// each relapse, because the fault may show only while the node leads.
#[derive(Debug, Default)]
pub struct Probation {
    period: Duration,
    ends_at: Option<Instant>,
}

impl Probation {
    /// Begins the next period, or restarts the current one.
    pub fn begin(&mut self, now: Instant) {
        self.period = match self.ends_at {
            Some(ends_at) if now < ends_at => self.period,
            Some(ends_at) if now < ends_at + PROBATION_MAX => PROBATION_MAX.min(self.period * 2),
            _ => PROBATION_MIN,
        };
        self.ends_at = Some(now + self.period);
    }

    /// Whether the last period has ended.
    #[must_use]
    pub fn is_over(&self, now: Instant) -> bool {
        self.ends_at.is_none_or(|ends_at| now >= ends_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_MAX: Duration = Duration::from_millis(300);

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    /// Returns a function that maps milliseconds to instants relative to a common start.
    fn clock() -> impl Fn(u64) -> Instant {
        let start = Instant::now();
        move |ms| start + Duration::from_millis(ms)
    }

    fn check(detector: &mut PartitionDetector, silences_ms: &[u64]) -> bool {
        let silences = silences_ms.iter().copied().map(Duration::from_millis);
        detector.check(silences, ELECTION_MAX)
    }

    #[test]
    fn disk_is_slow_only_relative_to_two_or_more_peers() {
        for (sync_ms, others_ms, expected) in [
            (500, vec![2, 3], true),
            (90, vec![2, 3], false),
            (500, vec![400, 2], false),
            (500, vec![2], false),
            (500, vec![2, 0], false),
            (500, vec![2, 3, 400], true),
        ] {
            let others = others_ms.iter().copied().map(Duration::from_millis);
            let is_slow = is_disk_slow(Duration::from_millis(sync_ms), others);
            assert_eq!(is_slow, expected, "{sync_ms} {others_ms:?}");
        }
    }

    #[test]
    fn partition_requires_consecutive_silent_checks() {
        let mut detector = PartitionDetector::default();
        for silence_ms in [901, 901, 901, 900, 901, 901, 901] {
            assert!(!check(&mut detector, &[silence_ms]));
        }
        assert!(check(&mut detector, &[901]));
        assert!(!check(&mut detector, &[0]));
    }

    #[test]
    fn one_connected_replica_rules_out_partition() {
        for (silences_ms, expected) in [
            (&[][..], false),
            (&[5_000, 5_000], true),
            (&[5_000, 10], false),
            (&[10, 5_000], false),
        ] {
            let mut detector = PartitionDetector::default();
            let last = (0..10).map(|_| check(&mut detector, silences_ms)).last();
            assert_eq!(last, Some(expected), "{silences_ms:?}");
        }
    }

    #[test]
    fn shard_is_silent_one_second_after_last_response() {
        let at = clock();
        let mut responses = ResponseTracker::new(at(0));
        assert!(!responses.is_silent(at(999)));
        assert!(responses.is_silent(at(1_000)));
        responses.record(node(1), at(1_500));
        assert!(!responses.is_silent(at(2_499)));
    }

    #[test]
    fn responses_to_other_requests_extend_deadline() {
        let at = clock();
        let mut responses = ResponseTracker::new(at(0));
        assert_eq!(
            responses.silent_at(node(1), at(10), Duration::ZERO),
            at(3_010)
        );
        responses.record(node(1), at(2_000));
        assert_eq!(
            responses.silent_at(node(1), at(10), Duration::ZERO),
            at(5_000)
        );
        assert_eq!(
            responses.silent_at(node(1), at(4_000), Duration::ZERO),
            at(7_000)
        );
        assert_eq!(
            responses.silent_at(node(2), at(10), Duration::ZERO),
            at(3_010)
        );
    }

    #[test]
    fn probation_doubles_with_each_relapse() {
        let at = clock();
        let mut probation = Probation::default();
        for (begin_s, end_s) in [(0, 15), (5, 20), (25, 55), (55, 115), (2_000, 2_015)] {
            probation.begin(at(begin_s * 1_000));
            assert!(!probation.is_over(at(end_s * 1_000 - 1)), "{begin_s}");
            assert!(probation.is_over(at(end_s * 1_000)), "{begin_s}");
        }
    }

    #[test]
    fn node_recovers_after_five_healthy_seconds() {
        let at = clock();
        let mut tracker = HealthTracker::default();
        assert!(
            !tracker.has_recovered(node(1), at(9_000)),
            "a node without observations must not count as recovered"
        );
        for now_ms in [0, 1_000, 4_000] {
            tracker.record(node(1), true, at(now_ms));
        }
        assert!(!tracker.has_recovered(node(1), at(4_999)));
        assert!(tracker.has_recovered(node(1), at(5_000)));
        tracker.record(node(1), false, at(6_000));
        tracker.record(node(1), true, at(7_000));
        assert!(!tracker.has_recovered(node(1), at(11_999)));
    }
}
