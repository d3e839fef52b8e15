//! Tests that the erasure of an account leaves no trace in RocksDB's files.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::sync::Arc;

use roost_state::storage::Store as _;
use roost_state::testing::erasure::{contains_ann, fetch_remaining, remove_ann};
use roost_state::testing::harness::Shard;

use super::{Options, RocksStore};

/// Goal: deleted rows and their keys leave every file, too. Method: the same on RocksDB, where some rows reach table files
/// before they are deleted. RocksDB's list of files names keys until it is written again, so it is searched after a restart.
#[test]
fn no_file_contains_erased_user() {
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
            "the search finds something"
        );
        store.purge().unwrap();
        let mut remaining = files_containing_ann(dir.path());
        remaining.retain(|file| !file.starts_with("MANIFEST"));
        assert_eq!(remaining, [""; 0], "reclaimed after each {purge_interval}");
        drop((shard, store));
        drop(open());
        assert_eq!(files_containing_ann(dir.path()), [""; 0], "after a restart");
    }
}

/// The names of all files that contain Ann's number.
fn files_containing_ann(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files_containing_ann(&path));
            continue;
        }
        let content = match fs::read(&path) {
            // RocksDB deletes obsolete files in the background.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            content => content.unwrap(),
        };
        if contains_ann(&content) {
            found.push(path.file_name().unwrap().to_string_lossy().into_owned());
        }
    }
    found
}
