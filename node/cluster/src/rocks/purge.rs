//! Purges deleted messages from every file, rewriting each affected file about once.
//!
//! A deletion only hides a row. The row's bytes remain in the WAL until all column families have
//! flushed their rows from that WAL file, and in table files until a compaction has pushed the
//! tombstone down to them. A purge therefore flushes, and then compacts the
//! [tracked ranges](super::deleted_ranges), with one compaction for all that are close together.
//! It skips rows that were written and deleted within one memtable, because they leave no trace.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::statistics::{StatsLevel, Ticker};
use rocksdb::{BottommostLevelCompaction, CompactOptions, FlushOptions, LiveFile, properties};
use roost_state::storage::keys::Key;

use super::deleted_ranges::{DeletedRange, RangeSet};
use super::options::column_name;
use super::{Column, Engine, Error, Options, PurgeStats, engine_error, range_options, write_error};

/// Maximum number of times that one purge flushes all column families. After that many flushes, the
/// old WAL files have been deleted or are about to be.
const FLUSHES_MAX: u32 = 3;
/// Maximum number of polls for the deletion of obsolete files, which RocksDB deletes in the
/// background once no reader uses them.
const CHECKS_MAX: u32 = 25;
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Size of the files between two ranges, as a multiple of L1, up to which the ranges are compacted
/// together. Under load, each compaction also rewrites L1 and files at the edges of its range.
const GAP_FIRST_LEVELS_MAX: u64 = 4;

/// Runs the purges of one store.
pub(super) struct Purger {
    db_dir: PathBuf,
    /// The options that the database was opened with, which hold its statistics.
    database: rocksdb::Options,
    gap_bytes_max: u64,
    /// The ranges of the unfinished purge. Later deletions cannot delay it.
    ranges: RangeSet,
    /// The files that must disappear, once `ranges` have been compacted.
    obsolete_files: Option<Vec<PathBuf>>,
}

impl Purger {
    pub(super) fn new(db_dir: PathBuf, database: rocksdb::Options, options: &Options) -> Self {
        Self {
            db_dir,
            database,
            gap_bytes_max: GAP_FIRST_LEVELS_MAX * options.first_level_bytes,
            ranges: RangeSet::default(),
            obsolete_files: None,
        }
    }

    /// Continues the unfinished purge, or starts a new one.
    pub(super) fn purge(&mut self, engine: &Engine) -> Result<PurgeStats, Error> {
        if self.ranges.len() == 0 {
            self.ranges = engine.deleted_ranges.begin_purge();
        }
        let mut stats = PurgeStats {
            deferred: self.ranges.len(),
            ..PurgeStats::default()
        };
        if stats.deferred == 0 || engine.snapshots.oldest() < self.ranges.next_snapshot {
            return Ok(stats);
        }
        let bytes_before = self.written_bytes();
        self.database
            .set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
        let is_finished = self.remove_from_files(engine);
        self.database.set_statistics_level(StatsLevel::DisableAll);
        stats.rewritten_bytes = self.written_bytes() - bytes_before;
        if is_finished? {
            engine
                .deleted_ranges
                .finish_purge(&self.ranges, |batch| engine.write(&batch))
                .map_err(|error| write_error("recording purged ranges", error))?;
            (self.ranges, self.obsolete_files) = (RangeSet::default(), None);
            (stats.ranges, stats.deferred) = (stats.deferred, 0);
        }
        Ok(stats)
    }

    fn written_bytes(&self) -> u64 {
        let count = |ticker| self.database.get_ticker_count(ticker);
        count(Ticker::FlushWriteBytes) + count(Ticker::CompactWriteBytes)
    }

    /// Returns false if an obsolete file remains, usually because a snapshot is reading it.
    fn remove_from_files(&mut self, engine: &Engine) -> Result<bool, Error> {
        let files = match self.obsolete_files.take() {
            Some(files) => {
                if files.iter().any(|file| is_wal(file)) {
                    flush_wal_to_tables(engine, &self.db_dir)?;
                }
                files
            }
            None => self.rewrite_files(engine)?,
        };
        let files = self.obsolete_files.insert(files);
        for _ in 0..CHECKS_MAX {
            delete_unused_files(engine)?;
            files.retain(|file| file.exists());
            if files.is_empty() {
                break;
            }
            thread::sleep(CHECK_INTERVAL);
        }
        Ok(files.is_empty())
    }

    /// Flushes and compacts, and returns the files that have become obsolete.
    fn rewrite_files(&self, engine: &Engine) -> Result<Vec<PathBuf>, Error> {
        let mut obsolete_files = flush_wal_to_tables(engine, &self.db_dir)?;
        // The logs go first, because their retention has already used up part of the deadline.
        for column in [Column::Log, Column::State] {
            let tables = table_files(engine, column)?;
            for range in self.plan_compactions(engine, column, &tables) {
                compact(engine, column, &range)?;
            }
            let path = |table: &LiveFile| self.db_dir.join(table.name.trim_start_matches('/'));
            let live: BTreeSet<_> = table_files(engine, column)?.iter().map(path).collect();
            obsolete_files.extend(tables.iter().map(path).filter(|it| !live.contains(it)));
        }
        Ok(obsolete_files)
    }

    /// Returns the key ranges to compact. `tables` must be ordered by their first key.
    fn plan_compactions(
        &self,
        engine: &Engine,
        column: Column,
        tables: &[LiveFile],
    ) -> Vec<Range<Bytes>> {
        let mut plan: Vec<Range<Bytes>> = Vec::new();
        let ranges = self.ranges.of_column(column).into_iter();
        for DeletedRange { keys, .. } in ranges.filter(|it| may_be_in_files(engine, it)) {
            match plan.last_mut() {
                Some(last)
                    if bytes_between(tables, &last.end, &keys.start) <= self.gap_bytes_max =>
                {
                    last.end = keys.end.max(last.end.clone());
                }
                _ => plan.push(keys),
            }
        }
        plan
    }
}

/// Makes RocksDB delete its obsolete files now. If a point read is the last to release a file,
/// RocksDB would otherwise keep it until the next flush or compaction.
pub(super) fn delete_unused_files(engine: &Engine) -> Result<(), Error> {
    let result = engine.db.disable_file_deletions();
    let result = result.and_then(|()| engine.db.enable_file_deletions());
    result.map_err(|error| engine_error("deleting obsolete files", error))
}

/// Returns false only if the store has no record at all in the range, live or deleted.
fn may_be_in_files(engine: &Engine, range: &DeletedRange) -> bool {
    let options = range_options(&range.keys, false);
    let Some(mut options) = options.filter(|_| range.is_single_delete) else {
        return true;
    };
    #[expect(
        deprecated,
        reason = "a later range deletion must not hide the records"
    )]
    options.set_ignore_range_deletions(true);
    let mut rows = engine
        .db
        .raw_iterator_cf_opt(engine.family(Column::State), options);
    let mut counters = PerfContext::default();
    set_perf_stats(PerfStatsLevel::EnableCount);
    counters.reset();
    rows.seek_to_first();
    let tombstones = counters.metric(PerfMetric::InternalDeleteSkippedCount);
    set_perf_stats(PerfStatsLevel::Disable);
    // After an error, the compaction reads the same file and reports it.
    tombstones > 0 || rows.valid() || rows.status().is_err()
}

/// Returns the size of the tables that lie entirely between two keys.
fn bytes_between(tables: &[LiveFile], start: &[u8], end: &[u8]) -> u64 {
    let is_before = |key: &Option<Vec<u8>>, bound| key.as_deref() < Some(bound);
    let first = tables.partition_point(|table| is_before(&table.start_key, start));
    tables[first..]
        .iter()
        .take_while(|table| is_before(&table.start_key, end))
        .filter(|table| is_before(&table.end_key, end))
        .map(|table| table.size as u64)
        .sum()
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

pub(super) fn compact(engine: &Engine, column: Column, range: &Range<Bytes>) -> Result<(), Error> {
    let errors_before = background_errors(engine)?;
    let mut options = CompactOptions::default();
    // Unless forced, RocksDB skips the bottommost level, which holds the old rows.
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    options.set_exclusive_manual_compaction(false);
    let start = &range.start[..];
    let last = last_before(&range.end);
    let family = engine.family(column);
    engine
        .db
        .compact_range_cf_opt(family, Some(start), Some(last), &options);
    // The RocksDB binding does not report whether a compaction succeeded.
    if background_errors(engine)? > errors_before {
        return Err(Error::Io {
            action: "purging deleted rows",
            message: "a compaction failed; see RocksDB's log".to_owned(),
        });
    }
    Ok(())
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

/// Returns the table files of a column family, ordered by their first key.
fn table_files(engine: &Engine, column: Column) -> Result<Vec<LiveFile>, Error> {
    let files = engine.db.live_files();
    let mut files = files.map_err(|error| engine_error("listing files", error))?;
    files.retain(|file| file.column_family_name == column_name(column));
    files.sort_by(|a, b| a.start_key.cmp(&b.start_key));
    Ok(files)
}

pub(super) fn is_wal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

/// Returns the non-empty WAL files. An empty file may be the current one, which is not deleted.
pub(super) fn wal_files(db_dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let list = || -> std::io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(db_dir)? {
            let path = entry?.path();
            // The file may be deleted between the listing and this call.
            if is_wal(&path) && path.metadata().is_ok_and(|metadata| metadata.len() > 0) {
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
