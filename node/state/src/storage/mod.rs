//! A node's store: one ordered key-value store with three column families, shared by all of the
//! node's replicas.
//!
//! The interface is deliberately small (write a batch, sync, get, scan, snapshot) because it has
//! two implementations: `rocks` for real nodes, and `memory` for tests that run a whole cluster in
//! one thread. `memory` loses unsynced writes on a crash. A write is visible immediately but
//! durable only after [`Store::sync`]. A crash may lose the most recent batches, but a batch
//! survives only if all earlier batches also survive. Only the node's `syncer` calls `sync`.

pub mod keys;
pub mod memory;
pub mod value;
mod write_back;
mod write_set;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

pub use self::write_back::WriteBack;
pub use self::write_set::WriteSet;
pub(crate) use self::write_set::overlay;

/// A column family: a separate key space within the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Column {
    /// Node metadata: its identity, the cluster plan and its replicas.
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
    /// Removes all keys in a half-open range.
    DeleteRange(Column, Range<Bytes>),
}

/// Changes that are applied in order and become visible and durable atomically.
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

    /// Removes all keys in a half-open range.
    pub fn delete_range(&mut self, column: Column, range: Range<Bytes>) {
        self.0.push(Op::DeleteRange(column, range));
    }
}

/// A store error.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The disk or the storage engine failed. The process must exit, because there is no way to
    /// know which writes reached the disk.
    #[error(
        "store error while {action}: {message}; check the disk and its mount, then restart the node"
    )]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The engine's error message.
        message: String,
    },
    /// A value does not match its checksum. A corrupt row is never returned and never
    /// garbage-collected.
    #[error("corrupt {row_kind}: {detail}; see RoostCorruptionDetected in docs/operate/runbook.md")]
    Corrupt {
        /// The kind of row. Never includes the row's content.
        row_kind: &'static str,
        /// Description of the corruption.
        detail: String,
    },
    /// The row was written by a newer version of Roost.
    #[error(
        "{row_kind} has format version {version}, but this node supports only up to \
         {newest_supported}; run a newer roost version"
    )]
    UnknownFormat {
        /// The kind of row.
        row_kind: &'static str,
        /// The version found on disk.
        version: u32,
        /// The newest version that this build supports.
        newest_supported: u32,
    },
}

impl Error {
    /// Returns the error for a key that this version cannot have written.
    pub(crate) fn unknown_key() -> Self {
        Self::Corrupt {
            row_kind: "key",
            detail: "no known layout matches".to_owned(),
        }
    }
}

/// An iterator over rows in key order.
pub type Rows<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), Error>> + Send + 'a>;

/// Read access to the live store or a snapshot of it.
pub trait Read: Send + Sync {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// [`Error::Io`] if the read fails, or [`Error::Corrupt`] if the engine's own checksum does not
    /// match.
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Iterates over a half-open range in ascending order. Keys outside the range are not read.
    fn scan(&self, column: Column, range: Range<Bytes>) -> Rows<'_>;

    /// Estimates the disk space that a range takes, in bytes. The estimate may include deleted
    /// rows, and omit those in the write buffer.
    fn size(&self, column: Column, range: Range<Bytes>) -> u64 {
        let rows = self.scan(column, range).map_while(Result::ok);
        rows.map(|(key, value)| (key.len() + value.len()) as u64)
            .sum()
    }
}

/// Statistics of one [`Store::purge`] call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PurgeStats {
    /// Number of ranges whose deleted rows are no longer in any file.
    pub ranges: usize,
    /// Number of ranges that were deferred because a snapshot predates their deletion or is still
    /// reading the files that contain them.
    pub deferred: usize,
    /// Bytes that flushes and compactions wrote during the call.
    pub rewritten_bytes: u64,
}

/// Usage of the store's limited resources. All values are 0 for a store without limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreUsage {
    /// Bytes of table file blocks cached in memory.
    pub block_cache_bytes: u64,
    /// Bytes of memory used by writes that are not yet in a table file, across all column families.
    pub write_buffer_bytes: u64,
    /// Total size of the write-ahead log files.
    pub wal_bytes: u64,
    /// Number of ranges whose deleted rows may still be in files.
    pub deleted_ranges: usize,
}

/// The store of one node.
pub trait Store: Read + 'static {
    /// Writes a batch atomically. It is durable after the next [`Store::sync`].
    ///
    /// # Errors
    /// [`Error::Io`] if the write fails.
    fn write(&self, batch: Batch) -> Result<(), Error>;

    /// Blocks until every batch written before this call is durable.
    ///
    /// # Errors
    /// [`Error::Io`] if the sync fails. The process must then exit, because there is no way to know
    /// which writes reached the disk.
    fn sync(&self) -> Result<(), Error>;

    /// Returns a snapshot that later writes do not affect. It pins deleted rows on disk, so hold it
    /// only for a bounded time.
    fn snapshot(&self) -> Arc<dyn Read>;

    /// Like [`Store::snapshot`], but on disk, so that it does not delay purges. It keeps the
    /// store's current files until it is dropped or the store is opened again. Creating and
    /// dropping it both block.
    ///
    /// # Errors
    /// [`Error::Io`] if the disk or the engine fails. The store remains usable.
    fn checkpoint(&self) -> Result<Arc<dyn Read>, Error> {
        Ok(self.snapshot())
    }

    /// Purges deleted messages (deleted queue entries and deleted ranges of any kind of row) from
    /// every file, including the write-ahead log (contract C5). If a snapshot may still read them,
    /// the purge is deferred, and the next call continues it without adding newer deletions. Each
    /// affected file is rewritten about once, so run this on a separate thread.
    ///
    /// # Errors
    /// [`Error::Io`] if the disk or the engine fails.
    fn purge(&self) -> Result<PurgeStats, Error>;

    /// Frees the disk space of deleted generations and replicas that no snapshot reads, and sizes
    /// future files for the space that is left (contract C12). Much cheaper than [`Store::purge`],
    /// but it also blocks.
    ///
    /// # Errors
    /// [`Error::Io`] if the disk or the engine fails.
    fn reclaim(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Estimates the disk space that the next [`Store::purge`] frees, in bytes. This blocks.
    fn purgeable_bytes(&self) -> u64 {
        0
    }

    /// Returns a file that the store needs after a restart, but that something else has deleted.
    /// This blocks.
    fn find_deleted_file(&self) -> Option<std::path::PathBuf> {
        None
    }

    /// Returns the store's resource usage, for metrics. Reads file metadata, so it may block while
    /// the disk is stalled.
    ///
    /// # Errors
    /// [`Error::Io`] if the disk or the engine fails.
    fn usage(&self) -> Result<StoreUsage, Error>;
}
