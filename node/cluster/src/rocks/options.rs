//! RocksDB configuration and its rationale.

use rocksdb::statistics::StatsLevel;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DBRecoveryMode, LogLevel,
};

use super::Column;

const MIB: usize = 1 << 20;

/// Resource limits of a node's store. The defaults keep an idle node small: the store uses at most
/// about 100 MiB.
#[derive(Clone, Debug)]
pub struct Options {
    /// Size of the cache for table file blocks, including indexes and filters.
    pub block_cache_bytes: usize,
    /// Total size of the memtables across all column families.
    pub write_buffer_bytes: usize,
    /// Maximum size of the write-ahead log. It is replayed twice at startup.
    pub wal_bytes_max: u64,
    /// Maximum number of open table files.
    pub open_files_max: i32,
    /// Target size of a table file in L1. It doubles with each level, so that a large store does
    /// not need too many files. Removing one deleted row rewrites at least this much.
    pub table_file_bytes: u64,
    /// Size of L1, the first fully sorted level. Each purge rewrites at least this much.
    pub first_level_bytes: u64,
    /// Maximum number of flush and compaction threads.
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

/// Block size. A point lookup reads one block.
const BLOCK_BYTES: usize = 8 * 1024;

/// Partition size for cached filters and indexes.
const METADATA_BLOCK_BYTES: usize = 4 * 1024;

/// Number of level-0 files in the log column family that triggers a compaction.
const LOG_COMPACTION_TRIGGER: i32 = 16;

/// Fraction of a write buffer used for its key filter: about ten bits per 100-byte row.
const MEMTABLE_FILTER_RATIO: f64 = 0.015;

/// Size of the smallest disk on which the store's buffers and files have their full size.
pub(super) const FULL_SIZE_DISK_BYTES: u64 = 16 << 30;

impl Options {
    /// Returns these options with a write-ahead log that fits a disk of this size. Unlike the
    /// [other sizes](Options::sizes_for_disk), it cannot change while the store is open.
    pub(super) fn with_wal_for_disk(&self, disk_bytes: u64) -> Self {
        let wal_bytes_max = (disk_bytes / 64).max(4 * MIB as u64);
        Self {
            wal_bytes_max: self.wal_bytes_max.min(wal_bytes_max),
            ..self.clone()
        }
    }

    /// Returns the RocksDB options that keep a compaction within about 4% of a disk of this size.
    /// The largest one merges four flushed buffers into the first level.
    pub(super) fn sizes_for_disk(&self, column: Column, disk_bytes: u64) -> [(&str, u64); 4] {
        /// RocksDB's default size of a compaction, in table files.
        const COMPACTION_FILES: u64 = 25;
        let unit = (disk_bytes / 128).max(2 * MIB as u64);
        let buffer = unit.min(self.buffer_bytes(column) as u64);
        let compaction = COMPACTION_FILES * self.table_file_bytes;
        [
            ("write_buffer_size", buffer),
            ("max_bytes_for_level_base", self.first_level_bytes.min(unit)),
            ("target_file_size_base", self.table_file_bytes.min(unit / 4)),
            ("max_compaction_bytes", compaction.min(2 * unit)),
        ]
    }

    /// Returns the size of one of a column family's write buffers.
    fn buffer_bytes(&self, column: Column) -> usize {
        match column {
            // The sync marker is overwritten hundreds of times per second. This buffer is large
            // enough that the marker alone does not cause flushes.
            Column::Node => 8 * MIB,
            Column::Log | Column::State => (self.write_buffer_bytes / 2).max(24 * MIB),
        }
    }

    pub(super) fn database(&self) -> rocksdb::Options {
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        // Replays the WAL up to the first corrupt record. The `rocks` module then checks that no
        // synced write is missing.
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        // Lets RocksDB detect a closed, synced WAL file that is missing or truncated.
        options.set_track_and_verify_wals_in_manifest(true);
        // Issues one write(2) per sync instead of one per batch. If the process is killed, only
        // unsynced writes are lost from the WAL buffer.
        options.set_manual_wal_flush(true);
        options.set_max_total_wal_size(self.wal_bytes_max);
        // WAL files are neither archived nor recycled once their rows are in table files, because
        // deleted message bodies must be removed from disk.
        options.set_wal_ttl_seconds(0);
        options.set_wal_size_limit_mb(0);
        options.set_recycle_log_file_num(0);
        options.set_db_write_buffer_size(self.write_buffer_bytes);
        options.set_max_open_files(self.open_files_max);
        options.set_max_background_jobs(self.background_jobs_max);
        // Lets a purge's compactions use several cores.
        options.set_max_subcompactions(self.background_jobs_max.unsigned_abs());
        // Spreads out writeback, so that a WAL sync does not wait for an entire table file.
        options.set_bytes_per_sync(MIB as u64);
        options.set_paranoid_checks(true);
        // Statistics slow down every read, so only a purge turns them on, to count what it writes.
        options.enable_statistics();
        options.set_statistics_level(StatsLevel::DisableAll);
        // Log only warnings and errors. At info level, RocksDB logs the keys of compacted ranges,
        // which contain phone numbers.
        options.set_log_level(LogLevel::Warn);
        // The MANIFEST records the first and last key of each table file, including deleted files.
        // A new MANIFEST is started at each startup and whenever it reaches this size.
        options.set_max_manifest_file_size(MIB);
        options.set_keep_log_file_num(3);
        options.set_max_log_file_size(MIB);
        options
    }

    pub(super) fn column_families(&self) -> Vec<ColumnFamilyDescriptor> {
        let cache = Cache::new_lru_cache(self.block_cache_bytes);
        [Column::Node, Column::Log, Column::State]
            .map(|column| {
                let mut options = column_options(&cache, self.buffer_bytes(column));
                options.set_target_file_size_base(self.table_file_bytes);
                options.set_target_file_size_multiplier(2);
                options.set_max_bytes_for_level_base(self.first_level_bytes);
                if column == Column::Log {
                    // Logs are purged from the front and rarely read. Compacting late means that
                    // most rows are already deleted by then.
                    options.set_level_zero_file_num_compaction_trigger(LOG_COMPACTION_TRIGGER);
                    options.set_level_zero_slowdown_writes_trigger(LOG_COMPACTION_TRIGGER * 2);
                    options.set_level_zero_stop_writes_trigger(LOG_COMPACTION_TRIGGER * 3);
                }
                ColumnFamilyDescriptor::new(column_name(column), options)
            })
            .into()
    }
}

/// Returns a column family's name in the database. These names must never change.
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
    // With ten bits per key, one in a hundred lookups of an unknown message id reads a block
    // needlessly.
    tables.set_bloom_filter(10.0, false);
    // Count indexes and filters against the cache limit. Otherwise a million queued entries would
    // use memory outside of it.
    tables.set_cache_index_and_filter_blocks(true);
    tables.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // Cache filters in small partitions, because the filter of an entire table file is larger than
    // a cache shard. In a store with a few hundred thousand entries and no partitions, every lookup
    // reread and verified the filter, and accepting messages became ten times slower.
    tables.set_partition_filters(true);
    tables.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    tables.set_metadata_block_size(METADATA_BLOCK_BYTES);
    tables.set_pin_top_level_index_and_filter(true);
    let mut options = options_with_insert_hints();
    options.set_block_based_table_factory(&tables);
    options.set_write_buffer_size(write_buffer_bytes);
    // Writes continue while several buffers are being flushed. `write_buffer_bytes` limits their
    // total size.
    options.set_max_write_buffer_number(4);
    // Most of the disk holds message bodies, which are encrypted and incompressible. Keys do
    // compress, and LZ4 is enough for them. With Zstandard on the bottommost level, compactions
    // used a sixth of the CPU under load, half of that for compression. L0 and L1 are uncompressed,
    // because they are small and often rewritten, and compression accounts for half the cost of
    // writing them.
    let none = DBCompressionType::None;
    let lz4 = DBCompressionType::Lz4;
    options.set_compression_per_level(&[none, none, lz4]);
    // Most lookups are for ids and pairs that do not exist. The memtable filter lets these lookups
    // avoid searching a skip list of long keys.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO);
    options
}

/// Returns options that enable memtable insert hints. Batches are sorted, so each row can be
/// inserted after the last row of its kind without searching the entire skip list.
fn options_with_insert_hints() -> rocksdb::Options {
    // The 13-byte prefix is the replica, generation and kind of a state row, or the replica, kind
    // and upper half of the index of a log row.
    const HINTS: &str = "memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.13";
    let options = rocksdb::Options::default().get_options_from_string(HINTS);
    options.expect("the option string should be valid")
}
