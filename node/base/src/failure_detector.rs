//! Judges which nodes and shards are at fault. It takes observations with their times, never reads a clock, and only returns
//! verdicts. Its callers act on them:
//!
//! | fault | verdict | what follows |
//! |---|---|---|
//! | a sync hangs on this node | `sync_max` | no heartbeats, and its replicas serve nothing |
//! | it, or every thread of the node, hangs for a minute | [`SYNC_STUCK`] | the process reports that it is not alive |
//! | this node hears no other node | [`CutOff`] | its sessions go to other nodes, and it is not ready |
//! | a shard has no majority | [`NO_MAJORITY_MAX`] | its nodes are ready without it |
//! | a leader hears no majority | [`QUORUM_SILENCE_MAX`] | it serves no reads and no attachments |
//! | a node's disk is far slower than the others' | [`is_slow`] | it gives up its leaderships |
//! | another node is silent for longer than a restart takes | [`AWAY_AFTER`] | moves of replicas to it are withdrawn |
//! | another node has a full or slow disk or a wrong clock, or stops | [`Recovery`] | it gets no leadership |
//! | a leader does not answer | [`Answers::silent_at`] | the router asks another node |
//! | a shard does not answer | [`Answers::is_silent`] | sessions give up what exceeds the share of such shards |
//! | a node finds no leader of an account's shard | [`NO_LEADER_MAX`] | the session goes to another node |
//! | a node refuses connections | `Peers::lost` | requests go through other nodes |
//!
//! The callers are `replica/readiness.rs` and `context/mod.rs` for this node, `replica/clock/peer_health.rs` and `controller/mod.rs` for
//! other nodes, `replica/leadership.rs` for what a leader may serve, and `router/leader_cache.rs` for where a shard's leader is. The
//! time-outs of elections are in `Timing`, those of links in `peer`.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::types::NodeId;

/// A process with a sync that takes longer than this is stuck, and only a restart can help.
pub const SYNC_STUCK_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum difference between a node's wall clock and the majority's, in milliseconds. Beyond it, shard time ignores the clock,
/// and the node gives up its leaderships. Clocks with a time service are far closer, so only a wrong clock is that far off.
pub const CLOCK_OFFSET_MAX_MS: u64 = 30_000;

/// A leader that has heard from no quorum for longer than this may have a successor.
pub const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(1);

/// A shard that has not answered for this long is silent. An election takes less, so a change of leader is no silence.
pub const SHARD_SILENCE_MAX: Duration = Duration::from_secs(1);

/// A replica that has heard neither a leader nor a majority for this long does not keep its node from being ready, unless the node
/// hears no other node at all. It is longer than a starting node needs to hear its leaders.
pub const NO_MAJORITY_MAX: Duration = Duration::from_secs(10);

/// A node that has answered no request for a shard for this long is silent. It is longer than for a shard: a node that is
/// only busy answers late, and a second request would add to its load.
pub const NODE_SILENCE_MAX: Duration = Duration::from_secs(3);

/// How long a node looks for the leader of a session's account. An election takes less time: the node may be cut off from the
/// shard, and other nodes serve the client better.
pub const NO_LEADER_MAX: Duration = Duration::from_secs(3);

/// What a node has reported about itself is ignored after this time. Each node is asked once a second.
pub const REPORT_AGE_MAX: Duration = Duration::from_secs(10);

/// A node that has been silent for this long is away: a restart takes less time, also that of most hosts.
pub const NODE_DOWN_TIMEOUT: Duration = Duration::from_secs(120);

/// A node that was at fault gets leaderships back after this time without a fault.
pub const HEALTHY_PERIOD: Duration = Duration::from_secs(5);

/// A disk on which a sync takes less time is never slow.
const SLOW_SYNC_MIN: Duration = Duration::from_millis(100);

/// A slow disk needs so many times as long as the others.
const SLOW_SYNC_FACTOR: u32 = 10;

/// Whether a disk is far slower than most others. The durations are those of usual syncs, zero if not known. One other disk
/// cannot tell.
pub fn is_slow(sync: Duration, others: impl IntoIterator<Item = Duration>) -> bool {
    let measured = others.into_iter().filter(|sync| !sync.is_zero());
    let mut others: Vec<Duration> = measured.collect();
    others.sort_unstable();
    // Of two others, the slower one counts.
    let median = others.get(others.len() / 2).copied().unwrap_or_default();
    others.len() >= 2 && sync >= SLOW_SYNC_MIN && sync >= SLOW_SYNC_FACTOR * median
}

/// A node is cut off after a silence of this many longest election time-outs. The other nodes have new leaders by then.
const PARTITION_ELECTION_TIMEOUTS: u32 = 3;

/// Consecutive checks that must find silence. A node that was frozen first sees a long silence, because it has not yet read
/// what the other nodes sent meanwhile.
const PARTITION_CHECKS: u32 = 4;

/// Whether this node is cut off from the other nodes, by what its replicas hear.
#[derive(Debug, Default)]
pub struct PartitionDetector {
    /// Consecutive checks that found silence.
    silent_checks: u32,
}

impl PartitionDetector {
    /// Adds a check, and returns whether the node is cut off. `silences` has one item for each running replica: for how long it
    /// has heard neither from a leader nor from a majority. `election_max` is the longest election time-out.
    pub fn check(
        &mut self,
        silences: impl IntoIterator<Item = Duration>,
        election_max: Duration,
    ) -> bool {
        let mut silent = silences
            .into_iter()
            .map(|silence| silence > PARTITION_ELECTION_TIMEOUTS * election_max);
        // One replica that hears another node is enough. A node without replicas cannot tell, and does not count as cut off.
        self.silent_checks = if silent.next() == Some(true) && silent.all(|is_silent| is_silent) {
            self.silent_checks.saturating_add(1)
        } else {
            0
        };
        self.silent_checks >= PARTITION_CHECKS
    }
}

/// The last answer of a shard to this node's requests.
#[derive(Clone, Copy, Debug)]
pub struct ResponseTracker {
    /// Time of the last answer, or of the first request if there was no answer.
    last_response: Instant,
    /// The node that gave the last answer.
    responder: Option<NodeId>,
}

impl ResponseTracker {
    /// There was no answer yet. The first request is sent `now`.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            last_response: now,
            responder: None,
        }
    }

    /// A node has answered for the shard.
    pub fn record(&mut self, node: NodeId, now: Instant) {
        *self = Self {
            last_response: now,
            responder: Some(node),
        };
    }

    /// Whether the shard does not answer.
    #[must_use]
    pub fn is_silent(&self, now: Instant) -> bool {
        now.duration_since(self.last_response) >= SHARD_SILENCE_MAX
    }

    /// When `node`, which was asked at `asked`, is silent if it answers nothing more. A node that answers other requests for the
    /// shard is only busy.
    #[must_use]
    pub fn silent_at(&self, node: NodeId, sent_at: Instant) -> Instant {
        let silent_since = if self.responder == Some(node) {
            self.last_response.max(sent_at)
        } else {
            sent_at
        };
        silent_since + NODE_SILENCE_MAX
    }
}

/// Since when each node has been fit to lead. A node without an entry is not fit.
#[derive(Debug, Default)]
pub struct HealthTracker(BTreeMap<NodeId, Instant>);

impl HealthTracker {
    /// Notes whether a node is fit to lead now.
    pub fn record(&mut self, node: NodeId, is_healthy: bool, now: Instant) {
        if is_healthy {
            self.0.entry(node).or_insert(now);
        } else {
            self.0.remove(&node);
        }
    }

    /// Whether a node has been fit for long enough to get leaderships back.
    #[must_use]
    pub fn has_recovered(&self, node: NodeId, now: Instant) -> bool {
        let since = self.0.get(&node);
        since.is_some_and(|since| now.duration_since(*since) >= HEALTHY_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_MAX: Duration = Duration::from_millis(300);

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    /// Returns the time that lies this many milliseconds after a common start.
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
        for (sync_ms, others_ms, slow) in [
            (500, vec![2, 3], true),
            (90, vec![2, 3], false),
            (500, vec![400, 2], false),
            (500, vec![2], false),
            (500, vec![2, 0], false),
            (500, vec![2, 3, 400], true),
        ] {
            let others = others_ms.iter().copied().map(Duration::from_millis);
            let is_slow = is_slow(Duration::from_millis(sync_ms), others);
            assert_eq!(is_slow, slow, "{sync_ms} {others_ms:?}");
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
        assert_eq!(responses.silent_at(node(1), at(10)), at(3_010));
        responses.record(node(1), at(2_000));
        assert_eq!(responses.silent_at(node(1), at(10)), at(5_000));
        assert_eq!(responses.silent_at(node(1), at(4_000)), at(7_000));
        assert_eq!(responses.silent_at(node(2), at(10)), at(3_010));
    }

    #[test]
    fn node_recovers_after_five_healthy_seconds() {
        let at = clock();
        let mut tracker = HealthTracker::default();
        assert!(
            !tracker.has_recovered(node(1), at(9_000)),
            "nothing is known"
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
