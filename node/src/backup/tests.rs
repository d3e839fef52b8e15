//! Backups at a place in memory. Real clusters are copied and restored in `chaos-tests/tests/process/backups.rs`.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use object_store::memory::InMemory;
use roost_proto::storage::{Contents, ListedFile};

use super::place::{BACKUPS, FILES, backup_name, file_object, shard_object};
use super::*;
use crate::config::Token;

fn place() -> Place {
    let key = Key::parse(Token::draw().reveal()).unwrap();
    Place::new(Arc::new(InMemory::new()), key)
}

async fn put(place: &Place, object: &str) -> u64 {
    let frames = stream::iter([Ok(Bytes::from_static(b"bytes"))]);
    place.write(object, frames).await.unwrap()
}

/// Writes the parts of a backup of one shard with these files, and its list of contents if it `is_complete`.
async fn backup(place: &Place, time_ms: u64, files: &[&str], is_complete: bool) -> String {
    let name = backup_name(time_ms);
    let mut contents = Contents {
        time_ms,
        shard_bytes: vec![put(place, &shard_object(&name, 0)).await],
        ..Contents::default()
    };
    for id in files {
        let mut file = ListedFile {
            id: format!("{id:0>32}"),
            ..ListedFile::default()
        };
        file.size = put(place, &file_object(&file)).await;
        contents.files.push(file);
    }
    if is_complete {
        place.write_contents(&name, &contents).await.unwrap();
    }
    name
}

async fn files(place: &Place) -> Vec<String> {
    let files = place.list(FILES).await.unwrap().into_iter();
    files
        .map(|file| file.replace("files/", "").replace(['0', '/'], ""))
        .collect()
}

#[tokio::test]
async fn old_backups_go_with_the_files_that_only_they_need() {
    let place = place();
    let oldest = backup(&place, 1, &["a", "b"], true).await;
    let kept = backup(&place, 2, &["b"], true).await;
    backup(&place, 3, &["c"], false).await;
    let earlier = place.backups().await.unwrap();
    let newest = backup(&place, 4, &["d"], true).await;
    assert_eq!(prune(&place, &newest, &earlier, 2).await.unwrap(), [oldest]);
    assert_eq!(
        place.backups().await.unwrap(),
        [kept.clone(), newest.clone()]
    );
    assert_eq!(place.list(BACKUPS).await.unwrap().len(), 4);
    assert_eq!(files(&place).await, ["b", "d"]);
    for name in [kept, newest] {
        let flaws = Backup::open(&place, Some(name))
            .await
            .unwrap()
            .verify()
            .await;
        assert!(
            flaws.states.is_empty() && flaws.files.is_empty(),
            "{flaws:?}"
        );
    }
}

#[tokio::test]
async fn a_backup_that_is_still_written_keeps_its_parts() {
    let place = place();
    let newest = backup(&place, 1, &[], true).await;
    backup(&place, 2, &["a"], false).await;
    assert!(prune(&place, &newest, &[], 1).await.unwrap().is_empty());
    assert_eq!(place.list(BACKUPS).await.unwrap().len(), 3);
    assert_eq!(files(&place).await, ["a"]);
}

/// Goal: a backup with a wrong clock does not push out the good ones for ever.
#[tokio::test]
async fn the_backup_that_was_just_written_always_stays() {
    let place = place();
    let future = backup(&place, 9_000, &[], true).await;
    let (earlier, newest) = ([future], backup(&place, 1, &[], true).await);
    assert_eq!(prune(&place, &newest, &earlier, 1).await.unwrap(), earlier);
    assert_eq!(place.backups().await.unwrap(), [newest]);
}

#[tokio::test]
async fn two_commands_at_a_time_leave_each_others_backups() {
    let place = place();
    let both = [
        backup(&place, 1, &["a"], true).await,
        backup(&place, 2, &["b"], true).await,
    ];
    for name in &both {
        prune(&place, name, &[], 1).await.unwrap();
    }
    assert_eq!(place.backups().await.unwrap(), both);
    assert_eq!(files(&place).await, ["a", "b"]);
}

#[tokio::test]
async fn in_a_shared_directory_only_abandoned_parts_of_backups_are_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let key = Key::parse(Token::draw().reveal()).unwrap();
    let place = Place::open(directory.path().to_str().unwrap(), key, false).unwrap();
    let own = format!("files/0/{:0>32}", "a");
    let (abandoned, written) = (format!("{own}#1"), format!("{own}#2"));
    let names = [
        "files/photos/a.jpg",
        "files/0/b#1",
        "backups/1960-db.sql",
        "backups/1960/contents",
        &abandoned,
        &written,
    ];
    for name in names {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let file = std::fs::File::create(path).unwrap();
        if name != written {
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        }
    }
    let earlier = place.backups().await.unwrap();
    let newest = backup(&place, 1, &[], true).await;
    prune(&place, &newest, &earlier, 1).await.unwrap();
    for name in names {
        assert_eq!(
            directory.path().join(name).exists(),
            name != abandoned,
            "{name}"
        );
    }
}

/// Goal: no number is given twice, also if an operator first restores one backup and then another.
#[tokio::test]
async fn each_restoration_is_ahead_of_all_earlier_ones() {
    let place = place();
    let names = [
        backup(&place, 1, &[], true).await,
        backup(&place, 2, &[], true).await,
    ];
    let mut numbers = Vec::new();
    for (at, after) in [(1, None), (1, None), (0, None), (0, Some(100))] {
        let backup = Backup::open(&place, Some(names[at].clone())).await.unwrap();
        numbers.push(backup.next_restoration(after, 3).await.unwrap()[0].number);
    }
    assert_eq!(numbers, [8, 16, 24, 108]);
}

#[test]
fn a_list_has_only_what_the_backup_may_lack_and_no_misspelled_command() {
    let mut list = repeat::List::default();
    let log = r##"{"time":"1970-01-01T00:00:01Z","command":"remove-account","account":"#01","is_done":true}
        {"time":"1970-01-01T00:01:01Z","command":"remove-account","account":"#02"}
        {"time":"1970-01-01T00:01:01Z","command":"remove-account","account":"#03","is_done":true}
        {"time":"1970-01-01T00:01:02Z","command":"backup"}

        {"command":"block","account":"+4915100000001","name":"+4915100000002"}"##;
    list.add("log", log, 60_000).unwrap();
    assert!(list.origins().eq(["log, line 3", "log, line 6"]));
    for wrong in [
        r#"{"command":"remove-acount","account":"+4915100000001"}"#,
        r#"{"command":"remove-account"}"#,
        r#"{"command":"remove-device","account":"+4915100000001"}"#,
        r#"{"command":"block","account":"+4915100000001","peer":"+4915100000002"}"#,
    ] {
        assert!(list.add("list", wrong, 0).is_err(), "{wrong}");
    }
}
