//! Tests that erasing an account leaves no trace in RocksDB's files.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::sync::Arc;

use roost_state::storage::Store as _;
use roost_state::testing::erasure_fixture::{contains_ann, fetch_remaining, remove_ann};
use roost_state::testing::shard_fixture::Shard;

use super::{Options, RocksStore};

/// Deleted rows and their keys are removed from every file, even if some reached table files before
/// they were deleted. RocksDB's MANIFEST contains keys until it is rewritten, so it is searched
/// only after a restart.
#[test]
fn erased_user_is_removed_from_all_files() {
    for purge_interval in 1..=3 {
        let dir = tempfile::tempdir().unwrap();
        let mut shard = Shard::empty();
        let open = || RocksStore::open(dir.path(), &Options::default()).unwrap();
        let store = Arc::new(open());
        shard.disk = Some(Arc::clone(&store) as _);
        let mut steps = 0;
        let mut purge = |_: &Shard| {
            steps += 1;
            if steps % purge_interval == 0 {
                store.purge().unwrap();
            }
        };
        remove_ann(&mut shard, &mut purge);
        fetch_remaining(&mut shard);
        assert_ne!(
            files_containing_ann(dir.path()),
            [""; 0],
            "the search should find the user before the purge"
        );
        store.purge().unwrap();
        let mut remaining_files = files_containing_ann(dir.path());
        remaining_files.retain(|file| !file.starts_with("MANIFEST"));
        assert_eq!(
            remaining_files, [""; 0],
            "the user remains in files when purging every {purge_interval} steps"
        );
        drop((shard, store));
        drop(open());
        assert_eq!(
            files_containing_ann(dir.path()),
            [""; 0],
            "the user remains in files after a restart"
        );
    }
}

/// Returns the names of all files that contain Ann's phone number.
fn files_containing_ann(dir: &Path) -> Vec<String> {
    let mut file_names = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            file_names.extend(files_containing_ann(&path));
            continue;
        }
        let content = match fs::read(&path) {
            // RocksDB deletes obsolete files in the background.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            content => content.unwrap(),
        };
        if contains_ann(&content) {
            file_names.push(path.file_name().unwrap().to_string_lossy().into_owned());
        }
    }
    file_names
}
