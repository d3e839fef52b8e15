//! How RocksDB is set up, and why.

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DBRecoveryMode, LogLevel,
};

use super::Column;

const MIB: usize = 1 << 20;

/// The bounds of a node's store. The defaults keep an idle node small: the store takes about 100 MiB at most.
#[derive(Clone, Debug)]
pub struct Options {
    /// Blocks of table files kept in memory, their indexes and filters included.
    pub block_cache_bytes: usize,
    /// Writes kept in memory before they become table files, over all columns.
    pub write_buffer_bytes: usize,
    /// Maximum size of the write-ahead log. A start replays it twice.
    pub wal_bytes_max: u64,
    /// Table files kept open.
    pub open_files_max: i32,
    /// The size of a table file: the minimum that is rewritten to remove one deleted row.
    pub table_file_bytes: u64,
    /// The size of the first level that is sorted as a whole: the minimum that each reclaiming rewrites.
    pub first_level_bytes: u64,
    /// Threads that flush and compact.
    pub background_jobs_max: i32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            block_cache_bytes: 32 * MIB,
            write_buffer_bytes: 48 * MIB,
            wal_bytes_max: 128 * MIB as u64,
            open_files_max: 512,
            table_file_bytes: 8 * MIB as u64,
            first_level_bytes: 64 * MIB as u64,
            background_jobs_max: 2,
        }
    }
}

/// A look-up of a single row reads one block.
const BLOCK_BYTES: usize = 8 * 1024;

/// The size of the pieces in which filters and indexes are cached.
const METADATA_BLOCK_BYTES: usize = 4 * 1024;

/// Table files of the log column that wait to be merged.
const LOG_COMPACTION_TRIGGER: i32 = 16;

/// The share of a write buffer that the filter of its keys takes: about ten bits for a row of 100 bytes.
const MEMTABLE_FILTER_RATIO: f64 = 0.015;

impl Options {
    pub(super) fn database(&self) -> rocksdb::Options {
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        // Recovers a prefix of all batches, cut at the first bad record. `rocks` then checks that the prefix is long
        // enough.
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        // RocksDB itself notices a closed and synced WAL file that is missing or too short.
        options.set_track_and_verify_wals_in_manifest(true);
        // One write(2) per sync instead of one per batch. A kill loses only unsynced writes from this buffer.
        options.set_manual_wal_flush(true);
        options.set_max_total_wal_size(self.wal_bytes_max);
        // WAL files are neither kept nor reused after their rows are in table files: a deleted body must leave the
        // disk.
        options.set_wal_ttl_seconds(0);
        options.set_wal_size_limit_mb(0);
        options.set_recycle_log_file_num(0);
        options.set_db_write_buffer_size(self.write_buffer_bytes);
        options.set_max_open_files(self.open_files_max);
        options.set_max_background_jobs(self.background_jobs_max);
        // Spreads write-back, so that a sync of the WAL does not wait for a whole table file.
        options.set_bytes_per_sync(MIB as u64);
        options.set_paranoid_checks(true);
        // At info level RocksDB's own log shows keys of compacted ranges, and so phone numbers.
        options.set_log_level(LogLevel::Warn);
        // RocksDB's list of its files names the first and last key of each table file, also of those that are gone. A new
        // list begins at each start, and at this size.
        options.set_max_manifest_file_size(MIB);
        options.set_keep_log_file_num(3);
        options.set_max_log_file_size(MIB);
        options
    }

    pub(super) fn columns(&self) -> Vec<ColumnFamilyDescriptor> {
        let cache = Cache::new_lru_cache(self.block_cache_bytes);
        [
            // The sync mark is overwritten hundreds of times a second. This size avoids flushes for the mark alone.
            (Column::Node, 8 * MIB),
            (Column::Log, 24 * MIB),
            (Column::State, 24 * MIB),
        ]
        .map(|(column, write_buffer_bytes)| {
            let mut options = column_options(&cache, write_buffer_bytes);
            options.set_target_file_size_base(self.table_file_bytes);
            options.set_max_bytes_for_level_base(self.first_level_bytes);
            if column == Column::Log {
                // Logs are purged from the front and seldom read. With late compaction most of the rows are already
                // deleted.
                options.set_level_zero_file_num_compaction_trigger(LOG_COMPACTION_TRIGGER);
                options.set_level_zero_slowdown_writes_trigger(LOG_COMPACTION_TRIGGER * 2);
                options.set_level_zero_stop_writes_trigger(LOG_COMPACTION_TRIGGER * 3);
            }
            ColumnFamilyDescriptor::new(column_name(column), options)
        })
        .into()
    }
}

/// A column's name in the database. Frozen.
pub(super) fn column_name(column: Column) -> &'static str {
    match column {
        Column::Node => "node",
        Column::Log => "log",
        Column::State => "state",
    }
}

fn column_options(cache: &Cache, write_buffer_bytes: usize) -> rocksdb::Options {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(cache);
    tables.set_block_size(BLOCK_BYTES);
    // Ten bits per key: of a hundred look-ups of an unknown message id, one reads a block in vain.
    tables.set_bloom_filter(10.0, false);
    // Within the cache's bound. Otherwise a million queued entries would cost memory outside of it.
    tables.set_cache_index_and_filter_blocks(true);
    tables.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // Filters are cached in small pieces. The filter of a whole table file is larger than a segment of the cache. With
    // a few hundred thousand entries each look-up then read and checked the filter again, and accepting became ten
    // times slower.
    tables.set_partition_filters(true);
    tables.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    tables.set_metadata_block_size(METADATA_BLOCK_BYTES);
    tables.set_pin_top_level_index_and_filter(true);
    let mut options = with_insert_hints();
    options.set_block_based_table_factory(&tables);
    options.set_write_buffer_size(write_buffer_bytes);
    // Writes continue while several buffers are flushed. `write_buffer_bytes` bounds all of them together.
    options.set_max_write_buffer_number(4);
    // Most of the disk holds message bodies, which are encrypted and do not compress. Keys do, and LZ4 is enough for
    // them: with Zstandard on the last level compactions took a sixth of the processor under load, half of it for
    // compression. The first two levels are not compressed. They are small and rewritten often, and compression is half
    // the cost of writing them.
    let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
    options.set_compression_per_level(&[none, none, lz4]);
    // Most look-ups are for ids and pairs that do not exist. The filter saves them the search of a skip list of long
    // keys.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO);
    options
}

/// Batches are sorted. Each row is inserted after the last row of its kind, without a search of the whole skip list.
fn with_insert_hints() -> rocksdb::Options {
    // 13 bytes: replica, generation and kind of a state row, or replica, kind and the upper half of the index of a log
    // row.
    const HINTS: &str = "memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.13";
    let options = rocksdb::Options::default().get_options_from_string(HINTS);
    options.expect("RocksDB knows its own setting")
}
