//! Files: what the shard knows of them.

use prost::Message as _;
use roost_proto::storage::change_media::Step;
use roost_proto::storage::command::Command;
use roost_proto::storage::{AccountRow, ChangeMedia, DeviceName, Media, RunJob, Send, SendItem};
use roost_proto::v1::{Code, File, Kind, Reference, Relation, Status};

use crate::testing::harness::*;

fn change(id: &str, step: Step) -> Command {
    Command::ChangeMedia(ChangeMedia {
        user: "alice".into(),
        by_device: 1,
        id: id.into(),
        step: Some(step),
    })
}

fn begin(id: &str, size: u64) -> Command {
    change(
        id,
        Step::Begin(Media {
            size,
            ttl_ms: TTL_MS,
            ..Media::default()
        }),
    )
}

/// Goal: the room that files take is counted once for each, also when commands are repeated, and small files count, too.
#[test]
fn files_take_room_until_they_are_forgotten() {
    let mut shard = Shard::new();
    let bytes = |shard: &Shard| shard.read().account("alice").unwrap().media_bytes;
    for _ in 0..2 {
        assert_eq!(shard.done(begin("a", 100_000)), Ok(false));
        assert_eq!(shard.done(begin("b", 1)), Ok(false));
    }
    assert_eq!(bytes(&shard), 100_000 + (64 << 10));
    assert_eq!(shard.done(begin("c", 100_000)), Err(Code::QueueFull));
    for _ in 0..2 {
        assert_eq!(shard.done(change("a", Step::Delete(true))), Ok(false));
    }
    assert_eq!(bytes(&shard), 64 << 10);
    assert_eq!(shard.done(begin("c", 100_000)), Ok(false));
}

/// Goal: a file is kept for its time from the end of its upload, whatever the clock of a leader says.
#[test]
fn a_file_expires_when_its_time_is_over() {
    let mut shard = Shard::new();
    assert_eq!(shard.done(begin("a", 5)), Ok(false));
    let whole = || change("a", Step::Complete(b"digest".as_slice().into()));
    assert_eq!(shard.done(whole()), Ok(false));
    let is_there = |shard: &Shard| shard.read().media("alice", "a").unwrap().is_some();
    shard.now_ms += TTL_MS - 1;
    run_jobs(&mut shard);
    assert!(is_there(&shard));
    shard.now_ms += 1;
    run_jobs(&mut shard);
    assert!(!is_there(&shard));
    assert_eq!(shard.done(whole()), Err(Code::NotFound));
    let account = shard.read().account("alice").unwrap();
    assert_eq!(account, AccountRow::default(), "nothing is left to do");
}

/// Does all jobs that are due, as the leader does.
fn run_jobs(shard: &mut Shard) {
    let due = |shard: &Shard| shard.read().due_jobs(shard.now_ms, None, 99).unwrap();
    while !due(shard).is_empty() {
        let jobs = due(shard).into_iter().map(|(id, _)| id).collect();
        shard.done(Command::RunJob(RunJob { jobs })).unwrap();
    }
}

/// Goal: many files end in bounded steps, and one that comes meanwhile is not forgotten. Method: more files than one step looks at, and
/// between the steps one that sorts before all of them.
#[test]
fn thousands_of_files_end_step_by_step() {
    const FILES: usize = 2_500;
    let mut shard = Shard::new();
    shard.limits.media_bytes_max = u64::MAX;
    for number in 0..FILES {
        assert_eq!(shard.done(begin(&format!("b{number}"), 1)), Ok(false));
    }
    shard.now_ms += DAY_MS + 10 * 60 * 1000;
    let (first, _) = shard.read().due_jobs(shard.now_ms, None, 9).unwrap()[0];
    let jobs = vec![first];
    assert_eq!(shard.done(Command::RunJob(RunJob { jobs })), Ok(false));
    let left = |shard: &Shard| shard.read().account("alice").unwrap().media_bytes >> 16;
    assert_eq!(left(&shard), FILES as u64 - 1_024);
    assert_eq!(shard.done(begin("a", 1)), Ok(false));
    run_jobs(&mut shard);
    assert_eq!(left(&shard), 1);
    shard.now_ms += DAY_MS + 10 * 60 * 1000;
    run_jobs(&mut shard);
    assert_eq!(left(&shard), 0);
    assert_eq!(shard.read().due_jobs(u64::MAX, None, 9).unwrap(), []);
}

/// Goal: all files are read, in pages.
#[test]
fn pages_hold_all_files() {
    let mut shard = Shard::new();
    shard.limits.media_bytes_max = u64::MAX;
    for number in 0..1_500 {
        assert_eq!(shard.done(begin(&format!("{number}"), 1)), Ok(false));
    }
    let (mut after, mut ids) = (None, std::collections::BTreeSet::new());
    loop {
        let page = shard.read().media_page(&mut after).unwrap();
        if page.is_empty() {
            break;
        }
        ids.extend(page.into_iter().map(|(_, id, _)| id));
    }
    assert_eq!(ids.len(), 1_500);
}

/// Goal: a file has one reader, and its row lists the devices that have released it. The first is the device that uploads it.
#[test]
fn devices_release_a_file() {
    let mut shard = Shard::new();
    assert_eq!(shard.done(begin("a", 5)), Ok(false));
    for (reader, expected) in [
        ("bob", Ok(false)),
        ("bob", Ok(false)),
        ("carol", Err(Code::Forbidden)),
    ] {
        let share = change("a", Step::Share(reader.into()));
        assert_eq!(shard.done(share), expected);
    }
    let of_bob = DeviceName {
        user: "bob".into(),
        device: 1,
    };
    for _ in 0..2 {
        let release = change("a", Step::Release(of_bob.clone()));
        assert_eq!(shard.done(release), Ok(false));
    }
    let file = shard.read().media("alice", "a").unwrap().unwrap();
    let of_alice = DeviceName {
        user: "alice".into(),
        device: 1,
    };
    assert_eq!(
        (&*file.reader, file.released),
        ("bob", vec![of_alice, of_bob])
    );
}

/// Goal: who deletes a message deletes its file, too, whether or not the recipients have received the message. Method: Alice deletes her
/// message to Bob, and the administrator of a group deletes hers there.
#[test]
fn the_file_of_a_deleted_message_is_deleted() {
    let mut shard = Shard::new();
    let create = create_group("group.a", "bob", &["alice"]);
    assert_eq!(shard.done(create), Ok(false));
    shard.settle();
    for (to, deletes) in [("bob", "alice"), ("group.a", "bob")] {
        assert_eq!(shard.done(begin("a", 5)), Ok(false));
        let file = File {
            id: "a".into(),
            ..File::default()
        };
        let send = Send {
            from: "alice".into(),
            device: 1,
            to: to.into(),
            items: vec![SendItem {
                kind: Kind::File.into(),
                body: file.encode_to_vec().into(),
                ..item(1)
            }],
            ..Send::default()
        };
        let place = shard.send(send).remove(0).message_ref;
        shard.settle();
        let last = *shard.seqs("bob").last().unwrap();
        assert_eq!(shard.ack("bob", 1, last), Ok((last, false)));
        let deletion = SendItem {
            relates_to: Some(Box::new(Reference {
                relation: Relation::Deletion.into(),
                author: "alice".into(),
                message_ref: place,
            })),
            ..item(if deletes == "alice" { 2 } else { 1 })
        };
        assert!(shard.read().media("alice", "a").unwrap().is_some());
        assert_eq!(shard.say(deletes, to, deletion), Ok(Status::Accepted));
        shard.settle();
        assert_eq!(shard.read().media("alice", "a").unwrap(), None);
        assert_eq!(shard.read().account("alice").unwrap().media_bytes, 0);
    }
}
