//! Marks a store as corrupt, and moves a corrupt store aside.
//!
//! Corruption detected by a compaction or flush is not confined to a single replica, and RocksDB
//! rejects all writes afterward. After a restart, the node might not notice the corruption and
//! would later fail the same way. A `DAMAGED` marker is therefore left in the store directory,
//! which prevents the store from opening. A store that is moved aside retains all of its files,
//! including the marker.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use super::{Error, OpenError, disk_step_hooks, file_error, lock};

/// Name of the marker file, which contains the reason for the operator to read.
const MARKER_NAME: &str = "DAMAGED";

/// Writes the marker that prevents the store from opening. Errors are only logged, because without
/// the marker the corruption is simply detected again.
pub fn mark_corrupt(dir: &Path, reason: &str) {
    let result = File::create(dir.join(MARKER_NAME)).and_then(|mut file| {
        writeln!(file, "{reason}")?;
        file.sync_all()?;
        File::open(dir)?.sync_all()
    });
    if let Err(error) = result {
        tracing::error!(%error, "failed to write the store's corruption marker");
    }
}

/// Rejects a store that is marked as corrupt.
pub(super) fn check(dir: &Path) -> Result<(), OpenError> {
    let marker = dir.join(MARKER_NAME);
    match fs::read(&marker) {
        Ok(reason) => Err(OpenError::Store(Error::Corrupt {
            row_kind: "store",
            detail: String::from_utf8_lossy(&reason).trim().to_owned(),
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(file_error("reading", &marker)(error)),
    }
}

/// Moves the entire store to `destination` with one durable rename. `destination` must not exist.
///
/// # Errors
/// [`OpenError::InUse`] if the store is open, or [`OpenError::File`] if a file operation fails.
pub fn move_aside(dir: &Path, destination: &Path) -> Result<(), OpenError> {
    // Hold the lock until the move completes, to avoid moving a store that another process has
    // opened in the meantime.
    let _lock = lock(dir)?;
    fs::rename(dir, destination).map_err(file_error("moving aside", dir))?;
    disk_step_hooks::reached("the store is moved aside");
    let parent = destination.parent().unwrap_or(Path::new("."));
    let result = File::open(parent).and_then(|parent| parent.sync_all());
    result.map_err(file_error("syncing", parent))?;
    disk_step_hooks::reached("the store's move is durable");
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::{Options, RocksStore};
    use super::*;

    #[test]
    fn corrupt_store_fails_to_open_until_moved_aside() {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        let destination = dir.path().join("aside");
        drop(RocksStore::open(&store, &Options::default()).unwrap());
        mark_corrupt(&store, "detected by a compaction");
        for _ in 0..2 {
            let error = RocksStore::open(&store, &Options::default()).err().unwrap();
            assert!(
                error
                    .corruption()
                    .unwrap()
                    .contains("detected by a compaction")
            );
        }
        move_aside(&store, &destination).unwrap();
        drop(RocksStore::open(&store, &Options::default()).unwrap());
        assert!(destination.join(MARKER_NAME).exists());
    }

    #[test]
    fn store_in_use_is_not_moved_aside() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        let destination = dir.path().join("aside");
        let _store = RocksStore::open(&path, &Options::default()).unwrap();
        let error = move_aside(&path, &destination).err().unwrap();
        assert!(matches!(error, OpenError::InUse(_)), "{error}");
        assert!(!destination.exists());
    }
}
