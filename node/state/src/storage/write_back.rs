//! A write-back cache for one replica's state.
//!
//! Most rows live for less than a second: an entry until its ack, an outbox row until it is
//! forwarded, a receipt until the sender has it. Keeping recent changes in memory means that these
//! rows never reach the store, and that reading them back is a hash lookup.
//!
//! The state does not need to be durable, because the Raft log is. The cache is written as one
//! batch that includes the position in the log, and the log is purged only up to a snapshot. Every
//! operation except a read writes the cache first, so only a crash can reveal that it exists.

use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use roost_base::metrics;

use super::write_set::{WriteSet, overlay};
use super::{Batch, Column, Error, PurgeStats, Read, Rows, Store, StoreUsage};

/// A replica's handle on the node's store; see the module docs.
pub struct WriteBack {
    store: Arc<dyn Store>,
    /// Held while the cache is changed or written. Readers do not wait for it.
    writer: Mutex<()>,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// Never has deleted ranges.
    rows: WriteSet,
    flushes: u64,
}

impl WriteBack {
    /// Creates an empty cache in front of `store`.
    #[must_use]
    pub fn new(store: Arc<dyn Store>) -> Self {
        Self {
            store,
            writer: Mutex::default(),
            cache: Mutex::default(),
        }
    }

    /// Makes the writes visible atomically. They reach the store with the next
    /// [flush](WriteBack::flush), or at once if they delete a range.
    ///
    /// # Errors
    /// [`Error::Io`] if a write fails.
    pub fn write_later(&self, writes: WriteSet) -> Result<(), Error> {
        if writes.has_deleted_ranges() {
            return self.write(Batch(writes.into_ops()));
        }
        let _writer = self.writer.lock();
        let mut cache = self.cache.lock();
        let previous_bytes = cache.rows.bytes();
        cache.rows.extend(writes);
        record_growth(cache.rows.bytes() as f64 - previous_bytes as f64);
        Ok(())
    }

    /// Returns the approximate memory that the cached writes take, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.cache.lock().rows.bytes()
    }

    /// Writes the cache to the store, without a sync.
    ///
    /// # Errors
    /// [`Error::Io`] if the write fails. The rows then stay in the cache.
    pub fn flush(&self) -> Result<(), Error> {
        self.after_flush(|_| Ok(()))
    }

    fn after_flush<T>(
        &self,
        operation: impl FnOnce(&dyn Store) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let _writer = self.writer.lock();
        if self.bytes() > 0 {
            // Readers need the rows until the store has them.
            let rows = self.cache.lock().rows.clone();
            self.store.write(Batch(rows.into_ops()))?;
            let mut cache = self.cache.lock();
            let written = std::mem::take(&mut cache.rows);
            cache.flushes += 1;
            drop(cache);
            record_growth(-(written.bytes() as f64));
        }
        operation(&*self.store)
    }
}

impl Read for WriteBack {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let cached = (column == Column::State).then(|| self.cache.lock().rows.get(key));
        cached
            .flatten()
            .map_or_else(|| self.store.get(column, key), Ok)
    }

    fn scan(&self, column: Column, range: Range<Bytes>) -> Rows<'_> {
        if column != Column::State || range.is_empty() {
            return self.store.scan(column, range);
        }
        // Opening the iterator may read from the disk, so it happens outside the lock. It must be
        // repeated if rows have moved from the cache to the store in the meantime.
        let (stored, cached) = loop {
            let flushes = self.cache.lock().flushes;
            let stored = self.store.scan(column, range.clone());
            let mut cache = self.cache.lock();
            if cache.flushes == flushes {
                cache.rows.sort(&range);
                let cached = cache.rows.rows_in(range.start_bound(), &range.end);
                break (stored, Vec::from_iter(cached));
            }
        };
        if cached.is_empty() {
            return stored;
        }
        let first_cached = move |start: Bound<&Bytes>| {
            let rest = (start, Bound::<&Bytes>::Unbounded);
            let index =
                cached.partition_point(|row| !RangeBounds::<Bytes>::contains(&rest, &row.0));
            cached.get(index).cloned()
        };
        Box::new(overlay(stored, range.start, first_cached, |_| false))
    }

    fn size(&self, column: Column, range: Range<Bytes>) -> u64 {
        self.store.size(column, range)
    }
}

impl Store for WriteBack {
    fn write(&self, batch: Batch) -> Result<(), Error> {
        self.after_flush(|store| store.write(batch))
    }

    fn sync(&self) -> Result<(), Error> {
        self.flush()?;
        self.store.sync()
    }

    fn snapshot(&self) -> Arc<dyn Read> {
        let snapshot = self.after_flush(|store| Ok(store.snapshot()));
        snapshot.unwrap_or_else(|error| Arc::new(FailedSnapshot(error)))
    }

    fn checkpoint(&self) -> Result<Arc<dyn Read>, Error> {
        self.flush()?;
        self.store.checkpoint()
    }

    fn purge(&self) -> Result<PurgeStats, Error> {
        self.flush()?;
        self.store.purge()
    }

    fn reclaim(&self) -> Result<(), Error> {
        self.store.reclaim()
    }

    fn usage(&self) -> Result<StoreUsage, Error> {
        self.store.usage()
    }
}

impl Drop for WriteBack {
    fn drop(&mut self) {
        record_growth(-(self.bytes() as f64));
    }
}

fn record_growth(bytes: f64) {
    metrics::WRITE_BACK_BYTES.handle().increment(bytes);
}

/// A snapshot that could not be taken. Every read returns the reason.
struct FailedSnapshot(Error);

impl Read for FailedSnapshot {
    fn get(&self, _: Column, _: &[u8]) -> Result<Option<Bytes>, Error> {
        Err(self.0.clone())
    }

    fn scan(&self, _: Column, _: Range<Bytes>) -> Rows<'_> {
        Box::new(std::iter::once(Err(self.0.clone())))
    }
}
