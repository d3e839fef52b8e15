//! The view of the state that commands see while batches are applied: the stored rows, overlaid
//! with all pending writes.
//!
//! A command changes a row by borrowing it as a [`RowMut`], which writes it back when it is
//! dropped. A command that may still be rejected must therefore check first, or change a copy.

use std::any::Any;
use std::cell::RefCell;
use std::ops::{Bound, Deref, DerefMut, Range};

use bytes::Bytes;

use super::cache::{RowCache, Value};
use super::rules::{Caching, Row};
use super::view::{Scan, View};
use crate::storage::keys::{KeyBytes, STATE_PREFIX_BYTES, StatePrefix};
use crate::storage::{Column, Error, Op, Read, WriteSet, overlay, value};

const BORROWED: &str = "a borrowed row must be accessed through its `RowMut`";

/// A transaction that reads from the store and buffers writes to the state column family.
pub struct Txn<'a> {
    store: &'a dyn Read,
    prefix: StatePrefix,
    writes: RefCell<WriteSet>,
    cache: RefCell<RowCache>,
    /// Keys of the borrowed rows that are not cached.
    borrowed: RefCell<Vec<KeyBytes>>,
    /// The first written row that broke an invariant, as its type and the rule.
    broken_invariant: RefCell<Option<(&'static str, &'static str)>>,
}

/// A borrowed row. If it was accessed mutably, it is written when it is dropped. Until then, any
/// other access to the same key panics, because one of the two changes would be lost.
pub struct RowMut<'t, R: Row> {
    txn: &'t Txn<'t>,
    location: Location,
    /// `None` once the row is deleted.
    value: Option<Box<R::Value>>,
    existed: bool,
    is_dirty: bool,
}

enum Location {
    Cached(usize),
    /// The key, and the encoded value before the change.
    Stored(KeyBytes, Option<Bytes>),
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
            writes: RefCell::default(),
            cache: cache.into(),
            borrowed: RefCell::default(),
            broken_invariant: RefCell::default(),
        }
    }

    /// Returns the type of the first written row that broke an invariant, and the rule. A panic
    /// would stop all replicas, so only a debug build panics, in [`Txn::finish`].
    #[must_use]
    pub fn broken_invariant(&self) -> Option<(&'static str, &'static str)> {
        *self.broken_invariant.borrow()
    }

    /// Returns all writes: range deletes first, then individual rows in key order.
    #[must_use]
    pub fn into_ops(self) -> Vec<Op> {
        self.finish().0.into_ops()
    }

    /// Returns all writes, and the row cache for the next transaction. The cache is valid once the
    /// writes are stored.
    #[must_use]
    pub fn finish(self) -> (WriteSet, RowCache) {
        debug_assert_eq!(self.broken_invariant(), None, "broken invariant");
        self.flush();
        let mut cache = self.cache.into_inner();
        cache.shrink();
        (self.writes.into_inner(), cache)
    }

    /// Borrows a row, if it exists.
    ///
    /// # Errors
    /// Fails on a storage error or if the row is corrupt.
    pub fn modify<R: Row>(&self, row: R, key: R::Key<'_>) -> Result<Option<RowMut<'_, R>>, Error> {
        Ok(Some(self.borrow(row.key(self.prefix, key))?).filter(|row| row.existed))
    }

    /// Borrows a row. One that does not exist has the default value.
    ///
    /// # Errors
    /// Same as [`Txn::modify`].
    pub fn modify_or_default<R: Row>(
        &self,
        row: R,
        key: R::Key<'_>,
    ) -> Result<RowMut<'_, R>, Error> {
        let mut row = self.borrow(row.key(self.prefix, key))?;
        row.value.get_or_insert_default();
        Ok(row)
    }

    /// Sets a row. A write-once row must not exist yet.
    pub fn put<R: Row>(&self, row: R, key: R::Key<'_>, value: R::Value) {
        let is_new = R::RULES.caching == Caching::WriteOnce;
        self.write::<R>(&row.key(self.prefix, key), Some(value), is_new);
    }

    /// Sets a row that is known not to exist. If it is deleted again in this transaction, the store
    /// is not written at all.
    pub fn put_new<R: Row>(&self, row: R, key: R::Key<'_>, value: R::Value) {
        self.write::<R>(&row.key(self.prefix, key), Some(value), true);
    }

    /// Deletes a row, if it exists.
    pub fn delete<R: Row>(&self, row: R, key: R::Key<'_>) {
        self.write::<R>(&row.key(self.prefix, key), None, false);
    }

    /// Deletes all keys in a half-open range, which must be within one row type.
    pub fn delete_range(&self, range: Range<Bytes>) {
        if range.start < range.end {
            let is_kept = |key: &[u8]| key < range.start || key >= range.end;
            assert!(
                self.borrowed.borrow().iter().all(|it| is_kept(it)),
                "{BORROWED}"
            );
            let ordinal = range.start.get(STATE_PREFIX_BYTES).copied();
            self.cache.borrow_mut().forget(ordinal, &range);
            self.writes.borrow_mut().delete_range(range);
        }
    }

    /// Sets or deletes a key that belongs to no cached row type.
    pub fn write_raw(&self, key: Bytes, value: Option<Bytes>, is_new: bool) {
        self.writes.borrow_mut().write(key, value, is_new);
    }

    fn write<R: Row>(&self, key: &[u8], value: Option<R::Value>, is_new: bool) {
        value.iter().for_each(|value| self.check::<R>(value));
        if R::RULES.caching == Caching::Cached {
            let mut cache = self.cache.borrow_mut();
            let table = cache.table(R::ORDINAL);
            let index =
                (table.rows.get_index_of(key)).unwrap_or_else(|| table.insert(key, None, 0, false));
            assert!(!table.rows[index].is_borrowed, "{BORROWED}");
            table.rows[index].value = value.map(|value| Box::new(value) as _);
            table.mark_dirty(index);
        } else {
            self.assert_not_borrowed(key);
            let value = value.map(|value| value::encode(key, &value));
            self.write_raw(Bytes::copy_from_slice(key), value, is_new);
        }
    }

    fn check<R: Row>(&self, value: &R::Value) {
        if let Err(rule) = R::INVARIANTS(value) {
            (self.broken_invariant.borrow_mut()).get_or_insert((R::NAME, rule));
        }
    }

    fn assert_not_borrowed(&self, key: &[u8]) {
        let borrowed = self.borrowed.borrow();
        assert!(borrowed.iter().all(|it| **it != *key), "{BORROWED}");
    }

    /// Borrows a row, whose value is `None` if it does not exist.
    pub(super) fn borrow<R: Row>(&self, key: KeyBytes) -> Result<RowMut<'_, R>, Error> {
        let decode = |stored: &Option<Bytes>| {
            let decode = |it| value::decode::<R::Value>(R::NAME, &key, it).map(Box::new);
            stored.clone().map(decode).transpose()
        };
        let (location, value) = if R::RULES.caching == Caching::Cached {
            let mut cache = self.cache.borrow_mut();
            let table = cache.table(R::ORDINAL);
            let index = match table.rows.get_index_of(&key[..]) {
                Some(index) => index,
                None => {
                    let stored = self.get_raw(&key)?;
                    let value = decode(&stored)?.map(|value| value as Box<dyn Value>);
                    table.insert(
                        &key,
                        value,
                        stored.as_ref().map_or(0, Bytes::len),
                        stored.is_none(),
                    )
                }
            };
            let slot = &mut table.rows[index];
            assert!(
                !std::mem::replace(&mut slot.is_borrowed, true),
                "{BORROWED}"
            );
            let downcast = |value| <Box<dyn Any>>::downcast(value).expect("one type per table");
            (
                Location::Cached(index),
                slot.value.take().map(|it| downcast(it)),
            )
        } else {
            let stored = self.get_raw(&key)?;
            let value = decode(&stored)?;
            self.borrowed.borrow_mut().push(key.clone());
            (Location::Stored(key, stored), value)
        };
        Ok(RowMut {
            txn: self,
            location,
            existed: value.is_some(),
            value,
            is_dirty: false,
        })
    }

    /// Encodes the modified cached rows.
    fn flush(&self) {
        let mut writes = self.writes.borrow_mut();
        let mut cache = self.cache.borrow_mut();
        cache.flush(|key, value, is_new| writes.write(key.clone(), value, is_new));
    }
}

impl View for Txn<'_> {
    fn prefix(&self) -> StatePrefix {
        self.prefix
    }

    fn get<R: Row>(&self, row: R, key: R::Key<'_>) -> Result<Option<R::Value>, Error> {
        let key = row.key(self.prefix, key);
        if R::RULES.caching == Caching::Cached {
            return Ok(self.borrow::<R>(key)?.value.as_deref().cloned());
        }
        let value = self.get_raw(&key)?;
        value.map(|it| value::decode(R::NAME, &key, it)).transpose()
    }

    /// Does not see the changes to cached rows.
    fn get_raw(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.assert_not_borrowed(key);
        let pending = self.writes.borrow().get(key);
        pending.map_or_else(|| self.store.get(Column::State, key), Ok)
    }

    /// The transaction can be written to during the scan. The range must not have borrowed rows.
    fn scan_raw(&self, range: Range<Bytes>) -> Scan<'_, (Bytes, Bytes)> {
        if self
            .cache
            .borrow()
            .has_table(range.start.get(STATE_PREFIX_BYTES))
        {
            self.flush();
        }
        if range.is_empty() {
            return Box::new(std::iter::empty());
        }
        self.writes.borrow_mut().sort(&range);
        let stored = self.store.scan(Column::State, range.clone());
        let first_pending =
            move |start: Bound<&Bytes>| self.writes.borrow().rows_in(start, &range.end).next();
        let is_range_deleted = |key: &[u8]| self.writes.borrow().is_range_deleted(key);
        Box::new(overlay(
            stored,
            range.start,
            first_pending,
            is_range_deleted,
        ))
    }
}

impl<R: Row> RowMut<'_, R> {
    /// Whether the row existed when it was borrowed.
    #[must_use]
    pub fn existed(&self) -> bool {
        self.existed
    }

    /// Deletes the row.
    pub fn delete(mut self) {
        (self.value, self.is_dirty) = (None, true);
    }
}

impl<R: Row> Deref for RowMut<'_, R> {
    type Target = R::Value;

    fn deref(&self) -> &R::Value {
        self.value.as_ref().expect("a live guard has a value")
    }
}

impl<R: Row> DerefMut for RowMut<'_, R> {
    fn deref_mut(&mut self) -> &mut R::Value {
        self.is_dirty = true;
        self.value.as_mut().expect("a live guard has a value")
    }
}

/// A row that is left with the default value is deleted, or not created.
impl<R: Row> Drop for RowMut<'_, R> {
    fn drop(&mut self) {
        let txn = self.txn;
        let value = self.value.take().filter(|value| match self.is_dirty {
            true => **value != R::Value::default(),
            false => self.existed,
        });
        let has_changed = self.is_dirty && (self.existed || value.is_some());
        if let Some(value) = value.as_deref().filter(|_| has_changed) {
            txn.check::<R>(value);
        }
        match &self.location {
            Location::Cached(index) => {
                let mut cache = txn.cache.borrow_mut();
                let table = cache.table(R::ORDINAL);
                let slot = &mut table.rows[*index];
                (slot.value, slot.is_borrowed) = (value.map(|value| value as _), false);
                if has_changed {
                    table.mark_dirty(*index);
                }
            }
            Location::Stored(key, stored) => {
                txn.borrowed.borrow_mut().retain(|it| it != key);
                let value = has_changed.then(|| value.map(|value| value::encode(key, &*value)));
                if let Some(value) = value.filter(|value| value != stored) {
                    let key = Bytes::copy_from_slice(key);
                    let is_replaced = R::RULES.caching == Caching::WriteOnce && self.existed;
                    if is_replaced {
                        txn.write_raw(key.clone(), None, false);
                    }
                    txn.write_raw(key, value, is_replaced || !self.existed);
                }
            }
        }
    }
}
