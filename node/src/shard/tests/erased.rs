//! An erased account leaves a keyed hash of its user id and nothing else.

use std::fs;
use std::path::Path;

use roost_proto::storage::command::Command;
use roost_proto::storage::{FormerAccount, Trim};
use roost_proto::v1::{Code, Status};

use super::harness::*;
use crate::storage::keys::Key;
use crate::storage::rocks::{Options, RocksStore};
use crate::storage::{Column, Store as _, value};

/// The numbers have no common prefix: table files shorten a key that begins like the one before it.
const ANN: &str = "+4915112345678";
const BOB: &str = "+33698765432";

/// Ann and Bob exchange messages and fetch all but one in each direction. Then Ann's account is removed. `pause` is called
/// after each step.
fn remove_ann(shard: &mut Shard, pause: &mut impl FnMut(&Shard)) {
    let mut step = |shard: &mut Shard, command| {
        let outcome = shard.one(command);
        pause(shard);
        outcome
    };
    for user in [ANN, BOB] {
        step(shard, add(user, "phone"));
    }
    for (from, to) in [(ANN, BOB), (BOB, ANN)] {
        for position in 1..=2 {
            assert_eq!(shard.say(from, to, item(position)), Ok(Status::Accepted));
            step(shard, ack(to, 1, 1, position));
            step(shard, read(to, 1, from, position));
            shard.pump();
        }
        let newest = shard.user(from).next_revision - 1;
        step(shard, receipt_ack(from, 1, newest));
        assert_eq!(shard.say(from, to, item(3)), Ok(Status::Accepted));
    }
    step(shard, remove_account(ANN));
}

/// Bob fetches what Ann has left for him.
fn fetch_rest(shard: &mut Shard) {
    shard.pump();
    assert_eq!(shard.ack(BOB, 1, 3), Ok((3, false)));
    shard.pump();
    let newest = shard.user(BOB).next_revision - 1;
    assert_eq!(shard.done(receipt_ack(BOB, 1, newest)), Ok(false));
}

fn has_ann(bytes: &[u8]) -> bool {
    bytes.windows(ANN.len()).any(|part| part == ANN.as_bytes())
}

/// Goal: after the removal, only messages and receipts that Bob has not fetched name Ann. Method: search all keys and values,
/// before and after Bob fetches them.
#[test]
fn only_what_others_have_not_fetched_names_an_erased_user() {
    let mut shard = Shard::empty();
    remove_ann(&mut shard, &mut |_| ());
    let naming = |shard: &Shard| -> Vec<String> {
        let rows = shard.rows().into_iter();
        let naming = rows.filter(|(key, value)| has_ann(key) || has_ann(value));
        naming
            .map(|(key, _)| Key::decode(Column::State, &key).unwrap().what().to_owned())
            .collect()
    };
    assert_eq!(naming(&shard), ["queue entry", "outbox row"]);
    fetch_rest(&mut shard);
    assert_eq!(naming(&shard), [""; 0]);

    let key = Key::FormerAccount(HOME, shard.machine.secret.user_hash(ANN));
    let former = || value::get::<FormerAccount>(&shard.store, &key).unwrap();
    let left = former().unwrap();
    assert_eq!((left.incarnation, left.next_device), (1, 2));
    assert!(left.next_revision > 1);
}

/// Goal: a removal that takes several steps ends in the same way, and the next account continues from the numbers of the last
/// one. Method: the receipts of many messages have no room in the outbox at first.
#[test]
fn a_long_removal_ends_in_an_erasure() {
    let mut shard = Shard::new();
    fill(&mut shard, 1..=3);
    shard.limits.outbox_rows_max = 0;
    assert_eq!(shard.done(remove_account("bob")), Ok(false));
    assert_eq!(shard.done(add("bob", "phone")), Err(Code::Overloaded));
    let trim = || Command::Trim(Trim { user: "bob".into() });
    assert_eq!(shard.done(trim()), Err(Code::Overloaded));
    shard.limits.outbox_rows_max = 10;
    assert_eq!(shard.done(trim()), Ok(false));
    assert_eq!(shard.read().user("bob").unwrap(), None);
    assert_eq!(shard.read().trims(None, 9).unwrap(), []);
    assert_eq!(shard.done(remove_account("bob")), Ok(false));
    assert_eq!(shard.done(remove_account("carol")), Err(Code::NotFound));

    shard.add("bob", "phone");
    let bob = shard.user("bob");
    assert_eq!((bob.incarnation, bob.devices[0].device), (2, 2));
    let key = Key::FormerAccount(HOME, shard.machine.secret.user_hash("bob"));
    assert_eq!(
        value::get::<FormerAccount>(&shard.store, &key).unwrap(),
        None
    );
}

/// Goal: deleted rows and their keys leave every file, too. Method: the same on RocksDB, where some rows reach table files
/// before they are deleted. RocksDB's list of files names keys until it is written again, so it is searched after a restart.
#[test]
fn no_file_names_an_erased_user() {
    for every in 1..=3 {
        let dir = tempfile::tempdir().unwrap();
        let mut shard = Shard::empty();
        let open = || RocksStore::open(dir.path(), &Options::default()).unwrap();
        shard.disk = Some(open());
        let mut steps = 0;
        let mut reclaim = |shard: &Shard| {
            steps += 1;
            if steps % every == 0 {
                shard.disk.as_ref().unwrap().reclaim().unwrap();
            }
        };
        remove_ann(&mut shard, &mut reclaim);
        fetch_rest(&mut shard);
        assert_ne!(
            naming_files(dir.path()),
            [""; 0],
            "the search finds something"
        );
        shard.disk.as_ref().unwrap().reclaim().unwrap();
        let mut left = naming_files(dir.path());
        left.retain(|file| !file.starts_with("MANIFEST"));
        assert_eq!(left, [""; 0], "reclaimed after each {every}");
        shard.disk = None;
        drop(open());
        assert_eq!(naming_files(dir.path()), [""; 0], "after a restart");
    }
}

/// The names of all files that contain Ann's number.
fn naming_files(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(naming_files(&path));
            continue;
        }
        let content = match fs::read(&path) {
            // RocksDB deletes obsolete files in the background.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            content => content.unwrap(),
        };
        if has_ann(&content) {
            found.push(path.file_name().unwrap().to_string_lossy().into_owned());
        }
    }
    found
}
