//! Per-node snapshot limits: all replicas on a node share one rate limit, and only a few snapshots
//! are sent at a time.
//!
//! A node that has been down needs a snapshot of every shard. Without a rate limit, these snapshots
//! would starve message traffic of network and disk bandwidth. Without a concurrency limit, all of
//! them might time out. A replica that cannot get a permit releases its view of the state and
//! retries later with a newer view. A snapshot that timed out at the shared rate is retried with
//! its own, higher rate; otherwise it would never complete.

use std::sync::Arc;

use roost_base::rate_limiters::ByteThrottle;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::space::Budget;

/// Maximum number of snapshots that a node sends concurrently; additional snapshots wait. With two,
/// bandwidth is not wasted while one snapshot waits for its receiver, and each still gets half the
/// rate.
pub const SNAPSHOTS_MAX: usize = 2;

/// Rate, concurrency and space limits shared by all of a node's snapshots.
#[derive(Debug)]
pub struct SnapshotLimits {
    /// The shared rate limiter.
    pub(crate) rate_limiter: ByteThrottle,
    /// The disk space for incoming snapshots.
    pub(crate) space: Arc<Budget>,
    concurrent_max: usize,
    permits: Semaphore,
}

/// Permit to send one snapshot, released on drop.
#[derive(Debug)]
pub(crate) struct SendPermit<'a>(#[allow(dead_code, reason = "held")] SemaphorePermit<'a>);

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self::new(32 << 20, SNAPSHOTS_MAX)
    }
}

impl SnapshotLimits {
    /// Creates limits that allow `bytes_per_second` in total and `concurrent_max` snapshots at a
    /// time.
    #[must_use]
    pub fn new(bytes_per_second: u64, concurrent_max: usize) -> Self {
        Self {
            rate_limiter: ByteThrottle::new(bytes_per_second),
            space: Arc::default(),
            concurrent_max,
            permits: Semaphore::new(concurrent_max),
        }
    }

    /// Makes incoming snapshots reserve their space from `space`.
    #[must_use]
    pub fn with_space(self, space: Arc<Budget>) -> Self {
        Self { space, ..self }
    }

    /// Returns the number of snapshots being sent.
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
