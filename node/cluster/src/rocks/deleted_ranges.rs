//! Tracks key ranges in which messages and user names were deleted but may still exist in files.
//! There is one range per series of rows (a queue, a user's receipts, or the outbox rows for a
//! destination), and one per range deletion.
//!
//! A range is recorded before the deletion is written. Its tracking row (`Key::DeletedRange`) is
//! written together with the deletion, so a restarted node knows what remains to be purged. The
//! record is removed once the [purge](super::purge) has compacted its range. In memory, the range
//! of a series covers only the deleted rows. Its tracking row covers the entire series, so that the
//! row is written once rather than with every ack. Deletions of other individual rows are not
//! tracked, because those rows contain neither a message nor another user's name; RocksDB's own
//! compactions remove their bytes.
//!
//! When an account is erased, its user row is removed with a range deletion. The user's name may
//! still appear in the keys of old expiry rows. These can be anywhere among the shard's expiry
//! rows, so the entire expiry range is tracked. That range is small: at most one row per non-empty
//! queue.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, Column, Error, Op, Rows, keys, value};

/// Maximum number of tracked deleted ranges. Above this limit, each range is merged with its
/// neighbor, and the purge also covers the keys between them.
pub(super) const RANGES_MAX: usize = 32_768;

/// The deleted ranges that await purging; see the module docs.
#[derive(Default)]
pub(super) struct DeletedRanges {
    ranges: Mutex<RangeSet>,
    /// Held in shared mode from when a deletion is recorded until it is written. Held exclusively
    /// to ensure that no deletion is in progress.
    writes: RwLock<()>,
}

#[derive(Default)]
struct RangeSet {
    /// The ranges that await purging, keyed by column family and by the range start stored in the
    /// tracking row.
    pending: BTreeMap<(Column, Bytes), DeletedRange>,
    /// For each range being purged, the range end stored in its tracking row. A new tracking row
    /// under the same key must not have a lower end.
    purging: BTreeMap<(Column, Bytes), Bytes>,
}

#[derive(Clone, Debug)]
struct DeletedRange {
    /// The deleted keys.
    range: Range<Bytes>,
    /// The range end stored in the tracking row.
    row_end: Bytes,
    /// The next snapshot number at the time of the last deletion. Snapshots with lower numbers
    /// still need the deleted rows.
    next_snapshot: u64,
}

/// A range to compact.
#[derive(Clone, Debug)]
pub(super) struct PurgeRange {
    column: Column,
    start: Bytes,
    deleted: DeletedRange,
}

impl PurgeRange {
    pub(super) fn column_range(&self) -> (Column, Range<Bytes>) {
        (self.column, self.deleted.range.clone())
    }

    /// Whether the range starts with the row of a user whose account was erased.
    pub(super) fn is_erased_user(&self) -> bool {
        self.column == Column::State && keys::is_user_key(&self.start)
    }
}

impl DeletedRanges {
    /// Loads the ranges that an earlier process recorded.
    pub(super) fn load(&self, rows: Rows<'_>) -> Result<(), Error> {
        let mut state = self.ranges.lock();
        for row in rows {
            let (key, value) = row?;
            let Key::DeletedRange(column, start) = Key::decode(Column::Node, &key)? else {
                continue;
            };
            let end = value::decode_raw("deleted range", &key, value)?;
            let start = Bytes::copy_from_slice(start);
            let tracked_range = DeletedRange {
                range: start.clone()..end.clone(),
                row_end: end,
                next_snapshot: 0,
            };
            state.pending.insert((column, start), tracked_range);
        }
        Ok(())
    }

    /// Records a batch's deletions and adds their tracking rows to it. Hold the returned guard
    /// until the batch is written.
    pub(super) fn record(
        &self,
        batch: &mut Batch,
        next_snapshot: u64,
    ) -> Option<RwLockReadGuard<'_, ()>> {
        let is_delete = |op: &Op| !matches!(op, Op::Put(..));
        if !batch.0.iter().any(is_delete) {
            return None;
        }
        let writes = self.writes.read();
        let mut state = self.ranges.lock();
        let mut rows = Batch::default();
        for op in &batch.0 {
            match op {
                Op::Delete(Column::State, key) => {
                    if let Some(series) = keys::series_of(key) {
                        state.add_row(series, key, next_snapshot, &mut rows);
                    } else if let Some(row) = keys::user_data_row(key) {
                        state.add_range(Column::State, &row, next_snapshot, &mut rows);
                    }
                }
                Op::DeleteRange(column @ (Column::Log | Column::State), range)
                    if range.start < range.end =>
                {
                    state.add_range(*column, range, next_snapshot, &mut rows);
                    if *column == Column::State && keys::is_user_key(&range.start) {
                        for time_ordered_range in keys::time_ordered_rows(&range.start) {
                            state.add_range(
                                Column::State,
                                &time_ordered_range,
                                next_snapshot,
                                &mut rows,
                            );
                        }
                    }
                }
                _ => {}
            }
        }
        if state.pending.len() > RANGES_MAX {
            state.merge_neighbors(&mut rows);
        }
        batch.0.extend(rows.0);
        Some(writes)
    }

    /// Returns the number of tracked ranges, excluding those being purged.
    pub(super) fn ranges(&self) -> usize {
        self.ranges.lock().pending.len()
    }

    /// Blocks new deletions. While the returned guard is held, every recorded deletion has also
    /// been written.
    pub(super) fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.writes.write()
    }

    /// Takes the ranges whose deleted rows are not needed by snapshot `oldest_snapshot` or any
    /// later one. Also returns the number of ranges that remain.
    pub(super) fn begin_purge(&self, oldest_snapshot: u64) -> (Vec<PurgeRange>, usize) {
        let _pause = self.pause();
        let mut state = self.ranges.lock();
        let (purgeable, pinned): (BTreeMap<_, _>, _) = mem::take(&mut state.pending)
            .into_iter()
            .partition(|(_, tracked_range)| tracked_range.next_snapshot <= oldest_snapshot);
        state.pending = pinned;
        let remaining = state.pending.len();
        let ends = purgeable.iter();
        state.purging = ends
            .map(|(key, tracked_range)| (key.clone(), tracked_range.row_end.clone()))
            .collect();
        let purging = purgeable
            .into_iter()
            .map(|((column, start), tracked_range)| PurgeRange {
                column,
                start,
                deleted: tracked_range,
            });
        (purging.collect(), remaining)
    }

    /// Completes [`DeletedRanges::begin_purge`]: deletes the tracking rows of the purged ranges,
    /// except for ranges with new deletions since the purge began.
    pub(super) fn finish_purge<E>(
        &self,
        purging: &[PurgeRange],
        write: impl FnOnce(Batch) -> Result<(), E>,
    ) -> Result<(), E> {
        let _pause = self.pause();
        let mut state = self.ranges.lock();
        state.purging.clear();
        let mut batch = Batch::default();
        for purging in purging {
            let newer_range = state.pending.get(&(purging.column, purging.start.clone()));
            if newer_range.is_none() {
                batch.delete(Column::Node, row_key(purging.column, &purging.start));
            }
        }
        write(batch)
    }

    /// Restores the taken ranges after a failed purge. Their tracking rows still exist.
    pub(super) fn abort_purge(&self, purging: Vec<PurgeRange>) {
        let mut state = self.ranges.lock();
        state.purging.clear();
        for purging in purging {
            let key = (purging.column, purging.start);
            let tracked_range = match state.pending.remove(&key) {
                Some(newer_range) => merge(purging.deleted, newer_range),
                None => purging.deleted,
            };
            state.pending.insert(key, tracked_range);
        }
    }
}

impl RangeSet {
    fn add_row(&mut self, series: Range<Bytes>, key: &Bytes, next_snapshot: u64, rows: &mut Batch) {
        let position = (Column::State, series.start);
        if let Some(tracked_range) = self.pending.get_mut(&position) {
            if *key < tracked_range.range.start {
                tracked_range.range.start = key.clone();
            }
            tracked_range.next_snapshot = next_snapshot;
            let end = successor(key);
            if end > tracked_range.range.end {
                tracked_range.range.end = end;
            }
            return;
        }
        let tracked_range = DeletedRange {
            range: key.clone()..successor(key),
            row_end: series.end,
            next_snapshot,
        };
        self.insert(position, tracked_range, rows);
    }

    /// Tracks a range deletion. Adjacent ranges, such as those from purging a log, are merged.
    fn add_range(
        &mut self,
        column: Column,
        range: &Range<Bytes>,
        next_snapshot: u64,
        rows: &mut Batch,
    ) {
        let position = (column, range.start.clone());
        let previous_range = self.pending.range(..=&position).next_back();
        let adjacent = previous_range
            .filter(|((other_column, _), tracked_range)| {
                *other_column == column && tracked_range.range.end >= range.start
            })
            .map(|(position, tracked_range)| (position.clone(), tracked_range.clone()));
        let new_range = DeletedRange {
            range: range.clone(),
            row_end: range.end.clone(),
            next_snapshot,
        };
        match adjacent {
            Some((position, tracked_range)) => {
                self.insert(position, merge(tracked_range, new_range), rows)
            }
            None => self.insert(position, new_range, rows),
        }
    }

    fn insert(
        &mut self,
        position: (Column, Bytes),
        mut tracked_range: DeletedRange,
        rows: &mut Batch,
    ) {
        if let Some(end) = self.purging.get(&position) {
            tracked_range.row_end = tracked_range.row_end.max(end.clone());
        }
        let key = row_key(position.0, &position.1);
        let value = value::encode_raw(&key, &tracked_range.row_end);
        rows.put(Column::Node, key, value);
        self.pending.insert(position, tracked_range);
    }

    fn merge_neighbors(&mut self, rows: &mut Batch) {
        let mut ranges = mem::take(&mut self.pending).into_iter().peekable();
        while let Some((position, tracked_range)) = ranges.next() {
            match ranges.next_if(|((column, _), _)| *column == position.0) {
                Some(((column, start), other)) => {
                    rows.delete(Column::Node, row_key(column, &start));
                    self.insert(position, merge(tracked_range, other), rows);
                }
                None => {
                    self.pending.insert(position, tracked_range);
                }
            }
        }
    }
}

fn merge(first: DeletedRange, second: DeletedRange) -> DeletedRange {
    DeletedRange {
        range: first.range.start.min(second.range.start)..first.range.end.max(second.range.end),
        row_end: first.row_end.max(second.row_end),
        next_snapshot: first.next_snapshot.max(second.next_snapshot),
    }
}

fn row_key(column: Column, start: &[u8]) -> Bytes {
    Key::DeletedRange(column, start).encode()
}

fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_base::ids::ReplicaId;
    use roost_state::storage::keys::StatePrefix;
    use roost_state::storage::memory::MemoryStore;
    use roost_state::storage::{Read as _, Store as _};

    use super::*;

    const STATE_PREFIX: StatePrefix = StatePrefix {
        replica: ReplicaId(1),
        generation: 0,
    };

    fn entry(user: usize) -> Bytes {
        Key::Entry(STATE_PREFIX, &format!("{user:06}"), 7).encode()
    }

    fn covers(deleted_ranges: &DeletedRanges, key: &Bytes) -> bool {
        let state = deleted_ranges.ranges.lock();
        let mut state = state.pending.values();
        state.any(|tracked_range| tracked_range.range.contains(key))
    }

    /// The number of ranges stays within its limit and no deletion is lost, either in memory or
    /// after a restart. The test deletes entries of more users than the limit allows, and checks
    /// every hundredth user.
    #[test]
    fn merges_ranges_at_limit_without_losing_coverage() {
        let (deleted_ranges, store) = (DeletedRanges::default(), MemoryStore::new());
        let users = RANGES_MAX + RANGES_MAX / 2;
        for user in 0..users {
            let mut batch = Batch::default();
            batch.delete(Column::State, entry(user));
            drop(deleted_ranges.record(&mut batch, 0).unwrap());
            store.write(batch).unwrap();
            assert!(deleted_ranges.ranges.lock().pending.len() <= RANGES_MAX);
        }
        let reloaded = DeletedRanges::default();
        let rows = || store.scan(Column::Node, keys::deleted_ranges());
        reloaded.load(rows()).unwrap();
        assert_eq!(rows().count(), deleted_ranges.ranges.lock().pending.len());
        for user in (0..users).step_by(100) {
            assert!(covers(&deleted_ranges, &entry(user)), "user {user}");
            assert!(
                covers(&reloaded, &entry(user)),
                "user {user} should still be covered after a restart"
            );
        }
        let (purging, remaining) = deleted_ranges.begin_purge(0);
        assert_eq!((purging.len(), remaining), (rows().count(), 0));
        deleted_ranges
            .finish_purge(&purging, |batch| store.write(batch))
            .unwrap();
        assert_eq!(rows().count(), 0);
    }

    /// A deletion during a purge stays tracked, and the ranges of an unfinished purge survive a
    /// restart.
    #[test]
    fn deletion_during_purge_stays_tracked() {
        let (deleted_ranges, store) = (DeletedRanges::default(), MemoryStore::new());
        let record = |batch: &mut Batch| drop(deleted_ranges.record(batch, 0));
        let mut batch = Batch::default();
        batch.delete_range(Column::State, entry(1)..entry(5));
        record(&mut batch);
        store.write(batch).unwrap();
        let (purging, _) = deleted_ranges.begin_purge(0);
        let mut batch = Batch::default();
        batch.delete_range(Column::State, entry(1)..entry(2));
        record(&mut batch);
        store.write(batch).unwrap();
        let reloaded = DeletedRanges::default();
        reloaded
            .load(store.scan(Column::Node, keys::deleted_ranges()))
            .unwrap();
        assert!(covers(&reloaded, &entry(4)));
        deleted_ranges
            .finish_purge(&purging, |batch| store.write(batch))
            .unwrap();
        assert!(covers(&deleted_ranges, &entry(1)) && !covers(&deleted_ranges, &entry(4)));
        let rows = store.scan(Column::Node, keys::deleted_ranges());
        assert_eq!(rows.count(), 1);
    }

    #[test]
    fn incremental_log_purge_uses_single_range() {
        let deleted_ranges = DeletedRanges::default();
        for step in 0..100 {
            let mut batch = Batch::default();
            let range = keys::log_entries(STATE_PREFIX.replica, step * 10..step * 10 + 10);
            batch.delete_range(Column::Log, range);
            drop(deleted_ranges.record(&mut batch, step));
        }
        let (purgeable, remaining) = deleted_ranges.begin_purge(98);
        assert_eq!((purgeable.len(), remaining), (0, 1));
        let (purging, _) = deleted_ranges.begin_purge(99);
        let log = keys::log_entries(STATE_PREFIX.replica, 0..1000);
        assert_eq!(purging[0].column_range(), (Column::Log, log));
    }
}
