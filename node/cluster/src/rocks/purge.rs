//! Purges deleted messages from every file. The cost depends on what was deleted.
//!
//! A deletion only hides a row. The row's bytes remain in the WAL until all column families have
//! flushed their rows from that WAL file, and in table files until a compaction has pushed the
//! tombstone down to them. Only [tracked ranges](super::deleted_ranges) are compacted, and RocksDB
//! first checks whether a file has any rows in the range. Entries are removed with `SingleDelete`,
//! so an entry that is written and deleted within one memtable leaves neither a row nor a
//! tombstone. A purge therefore rewrites only the table files that contain since-deleted messages,
//! and the adjacent files. Receipts and outbox rows are purged the same way, because they contain
//! user names.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use rocksdb::{BottommostLevelCompaction, CompactOptions, FlushOptions, properties};
use roost_state::storage::keys;
use roost_state::storage::keys::Key;

use super::deleted_ranges::PurgeRange;
use super::{Column, Engine, Error, PurgeStats, engine_error, write_error};

/// Maximum number of times that one purge flushes all column families. After that many flushes, the
/// old WAL files have been deleted or are about to be.
const FLUSHES_MAX: u32 = 3;
/// Maximum number of polls for the deletion of obsolete files, which RocksDB deletes in the
/// background.
const CHECKS_MAX: u32 = 500;
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of polls for the deletion of obsolete files while a snapshot is open. A reader
/// pins its files until it finishes.
const PINNED_CHECKS_MAX: u32 = 25;

pub(super) fn purge(engine: &Engine, db_dir: &Path) -> Result<PurgeStats, Error> {
    engine.pinned_files.lock().retain(|file| file.exists());
    if !engine.pinned_files.lock().is_empty() && engine.snapshots.has_any() {
        // A snapshot is still pinning files from an earlier purge. Rewriting the same rows again
        // would not remove those files.
        return Ok(PurgeStats {
            deferred: engine.deleted_ranges.ranges(),
            ..PurgeStats::default()
        });
    }
    let (purging, deferred_count) = engine.deleted_ranges.begin_purge(engine.snapshots.oldest());
    if purging.is_empty() {
        return Ok(PurgeStats {
            deferred: deferred_count,
            ..PurgeStats::default()
        });
    }
    let ranges: Vec<_> = purging.iter().map(PurgeRange::column_range).collect();
    match remove_from_files(engine, db_dir, &ranges) {
        Ok(RemovalResult {
            rewritten_bytes,
            is_pinned: true,
        }) => {
            let deferred_count = deferred_count + purging.len();
            engine.deleted_ranges.abort_purge(purging);
            Ok(PurgeStats {
                ranges: 0,
                deferred: deferred_count,
                rewritten_bytes,
            })
        }
        Ok(RemovalResult {
            rewritten_bytes, ..
        }) => {
            engine
                .deleted_ranges
                .finish_purge(&purging, |batch| engine.write(&batch))
                .map_err(|error| write_error("recording purged ranges", error))?;
            if purging.iter().any(PurgeRange::is_erased_user) {
                // The tracking rows contain the user's name too.
                remove_from_files(engine, db_dir, &[(Column::Node, keys::deleted_ranges())])?;
            }
            Ok(PurgeStats {
                ranges: purging.len(),
                deferred: deferred_count,
                rewritten_bytes,
            })
        }
        Err(error) => {
            engine.deleted_ranges.abort_purge(purging);
            Err(error)
        }
    }
}

struct RemovalResult {
    /// Total size of the table files that were written.
    rewritten_bytes: u64,
    /// Whether files with deleted rows remain because a snapshot is still reading them.
    is_pinned: bool,
}

fn remove_from_files(
    engine: &Engine,
    db_dir: &Path,
    ranges: &[(Column, Range<Bytes>)],
) -> Result<RemovalResult, Error> {
    let mut obsolete_files = flush_wal_to_tables(engine, db_dir)?;
    obsolete_files.append(&mut engine.pinned_files.lock());
    let errors_before = background_errors(engine)?;
    let tables_before = table_files(engine)?;
    for (column, range) in ranges {
        compact(engine, *column, range);
    }
    // The RocksDB binding does not report whether a compaction succeeded.
    if background_errors(engine)? > errors_before {
        return Err(Error::Io {
            action: "purging deleted rows",
            message: "a compaction failed; see RocksDB's log".to_owned(),
        });
    }
    let tables_after = table_files(engine)?;
    let deleted = tables_before
        .keys()
        .filter(|name| !tables_after.contains_key(*name));
    obsolete_files.extend(deleted.map(|name| db_dir.join(name.trim_start_matches('/'))));
    let deleted = wait_until_deleted(engine, obsolete_files)?;
    let new_tables = tables_after
        .iter()
        .filter(|(name, _)| !tables_before.contains_key(*name));
    Ok(RemovalResult {
        rewritten_bytes: new_tables.map(|(_, bytes)| bytes).sum(),
        is_pinned: !deleted,
    })
}

/// Flushes all rows from the WAL to table files, and returns the WAL files that are about to be
/// deleted.
///
/// RocksDB deletes a WAL file once no column family needs it. A column family with an empty
/// memtable releases the file only when another family starts a new WAL file, and only if the empty
/// family is not already being flushed for another reason. Otherwise the file would remain until
/// that family's next flush. One column family therefore always gets a new write and is flushed
/// last, and the sequence is repeated while any old file remains.
fn flush_wal_to_tables(engine: &Engine, db_dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut obsolete_files = wal_files(db_dir)?;
    for _ in 0..FLUSHES_MAX {
        flush(engine, Column::Log)?;
        flush(engine, Column::State)?;
        // Delete a row that never exists. This counts as a new write but leaves nothing behind.
        let unused_key = Key::DeletedRange(Column::Node, b"").encode();
        let result = engine.db.delete_cf(engine.family(Column::Node), unused_key);
        result.map_err(|error| write_error("flushing", error))?;
        flush(engine, Column::Node)?;
        obsolete_files.retain(|file| file.exists());
        if obsolete_files.is_empty() {
            break;
        }
        thread::sleep(CHECK_INTERVAL);
    }
    Ok(obsolete_files)
}

fn flush(engine: &Engine, column: Column) -> Result<(), Error> {
    let mut options = FlushOptions::default();
    options.set_wait(true);
    let result = engine.db.flush_cf_opt(engine.family(column), &options);
    result.map_err(|error| write_error("flushing", error))
}

fn compact(engine: &Engine, column: Column, range: &Range<Bytes>) {
    let mut options = CompactOptions::default();
    // Unless forced, RocksDB skips the bottommost level, which holds the old rows.
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    options.set_exclusive_manual_compaction(false);
    let (start, last) = (&range.start[..], last_before(&range.end));
    let family = engine.family(column);
    engine
        .db
        .compact_range_cf_opt(family, Some(start), Some(last), &options);
}

/// Returns the last possible key before `end`. RocksDB's compaction ranges are inclusive, and the
/// row at `end` may be live and in a file that does not need to be rewritten.
fn last_before(end: &[u8]) -> Vec<u8> {
    /// Sorts after any real key suffix, because no string or number in a key has this many
    /// consecutive 0xff bytes.
    const MAX_SUFFIX: [u8; 16] = [u8::MAX; 16];
    match end.split_last() {
        None => Vec::new(),
        Some((0, prefix)) => prefix.to_vec(),
        Some((last, prefix)) => [prefix, &[last - 1], &MAX_SUFFIX].concat(),
    }
}

fn background_errors(engine: &Engine) -> Result<u64, Error> {
    let errors = engine.db.property_int_value(properties::BACKGROUND_ERRORS);
    let errors = errors.map_err(|error| engine_error("counting background errors", error))?;
    Ok(errors.unwrap_or_default())
}

/// Returns the name and size in bytes of each table file.
fn table_files(engine: &Engine) -> Result<BTreeMap<String, u64>, Error> {
    let files = engine.db.live_files();
    let files = files.map_err(|error| engine_error("listing files", error))?;
    Ok(files
        .into_iter()
        .map(|file| (file.name, file.size as u64))
        .collect())
}

/// Returns the non-empty WAL files. An empty file may be the current one, which is not deleted.
pub(super) fn wal_files(db_dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let list = || -> std::io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(db_dir)? {
            let path = entry?.path();
            let is_wal = path.extension().is_some_and(|ext| ext == "log");
            // The file may be deleted between the listing and this call.
            if is_wal && path.metadata().is_ok_and(|metadata| metadata.len() > 0) {
                files.push(path);
            }
        }
        Ok(files)
    };
    list().map_err(|error| Error::Io {
        action: "listing files",
        message: error.to_string(),
    })
}

/// Waits until the files are deleted. Returns false if a snapshot is still reading some of them.
fn wait_until_deleted(engine: &Engine, mut files: Vec<PathBuf>) -> Result<bool, Error> {
    for attempt in 0..CHECKS_MAX {
        files.retain(|file| file.exists());
        if files.is_empty() {
            return Ok(true);
        }
        if attempt >= PINNED_CHECKS_MAX && engine.snapshots.has_any() {
            *engine.pinned_files.lock() = files;
            return Ok(false);
        }
        thread::sleep(CHECK_INTERVAL);
    }
    let names = files.iter().filter_map(|file| file.file_name());
    let names: Vec<_> = names.map(|name| name.to_string_lossy()).collect();
    let message = format!("obsolete files were not deleted: {}", names.join(", "));
    *engine.pinned_files.lock() = files;
    Err(Error::Io {
        action: "purging deleted rows",
        message,
    })
}

#[cfg(test)]
mod tests {
    use super::last_before;

    #[test]
    fn last_before_returns_greatest_key_below_end() {
        assert_eq!(last_before(b"a\0"), b"a");
        let last = last_before(&[1, 2, 5]);
        assert!(last < vec![1, 2, 5]);
        for before in [&[1, 2, 4][..], &[1, 2, 4, 250], &[1, 2, 4, 255, 255, 255]] {
            assert!(before < &last[..]);
        }
    }
}
