//! A cache of the newest log entries, so that they can be replicated and applied without reading
//! the store.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::super::types::codec::entry_bytes;
use super::super::types::{BatchBytes, Entry, Payload};

/// The maximum size of each replica's log cache, and of its write-back cache, in bytes. Clones
/// share the value.
#[derive(Clone, Debug, Default)]
pub struct CacheLimit(Arc<AtomicUsize>);

impl CacheLimit {
    /// Creates a limit.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(bytes)))
    }

    pub(in crate::raft) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Changes the limit. A cache shrinks to a lower limit when its next entry is added.
    pub fn set(&self, bytes: usize) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

/// Consecutive entries, ending with the last entry of the log.
pub(super) struct Cache {
    entries: VecDeque<Entry>,
    bytes: usize,
    limit: CacheLimit,
    /// Total size of all caches on the node.
    gauge: ::metrics::Gauge,
}

impl Cache {
    /// Creates a cache. Entries that exceed the limit are not cached.
    pub(super) fn new(limit: CacheLimit) -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
            limit,
            gauge: roost_base::metrics::LOG_CACHE_BYTES.handle(),
        }
    }

    /// Adds the next entry of the log.
    pub(super) fn push(&mut self, mut entry: Entry) {
        if let Payload::Normal(BatchBytes(bytes)) = &mut entry.payload {
            // Copy the payload, because it is a slice of the received frame and would keep the
            // entire, possibly much larger, frame in memory.
            *bytes = Bytes::copy_from_slice(bytes);
        }
        let bytes = entry_bytes(&entry);
        self.bytes += bytes;
        self.gauge.increment(bytes as f64);
        self.entries.push_back(entry);
        while self.bytes > self.limit.bytes() {
            self.pop_front();
        }
    }

    /// Reads a range, stopping early at `bytes_max` but returning at least one entry. Returns
    /// `None` if the first entry is not cached.
    pub(super) fn read(&self, range: Range<u64>, bytes_max: usize) -> Option<Vec<Entry>> {
        let first = self.first_index()?;
        let skip = usize::try_from(range.start.checked_sub(first)?).ok()?;
        let count = usize::try_from(range.end - range.start).ok()?;
        // The cache and the log end with the same entry, so a range within the log ends within the
        // cache.
        if skip + count > self.entries.len() {
            return None;
        }
        let mut bytes = 0;
        let entries = self.entries.iter().skip(skip).take(count);
        let entries_within_limit = entries.enumerate().take_while(|(position, entry)| {
            bytes += entry_bytes(entry);
            *position == 0 || bytes <= bytes_max
        });
        Some(
            entries_within_limit
                .map(|(_, entry)| entry.clone())
                .collect(),
        )
    }

    /// Removes all entries up to and including this index.
    pub(super) fn purge(&mut self, up_to: u64) {
        while self.first_index().is_some_and(|first| first <= up_to) {
            self.pop_front();
        }
    }

    /// Removes all entries from this index onward.
    pub(super) fn truncate(&mut self, from: u64) {
        while self
            .entries
            .back()
            .is_some_and(|entry| entry.log_id.index >= from)
        {
            if let Some(entry) = self.entries.pop_back() {
                self.release_bytes(&entry);
            }
        }
    }

    fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.log_id.index)
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.release_bytes(&entry);
        }
    }

    fn release_bytes(&mut self, entry: &Entry) {
        let bytes = entry_bytes(entry);
        self.bytes -= bytes;
        self.gauge.decrement(bytes as f64);
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        self.gauge.decrement(self.bytes as f64);
    }
}

#[cfg(test)]
mod tests {
    use openraft::LogId;
    use openraft::testing::log_id;

    use super::*;

    const BYTES_MAX: usize = 1 << 20;

    fn entry(index: u64, bytes: usize) -> Entry {
        let log_id: LogId<u64> = log_id(1, 1, index);
        Entry {
            log_id,
            payload: Payload::Normal(BatchBytes(vec![0; bytes].into())),
        }
    }

    fn indexes(entries: Option<Vec<Entry>>) -> Option<Vec<u64>> {
        entries.map(|entries| entries.iter().map(|entry| entry.log_id.index).collect())
    }

    #[test]
    fn keeps_newest_entries_within_byte_limit() {
        let mut cache = Cache::new(CacheLimit::new(BYTES_MAX));
        (5..15).for_each(|index| cache.push(entry(index, BYTES_MAX / 4)));
        assert!(cache.bytes <= BYTES_MAX);
        assert_eq!(indexes(cache.read(5..15, usize::MAX)), None);
        assert_eq!(indexes(cache.read(13..15, usize::MAX)), Some(vec![13, 14]));
        cache.push(entry(15, BYTES_MAX * 2));
        assert_eq!(indexes(cache.read(15..16, 0)), None);
        assert_eq!(cache.bytes, 0);
        cache.push(entry(16, 100));
        assert_eq!(indexes(cache.read(16..17, 0)), Some(vec![16]));
    }

    #[test]
    fn reflects_purge_and_truncation() {
        let mut cache = Cache::new(CacheLimit::new(BYTES_MAX));
        (0..10).for_each(|index| cache.push(entry(index, 100)));
        cache.purge(3);
        cache.truncate(8);
        assert_eq!(indexes(cache.read(3..8, usize::MAX)), None);
        assert_eq!(
            indexes(cache.read(4..8, usize::MAX)),
            Some(vec![4, 5, 6, 7])
        );
        assert_eq!(indexes(cache.read(4..9, usize::MAX)), None);
        assert_eq!(indexes(cache.read(4..8, 400)), Some(vec![4, 5]));
        cache.truncate(0);
        assert_eq!(cache.bytes, 0);
    }
}
