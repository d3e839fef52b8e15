//! The store of a real node: one RocksDB with three column families and one write-ahead log (WAL) for all of them.
//!
//! The store's directory holds `db/` (RocksDB), `LOCK` (locked while the store is open), `SYNCED` (see [`sync_marker`]),
//! `SYNC_FAILED` after a failed sync, and `DAMAGED` after damage that does not belong to a single replica.
//!
//! **What recovery promises.** After a crash the store holds a prefix of all batches, and at least every batch that a
//! returned [`Store::sync`] covered. Otherwise the store rejects to open and changes nothing. RocksDB alone cannot do
//! that. By default it cuts the WAL at the first bad record and opens without an error, whether the crash tore the
//! record or the record was synced long ago and damaged since. Its other recovery modes decide by position: they take a
//! torn tail of several pages, which the kernel writes in any order, for damage. So every sync first writes its number
//! as a row, and after the sync `SYNCED` gets the same number. If the row has a lower number than the file, synced
//! writes are missing.
//!
//! **What recovery cannot detect.** `SYNCED` itself is synced only once a second. After a power loss, damage to writes
//! that were synced in the last second before it is taken for a torn tail. After a kill all such damage is detected.
//! Damage in table files is found when they are read, not at the start.

pub mod corruption;
pub mod crash_points;
mod deleted_ranges;
mod disk;
#[cfg(test)]
mod erasure_tests;
#[doc(hidden)]
pub mod fuzzing;
mod options;
mod purge;
mod snapshot;
mod sync_marker;
#[cfg(test)]
mod tests;
mod usage;
pub(crate) mod wal_headers;

use std::fs::{self, File, TryLockError};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{ColumnFamily, DB, ErrorKind, IteratorMode, ReadOptions, WriteBatch};
use roost_proto::storage::Number;
use roost_state::storage::keys::Key;
use roost_state::storage::{
    Batch, Column, Error, Op, PurgeStats, Read, Rows, Store, StoreUsage, keys, value,
};

use self::deleted_ranges::DeletedRanges;
pub use self::disk::{DiskSpace, disk_space};
pub use self::options::Options;
use self::snapshot::{LiveSnapshots, OwnedSnapshot};
use self::sync_marker::SyncMarker;

/// Why a data directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the directory.
    #[error(
        "{0} is in use by another process; stop that node, or give this one its own data directory"
    )]
    InUse(PathBuf),
    /// An earlier sync failed here, and the device still fails its test.
    #[error(
        "a write to {path} was lost before, and the device still fails its test ({detail}); free space on it or \
         replace it"
    )]
    DeviceFailed {
        /// The data directory.
        path: PathBuf,
        /// Why the test failed.
        detail: String,
    },
    /// The operating system rejected a file.
    #[error(
        "{action} {path} failed: {source}; check that the disk is mounted and writable for this user"
    )]
    File {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The store is damaged, or the engine failed.
    #[error(transparent)]
    Store(#[from] Error),
}

impl OpenError {
    /// The reason if the store is damaged, and `None` if it is unreachable, in use or of a newer version.
    #[must_use]
    pub fn corruption(&self) -> Option<String> {
        match self {
            Self::Store(error @ Error::Corrupt { .. }) => Some(error.to_string()),
            _ => None,
        }
    }
}

/// See the module. The directory is closed when the last handle and every frozen view are dropped.
pub struct RocksStore {
    engine: Arc<Engine>,
    sync: Mutex<SyncState>,
    dir: PathBuf,
}

/// The part that frozen views keep open too. Fields drop in order: the lock is released after the database is closed.
struct Engine {
    db: DB,
    views: LiveSnapshots,
    deleted: DeletedRanges,
    /// Files that could not be deleted yet because a frozen view was reading them.
    pinned_files: Mutex<Vec<PathBuf>>,
    _lock: File,
}

struct SyncState {
    marker: SyncMarker,
    /// The first error. After it the state of the device is unknown: a later success would say nothing about earlier
    /// writes.
    failed: Option<Error>,
}

impl RocksStore {
    /// Opens a data directory, or creates it. Everything that recovery has read is durable when this returns.
    ///
    /// # Errors
    /// See [`OpenError`]. A damaged directory is left as it is.
    pub fn open(dir: &Path, options: &Options) -> Result<Self, OpenError> {
        fs::create_dir_all(dir).map_err(file_error("making", dir))?;
        crash_points::passed("the directory is there");
        let lock = lock(dir)?;
        crash_points::passed("the store is locked");
        disk::check_after_failure(dir)?;
        corruption::check(dir)?;
        let db_dir = dir.join("db");
        let database_exists = db_dir.join("CURRENT").exists();
        let mut marker = SyncMarker::open(dir, database_exists)?;
        crash_points::passed("the sync mark is there");
        verify_database(&db_dir, options, marker.number())?;
        let db = DB::open_cf_descriptors(&options.database(), &db_dir, options.columns())
            .map_err(|error| engine_error("opening", error))?;
        marker.advance_to(last_sync(&db)?);
        let store = Self {
            engine: Arc::new(Engine {
                db,
                views: LiveSnapshots::default(),
                deleted: DeletedRanges::default(),
                pinned_files: Mutex::default(),
                _lock: lock,
            }),
            sync: Mutex::new(SyncState {
                marker,
                failed: None,
            }),
            dir: dir.to_owned(),
        };
        crash_points::passed("the database is there");
        store.sync()?;
        crash_points::passed("the first sync is done");
        let deletions = store.scan(Column::Node, keys::deleted_ranges());
        store.engine.deleted.load(deletions)?;
        Ok(store)
    }

    /// Records on disk, if possible, that the device lost a write or that the store is damaged.
    fn record_failure(&self, action: &'static str, error: rocksdb::Error) -> Error {
        let is_corrupt = error.kind() == ErrorKind::Corruption;
        let error = write_error(action, error);
        if is_corrupt {
            corruption::mark_corrupt(&self.dir, &error.to_string())
        } else {
            disk::record_failure(&self.dir, &error)
        }
        error
    }
}

impl Engine {
    fn family(&self, column: Column) -> &ColumnFamily {
        family(&self.db, column)
    }

    fn write(&self, batch: &Batch) -> Result<(), rocksdb::Error> {
        let columns = [Column::Node, Column::Log, Column::State].map(|column| self.family(column));
        let family = |column: &Column| columns[*column as usize];
        let bytes: usize = batch.0.iter().map(op_bytes).sum();
        let mut writes = WriteBatch::with_capacity_bytes(BATCH_HEADER_BYTES + bytes);
        for op in &batch.0 {
            match op {
                Op::Put(column, key, value) => writes.put_cf(family(column), key, value),
                // The row is set once and removed once. So a compaction drops both when it merges them, before the last
                // level.
                Op::Delete(column @ Column::State, key) if keys::is_write_once(key) => {
                    writes.single_delete_cf(family(column), key);
                }
                Op::Delete(column, key) => writes.delete_cf(family(column), key),
                Op::DeleteRange(column, range) => {
                    // RocksDB rejects a backward range, and with it the whole batch.
                    if range.start < range.end {
                        writes.delete_range_cf(family(column), &range.start, &range.end);
                    }
                }
            }
        }
        self.db.write(writes)
    }
}

const BATCH_HEADER_BYTES: usize = 12;

/// The most bytes that a change takes in RocksDB's batch: a kind, a column and two lengths are added.
fn op_bytes(op: &Op) -> usize {
    const OVERHEAD_BYTES: usize = 1 + 5 + 2 * 5;
    OVERHEAD_BYTES
        + match op {
            Op::Put(_, key, value) => key.len() + value.len(),
            Op::Delete(_, key) => key.len(),
            Op::DeleteRange(_, range) => range.start.len() + range.end.len(),
        }
}

impl Read for RocksStore {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let value = self.engine.db.get_cf(self.engine.family(column), key);
        Ok(value.map_err(read_error)?.map(Bytes::from))
    }

    fn get_many(&self, column: Column, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Error> {
        let family = self.engine.family(column);
        let values = self.engine.db.batched_multi_get_cf(family, keys, true);
        let values = values.into_iter().map(|value| {
            let value = value.map_err(read_error)?;
            Ok(value.map(|value| Bytes::copy_from_slice(&value)))
        });
        values.collect()
    }

    fn scan(&self, column: Column, range: Range<Bytes>) -> Rows<'_> {
        let Some(options) = range_options(&range, true) else {
            return Box::new(std::iter::empty());
        };
        let family = self.engine.family(column);
        rows(
            self.engine
                .db
                .iterator_cf_opt(family, options, IteratorMode::Start),
        )
    }
}

impl Store for RocksStore {
    fn write(&self, mut batch: Batch) -> Result<(), Error> {
        let Engine { deleted, views, .. } = &*self.engine;
        let _guard = deleted.record(&mut batch, views.next_number());
        let written = self.engine.write(&batch);
        written.map_err(|error| self.record_failure("writing", error))
    }

    fn sync(&self) -> Result<(), Error> {
        let mut sync = self.sync.lock();
        if let Some(error) = &sync.failed {
            return Err(error.clone());
        }
        let result = self.sync_once(&mut sync.marker);
        sync.failed = result.as_ref().err().cloned();
        result
    }

    fn snapshot(&self) -> Arc<dyn Read> {
        Arc::new(OwnedSnapshot::new(Arc::clone(&self.engine)))
    }

    fn purge(&self) -> Result<PurgeStats, Error> {
        purge::purge(&self.engine, &self.dir.join("db"))
    }

    fn usage(&self) -> Result<StoreUsage, Error> {
        usage::measure(&self.engine, &self.dir.join("db"))
    }
}

impl RocksStore {
    fn sync_once(&self, marker: &mut SyncMarker) -> Result<(), Error> {
        let number = marker.number() + 1;
        let key = Key::SyncMark.encode();
        let row = value::encode(&key, &Number { number });
        let family = self.engine.family(Column::Node);
        // After a background error RocksDB rejects all writes, so writing this row also detects such an error.
        self.engine
            .db
            .put_cf(family, &key, row)
            .and_then(|()| self.engine.db.flush_wal(true))
            .map_err(|error| self.record_failure("syncing", error))?;
        marker
            .record(number)
            .inspect_err(|error| disk::record_failure(&self.dir, error))
    }
}

fn lock(dir: &Path) -> Result<File, OpenError> {
    let path = dir.join("LOCK");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(file_error("opening", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(OpenError::InUse(dir.to_owned())),
        Err(TryLockError::Error(source)) => Err(file_error("locking", &path)(source)),
    }
}

/// Rejects a database that is damaged or lacks synced writes, and leaves it unchanged.
fn verify_database(db_dir: &Path, options: &Options, synced: u64) -> Result<(), OpenError> {
    if !db_dir.exists() {
        return match synced {
            0 => Ok(()),
            _ => Err(lost_writes_error("the database is gone".to_owned())),
        };
    }
    let disarmed = wal_headers::patch(db_dir).map_err(file_error("checking", db_dir))?;
    // Before the first sync nothing is promised, and a crash may leave an incomplete database.
    let result = match synced {
        0 => Ok(()),
        _ => check_synced_writes(db_dir, options, synced),
    };
    if result.is_err() {
        disarmed
            .restore()
            .map_err(file_error("restoring", db_dir))?;
    }
    result
}

/// Recovers into memory without changing the disk, and checks that all synced writes are there. A real opening would
/// cut the WAL and delete the evidence. This costs a second replay, bounded by [`Options::wal_bytes_max`].
fn check_synced_writes(db_dir: &Path, options: &Options, synced: u64) -> Result<(), OpenError> {
    if !db_dir.join("CURRENT").exists() {
        return Err(lost_writes_error("the database is gone".to_owned()));
    }
    let db =
        DB::open_cf_descriptors_read_only(&options.database(), db_dir, options.columns(), false)
            .map_err(|error| engine_error("opening", error))?;
    let found = last_sync(&db)?;
    if found < synced {
        return Err(lost_writes_error(format!(
            "recovery reaches sync {found}, and sync {synced} had succeeded"
        )));
    }
    Ok(())
}

/// The number of the last sync that the database holds.
fn last_sync(db: &DB) -> Result<u64, Error> {
    let key = Key::SyncMark.encode();
    let row = db.get_cf(family(db, Column::Node), &key);
    Ok(match row.map_err(read_error)? {
        Some(row) => value::decode::<Number>("sync mark", &key, row.into())?.number,
        None => 0,
    })
}

fn lost_writes_error(detail: String) -> OpenError {
    OpenError::Store(Error::Corrupt {
        what: "write-ahead log",
        detail,
    })
}

fn family(db: &DB, column: Column) -> &ColumnFamily {
    db.cf_handle(options::column_name(column))
        .expect("the database was opened with all of its columns")
}

/// Options for an iterator that stays within a range; `None` if the range is empty.
fn range_options(range: &Range<Bytes>, fill_cache: bool) -> Option<ReadOptions> {
    if range.start >= range.end {
        return None;
    }
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(&range.start[..]);
    options.set_iterate_upper_bound(&range.end[..]);
    options.fill_cache(fill_cache);
    Some(options)
}

type Row = Result<(Box<[u8]>, Box<[u8]>), rocksdb::Error>;

fn rows<'a>(iterator: impl Iterator<Item = Row> + Send + 'a) -> Rows<'a> {
    Box::new(iterator.map(|row| {
        row.map(|(key, value)| (key.into(), value.into()))
            .map_err(read_error)
    }))
}

fn read_error(error: rocksdb::Error) -> Error {
    engine_error("reading", error)
}

/// Damage that a write meets does not belong to a single replica: RocksDB rejects all further writes, and the node has
/// to end.
fn write_error(action: &'static str, error: rocksdb::Error) -> Error {
    let kind = match error.kind() {
        ErrorKind::Corruption => "a database file is damaged: ",
        _ => "",
    };
    Error::Io {
        action,
        message: format!("{kind}{}", error.into_string()),
    }
}

fn engine_error(action: &'static str, error: rocksdb::Error) -> Error {
    match error.kind() {
        ErrorKind::Corruption => Error::Corrupt {
            what: "database file",
            detail: error.into_string(),
        },
        _ => Error::Io {
            action,
            message: error.into_string(),
        },
    }
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> OpenError {
    let path = path.to_owned();
    move |source| OpenError::File {
        action,
        path,
        source,
    }
}
