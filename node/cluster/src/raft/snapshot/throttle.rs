//! The node's limits for snapshots: all replicas of a node share one rate, and send only a few snapshots at a time.
//!
//! A node that was away needs a snapshot of every shard at once. Sent without a limit, they would take the network, and the
//! disk of the receiving node, from messages. Sent all at once, none might end before its time-out. So a replica without a turn
//! keeps no view of its state, and tries again later with a newer one. A snapshot that timed out at the shared rate gets a
//! higher rate of its own, or it would never arrive.

use roost_base::limits::Pace;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Snapshots that a node sends at the same time; further ones wait. With two, a snapshot that waits for its receiver leaves no
/// bandwidth unused, and each still gets half of the rate.
pub const SNAPSHOTS_MAX: usize = 2;

/// What all snapshots of a node share; see the module.
#[derive(Debug)]
pub struct SnapshotLimits {
    /// The shared rate.
    pub(crate) pace: Pace,
    at_once_max: usize,
    turns: Semaphore,
}

/// Permission to send one snapshot, until this is dropped.
#[derive(Debug)]
pub(crate) struct Turn<'a>(#[allow(dead_code, reason = "held")] SemaphorePermit<'a>);

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self::new(32 << 20, SNAPSHOTS_MAX)
    }
}

impl SnapshotLimits {
    /// Allows `bytes_per_second` in all, and `at_once_max` snapshots at a time.
    #[must_use]
    pub fn new(bytes_per_second: u64, at_once_max: usize) -> Self {
        Self {
            pace: Pace::new(bytes_per_second),
            at_once_max,
            turns: Semaphore::new(at_once_max),
        }
    }

    /// How many snapshots are being sent.
    #[must_use]
    pub fn sending(&self) -> usize {
        self.at_once_max - self.turns.available_permits()
    }

    pub(crate) fn turn(&self) -> Option<Turn<'_>> {
        self.turns.try_acquire().ok().map(Turn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_are_few_and_come_back() {
        let limits = SnapshotLimits::new(1_000, 2);
        let turns = (limits.turn(), limits.turn());
        assert!(turns.0.is_some() && turns.1.is_some() && limits.turn().is_none());
        assert_eq!(limits.sending(), 2);
        drop(turns);
        assert!(limits.turn().is_some());
        assert_eq!(limits.sending(), 0);
    }
}
