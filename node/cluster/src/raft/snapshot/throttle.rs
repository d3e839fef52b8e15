//! The node's limits for snapshots: all replicas of a node share one rate, and send only a few snapshots at a time.
//!
//! A node that was away needs a snapshot of every shard at once. Sent without a limit, they would take the network, and the
//! disk of the receiving node, from messages. Sent all at once, none might end before its time-out. So a replica without a turn
//! keeps no view of its state, and tries again later with a newer one. A snapshot that timed out at the shared rate gets a
//! higher rate of its own, or it would never arrive.

use roost_base::limits::ByteThrottle;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Snapshots that a node sends at the same time; further ones wait. With two, a snapshot that waits for its receiver leaves no
/// bandwidth unused, and each still gets half of the rate.
pub const SNAPSHOTS_MAX: usize = 2;

/// What all snapshots of a node share; see the module.
#[derive(Debug)]
pub struct SnapshotLimits {
    /// The shared rate.
    pub(crate) rate_limiter: ByteThrottle,
    concurrent_max: usize,
    permits: Semaphore,
}

/// Permission to send one snapshot, until this is dropped.
#[derive(Debug)]
pub(crate) struct SendPermit<'a>(#[allow(dead_code, reason = "held")] SemaphorePermit<'a>);

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self::new(32 << 20, SNAPSHOTS_MAX)
    }
}

impl SnapshotLimits {
    /// Allows `bytes_per_second` in all, and `at_once_max` snapshots at a time.
    #[must_use]
    pub fn new(bytes_per_second: u64, concurrent_max: usize) -> Self {
        Self {
            rate_limiter: ByteThrottle::new(bytes_per_second),
            concurrent_max,
            permits: Semaphore::new(concurrent_max),
        }
    }

    /// How many snapshots are being sent.
    #[must_use]
    pub fn active_count(&self) -> usize {
        self.concurrent_max - self.permits.available_permits()
    }

    pub(crate) fn try_acquire(&self) -> Option<SendPermit<'_>> {
        self.permits.try_acquire().ok().map(SendPermit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_limited_and_released_on_drop() {
        let limits = SnapshotLimits::new(1_000, 2);
        let permits = (limits.try_acquire(), limits.try_acquire());
        assert!(permits.0.is_some() && permits.1.is_some() && limits.try_acquire().is_none());
        assert_eq!(limits.active_count(), 2);
        drop(permits);
        assert!(limits.try_acquire().is_some());
        assert_eq!(limits.active_count(), 0);
    }
}
