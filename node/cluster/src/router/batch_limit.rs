//! The size of a batch of messages for a shard, which adapts like TCP's congestion window (RFC 5681,
//! section 3.1). On a narrow link, a full batch would time out on every attempt (contract C8).

use std::time::Duration;

/// Size in bytes at which the limit starts, and below which it does not fall.
const BYTES_MIN: usize = 64 * 1024;
/// Maximum size of a batch of messages in bytes, unless a single message is larger.
const BYTES_MAX: usize = 512 * 1024;
/// Response time above which the next batch is smaller. After twice as long, a request is not yet
/// repeated through another node.
const SLOW_RESPONSE_TIME: Duration = Duration::from_secs(1);

/// The size limit for the next of a series of batches.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimit(usize);

impl BatchLimit {
    /// Returns the limit in bytes. A batch of one message may exceed it.
    #[must_use]
    pub fn bytes(self) -> usize {
        self.0
    }

    /// Records that a batch of `bytes` was answered, or abandoned, after `elapsed`.
    pub fn record(&mut self, bytes: usize, elapsed: Duration) {
        let limit = if elapsed > SLOW_RESPONSE_TIME {
            self.0 / 2
        } else {
            self.0.max(2 * bytes)
        };
        self.0 = limit.clamp(BYTES_MIN, BYTES_MAX);
    }
}

impl Default for BatchLimit {
    fn default() -> Self {
        Self(BYTES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use roost_base::failure_detector::NODE_SILENCE_MAX;

    use super::*;

    #[test]
    fn batches_grow_only_as_far_as_the_link_allows() {
        for (bytes_per_second, reaches_max) in [(30_000, false), (125_000, false), (1 << 20, true)]
        {
            let mut limit = BatchLimit::default();
            (0..10).for_each(|_| limit.record(100, Duration::ZERO));
            for _ in 0..10 {
                let elapsed = Duration::from_secs(limit.bytes() as u64) / bytes_per_second;
                assert!(elapsed < NODE_SILENCE_MAX, "{bytes_per_second}: {limit:?}");
                limit.record(limit.bytes(), elapsed);
            }
            assert_eq!(limit.bytes() == BYTES_MAX, reaches_max);
        }
    }
}
