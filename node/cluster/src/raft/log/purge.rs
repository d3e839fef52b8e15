//! How much of a log is kept: the entries that another replica may lack, limited by size and by age.
//!
//! The limits also apply if a slow follower still needs the entries: data that was deleted from the state must not stay in the
//! log (contract C5). Such a follower gets a snapshot.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The range and size of a log, as [`Collector`] needs them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extent {
    pub last: Option<u64>,
    pub purged: Option<u64>,
    pub appended_bytes: u64,
}

/// The limits of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keep {
    /// Entries older than this are purged.
    pub age: Duration,
    /// When the log is larger than this, its oldest entries are purged.
    pub bytes: u64,
}

/// The age of entries from before the log was opened is unknown. They count as old after this time. Until then, replicas of a
/// restarted cluster can catch up from the log.
const RECOVERED_AGE_MAX: Duration = Duration::from_secs(60);

/// Maximum number of samples. When there are more, pairs of samples are merged.
const SAMPLES_MAX: usize = 256;

/// Records when each part of a log was written. Each call adds one sample.
#[derive(Debug)]
pub(crate) struct Collector {
    samples: VecDeque<Sample>,
    /// [`Extent::appended_bytes`] when the last purged entry was the last of the log.
    purged_bytes: u64,
    last_look: Instant,
    /// The last index when the log was opened.
    recovered: Option<u64>,
    opened: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The sample covers the entries after the previous sample, up to this index.
    index: u64,
    /// The covered entries were written after this time.
    since: Instant,
    /// [`Extent::appended_bytes`] when `index` was the last of the log.
    appended_bytes: u64,
}

impl Collector {
    pub(crate) fn new(extent: Extent) -> Self {
        let now = Instant::now();
        let mut collector = Self {
            samples: VecDeque::new(),
            purged_bytes: 0,
            last_look: now,
            recovered: extent.last,
            opened: now,
        };
        collector.look(extent, now);
        collector
    }

    /// The index up to which the log should be purged, if other replicas may lack the entries from `needed_from` on. Without
    /// `keep`, all those entries stay.
    pub(crate) fn target(
        &mut self,
        extent: Extent,
        needed_from: u64,
        keep: Option<Keep>,
        now: Instant,
    ) -> Option<u64> {
        self.look(extent, now);
        let out_of_bounds = keep.and_then(|keep| self.out_of_bounds(extent, keep, now));
        // The last entry stays even if all replicas have it. With it, a leader that is opened again can find out that no
        // follower lacks anything. Without it, the leader would start by sending snapshots.
        let needed_from = needed_from.min(extent.last.unwrap_or_default());
        let target = out_of_bounds.max(needed_from.checked_sub(1));
        target.filter(|_| target > extent.purged)
    }

    fn out_of_bounds(&self, extent: Extent, keep: Keep, now: Instant) -> Option<u64> {
        let old = |sample: &Sample| match self.recovered {
            Some(recovered) if sample.index <= recovered => {
                now.duration_since(self.opened) >= keep.age.min(RECOVERED_AGE_MAX)
            }
            _ => now.duration_since(sample.since) >= keep.age,
        };
        let too_much =
            |sample: &Sample| extent.appended_bytes - sample.appended_bytes >= keep.bytes;
        let mut samples = self.samples.iter();
        let last = samples.rfind(|sample| old(sample) || too_much(sample));
        last.map(|sample| sample.index)
    }

    /// Removes the samples of purged entries.
    pub(crate) fn purged(&mut self, upto: u64) {
        let gone = self.samples.iter().rfind(|sample| sample.index <= upto);
        self.purged_bytes = gone.map_or(self.purged_bytes, |sample| sample.appended_bytes);
        self.samples.retain(|sample| sample.index > upto);
    }

    /// The size of the log, in bytes.
    pub(crate) fn kept_bytes(&self, extent: Extent) -> u64 {
        extent.appended_bytes.saturating_sub(self.purged_bytes)
    }

    fn look(&mut self, extent: Extent, now: Instant) {
        let since = std::mem::replace(&mut self.last_look, now);
        let Some(index) = extent.last else { return };
        // The log was truncated and is still shorter than before.
        while self.samples.back().is_some_and(|last| last.index > index) {
            self.samples.pop_back();
        }
        if self.samples.back().is_some_and(|last| last.index == index) {
            return;
        }
        self.samples.push_back(Sample {
            index,
            since,
            appended_bytes: extent.appended_bytes,
        });
        if self.samples.len() > SAMPLES_MAX {
            self.thin_out();
        }
    }

    fn thin_out(&mut self) {
        let all: Vec<Sample> = self.samples.drain(..).collect();
        // A merged sample gets the older time of the two, so that no entry is kept for too long.
        self.samples = all
            .chunks(2)
            .map(|pair| Sample {
                since: pair[0].since,
                ..pair[pair.len() - 1]
            })
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP: Option<Keep> = Some(Keep {
        age: Duration::from_secs(600),
        bytes: 1_000,
    });

    fn extent(last: u64, appended_bytes: u64) -> Extent {
        Extent {
            last: Some(last),
            purged: None,
            appended_bytes,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn age_counts_from_the_look_before() {
        let mut collector = Collector::new(Extent::default());
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(collector.target(extent(10, 10), 0, KEEP, at(100)), None);
        assert_eq!(collector.target(extent(20, 20), 0, KEEP, at(200)), None);
        // Entries up to 10 may have been written at 0 s, entries up to 20 at 100 s.
        assert_eq!(collector.target(extent(20, 20), 0, KEEP, at(599)), None);
        assert_eq!(collector.target(extent(20, 20), 0, KEEP, at(600)), Some(10));
        assert_eq!(collector.target(extent(20, 20), 0, KEEP, at(700)), Some(20));
        assert_eq!(collector.kept_bytes(extent(25, 25)), 25);
        collector.purged(20);
        assert_eq!(collector.target(extent(20, 20), 0, KEEP, at(701)), None);
        assert_eq!(collector.kept_bytes(extent(25, 25)), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn entries_that_all_replicas_have_are_purged_at_once_except_the_last() {
        let mut collector = Collector::new(Extent::default());
        let now = Instant::now();
        assert_eq!(collector.target(extent(10, 10), 0, KEEP, now), None);
        assert_eq!(collector.target(extent(10, 10), 8, KEEP, now), Some(7));
        assert_eq!(collector.target(extent(10, 10), 11, KEEP, now), Some(9));
    }

    #[tokio::test(start_paused = true)]
    async fn size_ends_it_earlier() {
        let mut collector = Collector::new(Extent::default());
        let now = Instant::now();
        for step in 1..=10 {
            let target = collector.target(extent(step, step * 200), 0, KEEP, now);
            assert_eq!(target, (step > 5).then(|| step - 5));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn recovered_entries_are_soon_old() {
        let mut collector = Collector::new(extent(50, 500));
        let now = Instant::now();
        assert_eq!(collector.kept_bytes(extent(60, 600)), 600);
        assert_eq!(collector.target(extent(60, 600), 0, KEEP, now), None);
        let later = now + RECOVERED_AGE_MAX;
        assert_eq!(collector.target(extent(60, 600), 0, None, later), None);
        assert_eq!(collector.target(extent(60, 600), 0, KEEP, later), Some(50));
        collector.purged(50);
        assert_eq!(collector.kept_bytes(extent(60, 600)), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn samples_are_bounded_and_keep_nothing_for_longer() {
        let mut collector = Collector::new(Extent::default());
        let start = Instant::now();
        let keep = KEEP.map(|keep| Keep {
            bytes: u64::MAX,
            ..keep
        });
        for second in 1..=599 {
            let now = start + Duration::from_secs(second);
            assert_eq!(collector.target(extent(second, second), 0, keep, now), None);
            assert!(collector.samples.len() <= SAMPLES_MAX);
        }
        let now = start + Duration::from_secs(600);
        let target = collector.target(extent(600, 600), 0, keep, now);
        assert!(target >= Some(1), "{target:?}");
    }
}
