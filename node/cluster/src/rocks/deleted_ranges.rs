//! Tracks key ranges in which messages and user names were deleted but may still exist in files.
//!
//! In memory, there is one range per series of rows (a queue, a user's receipts, or the outbox rows
//! for a destination), and one per range deletion. Other individual rows are tracked only if their
//! type is purged promptly; RocksDB's own compactions remove the rest.
//!
//! On disk, there is only one row (`Key::DeletedRange`) per [section](rows::section_of). It is
//! written together with the section's first deletion, and removed by the [purge](super::purge).
//! A restarted node purges these sections entirely.
//!
//! An erased user's name may remain in old expiry rows and jobs. These are ordered by time, so an
//! erasure tracks all of them.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use roost_state::rows;
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, Column, Error, Op, Rows, keys, value};

/// Maximum number of tracked deleted ranges. At this limit, a section's ranges are replaced with
/// the entire section.
pub(super) const RANGES_MAX: usize = 32_768;

/// Maximum number of tracked deleted states. Further ones wait for the next purge.
const STATES_MAX: usize = 4_096;

/// The deleted ranges that await the next purge; see the module docs.
#[derive(Default)]
pub(super) struct DeletedRanges {
    pending: Mutex<RangeSet>,
    /// Deleted generations and replicas, each with the next snapshot number at the time. They are
    /// also in `pending`, but their space is [freed sooner](super::footprint).
    states: Mutex<Vec<(Range<Bytes>, u64)>>,
    /// Held in shared mode from when a deletion is recorded until it is written. Held exclusively
    /// to ensure that no deletion is in progress.
    writes: RwLock<()>,
}

/// A section's column family, start and end.
type Section = (Column, Bytes, Bytes);

/// The deletions between two purges.
#[derive(Default)]
pub(super) struct RangeSet {
    /// Each section's ranges, by the start of their series. `None` stands for the entire section.
    sections: BTreeMap<Section, Option<BTreeMap<Bytes, DeletedRange>>>,
    /// Number of ranges in `sections`, not counting entire sections.
    count: usize,
    /// The next snapshot number at the time of the last deletion. Snapshots with lower numbers may
    /// still need deleted rows.
    pub(super) next_snapshot: u64,
}

/// Keys that include deleted ones.
#[derive(Clone, Debug)]
pub(super) struct DeletedRange {
    pub(super) keys: Range<Bytes>,
    /// Whether only `SingleDelete` was used, which leaves nothing once it meets its row.
    pub(super) is_single_delete: bool,
}

impl DeletedRanges {
    /// Loads the sections that an earlier process recorded.
    pub(super) fn load(&self, rows: Rows<'_>) -> Result<(), Error> {
        let mut pending = self.pending.lock();
        for row in rows {
            let (key, value) = row?;
            let Key::DeletedRange(column, bounds) = Key::decode(Column::Node, &key)? else {
                continue;
            };
            let end = value::decode_raw("deleted range", &key, value)?;
            let start = Bytes::copy_from_slice(bounds.strip_suffix(&end[..]).unwrap_or(bounds));
            pending.sections.insert((column, start, end), None);
        }
        Ok(())
    }

    /// Records a batch's deletions and adds the rows of new sections to it. Hold the returned guard
    /// until the batch is written.
    pub(super) fn record(
        &self,
        batch: &mut Batch,
        next_snapshot: impl FnOnce() -> u64,
    ) -> Option<RwLockReadGuard<'_, ()>> {
        if batch.0.iter().all(|op| matches!(op, Op::Put(..))) {
            return None;
        }
        let writes = self.writes.read();
        let mut pending = self.pending.lock();
        let mut rows = Batch::default();
        pending.next_snapshot = next_snapshot();
        for op in &batch.0 {
            match op {
                Op::Delete(Column::State, key) => {
                    if let Some(series) = rows::series_of(key) {
                        let row = key.clone()..[&key[..], &[0]].concat().into();
                        pending.add(Column::State, row, Some(series.start), &mut rows);
                    } else if let Some(row) = rows::purged_row(key) {
                        pending.add(Column::State, row, None, &mut rows);
                    }
                }
                Op::DeleteRange(column @ (Column::Log | Column::State), range)
                    if range.start < range.end =>
                {
                    pending.add(*column, range.clone(), None, &mut rows);
                    if *column == Column::State && keys::spans_generations(range) {
                        let mut states = self.states.lock();
                        states.push((range.clone(), pending.next_snapshot));
                        states.truncate(STATES_MAX);
                    }
                    if *column == Column::State && rows::is_user_key(&range.start) {
                        for range in rows::purged_with_erasure(&range.start) {
                            pending.add(Column::State, range, None, &mut rows);
                        }
                    }
                }
                Op::Put(..) | Op::Delete(..) | Op::DeleteRange(..) => {}
            }
        }
        batch.0.extend(rows.0);
        Some(writes)
    }

    /// Returns the number of tracked ranges, excluding those being purged.
    pub(super) fn ranges(&self) -> usize {
        self.pending.lock().len()
    }

    /// Returns the tracked ranges of a column family, excluding those being purged.
    pub(super) fn of_column(&self, column: Column) -> Vec<Range<Bytes>> {
        let ranges = self.pending.lock().of_column(column);
        ranges.into_iter().map(|range| range.keys).collect()
    }

    /// Takes the states that were deleted before the snapshot with this number was created.
    pub(super) fn take_states(&self, oldest_snapshot: u64) -> Vec<Range<Bytes>> {
        if self.states.lock().is_empty() {
            return Vec::new();
        }
        let _pause = self.pause();
        let mut states = self.states.lock();
        let unread = states.extract_if(.., |(_, next)| *next <= oldest_snapshot);
        unread.map(|(range, _)| range).collect()
    }

    /// Blocks new deletions. While the returned guard is held, every recorded deletion has also
    /// been written.
    pub(super) fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.writes.write()
    }

    /// Takes all ranges. Their sections' rows remain until [`DeletedRanges::finish_purge`].
    pub(super) fn begin_purge(&self) -> RangeSet {
        let _pause = self.pause();
        mem::take(&mut self.pending.lock())
    }

    /// Deletes the rows of the purged sections, except for those with newer deletions.
    pub(super) fn finish_purge<E>(
        &self,
        purged: &RangeSet,
        write: impl FnOnce(Batch) -> Result<(), E>,
    ) -> Result<(), E> {
        let _pause = self.pause();
        let pending = self.pending.lock();
        let mut batch = Batch::default();
        for section in purged.sections.keys() {
            if !pending.sections.contains_key(section) {
                batch.delete(Column::Node, row_key(section));
            }
        }
        write(batch)
    }
}

impl RangeSet {
    /// Returns the number of ranges.
    pub(super) fn len(&self) -> usize {
        self.count + self.sections.values().filter(|it| it.is_none()).count()
    }

    /// Returns the ranges of a column family, ordered by their start. They may overlap.
    pub(super) fn of_column(&self, column: Column) -> Vec<DeletedRange> {
        let mut all = Vec::new();
        for ((_, start, end), ranges) in self.sections.iter().filter(|(it, _)| it.0 == column) {
            match ranges {
                Some(ranges) => all.extend(ranges.values().cloned()),
                None => all.push(DeletedRange {
                    keys: start.clone()..end.clone(),
                    is_single_delete: false,
                }),
            }
        }
        all.sort_by(|a, b| a.keys.start.cmp(&b.keys.start));
        all
    }

    fn add(&mut self, column: Column, keys: Range<Bytes>, series: Option<Bytes>, rows: &mut Batch) {
        let section = rows::section_of(column, &keys);
        let is_single_delete = series.is_some();
        let position = match column {
            Column::State => series.unwrap_or_else(|| keys.start.clone()),
            // A log is purged in many adjacent steps.
            Column::Node | Column::Log => section.start.clone(),
        };
        let section = self.sections.entry((column, section.start, section.end));
        let section = section.or_insert_with_key(|section| {
            let key = row_key(section);
            rows.put(
                Column::Node,
                key.clone(),
                value::encode_raw(&key, &section.2),
            );
            Some(BTreeMap::new())
        });
        let Some(ranges) = section else { return };
        if let Some(range) = ranges.get_mut(&position) {
            let old = mem::take(&mut range.keys);
            range.keys = old.start.min(keys.start)..old.end.max(keys.end);
            range.is_single_delete &= is_single_delete;
        } else if self.count < RANGES_MAX {
            ranges.insert(
                position,
                DeletedRange {
                    keys,
                    is_single_delete,
                },
            );
            self.count += 1;
        } else {
            self.count -= ranges.len();
            *section = None;
        }
    }
}

fn row_key((column, start, end): &Section) -> Bytes {
    Key::DeletedRange(*column, &[&start[..], end].concat()).encode()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_base::ids::ReplicaId;
    use roost_base::ids::UserRef;
    use roost_state::storage::keys::StatePrefix;
    use roost_state::storage::memory::MemoryStore;
    use roost_state::storage::{Read as _, Store as _};

    use super::*;

    fn prefix(user: usize) -> StatePrefix {
        StatePrefix {
            replica: ReplicaId(user as u64 % 3),
            generation: 0,
        }
    }

    fn entry(user: usize) -> Bytes {
        rows::Row::encode_key(
            rows::Entry,
            prefix(user),
            (UserRef::new(&format!("{user:06}")), 7),
        )
    }

    fn delete(tracker: &DeletedRanges, store: &MemoryStore, user: usize) {
        let mut batch = Batch::default();
        batch.delete(Column::State, entry(user));
        drop(tracker.record(&mut batch, || 0));
        store.write(batch).unwrap();
    }

    fn reload(store: &MemoryStore) -> Vec<DeletedRange> {
        let tracker = DeletedRanges::default();
        tracker
            .load(store.scan(Column::Node, keys::deleted_ranges()))
            .unwrap();
        tracker.begin_purge().of_column(Column::State)
    }

    fn covers(ranges: &[DeletedRange], key: &Bytes) -> bool {
        ranges.iter().any(|range| range.keys.contains(key))
    }

    /// Neither the limit nor a restart loses a deletion, or extends the purge to the dedup entries,
    /// which are most of a large store.
    #[test]
    fn coarser_ranges_cover_all_deletions_but_no_other_kinds() {
        let tracker = DeletedRanges::default();
        let store = MemoryStore::new();
        let users = 0..RANGES_MAX * 2;
        for user in users.clone() {
            delete(&tracker, &store, user);
            assert!(tracker.pending.lock().count <= RANGES_MAX);
        }
        for ranges in [
            tracker.begin_purge().of_column(Column::State),
            reload(&store),
        ] {
            for user in users.clone().step_by(500) {
                assert!(covers(&ranges, &entry(user)), "user {user}");
                assert!(!covers(
                    &ranges,
                    &rows::Row::range(rows::DedupEntry, prefix(user), 9_u32).start
                ));
            }
        }
    }

    #[test]
    fn deletion_during_purge_stays_tracked() {
        let tracker = DeletedRanges::default();
        let store = MemoryStore::new();
        for user in [0, 1] {
            delete(&tracker, &store, user);
        }
        let purged = tracker.begin_purge();
        delete(&tracker, &store, 3);
        assert!(covers(&reload(&store), &entry(1)));
        tracker
            .finish_purge(&purged, |batch| store.write(batch))
            .unwrap();
        assert!(covers(&reload(&store), &entry(3)) && !covers(&reload(&store), &entry(1)));
    }
}
