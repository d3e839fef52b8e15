//! Resource usage of the database, relative to its limits.
//!
//! Without a column family name, RocksDB reports on its default column family, which has its own
//! cache and memory and holds none of Roost's rows. Every query therefore specifies a column
//! family.

use std::path::Path;

use rocksdb::properties::{self, PropName};

use super::purge::wal_files;
use super::{Column, Engine, Error, StoreUsage, engine_error};

pub(super) fn measure(engine: &Engine, db_dir: &Path) -> Result<StoreUsage, Error> {
    let mut write_buffer_bytes = 0;
    for column in [Column::Node, Column::Log, Column::State] {
        write_buffer_bytes += property(engine, column, properties::CUR_SIZE_ALL_MEM_TABLES)?;
    }
    let mut wal_bytes = 0;
    for file in wal_files(db_dir)? {
        // The file may be deleted between the listing and this call.
        wal_bytes += file.metadata().map_or(0, |metadata| metadata.len());
    }
    Ok(StoreUsage {
        // All column families share one cache.
        block_cache_bytes: property(engine, Column::State, properties::BLOCK_CACHE_USAGE)?,
        write_buffer_bytes,
        wal_bytes,
        deleted_ranges: engine.deleted_ranges.ranges(),
    })
}

fn property(engine: &Engine, column: Column, name: &PropName) -> Result<u64, Error> {
    let family = engine.family(column);
    let value = engine.db.property_int_value_cf(family, name);
    let value = value.map_err(|error| engine_error("measuring", error))?;
    Ok(value.unwrap_or_default())
}
