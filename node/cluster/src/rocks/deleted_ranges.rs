//! Tracks key ranges in which messages and user names were deleted but may still exist in files:
//! one range per series of rows (a queue, a user's receipts, the outbox rows for a destination),
//! and one per range deletion.
//!
//! A range is recorded before the deletion is written. Its row (`Key::DeletedRange`) is written
//! together with the deletion, so a restarted node knows what remains to be purged. The record is
//! removed once the [purge](super::purge) has compacted its range. In memory, the range of a series
//! covers only the deleted rows. Its row covers the entire series, so that it is written once
//! rather than with every ack. Other single rows are not tracked, because they contain neither a
//! message nor another user's name; RocksDB's own compactions remove their bytes.
//!
//! When an account is erased, the range of its own row is deleted. The user's name may still appear
//! in the keys of old expiry rows. These can be anywhere among the shard's expiry rows, so all of
//! those are tracked. There are few of them: at most one per non-empty queue.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, Column, Error, Op, Rows, keys, value};

/// Maximum number of tracked deleted ranges. Above it, each range is merged with its neighbor, and
/// the purge also covers the keys between them.
pub(super) const RANGES_MAX: usize = 32_768;

/// The deleted ranges that await purging; see the module docs.
#[derive(Default)]
pub(super) struct DeletedRanges {
    ranges: Mutex<RangeSet>,
    /// Held shared from the recording of a deletion until it is written. Held exclusively while no
    /// deletion may be in progress.
    writes: RwLock<()>,
}

#[derive(Default)]
struct RangeSet {
    /// Keyed by column and by the range start stored in the row.
    pending: BTreeMap<(Column, Bytes), DeletedRange>,
    /// Row ends of the ranges being purged. A new row under the same key must not have a lower end.
    purging: BTreeMap<(Column, Bytes), Bytes>,
}

#[derive(Clone, Debug)]
struct DeletedRange {
    /// The deleted keys.
    range: Range<Bytes>,
    /// The range end stored in the row.
    row_end: Bytes,
    /// The next snapshot number at the time of the last deletion. Snapshots with lower numbers
    /// still need the deleted rows.
    next_view: u64,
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
        self.column == Column::State && keys::is_user(&self.start)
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
            let tracked = DeletedRange {
                range: start.clone()..end.clone(),
                row_end: end,
                next_view: 0,
            };
            state.pending.insert((column, start), tracked);
        }
        Ok(())
    }

    /// Records a batch's deletions and adds their tracking rows to it. Hold the returned guard
    /// until the batch is written.
    pub(super) fn record(
        &self,
        batch: &mut Batch,
        next_view: u64,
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
                        state.add_row(series, key, next_view, &mut rows);
                    } else if let Some(row) = keys::user_data_row(key) {
                        state.add_range(Column::State, &row, next_view, &mut rows);
                    }
                }
                Op::DeleteRange(column @ (Column::Log | Column::State), range)
                    if range.start < range.end =>
                {
                    state.add_range(*column, range, next_view, &mut rows);
                    if *column == Column::State && keys::is_user(&range.start) {
                        for timed in keys::time_ordered_rows(&range.start) {
                            state.add_range(Column::State, &timed, next_view, &mut rows);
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

    /// While the returned guard is held, no deletion is recorded but not yet written.
    pub(super) fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.writes.write()
    }

    /// Takes the ranges whose deleted rows are not needed by any snapshot from `oldest_view` on.
    /// Also returns the number of ranges that remain.
    pub(super) fn begin_purge(&self, oldest_view: u64) -> (Vec<PurgeRange>, usize) {
        let _pause = self.pause();
        let mut state = self.ranges.lock();
        let (purgeable, pinned): (BTreeMap<_, _>, _) = mem::take(&mut state.pending)
            .into_iter()
            .partition(|(_, tracked)| tracked.next_view <= oldest_view);
        state.pending = pinned;
        let remaining = state.pending.len();
        let ends = purgeable.iter();
        state.purging = ends
            .map(|(key, tracked)| (key.clone(), tracked.row_end.clone()))
            .collect();
        let purging = purgeable
            .into_iter()
            .map(|((column, start), tracked)| PurgeRange {
                column,
                start,
                deleted: tracked,
            });
        (purging.collect(), remaining)
    }

    /// Completes [`DeletedRanges::begin_purge`]: deletes the rows of the purged ranges, unless more
    /// has since been deleted there.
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
            let newer = state.pending.get(&(purging.column, purging.start.clone()));
            if newer.is_none() {
                batch.delete(Column::Node, row_key(purging.column, &purging.start));
            }
        }
        write(batch)
    }

    /// Restores the taken ranges after a failed purge. Their rows still exist.
    pub(super) fn abort_purge(&self, purging: Vec<PurgeRange>) {
        let mut state = self.ranges.lock();
        state.purging.clear();
        for purging in purging {
            let key = (purging.column, purging.start);
            let tracked = match state.pending.remove(&key) {
                Some(newer) => merge(purging.deleted, newer),
                None => purging.deleted,
            };
            state.pending.insert(key, tracked);
        }
    }
}

impl RangeSet {
    fn add_row(&mut self, series: Range<Bytes>, key: &Bytes, next_view: u64, rows: &mut Batch) {
        let position = (Column::State, series.start);
        if let Some(tracked) = self.pending.get_mut(&position) {
            if *key < tracked.range.start {
                tracked.range.start = key.clone();
            }
            tracked.next_view = next_view;
            let end = successor(key);
            if end > tracked.range.end {
                tracked.range.end = end;
            }
            return;
        }
        let tracked = DeletedRange {
            range: key.clone()..successor(key),
            row_end: series.end,
            next_view,
        };
        self.insert(position, tracked, rows);
    }

    /// Adjacent ranges, such as those from purging a log, are merged.
    fn add_range(
        &mut self,
        column: Column,
        range: &Range<Bytes>,
        next_view: u64,
        rows: &mut Batch,
    ) {
        let position = (column, range.start.clone());
        let before = self.pending.range(..=&position).next_back();
        let adjacent = before
            .filter(|((other_column, _), tracked)| {
                *other_column == column && tracked.range.end >= range.start
            })
            .map(|(position, tracked)| (position.clone(), tracked.clone()));
        let new = DeletedRange {
            range: range.clone(),
            row_end: range.end.clone(),
            next_view,
        };
        match adjacent {
            Some((position, tracked)) => self.insert(position, merge(tracked, new), rows),
            None => self.insert(position, new, rows),
        }
    }

    fn insert(&mut self, position: (Column, Bytes), mut tracked: DeletedRange, rows: &mut Batch) {
        if let Some(end) = self.purging.get(&position) {
            tracked.row_end = tracked.row_end.max(end.clone());
        }
        let key = row_key(position.0, &position.1);
        let value = value::encode_raw(&key, &tracked.row_end);
        rows.put(Column::Node, key, value);
        self.pending.insert(position, tracked);
    }

    fn merge_neighbors(&mut self, rows: &mut Batch) {
        let mut ranges = mem::take(&mut self.pending).into_iter().peekable();
        while let Some((position, tracked)) = ranges.next() {
            match ranges.next_if(|((column, _), _)| *column == position.0) {
                Some(((column, start), other)) => {
                    rows.delete(Column::Node, row_key(column, &start));
                    self.insert(position, merge(tracked, other), rows);
                }
                None => {
                    self.pending.insert(position, tracked);
                }
            }
        }
    }
}

fn merge(one: DeletedRange, other: DeletedRange) -> DeletedRange {
    DeletedRange {
        range: one.range.start.min(other.range.start)..one.range.end.max(other.range.end),
        row_end: one.row_end.max(other.row_end),
        next_view: one.next_view.max(other.next_view),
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

    use roost_base::types::ReplicaId;
    use roost_state::storage::keys::Home;
    use roost_state::storage::memory::MemoryStore;
    use roost_state::storage::{Read as _, Store as _};

    use super::*;

    const HOME: Home = Home {
        replica: ReplicaId(1),
        generation: 0,
    };

    fn entry(user: usize) -> Bytes {
        Key::Entry(HOME, &format!("{user:06}"), 7).encode()
    }

    fn covers(deleted: &DeletedRanges, key: &Bytes) -> bool {
        let state = deleted.ranges.lock();
        let mut state = state.pending.values();
        state.any(|tracked| tracked.range.contains(key))
    }

    /// The number of ranges stays within its limit and no deletion is lost, either in memory or
    /// after a restart. The test deletes entries of more users than the limit allows, and checks
    /// every hundredth.
    #[test]
    fn merges_ranges_at_limit_without_losing_coverage() {
        let (deleted, store) = (DeletedRanges::default(), MemoryStore::new());
        let users = RANGES_MAX + RANGES_MAX / 2;
        for user in 0..users {
            let mut batch = Batch::default();
            batch.delete(Column::State, entry(user));
            drop(deleted.record(&mut batch, 0).unwrap());
            store.write(batch).unwrap();
            assert!(deleted.ranges.lock().pending.len() <= RANGES_MAX);
        }
        let reloaded = DeletedRanges::default();
        let rows = || store.scan(Column::Node, keys::deleted_ranges());
        reloaded.load(rows()).unwrap();
        assert_eq!(rows().count(), deleted.ranges.lock().pending.len());
        for user in (0..users).step_by(100) {
            assert!(covers(&deleted, &entry(user)), "user {user}");
            assert!(
                covers(&reloaded, &entry(user)),
                "user {user} after a restart"
            );
        }
        let (purging, remaining) = deleted.begin_purge(0);
        assert_eq!((purging.len(), remaining), (rows().count(), 0));
        deleted
            .finish_purge(&purging, |batch| store.write(batch))
            .unwrap();
        assert_eq!(rows().count(), 0);
    }

    /// A deletion during a purge stays tracked, and the ranges of an unfinished purge survive a
    /// restart.
    #[test]
    fn deletion_during_purge_stays_tracked() {
        let (deleted, store) = (DeletedRanges::default(), MemoryStore::new());
        let record = |batch: &mut Batch| drop(deleted.record(batch, 0));
        let mut batch = Batch::default();
        batch.delete_range(Column::State, entry(1)..entry(5));
        record(&mut batch);
        store.write(batch).unwrap();
        let (purging, _) = deleted.begin_purge(0);
        let mut batch = Batch::default();
        batch.delete_range(Column::State, entry(1)..entry(2));
        record(&mut batch);
        store.write(batch).unwrap();
        let reloaded = DeletedRanges::default();
        reloaded
            .load(store.scan(Column::Node, keys::deleted_ranges()))
            .unwrap();
        assert!(covers(&reloaded, &entry(4)));
        deleted
            .finish_purge(&purging, |batch| store.write(batch))
            .unwrap();
        assert!(covers(&deleted, &entry(1)) && !covers(&deleted, &entry(4)));
        let rows = store.scan(Column::Node, keys::deleted_ranges());
        assert_eq!(rows.count(), 1);
    }

    #[test]
    fn incremental_log_purge_uses_single_range() {
        let deleted = DeletedRanges::default();
        for step in 0..100 {
            let mut batch = Batch::default();
            let range = keys::log_entries(HOME.replica, step * 10..step * 10 + 10);
            batch.delete_range(Column::Log, range);
            drop(deleted.record(&mut batch, step));
        }
        let (purgeable, remaining) = deleted.begin_purge(98);
        assert_eq!((purgeable.len(), remaining), (0, 1));
        let (purging, _) = deleted.begin_purge(99);
        let log = keys::log_entries(HOME.replica, 0..1000);
        assert_eq!(purging[0].column_range(), (Column::Log, log));
    }
}
