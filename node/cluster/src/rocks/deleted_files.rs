//! Detects files that were deleted while the store is open. The store keeps working, because its
//! files stay open, but its data is gone as soon as the process exits.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::purge::is_wal;
use super::{Engine, sync_marker};

/// Returns a file that is needed to reopen the store in `dir`, but is no longer there.
pub(super) fn find(engine: &Engine, dir: &Path) -> Option<PathBuf> {
    // RocksDB may replace a file during a search, but never reuses its name.
    let file = search(engine, dir)?;
    (search(engine, dir)? == file).then_some(file)
}

fn search(engine: &Engine, dir: &Path) -> Option<PathBuf> {
    let lock = dir.join("LOCK");
    // The directory may also have been replaced with a copy, or hidden by a mount.
    let identity = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
    if let (Ok(open), Ok(on_disk)) = (engine.lock.metadata(), lock.metadata())
        && identity(open) != identity(on_disk)
    {
        return Some(lock);
    }
    let db_dir = dir.join("db");
    let current = db_dir.join("CURRENT");
    let manifest = fs::read_to_string(&current).map(|name| db_dir.join(name.trim()));
    let tables = engine.db.live_files().unwrap_or_default().into_iter();
    let tables = tables.map(|table| db_dir.join(table.name.trim_start_matches('/')));
    let fixed_names = [dir.to_owned(), dir.join(sync_marker::FILE_NAME), current];
    let mut files = fixed_names.into_iter().chain(manifest).chain(tables);
    // Other errors mean that the disk is failing, which the next sync detects.
    let is_deleted =
        |file: &PathBuf| (file.metadata()).is_err_and(|error| error.kind() == ErrorKind::NotFound);
    files.find(is_deleted).or_else(|| {
        let has_wal = (fs::read_dir(&db_dir).ok()?.flatten()).any(|entry| is_wal(&entry.path()));
        (!has_wal).then(|| db_dir.join("*.log"))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_state::storage::Store as _;

    use super::super::tests::{compact_all, open};
    use super::*;

    /// Deleting any one kind of file is either detected, or does not prevent reopening the store.
    #[test]
    fn detects_every_deletion_that_loses_the_store() {
        let mut detected = Vec::new();
        for name in [
            "LOCK", "SYNCED", "CURRENT", "MANIFEST", "OPTIONS", ".sst", ".log", "LOG",
        ] {
            let dir = tempfile::tempdir().unwrap();
            let store = open(dir.path()).unwrap();
            compact_all(&store);
            store.sync().unwrap();
            assert_eq!(store.find_deleted_file(), None);
            for dir in [dir.path(), &dir.path().join("db")] {
                let files = fs::read_dir(dir).unwrap().map(Result::unwrap);
                for file in files.filter(|it| it.file_name().to_string_lossy().contains(name)) {
                    fs::remove_file(file.path()).unwrap();
                }
            }
            if store.find_deleted_file().is_some() {
                detected.push(name);
            } else {
                drop(store);
                assert!(open(dir.path()).is_ok(), "{name}");
            }
        }
        assert_eq!(detected, ["SYNCED", "CURRENT", "MANIFEST", ".sst", ".log"]);
    }
}
