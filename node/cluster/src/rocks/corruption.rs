//! Marks a store as damaged, and moves a damaged store aside.
//!
//! Damage that a compaction or a flush finds does not belong to a single replica, and RocksDB rejects all writes after
//! it. The next start might not notice the damage and would end the same way later. So the mark `DAMAGED` stays in the
//! store's directory, and the store rejects to open. A store that is set aside keeps all of its files, including the
//! mark.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use super::{Error, OpenError, crash_points, file_error, lock};

/// The text of this file is for the operator.
const MARKER_NAME: &str = "DAMAGED";

/// Writes the mark that makes the store reject to open from now on. Errors are only logged: without the mark the damage
/// is found again.
pub fn mark_corrupt(dir: &Path, reason: &str) {
    let written = File::create(dir.join(MARKER_NAME)).and_then(|mut file| {
        writeln!(file, "{reason}")?;
        file.sync_all()?;
        File::open(dir)?.sync_all()
    });
    if let Err(error) = written {
        tracing::error!(%error, "the mark of a damaged store could not be written");
    }
}

/// Rejects a store that is marked as damaged.
pub(super) fn check(dir: &Path) -> Result<(), OpenError> {
    let marker = dir.join(MARKER_NAME);
    match fs::read(&marker) {
        Ok(reason) => Err(OpenError::Store(Error::Corrupt {
            what: "store",
            detail: String::from_utf8_lossy(&reason).trim().to_owned(),
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(file_error("reading", &marker)(error)),
    }
}

/// Moves the whole store to `aside` by one durable rename. Nothing may exist at `aside`.
///
/// # Errors
/// [`OpenError::InUse`], or [`OpenError::File`].
pub fn set_aside(dir: &Path, aside: &Path) -> Result<(), OpenError> {
    // Held until the move is done: a store that another process has opened meanwhile is not moved.
    let _lock = lock(dir)?;
    fs::rename(dir, aside).map_err(file_error("setting aside", dir))?;
    crash_points::passed("the store is set aside");
    let parent = aside.parent().unwrap_or(Path::new("."));
    let synced = File::open(parent).and_then(|parent| parent.sync_all());
    synced.map_err(file_error("syncing", parent))?;
    crash_points::passed("that it is set aside is durable");
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::{Options, RocksStore};
    use super::*;

    #[test]
    fn corrupt_store_fails_to_open_until_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let (store, aside) = (dir.path().join("store"), dir.path().join("aside"));
        drop(RocksStore::open(&store, &Options::default()).unwrap());
        mark_corrupt(&store, "met by a compaction");
        for _ in 0..2 {
            let rejected = RocksStore::open(&store, &Options::default()).err().unwrap();
            assert!(
                rejected
                    .corruption()
                    .unwrap()
                    .contains("met by a compaction")
            );
        }
        set_aside(&store, &aside).unwrap();
        drop(RocksStore::open(&store, &Options::default()).unwrap());
        assert!(aside.join(MARKER_NAME).exists());
    }

    #[test]
    fn store_in_use_is_not_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let (path, aside) = (dir.path().join("store"), dir.path().join("aside"));
        let _store = RocksStore::open(&path, &Options::default()).unwrap();
        let rejected = set_aside(&path, &aside).err().unwrap();
        assert!(matches!(rejected, OpenError::InUse(_)), "{rejected}");
        assert!(!aside.exists());
    }
}
