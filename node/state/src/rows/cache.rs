//! The decoded rows of [cached](super::Caching::Cached) types, which persist across batches.
//!
//! The cache is tied to one replica's data. A caller that switches to different data, or discards a
//! batch's writes, must start over with an empty [`RowCache`].

use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use prost::Message;

use crate::storage::value;

/// Maximum size of a type's cached rows between transactions, measured in stored bytes. Beyond it,
/// all of them are dropped, because there is no way to know which rows are needed next.
pub(crate) const TABLE_BYTES_MAX: usize = 256 * 1024;

/// A decoded value of any row type.
pub(super) trait Value: Any + Debug + Send + Sync {
    fn encode(&self, key: &[u8]) -> Bytes;
}

impl<M: Message + Debug + 'static> Value for M {
    fn encode(&self, key: &[u8]) -> Bytes {
        value::encode(key, self)
    }
}

/// All cached rows, with one table per row type.
#[derive(Debug, Default)]
pub struct RowCache {
    tables: Vec<(u8, RowTable)>,
}

/// The cached rows of one type. A row's index is valid until the transaction ends.
#[derive(Debug, Default)]
pub(super) struct RowTable {
    /// Keys are long and are looked up several times per command, so the hasher must be fast.
    pub(super) rows: IndexMap<Bytes, Slot, RandomState>,
    /// Indexes of the modified rows that have not been encoded yet.
    dirty: Vec<usize>,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct Slot {
    /// `None` if the row does not exist or is borrowed.
    pub(super) value: Option<Box<dyn Value>>,
    pub(super) is_borrowed: bool,
    is_dirty: bool,
    /// Whether the row is known to be absent, apart from a change that has not been encoded yet.
    is_absent: bool,
    /// Stored size of the key and value.
    bytes: usize,
}

impl RowCache {
    /// Returns the stored size of all cached rows.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.tables.iter().map(|(_, table)| table.bytes).sum()
    }

    pub(super) fn has_table(&self, ordinal: Option<&u8>) -> bool {
        self.tables.iter().any(|(it, _)| Some(it) == ordinal)
    }

    pub(super) fn table(&mut self, ordinal: u8) -> &mut RowTable {
        let index = self.tables.iter().position(|(it, _)| *it == ordinal);
        let index = index.unwrap_or_else(|| {
            self.tables.push((ordinal, RowTable::default()));
            self.tables.len() - 1
        });
        &mut self.tables[index].1
    }

    /// Passes each row that was modified since the last call to `put`, with `None` if it was
    /// deleted, and whether it is new. A borrowed row is left for the next call.
    pub(super) fn flush(&mut self, mut put: impl FnMut(&Bytes, Option<Bytes>, bool)) {
        for (_, table) in &mut self.tables {
            table.dirty.retain(|index| {
                let (key, slot) = table.rows.get_index_mut(*index).expect("a stable index");
                if !slot.is_borrowed && std::mem::take(&mut slot.is_dirty) {
                    let value = slot.value.as_deref().map(|value| value.encode(key));
                    table.bytes -= slot.bytes;
                    slot.bytes = key.len() + value.as_ref().map_or(0, Bytes::len);
                    table.bytes += slot.bytes;
                    let is_new = std::mem::replace(&mut slot.is_absent, value.is_none());
                    if !(is_new && slot.is_absent) {
                        put(key, value, is_new);
                    }
                }
                slot.is_dirty
            });
        }
    }

    /// Records that a range deletion has removed these rows.
    pub(super) fn forget(&mut self, ordinal: Option<u8>, range: &Range<Bytes>) {
        let tables = self.tables.iter_mut().filter(|it| Some(it.0) == ordinal);
        for (key, slot) in tables.flat_map(|(_, table)| &mut table.rows) {
            if range.contains(key) {
                assert!(!slot.is_borrowed, "a borrowed row cannot be deleted");
                (slot.value, slot.is_dirty, slot.is_absent) = (None, false, true);
            }
        }
    }

    pub(super) fn shrink(&mut self) {
        self.tables.retain(|it| it.1.bytes <= TABLE_BYTES_MAX);
    }
}

impl RowTable {
    /// Caches a row as it is in the store, where its value has `bytes`. Returns its index.
    pub(super) fn insert(
        &mut self,
        key: &[u8],
        value: Option<Box<dyn Value>>,
        bytes: usize,
        is_absent: bool,
    ) -> usize {
        let slot = Slot {
            value,
            is_borrowed: false,
            is_dirty: false,
            is_absent,
            bytes: key.len() + bytes,
        };
        self.bytes += slot.bytes;
        self.rows.insert_full(Bytes::copy_from_slice(key), slot).0
    }

    pub(super) fn mark_dirty(&mut self, index: usize) {
        if !std::mem::replace(&mut self.rows[index].is_dirty, true) {
            self.dirty.push(index);
        }
    }
}
