//! Fuzz target for the record headers in RocksDB's write-ahead log.

use std::io;
use std::path::Path;

use super::wal_headers;

/// Scans the log files in `directory` as a node does at startup, then reverts the scan's changes.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub fn log_headers(directory: &Path) -> io::Result<()> {
    wal_headers::patch(directory)?.restore()
}
