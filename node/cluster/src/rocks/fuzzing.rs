//! The fuzz target for the headers in RocksDB's write-ahead log.

use std::io;
use std::path::Path;

use super::wal_headers;

/// Scans the log files in `directory` as a starting node does, and undoes the changes of the scan.
///
/// # Errors
/// If a file cannot be read or written.
pub fn log_headers(directory: &Path) -> io::Result<()> {
    wal_headers::patch(directory)?.restore()
}
