//! Decoded rows, kept from one batch to the next: users, senders and their shares, outbox heads, and the applied row.
//! Most batches touch the same rows, so these are decoded only once.
//!
//! The rows belong to one state. A caller that switches to another state, or does not store what a batch has written,
//! must start again with empty [`KnownRows`].

use std::marker::PhantomData;

use bytes::Bytes;
use foldhash::fast::RandomState;
use indexmap::IndexMap;
use prost::Message;
use roost_proto::storage::{Applied, DedupUsage, OutboxHead, QueueShare, Sender, User};

use crate::storage::keys::Key;
use crate::storage::value;

/// All decoded rows, in one table for each kind.
#[derive(Debug, Default)]
pub struct RowCache {
    applied: RowTable<Applied>,
    users: RowTable<User>,
    senders: RowTable<Sender>,
    uses: RowTable<DedupUsage>,
    shares: RowTable<QueueShare>,
    heads: RowTable<OutboxHead>,
}

/// A row that is kept decoded while batches are applied, and between them.
pub trait HotRow: Message + Default + Clone + Sized {
    #[doc(hidden)]
    fn table(known: &mut RowCache) -> &mut RowTable<Self>;
}

/// The most bytes that a table keeps between two transactions, measured as the rows are stored. A larger table is
/// emptied completely, because it is unknown which rows are needed next.
pub(crate) const TABLE_BYTES_MAX: usize = 256 * 1024;

/// The known rows of one kind.
#[derive(Debug, Default)]
pub struct RowTable<R> {
    /// Keys are long and are looked up several times per command, so the hasher must be fast.
    rows: IndexMap<Bytes, CachedRow<R>, RandomState>,
    /// The indexes of changed rows that are not encoded yet.
    dirty: Vec<usize>,
    bytes: usize,
}

#[derive(Debug)]
struct CachedRow<R> {
    /// `None` means that the row does not exist.
    row: Option<R>,
    is_dirty: bool,
    /// The size of key and value as they are stored.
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
                fn table(known: &mut RowCache) -> &mut RowTable<Self> {
                    &mut known.$table
                }
            }
        )*

        impl RowCache {
            /// The size of all kept rows as they are stored. Between two batches it is at most `TABLE_BYTES_MAX` for
            /// each of the six kinds.
            #[must_use]
            pub fn bytes(&self) -> usize {
                0 $(+ self.$table.bytes)*
            }

            /// Whether a row is known to exist or not to exist. Always false for kinds that are not kept.
            pub(crate) fn contains(&self, key: &Key<'_>, bytes: &[u8]) -> bool {
                match key {
                    $(Key::$row(..) => self.$table.contains(bytes),)*
                    _ => false,
                }
            }

            /// Passes each row that has changed since the last call to `put`, encoded. A deleted row has no value.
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
    Applied => applied,
    User => users,
    Sender => senders,
    DedupUsage => uses,
    QueueShare => shares,
    OutboxHead => heads
);

impl<R: HotRow> RowTable<R> {
    /// Whether a row is known to exist or not to exist.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.rows.contains_key(key)
    }

    /// A known row, if it exists.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&R> {
        self.rows.get(key)?.row.as_ref()
    }

    /// Adds the result of a read from the store.
    pub(crate) fn insert_clean(&mut self, key: Bytes, row: Option<R>) {
        let bytes = key.len() + row.as_ref().map_or(0, Message::encoded_len);
        self.bytes += bytes;
        let cached = CachedRow {
            row,
            is_dirty: false,
            bytes,
        };
        self.rows.insert(key, cached);
    }

    /// Takes a known row out, to change it without a copy. Until it is put back the row counts as not existing, so it
    /// must not be looked up or [written](Self::write) in between.
    pub(crate) fn take(&mut self, key: &[u8]) -> (RowIndex<R>, Option<R>) {
        let cached = self.rows.get_full_mut(key);
        let (index, _, cached) = cached.expect("a row is read before it is taken");
        let row = cached.row.take();
        let slot = RowIndex {
            index,
            exists: row.is_some(),
            marker: PhantomData,
        };
        (slot, row)
    }

    /// Puts back a row that was taken, changed or not. A row that did not exist and has not changed still does not
    /// exist.
    pub(crate) fn put_back(&mut self, slot: RowIndex<R>, row: R, has_changed: bool) {
        let cached = &mut self.rows[slot.index];
        cached.row = (slot.exists || has_changed).then_some(row);
        if has_changed && !cached.is_dirty {
            cached.is_dirty = true;
            self.dirty.push(slot.index);
        }
    }

    pub(crate) fn set(&mut self, key: &[u8], row: Option<R>) {
        let slot = match self.rows.get_index_of(key) {
            Some(slot) => slot,
            None => {
                self.insert_clean(Bytes::copy_from_slice(key), None);
                self.rows.len() - 1
            }
        };
        let cached = &mut self.rows[slot];
        cached.row = row;
        if !cached.is_dirty {
            cached.is_dirty = true;
            self.dirty.push(slot);
        }
    }

    fn write(&mut self, put: &mut impl FnMut(&Bytes, Option<Bytes>)) {
        for slot in self.dirty.drain(..) {
            let (key, cached) = self.rows.get_index_mut(slot).expect("rows stay in place");
            cached.is_dirty = false;
            let value = cached.row.as_ref().map(|row| value::encode(key, row));
            self.bytes -= cached.bytes;
            cached.bytes = key.len() + value.as_ref().map_or(0, Bytes::len);
            self.bytes += cached.bytes;
            put(key, value);
        }
    }

    fn shrink(&mut self) {
        if self.bytes > TABLE_BYTES_MAX {
            *self = Self::default();
        }
    }
}
