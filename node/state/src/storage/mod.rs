//! The store of a node: one ordered key-value store for all of its replicas, with three columns.
//!
//! The interface is small on purpose (write a batch, sync, read, scan, freeze), because it has two implementations:
//! `rocks` for real nodes, and `memory` for tests that run a whole cluster in one thread. `memory` loses unsynced
//! writes on a crash. A write is visible at once, but durable only after [`Store::sync`]. After a crash the store holds
//! a prefix of all batches, in the order in which they were written. Only the node's `syncer` calls `sync`.

pub mod keys;
pub mod memory;
pub mod value;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

/// A separate key space within the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Column {
    /// Facts about the node: its identity, the cluster plan, its replicas.
    Node,
    /// Raft logs and votes of all replicas.
    Log,
    /// Applied state of all replicas.
    State,
}

/// One change in a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Sets a key.
    Put(Column, Bytes, Bytes),
    /// Removes a key, if it exists.
    Delete(Column, Bytes),
    /// Removes all keys of a half-open range.
    DeleteRange(Column, Range<Bytes>),
}

/// Changes that become visible together and durable together. They are applied in order.
#[derive(Clone, Debug, Default)]
pub struct Batch(pub Vec<Op>);

impl Batch {
    /// Sets a key.
    pub fn put(&mut self, column: Column, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.0.push(Op::Put(column, key.into(), value.into()));
    }

    /// Sets a row whose value is a protobuf message.
    pub fn put_row(&mut self, key: &keys::Key<'_>, row: &impl prost::Message) {
        let bytes = key.encode();
        let value = value::encode(&bytes, row);
        self.put(key.column(), bytes, value);
    }

    /// Removes a key, if it exists.
    pub fn delete(&mut self, column: Column, key: impl Into<Bytes>) {
        self.0.push(Op::Delete(column, key.into()));
    }

    /// Removes all keys of a half-open range.
    pub fn delete_range(&mut self, column: Column, range: Range<Bytes>) {
        self.0.push(Op::DeleteRange(column, range));
    }
}

/// Why a store operation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The device or the engine failed. The process must end, because it is unknown which writes are on disk.
    #[error(
        "the store failed at {action}: {message}; check the disk and its mount, then start the node again"
    )]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The engine's error message.
        message: String,
    },
    /// A value does not match its checksum. Such a row is never returned, and never removed as garbage.
    #[error("damaged {what}: {detail}; the replica stops and has to be renewed")]
    Corrupt {
        /// The kind of row, never its content.
        what: &'static str,
        /// What is wrong with the row.
        detail: String,
    },
    /// The row was written by a newer version of Roost.
    #[error(
        "{what} has format version {version}, and this node knows up to {known}; run a newer roost"
    )]
    UnknownFormat {
        /// Which kind of row.
        what: &'static str,
        /// The version found on disk.
        version: u32,
        /// The newest version that this build knows.
        known: u32,
    },
}

/// An iterator over rows in key order.
pub type Rows<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), Error>> + Send + 'a>;

/// Up to this many numbered rows are read one by one. For more rows one iterator costs less: it keeps its position in
/// each file.
pub const POINT_LOOKUPS_MAX: u64 = 16;

/// Rows of the state column whose keys differ only by a number, in the order of that number.
pub fn read_numbered<'a>(
    read: &'a dyn Read,
    numbers: Range<u64>,
    key: impl Fn(u64) -> Bytes + Send + 'a,
) -> Rows<'a> {
    if numbers.end.saturating_sub(numbers.start) > POINT_LOOKUPS_MAX {
        return read.scan(Column::State, key(numbers.start)..key(numbers.end));
    }
    Box::new(numbers.filter_map(move |number| {
        let key = key(number);
        let value = read.get(Column::State, &key).transpose()?;
        Some(value.map(|value| (key, value)))
    }))
}

/// Reading, from the live store or from a frozen view of it.
pub trait Read: Send + Sync {
    /// The value of a key.
    ///
    /// # Errors
    /// [`Error::Io`] and, where the engine's own checksums fail, [`Error::Corrupt`].
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// The values of many keys. The keys must ascend, so that an engine can look up all of them in one pass.
    ///
    /// # Errors
    /// As [`Read::get`], for any of them.
    fn get_many(&self, column: Column, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Error> {
        keys.iter().map(|key| self.get(column, key)).collect()
    }

    /// All rows of a half-open range, in ascending order. Keys outside of the range are not read.
    fn scan(&self, column: Column, range: Range<Bytes>) -> Rows<'_>;
}

/// What one [`Store::reclaim`] did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeStats {
    /// Ranges whose deleted rows are in no file any more.
    pub ranges: usize,
    /// Ranges that must wait: a frozen view is older than their deletion, or still reads the files that hold them.
    pub deferred: usize,
    /// Bytes of the new table files that remain after reclaiming.
    pub rewritten_bytes: u64,
}

/// How much of each bound of the store is used. All values are 0 for a store without bounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreUsage {
    /// Bytes of table file blocks cached in memory.
    pub block_cache_bytes: u64,
    /// Bytes of memory for writes that are not yet in a table file, over all columns.
    pub write_buffer_bytes: u64,
    /// Bytes of all files of the write-ahead log.
    pub wal_bytes: u64,
    /// Ranges whose deleted rows may be in files.
    pub deleted_ranges: usize,
}

/// The store of one node.
pub trait Store: Read + 'static {
    /// Makes a batch visible, completely or not at all. The batch is durable after the next [`Store::sync`].
    ///
    /// # Errors
    /// [`Error::Io`].
    fn write(&self, batch: Batch) -> Result<(), Error>;

    /// Makes every batch written before this call durable. Blocks.
    ///
    /// # Errors
    /// [`Error::Io`]: it is unknown which writes are on disk, and the process must end.
    fn sync(&self) -> Result<(), Error>;

    /// A view that later writes do not change. It keeps deleted rows on disk, so hold it only for a bounded time.
    fn snapshot(&self) -> Arc<dyn Read>;

    /// Removes deleted messages from every file, including the write-ahead log (contract C5): queue entries, and ranges
    /// of any rows. Rows that a frozen view may still read wait for the next call. The cost depends on the deleted
    /// rows, not on the size of the store. Blocks for a long time: call it from a separate thread.
    ///
    /// # Errors
    /// [`Error::Io`].
    fn purge(&self) -> Result<PurgeStats, Error>;

    /// How much of each bound is used, for metrics. Reads file metadata, and so may block as long as the disk hangs.
    ///
    /// # Errors
    /// [`Error::Io`].
    fn usage(&self) -> Result<StoreUsage, Error>;
}
