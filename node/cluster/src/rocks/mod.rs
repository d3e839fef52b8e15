//! The production store: one RocksDB instance with three column families that share a write-ahead
//! log (WAL).
//!
//! The store directory contains `db/` (RocksDB), `LOCK` (held while the store is open), `SYNCED`
//! (see [`sync_marker`]), `SYNC_FAILED` after a failed sync, `DAMAGED` after corruption that is not
//! confined to a single replica, and `checkpoints/` during a backup.
//!
//! **Recovery guarantees.** After a crash, the store holds all batches up to some point, in order,
//! including every batch covered by a completed [`Store::sync`]. If it cannot, it fails to open and
//! does not modify anything. RocksDB alone cannot guarantee this. By default it truncates the WAL
//! at the first bad record and opens without an error, whether the crash tore the record or the
//! record was synced long ago and has been corrupted since. Its other recovery modes classify a bad
//! record by its position in the WAL. The kernel writes pages in any order, so these modes mistake
//! a torn tail of several pages for corruption. Every sync therefore first writes its number as a
//! row, and afterward writes the same number to `SYNCED`. If the row's number is lower than the
//! file's, synced writes are missing.
//!
//! **Limits of detection.** `SYNCED` itself is synced only once per second. After a power loss,
//! corruption of writes synced during the last second is mistaken for a torn tail. After a process
//! kill, all corruption of synced writes is detected. Corruption in table files is detected when
//! they are read, not at startup.

mod checkpoint;
mod deleted_files;
mod deleted_ranges;
mod disk_health;
pub mod disk_step_hooks;
#[cfg(test)]
mod erasure_tests;
mod footprint;
#[cfg(any(test, feature = "test-util"))]
pub mod fuzzing;
mod options;
mod purge;
pub mod quarantine;
mod read_snapshot;
mod resource_usage;
mod sync_marker;
#[cfg(test)]
mod tests;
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

use self::checkpoint::Checkpoint;
use self::deleted_ranges::DeletedRanges;
pub use self::disk_health::{DiskSpace, disk_space};
use self::footprint::Footprint;
pub use self::options::Options;
use self::purge::Purger;
use self::read_snapshot::{LiveSnapshots, OwnedSnapshot};
use self::sync_marker::SyncMarker;

/// Error returned when a data directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process is using the directory.
    #[error(
        "{0} is in use by another process; stop that process, or give this node its own data \
         directory"
    )]
    InUse(PathBuf),
    /// An earlier sync failed, and the disk still fails the write check.
    #[error(
        "an earlier write to {path} was lost, and the disk still fails the write check \
         ({detail}); free up space on the disk or replace it"
    )]
    DeviceFailed {
        /// The data directory.
        path: PathBuf,
        /// The reason why the write check failed.
        detail: String,
    },
    /// A file operation failed.
    #[error(
        "{action} {path} failed: {source}; check that the disk is mounted and writable by this user"
    )]
    File {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The store is corrupt, or the engine failed.
    #[error(transparent)]
    Store(#[from] Error),
}

impl OpenError {
    /// Returns a description of the corruption if the store is corrupt. Returns `None` if the store
    /// is inaccessible, in use, or from a newer version.
    #[must_use]
    pub fn corruption(&self) -> Option<String> {
        match self {
            Self::Store(error @ Error::Corrupt { .. }) => Some(error.to_string()),
            _ => None,
        }
    }
}

/// The RocksDB store; see the module docs. The directory is closed once all handles and snapshots
/// are dropped.
pub struct RocksStore {
    engine: Arc<Engine>,
    sync: Mutex<SyncState>,
    purger: Mutex<Purger>,
    footprint: Mutex<Footprint>,
    dir: PathBuf,
}

/// The part of the store that snapshots also keep open. Fields drop in order, so the lock is
/// released after the database is closed.
struct Engine {
    db: DB,
    snapshots: LiveSnapshots,
    deleted_ranges: DeletedRanges,
    lock: File,
}

struct SyncState {
    marker: SyncMarker,
    /// The first sync error. After a sync error, the state of the device is unknown: a later
    /// successful sync would not prove that earlier writes are durable.
    first_error: Option<Error>,
}

impl RocksStore {
    /// Opens or creates a data directory. Everything that recovery has read is durable when this
    /// returns.
    ///
    /// # Errors
    /// See [`OpenError`]. A corrupt directory is left untouched.
    pub fn open(dir: &Path, options: &Options) -> Result<Self, OpenError> {
        fs::create_dir_all(dir).map_err(file_error("creating", dir))?;
        disk_step_hooks::reached("the directory is created");
        let lock = lock(dir)?;
        checkpoint::delete_all(dir).map_err(file_error("cleaning", dir))?;
        disk_step_hooks::reached("the store is locked");
        disk_health::check_after_failure(dir)?;
        quarantine::check(dir)?;
        let options = &options.with_wal_for_disk(disk_space(dir)?.total_bytes);
        let db_dir = dir.join("db");
        let database_exists = db_dir.join("CURRENT").exists();
        let mut marker = SyncMarker::open(dir, database_exists)?;
        disk_step_hooks::reached("the sync marker is opened");
        verify_database(&db_dir, options, marker.number())?;
        let database = options.database();
        let db = DB::open_cf_descriptors(&database, &db_dir, options.column_families())
            .map_err(|error| engine_error("opening", error))?;
        marker.advance_to(last_sync(&db)?);
        let store = Self {
            engine: Arc::new(Engine {
                db,
                snapshots: LiveSnapshots::default(),
                deleted_ranges: DeletedRanges::default(),
                lock,
            }),
            sync: Mutex::new(SyncState {
                marker,
                first_error: None,
            }),
            purger: Mutex::new(Purger::new(db_dir, database, options)),
            footprint: Mutex::new(Footprint::new(options)),
            dir: dir.to_owned(),
        };
        disk_step_hooks::reached("the database is opened");
        store.sync()?;
        disk_step_hooks::reached("the first sync is done");
        let deletions = store.scan(Column::Node, keys::deleted_ranges());
        store.engine.deleted_ranges.load(deletions)?;
        store.reclaim()?;
        Ok(store)
    }

    /// Records on disk, if possible, that the device lost a write or that the store is corrupt.
    fn record_failure(&self, action: &'static str, error: rocksdb::Error) -> Error {
        let is_corrupt = error.kind() == ErrorKind::Corruption;
        let error = write_error(action, error);
        if is_corrupt {
            quarantine::mark_corrupt(&self.dir, &error.to_string())
        } else {
            disk_health::record_failure(&self.dir, &error)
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
                // The row is written once and deleted once, so use `SingleDelete`. A compaction can
                // then drop both records as soon as it sees them together, without waiting until
                // they reach the bottommost level.
                Op::Delete(column @ Column::State, key)
                    if roost_state::rows::is_write_once(key) =>
                {
                    writes.single_delete_cf(family(column), key);
                }
                Op::Delete(column, key) => writes.delete_cf(family(column), key),
                Op::DeleteRange(column, range) => {
                    // Skip an inverted range, because RocksDB would reject the entire batch.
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

/// Returns the maximum size of an operation in a RocksDB batch, which adds a tag, a column id and
/// two lengths.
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

    fn size(&self, column: Column, range: Range<Bytes>) -> u64 {
        footprint::size(&self.engine, column, &[range])
    }
}

impl Store for RocksStore {
    fn write(&self, mut batch: Batch) -> Result<(), Error> {
        let Engine {
            deleted_ranges,
            snapshots,
            ..
        } = &*self.engine;
        let _guard = deleted_ranges.record(&mut batch, || snapshots.next_number());
        let result = self.engine.write(&batch);
        result.map_err(|error| self.record_failure("writing", error))
    }

    fn sync(&self) -> Result<(), Error> {
        let mut sync = self.sync.lock();
        if let Some(error) = &sync.first_error {
            return Err(error.clone());
        }
        let result = self.sync_once(&mut sync.marker);
        sync.first_error = result.as_ref().err().cloned();
        result
    }

    fn snapshot(&self) -> Arc<dyn Read> {
        Arc::new(OwnedSnapshot::new(Arc::clone(&self.engine)))
    }

    fn checkpoint(&self) -> Result<Arc<dyn Read>, Error> {
        Ok(Arc::new(Checkpoint::create(&self.engine.db, &self.dir)?))
    }

    fn purge(&self) -> Result<PurgeStats, Error> {
        self.purger.lock().purge(&self.engine)
    }

    fn reclaim(&self) -> Result<(), Error> {
        let mut footprint = self.footprint.lock();
        let fitted = footprint.fit(&self.engine, &self.dir);
        footprint.reclaim(&self.engine).and(fitted)
    }

    fn purgeable_bytes(&self) -> u64 {
        let ranges = |column| self.engine.deleted_ranges.of_column(column);
        let size = |column| footprint::size(&self.engine, column, &ranges(column));
        size(Column::Log) + size(Column::State)
    }

    fn find_deleted_file(&self) -> Option<PathBuf> {
        deleted_files::find(&self.engine, &self.dir)
    }

    fn usage(&self) -> Result<StoreUsage, Error> {
        resource_usage::measure(&self.engine, &self.dir.join("db"))
    }
}

impl RocksStore {
    fn sync_once(&self, marker: &mut SyncMarker) -> Result<(), Error> {
        let number = marker.number() + 1;
        let key = Key::SyncMark.encode();
        let row = value::encode(&key, &Number { number });
        let family = self.engine.family(Column::Node);
        // After a background error RocksDB rejects all writes, so writing this row also detects
        // such an error.
        self.engine
            .db
            .put_cf(family, &key, row)
            .and_then(|()| self.engine.db.flush_wal(true))
            .map_err(|error| self.record_failure("syncing", error))?;
        marker
            .record(number)
            .inspect_err(|error| disk_health::record_failure(&self.dir, error))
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

/// Fails if the database is corrupt or is missing synced writes, and leaves it unchanged in that
/// case.
fn verify_database(db_dir: &Path, options: &Options, expected_sync: u64) -> Result<(), OpenError> {
    if !db_dir.exists() {
        return match expected_sync {
            0 => Ok(()),
            _ => Err(lost_writes_error("the database is missing".to_owned())),
        };
    }
    let header_patch = wal_headers::patch(db_dir).map_err(file_error("checking", db_dir))?;
    // Nothing is guaranteed before the first sync, and a crash may leave an incomplete database.
    let result = match expected_sync {
        0 => Ok(()),
        _ => check_synced_writes(db_dir, options, expected_sync),
    };
    if result.is_err() {
        header_patch
            .restore()
            .map_err(file_error("restoring", db_dir))?;
    }
    result
}

/// Recovers into memory without modifying the disk, and checks that all synced writes are present.
/// A read-write open would truncate the WAL and destroy the evidence. This costs a second replay,
/// bounded by [`Options::wal_bytes_max`].
fn check_synced_writes(
    db_dir: &Path,
    options: &Options,
    expected_sync: u64,
) -> Result<(), OpenError> {
    if !db_dir.join("CURRENT").exists() {
        return Err(lost_writes_error("the database is missing".to_owned()));
    }
    let db = DB::open_cf_descriptors_read_only(
        &options.database(),
        db_dir,
        options.column_families(),
        false,
    )
    .map_err(|error| engine_error("opening", error))?;
    let recovered_sync = last_sync(&db)?;
    if recovered_sync < expected_sync {
        return Err(lost_writes_error(format!(
            "sync {expected_sync} had completed, but recovery only reached sync {recovered_sync}"
        )));
    }
    Ok(())
}

/// Returns the number of the last sync recorded in the database.
fn last_sync(db: &DB) -> Result<u64, Error> {
    let key = Key::SyncMark.encode();
    let row = db.get_cf(family(db, Column::Node), &key);
    Ok(match row.map_err(read_error)? {
        Some(row) => value::decode::<Number>("sync marker", &key, row.into())?.number,
        None => 0,
    })
}

fn lost_writes_error(detail: String) -> OpenError {
    OpenError::Store(Error::Corrupt {
        row_kind: "write-ahead log",
        detail,
    })
}

fn family(db: &DB, column: Column) -> &ColumnFamily {
    db.cf_handle(options::column_name(column))
        .expect("the database should be open with all of its column families")
}

/// Returns options for an iterator limited to `range`, or `None` if the range is empty.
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

/// Converts a RocksDB write error to an I/O error, even if it reports corruption. Corruption
/// detected during a write is not confined to a single replica: RocksDB rejects all further writes,
/// so the node must stop.
fn write_error(action: &'static str, error: rocksdb::Error) -> Error {
    let kind = match error.kind() {
        ErrorKind::Corruption => "a database file is corrupt: ",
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
            row_kind: "database file",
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
