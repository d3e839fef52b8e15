//! Log retention: keeps the entries that another replica may still need, up to a size limit and an
//! age limit.
//!
//! The limits apply even if a slow follower still needs the entries, because data deleted from the
//! state must not remain in the log (contract C5). That follower gets a snapshot instead.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The range and size of a log, as input to [`PurgeTracker`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extent {
    pub last: Option<u64>,
    pub purged: Option<u64>,
    pub appended_bytes: u64,
}

/// Retention limits of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRetention {
    /// Entries older than this are purged.
    pub age_max: Duration,
    /// When the log is larger than this, its oldest entries are purged.
    pub bytes_max: u64,
}

/// Maximum time to retain entries that were written before the log was opened, whose age is
/// unknown. During this time, the replicas of a restarted cluster can catch up from the log.
const RECOVERED_AGE_MAX: Duration = Duration::from_secs(60);

/// Maximum number of samples. Above this limit, adjacent samples are merged in pairs.
const SAMPLES_MAX: usize = 256;

/// Tracks when each range of a log was written. Each call to `target` adds at most one sample.
#[derive(Debug)]
pub(crate) struct PurgeTracker {
    samples: VecDeque<Sample>,
    /// Value of [`Extent::appended_bytes`] when the last purged entry was the newest entry in the
    /// log.
    purged_bytes: u64,
    last_sampled_at: Instant,
    /// The last index when the log was opened.
    last_recovered_index: Option<u64>,
    opened_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The sample covers the entries after the previous sample, up to this index.
    index: u64,
    /// The covered entries were written after this time.
    written_after: Instant,
    /// Value of [`Extent::appended_bytes`] when `index` was the newest entry in the log.
    appended_bytes: u64,
}

impl PurgeTracker {
    pub(crate) fn new(extent: Extent) -> Self {
        let now = Instant::now();
        let mut tracker = Self {
            samples: VecDeque::new(),
            purged_bytes: 0,
            last_sampled_at: now,
            last_recovered_index: extent.last,
            opened_at: now,
        };
        tracker.record_sample(extent, now);
        tracker
    }

    /// Returns the index up to which the log should be purged, given that other replicas may still
    /// need the entries from `min_retained_index` onward. If `retention` is `None`, all of those
    /// entries are kept.
    pub(crate) fn target(
        &mut self,
        extent: Extent,
        min_retained_index: u64,
        retention: Option<LogRetention>,
        now: Instant,
    ) -> Option<u64> {
        self.record_sample(extent, now);
        let last_expired =
            retention.and_then(|retention| self.last_expired(extent, retention, now));
        // Keep the last entry even if all replicas have it. It lets a reopened leader discover that
        // all followers are up to date; without it, the leader would start by sending snapshots.
        let min_retained_index = min_retained_index.min(extent.last.unwrap_or_default());
        let target = last_expired.max(min_retained_index.checked_sub(1));
        target.filter(|_| target > extent.purged)
    }

    fn last_expired(&self, extent: Extent, retention: LogRetention, now: Instant) -> Option<u64> {
        let is_too_old = |sample: &Sample| match self.last_recovered_index {
            Some(recovered) if sample.index <= recovered => {
                now.duration_since(self.opened_at) >= retention.age_max.min(RECOVERED_AGE_MAX)
            }
            _ => now.duration_since(sample.written_after) >= retention.age_max,
        };
        let exceeds_size =
            |sample: &Sample| extent.appended_bytes - sample.appended_bytes >= retention.bytes_max;
        let mut samples = self.samples.iter();
        let last = samples.rfind(|sample| is_too_old(sample) || exceeds_size(sample));
        last.map(|sample| sample.index)
    }

    /// Removes the samples of purged entries.
    pub(crate) fn record_purge(&mut self, up_to: u64) {
        let last_purged = self.samples.iter().rfind(|sample| sample.index <= up_to);
        self.purged_bytes = last_purged.map_or(self.purged_bytes, |sample| sample.appended_bytes);
        self.samples.retain(|sample| sample.index > up_to);
    }

    /// Returns the size of the log in bytes.
    pub(crate) fn retained_bytes(&self, extent: Extent) -> u64 {
        extent.appended_bytes.saturating_sub(self.purged_bytes)
    }

    fn record_sample(&mut self, extent: Extent, now: Instant) {
        let written_after = std::mem::replace(&mut self.last_sampled_at, now);
        let Some(index) = extent.last else { return };
        // Drop samples past the end of the log. They exist if the log was truncated and has not
        // grown back yet.
        while self.samples.back().is_some_and(|last| last.index > index) {
            self.samples.pop_back();
        }
        if self.samples.back().is_some_and(|last| last.index == index) {
            return;
        }
        self.samples.push_back(Sample {
            index,
            written_after,
            appended_bytes: extent.appended_bytes,
        });
        if self.samples.len() > SAMPLES_MAX {
            self.downsample();
        }
    }

    fn downsample(&mut self) {
        let samples: Vec<Sample> = self.samples.drain(..).collect();
        // A merged sample gets the older of the two times, so that no entry is retained for too
        // long.
        self.samples = samples
            .chunks(2)
            .map(|pair| Sample {
                written_after: pair[0].written_after,
                ..pair[pair.len() - 1]
            })
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: Option<LogRetention> = Some(LogRetention {
        age_max: Duration::from_secs(600),
        bytes_max: 1_000,
    });

    fn extent(last: u64, appended_bytes: u64) -> Extent {
        Extent {
            last: Some(last),
            purged: None,
            appended_bytes,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn age_is_measured_from_previous_sample() {
        let mut tracker = PurgeTracker::new(Extent::default());
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(tracker.target(extent(10, 10), 0, RETENTION, at(100)), None);
        assert_eq!(tracker.target(extent(20, 20), 0, RETENTION, at(200)), None);
        // Entries up to 10 may have been written at 0 s, entries up to 20 at 100 s.
        assert_eq!(tracker.target(extent(20, 20), 0, RETENTION, at(599)), None);
        assert_eq!(
            tracker.target(extent(20, 20), 0, RETENTION, at(600)),
            Some(10)
        );
        assert_eq!(
            tracker.target(extent(20, 20), 0, RETENTION, at(700)),
            Some(20)
        );
        assert_eq!(tracker.retained_bytes(extent(25, 25)), 25);
        tracker.record_purge(20);
        assert_eq!(tracker.target(extent(20, 20), 0, RETENTION, at(701)), None);
        assert_eq!(tracker.retained_bytes(extent(25, 25)), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn purges_fully_replicated_entries_except_last() {
        let mut tracker = PurgeTracker::new(Extent::default());
        let now = Instant::now();
        assert_eq!(tracker.target(extent(10, 10), 0, RETENTION, now), None);
        assert_eq!(tracker.target(extent(10, 10), 8, RETENTION, now), Some(7));
        assert_eq!(tracker.target(extent(10, 10), 11, RETENTION, now), Some(9));
    }

    #[tokio::test(start_paused = true)]
    async fn size_limit_purges_before_age_limit() {
        let mut tracker = PurgeTracker::new(Extent::default());
        let now = Instant::now();
        for step in 1..=10 {
            let target = tracker.target(extent(step, step * 200), 0, RETENTION, now);
            assert_eq!(target, (step > 5).then(|| step - 5));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn recovered_entries_expire_early() {
        let mut tracker = PurgeTracker::new(extent(50, 500));
        let now = Instant::now();
        assert_eq!(tracker.retained_bytes(extent(60, 600)), 600);
        assert_eq!(tracker.target(extent(60, 600), 0, RETENTION, now), None);
        let later = now + RECOVERED_AGE_MAX;
        assert_eq!(tracker.target(extent(60, 600), 0, None, later), None);
        assert_eq!(
            tracker.target(extent(60, 600), 0, RETENTION, later),
            Some(50)
        );
        tracker.record_purge(50);
        assert_eq!(tracker.retained_bytes(extent(60, 600)), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn downsampling_limits_samples_without_extending_retention() {
        let mut tracker = PurgeTracker::new(Extent::default());
        let start = Instant::now();
        let retention = RETENTION.map(|retention| LogRetention {
            bytes_max: u64::MAX,
            ..retention
        });
        for second in 1..=599 {
            let now = start + Duration::from_secs(second);
            assert_eq!(
                tracker.target(extent(second, second), 0, retention, now),
                None
            );
            assert!(tracker.samples.len() <= SAMPLES_MAX);
        }
        let now = start + Duration::from_secs(600);
        let target = tracker.target(extent(600, 600), 0, retention, now);
        assert!(target >= Some(1), "{target:?}");
    }
}
