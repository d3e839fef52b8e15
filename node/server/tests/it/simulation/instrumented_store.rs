//! An in-memory disk that counts log truncations.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use roost_state::storage::keys::Key;
use roost_state::storage::memory::MemoryStore;
use roost_state::storage::{Batch, Column, Error, Op, PurgeStats, Read, Rows, Store, StoreUsage};

/// Wraps a node's disk. Each start of the node creates a new wrapper around the same disk.
pub(super) struct InstrumentedStore {
    pub(super) disk: MemoryStore,
    /// Total number of truncations across all nodes.
    pub(super) truncations: Arc<AtomicU64>,
}

impl InstrumentedStore {
    /// Whether an operation removes entries from the end of a log. A purge removes them from the
    /// start.
    fn is_truncation(&self, op: &Op) -> bool {
        let Op::DeleteRange(Column::Log, range) = op else {
            return false;
        };
        let Ok(Key::LogEntry(_, u64::MAX)) = Key::decode(Column::Log, &range.end) else {
            return false;
        };
        self.disk.scan(Column::Log, range.clone()).next().is_some()
    }
}

impl Read for InstrumentedStore {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.disk.get(column, key)
    }

    fn scan(&self, column: Column, range: Range<Bytes>) -> Rows<'_> {
        self.disk.scan(column, range)
    }
}

impl Store for InstrumentedStore {
    fn write(&self, batch: Batch) -> Result<(), Error> {
        let truncations = batch.0.iter().filter(|op| self.is_truncation(op)).count();
        self.truncations
            .fetch_add(truncations as u64, Ordering::Relaxed);
        self.disk.write(batch)
    }

    fn sync(&self) -> Result<(), Error> {
        self.disk.sync()
    }

    fn snapshot(&self) -> Arc<dyn Read> {
        self.disk.snapshot()
    }

    fn purge(&self) -> Result<PurgeStats, Error> {
        self.disk.purge()
    }

    fn usage(&self) -> Result<StoreUsage, Error> {
        self.disk.usage()
    }
}
