//! An in-memory disk that counts its work.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use roost_state::storage::keys::Key;
use roost_state::storage::memory::MemoryStore;
use roost_state::storage::{Batch, Column, Error, Op, PurgeStats, Read, Rows, Store, StoreUsage};

/// Wraps a node's disk. Each start of the node creates a new wrapper around the same disk.
pub(super) struct InstrumentedStore {
    pub(super) disk: MemoryStore,
    pub(super) counts: Arc<Mutex<StoreCounts>>,
}

/// Totals across all nodes.
#[derive(Default)]
pub(super) struct StoreCounts {
    pub(super) truncations: u64,
    /// Puts and deletes in the state column family, by kind of row.
    pub(super) state_writes: BTreeMap<&'static str, u64>,
    /// Size of the keys and values in all puts and deletes.
    pub(super) bytes: u64,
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
        let mut counts = self.counts.lock();
        for op in &batch.0 {
            counts.truncations += u64::from(self.is_truncation(op));
            let (column, key, value_bytes) = match op {
                Op::Put(column, key, value) => (*column, key, value.len()),
                Op::Delete(column, key) => (*column, key, 0),
                Op::DeleteRange(..) => continue,
            };
            counts.bytes += (key.len() + value_bytes) as u64;
            if column == Column::State {
                let name = roost_state::rows::table_of(key).map_or("raft state", |it| it.name());
                *counts.state_writes.entry(name).or_default() += 1;
            }
        }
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
