//! Cache of decoded rows that persists across batches: users, senders and their queue shares,
//! outbox heads, and the `AppliedState` row. Most batches touch the same rows, so the rows are
//! decoded only once.
//!
//! The cache is tied to one replica's data. A caller that switches to different data, or discards a
//! batch's writes, must start over with an empty [`RowCache`].

use std::marker::PhantomData;

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use prost::Message;
use roost_proto::storage::{AppliedState, DedupUsage, OutboxHead, QueueShare, Sender, User};

use crate::storage::keys::Key;
use crate::storage::value;

/// All cached rows, with one table per row type.
#[derive(Debug, Default)]
pub struct RowCache {
    applied: RowTable<AppliedState>,
    users: RowTable<User>,
    senders: RowTable<Sender>,
    dedup_usage: RowTable<DedupUsage>,
    shares: RowTable<QueueShare>,
    heads: RowTable<OutboxHead>,
}

/// A row type that is cached in decoded form during and between batches.
pub trait HotRow: Message + Default + Clone + Sized {
    #[doc(hidden)]
    fn table(cache: &mut RowCache) -> &mut RowTable<Self>;
}

/// Maximum size of a table between transactions, measured in stored bytes. A larger table is
/// cleared entirely, because there is no way to know which rows are needed next.
pub(crate) const TABLE_BYTES_MAX: usize = 256 * 1024;

/// The cached rows of one type.
#[derive(Debug, Default)]
pub struct RowTable<R> {
    /// Keys are long and are looked up several times per command, so the hasher must be fast.
    rows: IndexMap<Bytes, CachedRow<R>, RandomState>,
    /// Indexes of the modified rows that have not been encoded yet.
    dirty: Vec<usize>,
    bytes: usize,
}

#[derive(Debug)]
struct CachedRow<R> {
    /// `None` if the row does not exist.
    row: Option<R>,
    is_dirty: bool,
    /// Stored size of the key and value.
    bytes: usize,
}

/// The index of a row in its table, valid until the transaction ends.
#[derive(Debug)]
pub struct RowIndex<R> {
    index: usize,
    exists: bool,
    marker: PhantomData<R>,
}

macro_rules! tables {
    ($($row:ident => $table:ident),*) => {
        $(
            impl HotRow for $row {
                fn table(cache: &mut RowCache) -> &mut RowTable<Self> {
                    &mut cache.$table
                }
            }
        )*

        impl RowCache {
            /// Returns the stored size of all cached rows. Between batches, it is at most
            /// `TABLE_BYTES_MAX` for each of the six types.
            #[must_use]
            pub fn bytes(&self) -> usize {
                0 $(+ self.$table.bytes)*
            }

            /// Whether the row, or its absence, is cached. Always false for types that are not
            /// cached.
            pub(crate) fn contains(&self, key: &Key<'_>, bytes: &[u8]) -> bool {
                match key {
                    $(Key::$row(..) => self.$table.contains(bytes),)*
                    _ => false,
                }
            }

            /// Encodes each row modified since the last call and passes it to `put`. For a deleted
            /// row, the value is `None`.
            pub(crate) fn write(&mut self, put: &mut impl FnMut(&Bytes, Option<Bytes>)) {
                $(self.$table.write(put);)*
            }

            pub(crate) fn shrink(&mut self) {
                $(self.$table.shrink();)*
            }
        }
    };
}

tables!(
    AppliedState => applied,
    User => users,
    Sender => senders,
    DedupUsage => dedup_usage,
    QueueShare => shares,
    OutboxHead => heads
);

impl<R: HotRow> RowTable<R> {
    /// Whether the row, or its absence, is cached.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.rows.contains_key(key)
    }

    /// Returns a cached row, if it exists.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&R> {
        self.rows.get(key)?.row.as_ref()
    }

    /// Caches the result of a read from the store.
    pub(crate) fn insert_clean(&mut self, key: Bytes, row: Option<R>) {
        let bytes = key.len() + row.as_ref().map_or(0, Message::encoded_len);
        self.bytes += bytes;
        let entry = CachedRow {
            row,
            is_dirty: false,
            bytes,
        };
        self.rows.insert(key, entry);
    }

    /// Takes a cached row out so that it can be modified without cloning. The row appears absent
    /// until it is put back, so it must not be looked up or [written](Self::write) in the meantime.
    pub(crate) fn take(&mut self, key: &[u8]) -> (RowIndex<R>, Option<R>) {
        let entry = self.rows.get_full_mut(key);
        let (index, _, entry) = entry.expect("a row must be loaded before it is taken");
        let row = entry.row.take();
        let row_index = RowIndex {
            index,
            exists: row.is_some(),
            marker: PhantomData,
        };
        (row_index, row)
    }

    /// Puts back a row that was taken out, whether or not it was modified. A row that was absent
    /// and is unmodified stays absent.
    pub(crate) fn put_back(&mut self, row_index: RowIndex<R>, row: R, has_changed: bool) {
        let entry = &mut self.rows[row_index.index];
        entry.row = (row_index.exists || has_changed).then_some(row);
        if has_changed && !entry.is_dirty {
            entry.is_dirty = true;
            self.dirty.push(row_index.index);
        }
    }

    pub(crate) fn set(&mut self, key: &[u8], row: Option<R>) {
        let index = match self.rows.get_index_of(key) {
            Some(index) => index,
            None => {
                self.insert_clean(Bytes::copy_from_slice(key), None);
                self.rows.len() - 1
            }
        };
        let entry = &mut self.rows[index];
        entry.row = row;
        if !entry.is_dirty {
            entry.is_dirty = true;
            self.dirty.push(index);
        }
    }

    fn write(&mut self, put: &mut impl FnMut(&Bytes, Option<Bytes>)) {
        for index in self.dirty.drain(..) {
            let (key, entry) = self
                .rows
                .get_index_mut(index)
                .expect("row indexes should be stable");
            entry.is_dirty = false;
            let value = entry.row.as_ref().map(|row| value::encode(key, row));
            self.bytes -= entry.bytes;
            entry.bytes = key.len() + value.as_ref().map_or(0, Bytes::len);
            self.bytes += entry.bytes;
            put(key, value);
        }
    }

    fn shrink(&mut self) {
        if self.bytes > TABLE_BYTES_MAX {
            *self = Self::default();
        }
    }
}
