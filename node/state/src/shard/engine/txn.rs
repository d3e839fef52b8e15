//! The view of the state that commands see while batches are applied: the stored rows, overlaid
//! with all pending writes.
//!
//! Rows that many commands touch are *hot*: they are cached in decoded form ([`RowCache`]) and
//! encoded once, at the end of the transaction. All other rows are encoded on write.

use std::collections::{BTreeMap, HashMap, btree_map};
use std::iter::Peekable;
use std::ops::Range;

use bytes::Bytes;
use foldhash::fast::RandomState;
use prost::Message;
use roost_base::ids::UserRef;
use roost_proto::storage::User;

use super::row_cache::{HotRow, RowCache, RowIndex};
use crate::storage::keys::{Key, StatePrefix};
use crate::storage::{self, Column, Op, Read, Rows, value};

/// The new state of a row.
#[derive(Default)]
struct PendingWrite {
    /// `None` if the row is deleted.
    value: Option<Bytes>,
    /// Whether the row is absent from the store. If so, deleting it in the same transaction does
    /// not require a write.
    is_new: bool,
    /// Whether the row was deleted and then set again in this transaction. The store receives both
    /// writes, because it deletes entries with RocksDB's `SingleDelete`, which allows only one put
    /// per delete.
    is_replaced: bool,
}

/// A transaction that reads from the store and buffers writes. All rows are in the state column
/// family and are addressed by encoded key.
pub struct Txn<'a> {
    store: &'a dyn Read,
    prefix: StatePrefix,
    /// Deleted ranges. These deletes precede everything in `pending_writes`.
    deleted_ranges: Vec<Range<Bytes>>,
    pending_writes: BTreeMap<Bytes, PendingWrite>,
    /// Rows prefetched by [`Txn::prefetch`], in their stored form.
    prefetched_rows: HashMap<Bytes, Option<Bytes>, RandomState>,
    cache: RowCache,
}

impl<'a> Txn<'a> {
    /// Starts a transaction on a replica's state.
    #[must_use]
    pub fn new(store: &'a dyn Read, prefix: StatePrefix) -> Self {
        Self::with_cache(store, prefix, RowCache::default())
    }

    /// Like [`Txn::new`], but reuses the row cache of the previous transaction.
    #[must_use]
    pub fn with_cache(store: &'a dyn Read, prefix: StatePrefix, cache: RowCache) -> Self {
        Self {
            store,
            prefix,
            deleted_ranges: Vec::new(),
            pending_writes: BTreeMap::new(),
            prefetched_rows: HashMap::default(),
            cache,
        }
    }

    /// Returns the key prefix of the state, which consists of the replica and generation.
    #[must_use]
    pub fn prefix(&self) -> StatePrefix {
        self.prefix
    }

    /// Returns all writes: range deletes first, then individual rows in key order.
    #[must_use]
    pub fn into_ops(self) -> Vec<Op> {
        self.finish().0
    }

    /// Like [`Txn::into_ops`], but also returns the row cache for the next transaction. The cache
    /// is valid once all writes are stored.
    #[must_use]
    pub fn finish(mut self) -> (Vec<Op>, RowCache) {
        self.flush();
        self.cache.shrink();
        let mut ops = Vec::with_capacity(self.deleted_ranges.len() + self.pending_writes.len());
        let ranges = self.deleted_ranges.into_iter();
        ops.extend(ranges.map(|range| Op::DeleteRange(Column::State, range)));
        for (key, row) in self.pending_writes {
            if row.is_replaced || row.value.is_none() {
                ops.push(Op::Delete(Column::State, key.clone()));
            }
            if let Some(value) = row.value {
                ops.push(Op::Put(Column::State, key, value));
            }
        }
        (ops, self.cache)
    }

    /// Returns the value of a key as seen by this transaction. Not for hot rows.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, storage::Error> {
        match self.pending_writes.get(key) {
            Some(row) => Ok(row.value.clone()),
            None if is_range_deleted(&self.deleted_ranges, key) => Ok(None),
            None => match self.prefetched_rows.get(key) {
                Some(value) => Ok(value.clone()),
                None => self.store.get(Column::State, key),
            },
        }
    }

    /// Prefetches rows in a single call. This is much cheaper than reading them one by one,
    /// especially for rows that do not exist.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn prefetch<'k>(
        &mut self,
        keys: impl Iterator<Item = Key<'k>>,
    ) -> Result<(), storage::Error> {
        let missing_keys = keys.filter_map(|key| {
            let bytes = key.bytes();
            let is_loaded = self.cache.contains(&key, &bytes)
                || self.pending_writes.contains_key(&bytes[..])
                || self.prefetched_rows.contains_key(&bytes[..]);
            (!is_loaded).then(|| Bytes::copy_from_slice(&bytes))
        });
        let mut keys: Vec<Bytes> = missing_keys.collect();
        // Prefetching is not worthwhile for a single row.
        if keys.len() > 1 {
            keys.sort_unstable();
            keys.dedup();
            let values = self.store.get_many(Column::State, &keys)?;
            self.prefetched_rows.extend(keys.into_iter().zip(values));
        }
        Ok(())
    }

    /// Discards the rows prefetched by [`Txn::prefetch`], because each batch needs different rows.
    pub fn clear_prefetched(&mut self) {
        self.prefetched_rows.clear();
    }

    /// Sets a key. Not for hot rows.
    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.set(key, value, false);
    }

    fn set(&mut self, key: Bytes, value: Bytes, is_new: bool) {
        match self.pending_writes.entry(key) {
            btree_map::Entry::Vacant(row) => {
                row.insert(PendingWrite {
                    value: Some(value),
                    is_new,
                    is_replaced: false,
                });
            }
            btree_map::Entry::Occupied(row) => {
                let row = row.into_mut();
                row.is_replaced |= row.value.is_none();
                row.value = Some(value);
            }
        }
    }

    /// Deletes a key, if it exists. Not for hot rows.
    pub fn delete(&mut self, key: Bytes) {
        match self.pending_writes.entry(key) {
            btree_map::Entry::Occupied(row) if row.get().is_new => drop(row.remove()),
            row => *row.or_default() = PendingWrite::default(),
        }
    }

    /// Deletes all keys in a half-open range. Not for hot rows.
    pub fn delete_range(&mut self, range: Range<Bytes>) {
        if range.start < range.end {
            self.pending_writes.retain(|key, _| !range.contains(key));
            self.deleted_ranges.push(range);
        }
    }

    /// Returns the rows in a half-open range as seen by this transaction, in ascending order. For
    /// hot rows, call [`Txn::flush`] first.
    #[must_use]
    pub fn scan(&self, range: Range<Bytes>) -> Scan<'_> {
        // `BTreeMap::range` panics if the end precedes the start. Treat such a range as empty.
        let end = range.end.max(range.start.clone());
        let range = range.start..end;
        Scan {
            pending_writes: self.pending_writes.range(range.clone()).peekable(),
            stored_rows: self.store.scan(Column::State, range).peekable(),
            deleted_ranges: &self.deleted_ranges,
        }
    }

    /// Encodes modified hot rows so that scans see them.
    pub fn flush(&mut self) {
        self.cache.write(&mut |key, value| {
            self.pending_writes.entry(key.clone()).or_default().value = value;
        });
    }

    /// Reads and decodes a row. Not for hot rows.
    ///
    /// # Errors
    /// Fails on a storage error or if the row is corrupt.
    pub fn row<M: Message + Default>(&self, key: &Key<'_>) -> Result<Option<M>, storage::Error> {
        self.read_decoded(key, &key.bytes())
    }

    fn read_decoded<M: Message + Default>(
        &self,
        key: &Key<'_>,
        bytes: &[u8],
    ) -> Result<Option<M>, storage::Error> {
        let value = self.get(bytes)?;
        value
            .map(|value| value::decode(key.kind_name(), bytes, value))
            .transpose()
    }

    /// Sets a row. Not for hot rows.
    pub fn put_row(&mut self, key: &Key<'_>, row: &impl Message) {
        let key = key.encode();
        let value = value::encode(&key, row);
        self.put(key, value);
    }

    /// Sets a row that is known to be absent from the store, because its number is new or a read
    /// has just shown that it does not exist. If the row is deleted again in this transaction, the
    /// store is not written at all.
    pub fn put_new_row(&mut self, key: &Key<'_>, row: &impl Message) {
        let key = key.encode();
        let value = value::encode(&key, row);
        self.set(key, value, true);
    }

    /// Sets a row that is usually absent and soon deleted. A read decides whether it can be treated
    /// like [`Txn::put_new_row`], and is cheaper than the tombstone that this saves.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn put_short_lived_row(
        &mut self,
        key: &Key<'_>,
        row: &impl Message,
    ) -> Result<(), storage::Error> {
        let key = key.encode();
        let value = value::encode(&key, row);
        let is_new = self.get(&key)?.is_none();
        self.set(key, value, is_new);
        Ok(())
    }

    /// Sets a row with an empty value.
    pub fn put_empty(&mut self, key: &Key<'_>) {
        let key = key.encode();
        let value = value::encode_raw(&key, b"");
        self.put(key, value);
    }

    /// Deletes a row, if it exists. Not for hot rows.
    pub fn delete_row(&mut self, key: &Key<'_>) {
        self.delete(key.encode());
    }

    /// Returns a clone of a hot row.
    ///
    /// # Errors
    /// Same as [`Txn::row`].
    pub fn hot<R: HotRow>(&mut self, key: &Key<'_>) -> Result<Option<R>, storage::Error> {
        self.hot_ref(key).map(Option::<&R>::cloned)
    }

    /// Returns a reference to a hot row.
    ///
    /// # Errors
    /// Same as [`Txn::row`].
    pub fn hot_ref<R: HotRow>(&mut self, key: &Key<'_>) -> Result<Option<&R>, storage::Error> {
        let bytes = key.bytes();
        self.ensure_cached::<R>(key, &bytes)?;
        Ok(R::table(&mut self.cache).get(&bytes))
    }

    fn ensure_cached<R: HotRow>(
        &mut self,
        key: &Key<'_>,
        bytes: &[u8],
    ) -> Result<(), storage::Error> {
        if !R::table(&mut self.cache).contains(bytes) {
            let row: Option<R> = self.read_decoded(key, bytes)?;
            R::table(&mut self.cache).insert_clean(Bytes::copy_from_slice(bytes), row);
        }
        Ok(())
    }

    /// Takes a hot row out so that it can be modified without cloning. Until [`Txn::put_back`], the
    /// row appears absent, including to [`Txn::flush`].
    ///
    /// # Errors
    /// Same as [`Txn::row`].
    pub fn take_hot<R: HotRow>(
        &mut self,
        key: &Key<'_>,
    ) -> Result<(RowIndex<R>, Option<R>), storage::Error> {
        let bytes = key.bytes();
        self.ensure_cached::<R>(key, &bytes)?;
        Ok(R::table(&mut self.cache).take(&bytes))
    }

    /// Puts back a row that was taken out, whether or not it was modified.
    pub fn put_back<R: HotRow>(&mut self, row_index: RowIndex<R>, row: R, has_changed: bool) {
        R::table(&mut self.cache).put_back(row_index, row, has_changed);
    }

    /// Sets a hot row.
    pub fn put_hot<R: HotRow>(&mut self, key: &Key<'_>, row: R) {
        self.set_hot(key, Some(row));
    }

    /// Deletes a hot row, if it exists.
    pub fn delete_hot<R: HotRow>(&mut self, key: &Key<'_>) {
        self.set_hot::<R>(key, None);
    }

    /// Returns a user's row.
    ///
    /// # Errors
    /// Same as [`Txn::row`].
    pub fn user(&mut self, user_id: UserRef<'_>) -> Result<Option<User>, storage::Error> {
        self.hot(&Key::User(self.prefix, user_id))
    }

    /// Sets a user's row.
    pub fn put_user(&mut self, user_id: UserRef<'_>, user: User) {
        self.put_hot(&Key::User(self.prefix, user_id), user);
    }

    fn set_hot<R: HotRow>(&mut self, key: &Key<'_>, value: Option<R>) {
        R::table(&mut self.cache).set(&key.bytes(), value);
    }
}

/// Iterator returned by [`Txn::scan`].
pub struct Scan<'a> {
    pending_writes: Peekable<btree_map::Range<'a, Bytes, PendingWrite>>,
    stored_rows: Peekable<Rows<'a>>,
    deleted_ranges: &'a [Range<Bytes>],
}

impl Iterator for Scan<'_> {
    type Item = Result<(Bytes, Bytes), storage::Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let stored_key = match self.stored_rows.peek() {
                Some(Ok((key, _))) => Some(key),
                Some(Err(_)) => return self.stored_rows.next(),
                None => None,
            };
            let pending_key = self.pending_writes.peek().map(|&(key, _)| key);
            let is_stored_first = match (stored_key, pending_key) {
                (None, None) => return None,
                (Some(stored_key), Some(pending_key)) => stored_key < pending_key,
                (stored_key, None) => stored_key.is_some(),
                (None, Some(_)) => false,
            };
            if is_stored_first {
                let row = self.stored_rows.next()?;
                if !matches!(&row, Ok((key, _)) if is_range_deleted(self.deleted_ranges, key)) {
                    return Some(row);
                }
            } else {
                if stored_key == pending_key {
                    self.stored_rows.next();
                }
                let (key, row) = self.pending_writes.next()?;
                if let Some(value) = &row.value {
                    return Some(Ok((key.clone(), value.clone())));
                }
            }
        }
    }
}

/// Always reads the state column family, ignoring the column family argument.
impl Read for Txn<'_> {
    fn get(&self, _: Column, key: &[u8]) -> Result<Option<Bytes>, storage::Error> {
        self.get(key)
    }

    fn scan(&self, _: Column, range: Range<Bytes>) -> Rows<'_> {
        Box::new(self.scan(range))
    }
}

fn is_range_deleted(deleted_ranges: &[Range<Bytes>], key: &[u8]) -> bool {
    deleted_ranges.iter().any(|range| range.contains(key))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_base::ids::{OutboxId, ReplicaId};
    use roost_proto::storage::OutboxHead;

    use super::super::row_cache::TABLE_BYTES_MAX;
    use super::*;
    use crate::storage::memory::MemoryStore;

    const STATE_PREFIX: StatePrefix = StatePrefix {
        replica: ReplicaId(1),
        generation: 0,
    };

    fn user(entries: u64) -> User {
        User {
            entries,
            ..User::default()
        }
    }

    fn entries(txn: &mut Txn<'_>, name: &str) -> Option<u64> {
        let user: Option<User> = txn
            .hot(&Key::User(STATE_PREFIX, UserRef::new(name)))
            .unwrap();
        user.map(|user| user.entries)
    }

    /// A transaction sees the rows cached by the previous one without reading the store, which
    /// stays empty in this test.
    #[test]
    fn row_cache_carries_over_to_next_batch() {
        let store = MemoryStore::new();
        let mut txn = Txn::new(&store, STATE_PREFIX);
        for (name, count) in [("ann", 1), ("bob", 2), ("eve", 3)] {
            txn.put_hot(&Key::User(STATE_PREFIX, UserRef::new(name)), user(count));
        }
        let (_, cache) = txn.finish();

        let mut txn = Txn::with_cache(&store, STATE_PREFIX, cache);
        assert_eq!(entries(&mut txn, "ann"), Some(1));
        txn.put_hot(&Key::User(STATE_PREFIX, UserRef::new("bob")), user(20));
        txn.delete_hot::<User>(&Key::User(STATE_PREFIX, UserRef::new("eve")));
        let (ops, cache) = txn.finish();
        assert_eq!(ops.len(), 2, "rows that were only read must not be written");

        let mut txn = Txn::with_cache(&store, STATE_PREFIX, cache);
        let entry_counts = ["ann", "bob", "eve"].map(|name| entries(&mut txn, name));
        assert_eq!(entry_counts, [Some(1), Some(20), None]);
    }

    /// The cached rows of one type stay within their limit and do not evict rows of other types.
    #[test]
    fn row_cache_is_bounded_per_type() {
        let store = MemoryStore::new();
        let mut cache = RowCache::default();
        let head = Key::OutboxHead(STATE_PREFIX, OutboxId(1));
        let mut peak_bytes = 0;
        for number in 0..20_000 {
            let mut txn = Txn::with_cache(&store, STATE_PREFIX, cache);
            if number == 0 {
                txn.put_hot(&head, OutboxHead::default());
            }
            txn.put_hot(
                &Key::User(STATE_PREFIX, UserRef::new(&format!("user{number}"))),
                user(1),
            );
            cache = txn.finish().1;
            peak_bytes = peak_bytes.max(cache.bytes());
        }
        assert!(
            (TABLE_BYTES_MAX / 2..=2 * TABLE_BYTES_MAX).contains(&peak_bytes),
            "{peak_bytes}"
        );
        let mut txn = Txn::with_cache(&store, STATE_PREFIX, cache);
        let head: Option<OutboxHead> = txn.hot(&head).unwrap();
        assert_eq!(head, Some(OutboxHead::default()));
    }
}
