//! Keeps the store's files within its disk (contract C12).
//!
//! A flush or a compaction writes its output before it deletes its input. On a small or nearly full
//! disk, the store therefore uses smaller buffers and files, so that this fits into the
//! [headroom](crate::space). And a deleted state is compacted at once, without the cost of a purge.
//! `DeleteFilesInRange` would be faster, but would lose rows if the range has been written again,
//! as it is when a split or a restore is retried.

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;

use super::options::FULL_SIZE_DISK_BYTES;
use super::purge::{compact, delete_unused_files};
use super::{Column, Engine, Error, Options, disk_space, engine_error};

/// Size below which a deleted state is left to the next purge.
const RECLAIMED_BYTES_MIN: u64 = 1 << 20;

/// Multiple of the free space for which the store's files are sized, if the disk is larger.
const FREE_SPACE_FACTOR: u64 = 16;

/// Adapts the sizes of one store, and frees its deleted states.
pub(super) struct Footprint {
    options: Options,
    /// The size of the disk that the store's files are sized for.
    disk_bytes: u64,
}

impl Footprint {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            options: options.clone(),
            disk_bytes: FULL_SIZE_DISK_BYTES,
        }
    }

    /// Sizes the store's future files for the disk as it is now.
    pub(super) fn fit(&mut self, engine: &Engine, dir: &Path) -> Result<(), Error> {
        let disk = disk_space(dir)?;
        // Rounded, because each change writes a file. A full disk has no room for that.
        let Some(log) = disk.available_bytes.checked_ilog2().filter(|it| *it >= 20) else {
            return Ok(());
        };
        let disk_bytes = FREE_SPACE_FACTOR.saturating_mul(1 << log);
        let disk_bytes = disk_bytes.min(disk.total_bytes).min(FULL_SIZE_DISK_BYTES);
        if disk_bytes == self.disk_bytes {
            return Ok(());
        }
        for column in [Column::Node, Column::Log, Column::State] {
            let sizes = self.options.sizes_for_disk(column, disk_bytes);
            let sizes = sizes.map(|(name, bytes)| (name, bytes.to_string()));
            let sizes = sizes.each_ref().map(|(name, bytes)| (*name, &**bytes));
            let result = engine.db.set_options_cf(engine.family(column), &sizes);
            result.map_err(|error| engine_error("resizing its files", error))?;
        }
        self.disk_bytes = disk_bytes;
        Ok(())
    }

    /// Compacts the deleted states that no snapshot reads. Takes `&mut self`, so that a caller also
    /// waits for the states that another caller has taken.
    pub(super) fn reclaim(&mut self, engine: &Engine) -> Result<(), Error> {
        let oldest_snapshot = engine.snapshots.oldest();
        for range in engine.deleted_ranges.take_states(oldest_snapshot) {
            if size(engine, Column::State, std::slice::from_ref(&range)) >= RECLAIMED_BYTES_MIN {
                compact(engine, Column::State, &range)?;
                delete_unused_files(engine)?;
            }
        }
        Ok(())
    }
}

/// Returns the approximate size of these ranges in the table files.
pub(super) fn size(engine: &Engine, column: Column, ranges: &[Range<Bytes>]) -> u64 {
    let ranges = ranges.iter().filter(|it| it.start < it.end);
    let ranges: Vec<_> = ranges
        .map(|it| rocksdb::Range::new(&it.start, &it.end))
        .collect();
    let sizes = (engine.db).get_approximate_sizes_cf(engine.family(column), &ranges);
    sizes.into_iter().sum()
}
