//! Notes where messages and names of users have been deleted and may still be in files: one note for each series of rows
//! (a queue, the receipts of a user, the outbox rows for a destination), and for each deleted range.
//!
//! A note is made before the deletion is written. Its row (`Key::Deleted`) is written with the deletion, so a restarted
//! node knows what is left to reclaim. The note is removed after [`reclaim`](super::purge) has compacted its range.
//! In memory the note of a series covers only the deleted rows. Its row names the whole series, so it is written once
//! and not with every ack. Other single rows have no note, because they hold neither a message nor the name of another
//! user: RocksDB's own compactions remove their bytes.
//!
//! When an account is erased, the range of its own row is deleted. The user's name may then still be in the keys of old
//! expiry rows. They are anywhere among the expiry rows of that shard, so all of these get a note. There are few: at most
//! one for each queue that is not empty.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, Column, Error, Op, Rows, keys, value};

/// Above this number each note is merged with its neighbour, and reclaiming also covers the keys between them.
pub(super) const RANGES_MAX: usize = 32_768;

/// See the module.
#[derive(Default)]
pub(super) struct DeletedRanges {
    ranges: Mutex<RangeSet>,
    /// Held shared from the note of a deletion until its write. Held exclusively where no deletion may be in progress.
    writes: RwLock<()>,
}

#[derive(Default)]
struct RangeSet {
    /// By column and start of the range in their row.
    pending: BTreeMap<(Column, Bytes), DeletedRange>,
    /// Row ends of the notes that are being reclaimed. A new row under the same key must not have a lower end.
    purging: BTreeMap<(Column, Bytes), Bytes>,
}

#[derive(Clone, Debug)]
struct DeletedRange {
    /// The deleted keys.
    range: Range<Bytes>,
    /// The end of the range in its row.
    row_end: Bytes,
    /// The number of the next frozen view at the last deletion: views with lower numbers need the deleted rows.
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

    /// Whether the range begins with the row of a user whose account was erased.
    pub(super) fn is_erased_user(&self) -> bool {
        self.column == Column::State && keys::is_user(&self.start)
    }
}

impl DeletedRanges {
    /// Reads the notes that an earlier process left.
    pub(super) fn load(&self, rows: Rows<'_>) -> Result<(), Error> {
        let mut state = self.ranges.lock();
        for row in rows {
            let (key, value) = row?;
            let Key::DeletedRange(column, start) = Key::decode(Column::Node, &key)? else {
                continue;
            };
            let end = value::decode_raw("note of a deletion", &key, value)?;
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

    /// Notes a batch's deletions, and adds the notes' rows to it. Hold the returned guard until the batch is written.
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

    /// Number of notes, without those that are being reclaimed.
    pub(super) fn ranges(&self) -> usize {
        self.ranges.lock().pending.len()
    }

    /// While the returned guard is held, no deletion is between its note and its write.
    pub(super) fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.writes.write()
    }

    /// Takes the notes whose deleted rows no view from `oldest_view` on needs. Also returns the number of notes that
    /// remain.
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

    /// Ends what [`Deleted::take`] began: deletes the rows of the reclaimed notes, unless more has been deleted there.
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

    /// Ends a reclaiming that failed: the taken notes are added again. Their rows still exist.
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

    /// Adjacent ranges, as from purging a log, share one note.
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

    /// Goal: the number of notes stays within its bound, and no deletion is forgotten, neither in memory nor after a
    /// restart. Method: delete entries of more users than there may be notes, and check every hundredth. A second
    /// instance reads the rows from a store.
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

    /// Goal: a deletion during a reclaiming keeps its note, and the work of a reclaiming that does not finish is not
    /// forgotten. Method: take a note that covers several queues, delete from one of them again, restart.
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
