//! Writes to a replica's state that have not reached the store yet.
//!
//! Writes to the same row are merged, so a row that is created and deleted again is never written.
//! Most accesses are point lookups, so the rows are in a hash map. Only the keys of row types that
//! have been scanned are also kept in order.

use std::collections::{BTreeSet, HashMap, hash_map};
use std::ops::{Bound, Range};

use bytes::Bytes;
use foldhash::fast::RandomState;

use super::keys::STATE_PREFIX_BYTES;
use super::{Column, Error, Op, Rows};

/// Approximate memory that a row takes in addition to its key and value, in bytes.
const ROW_OVERHEAD_BYTES: usize = 128;

/// Pending writes to the state column family.
#[derive(Clone, Debug, Default)]
pub struct WriteSet {
    /// These deletes precede everything in `rows`.
    deleted_ranges: Vec<Range<Bytes>>,
    rows: HashMap<Bytes, PendingWrite, RandomState>,
    /// The keys in `rows` that are within `sorted_ranges`.
    sorted: BTreeSet<Bytes>,
    sorted_ranges: Vec<Range<Bytes>>,
    bytes: usize,
}

/// The new state of a row.
#[derive(Clone, Debug)]
struct PendingWrite {
    /// `None` if the row is deleted.
    value: Option<Bytes>,
    /// Whether the row is absent from the store. If so, deleting it does not require a write.
    is_new: bool,
    /// Whether the row was deleted and then set again. The store receives both writes, because it
    /// deletes entries with RocksDB's `SingleDelete`, which allows only one put per delete.
    is_replaced: bool,
}

impl WriteSet {
    /// Returns the approximate memory that the rows take, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns all writes: range deletes first, then individual rows in key order.
    #[must_use]
    pub fn into_ops(self) -> Vec<Op> {
        let mut rows = Vec::from_iter(self.rows);
        rows.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let ranges = self.deleted_ranges.into_iter();
        let mut ops = Vec::with_capacity(ranges.len() + rows.len());
        ops.extend(ranges.map(|range| Op::DeleteRange(Column::State, range)));
        for (key, row) in rows {
            if row.is_replaced || row.value.is_none() {
                ops.push(Op::Delete(Column::State, key.clone()));
            }
            ops.extend(row.value.map(|value| Op::Put(Column::State, key, value)));
        }
        ops
    }

    /// Sets a row or, with `None`, deletes it. `is_new` promises that the row does not exist.
    pub fn write(&mut self, key: Bytes, value: Option<Bytes>, is_new: bool) {
        let is_sorted = self.sorted_ranges.iter().any(|range| range.contains(&key));
        let value_bytes = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        self.bytes += value_bytes(&value);
        match self.rows.entry(key) {
            hash_map::Entry::Occupied(row) if value.is_none() && row.get().is_new => {
                let (key, row) = row.remove_entry();
                self.bytes -= ROW_OVERHEAD_BYTES + key.len() + value_bytes(&row.value);
                if is_sorted {
                    self.sorted.remove(&key);
                }
            }
            hash_map::Entry::Occupied(row) => {
                let row = row.into_mut();
                self.bytes -= value_bytes(&row.value);
                row.is_replaced = value.is_some() && (row.is_replaced || row.value.is_none());
                row.value = value;
            }
            hash_map::Entry::Vacant(row) => {
                self.bytes += ROW_OVERHEAD_BYTES + row.key().len();
                if is_sorted {
                    self.sorted.insert(row.key().clone());
                }
                row.insert(PendingWrite {
                    is_new: is_new && value.is_some(),
                    is_replaced: false,
                    value,
                });
            }
        }
    }

    pub(crate) fn delete_range(&mut self, range: Range<Bytes>) {
        for (key, row) in self.rows.extract_if(|key, _| range.contains(key)) {
            self.bytes -= ROW_OVERHEAD_BYTES + key.len() + row.value.map_or(0, |it| it.len());
            self.sorted.remove(&key);
        }
        self.deleted_ranges.push(range);
    }

    pub(super) fn has_deleted_ranges(&self) -> bool {
        !self.deleted_ranges.is_empty()
    }

    /// Adds the writes that followed these.
    pub(super) fn extend(&mut self, later: Self) {
        if self.rows.is_empty() && self.deleted_ranges.is_empty() {
            *self = later;
            return;
        }
        for range in later.deleted_ranges {
            self.delete_range(range);
        }
        for (key, row) in later.rows {
            if row.is_replaced {
                self.write(key.clone(), None, false);
            }
            self.write(key, row.value, row.is_new || row.is_replaced);
        }
    }

    /// Returns the value of a key, `Some(None)` if it is deleted, or `None` if it is unchanged.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let row = self.rows.get(key).map(|row| row.value.clone());
        row.or_else(|| self.is_range_deleted(key).then_some(None))
    }

    pub(crate) fn is_range_deleted(&self, key: &[u8]) -> bool {
        self.deleted_ranges.iter().any(|range| range.contains(key))
    }

    /// Prepares [`WriteSet::rows_in`] for this range, and for the other rows of its type.
    pub(crate) fn sort(&mut self, range: &Range<Bytes>) {
        let covers = |sorted: &Range<Bytes>| sorted.start <= range.start && range.end <= sorted.end;
        if !self.sorted_ranges.iter().any(covers) {
            let table = range.start.get(..=STATE_PREFIX_BYTES);
            let table = table.map(super::keys::prefix_range).filter(covers);
            let range = table.unwrap_or_else(|| range.clone());
            let keys = self.rows.keys().filter(|key| range.contains(*key));
            self.sorted.extend(keys.cloned());
            self.sorted_ranges.push(range);
        }
    }

    /// Returns the written and deleted rows in a range that has been [sorted](WriteSet::sort).
    pub(crate) fn rows_in(
        &self,
        start: Bound<&Bytes>,
        end: &Bytes,
    ) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
        let keys = self.sorted.range::<Bytes, _>((start, Bound::Unbounded));
        let keys = keys.take_while(move |key| *key < end);
        keys.map(|key| (key.clone(), self.rows[key].value.clone()))
    }
}

/// Overlays stored rows with pending ones. `first_pending` returns the first pending row from a
/// position, with `None` as the value of a deleted row.
pub(crate) fn overlay(
    stored: Rows<'_>,
    start: Bytes,
    mut first_pending: impl FnMut(Bound<&Bytes>) -> Option<(Bytes, Option<Bytes>)>,
    is_range_deleted: impl Fn(&[u8]) -> bool,
) -> impl Iterator<Item = Result<(Bytes, Bytes), Error>> {
    let mut stored = stored.peekable();
    let mut start = Bound::Included(start);
    std::iter::from_fn(move || {
        loop {
            let pending = first_pending(start.as_ref());
            let is_first = |key: &Bytes| pending.as_ref().is_none_or(|it| *key < it.0);
            let (key, value) =
                match stored.next_if(|row| row.as_ref().map_or(true, |it| is_first(&it.0))) {
                    Some(Err(error)) => return Some(Err(error)),
                    Some(Ok((key, _))) if is_range_deleted(&key) => (key, None),
                    Some(Ok((key, value))) => (key, Some(value)),
                    None => {
                        let pending = pending?;
                        stored.next_if(|row| row.as_ref().is_ok_and(|it| it.0 == pending.0));
                        pending
                    }
                };
            start = Bound::Excluded(key.clone());
            if let Some(value) = value {
                return Some(Ok((key, value)));
            }
        }
    })
}
