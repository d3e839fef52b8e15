//! File metadata in the shard.

use prost::Message as _;
use roost_base::auth::ClusterSecret;
use roost_proto::peer::ReadFileRecipients;
use roost_proto::storage::change_media::Step;
use roost_proto::storage::command::Command;
use roost_proto::storage::{
    AccountSettings, ChangeMedia, DeviceRef, Media, RunJob, Send, SendItem,
};
use roost_proto::v1::{Code, Cursor, File, Kind, Reference, Relation, Stanza, Status};

use crate::shard::read::authorized_queries;
use crate::shard::recipient_hash;
use crate::testing::shard_fixture::*;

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

/// Each file counts toward the quota once, even if commands are retried, and small files count too.
#[test]
fn files_count_toward_quota_until_deleted() {
    let mut shard = Shard::new();
    let bytes = |shard: &Shard| shard.reader().account("alice".into()).unwrap().media_bytes;
    for _ in 0..2 {
        assert_eq!(shard.execute(begin("a", 100_000)), Ok(false));
        assert_eq!(shard.execute(begin("b", 1)), Ok(false));
    }
    assert_eq!(bytes(&shard), 100_000 + (64 << 10));
    assert_eq!(shard.execute(begin("c", 100_000)), Err(Code::QueueFull));
    for _ in 0..2 {
        assert_eq!(shard.execute(change("a", Step::Delete(true))), Ok(false));
    }
    assert_eq!(bytes(&shard), 64 << 10);
    assert_eq!(shard.execute(begin("c", 100_000)), Ok(false));
}

/// A file is retained for its TTL from the end of its upload, regardless of the leader's clock.
#[test]
fn file_expires_after_ttl() {
    let mut shard = Shard::new();
    assert_eq!(shard.execute(begin("a", 5)), Ok(false));
    let complete = || change("a", Step::Complete(b"digest".as_slice().into()));
    assert_eq!(shard.execute(complete()), Ok(false));
    let exists = |shard: &Shard| shard.reader().media("alice".into(), "a").unwrap().is_some();
    shard.now_ms += TTL_MS - 1;
    run_jobs(&mut shard);
    assert!(exists(&shard));
    shard.now_ms += 1;
    run_jobs(&mut shard);
    assert!(!exists(&shard));
    assert_eq!(shard.execute(complete()), Err(Code::NotFound));
    let account = shard.reader().account("alice".into()).unwrap();
    assert_eq!(
        account,
        AccountSettings::default(),
        "no file state should remain"
    );
}

/// Runs all due jobs, as the leader would.
fn run_jobs(shard: &mut Shard) {
    let due_jobs = |shard: &Shard| shard.reader().due_jobs(shard.now_ms, None, 99).unwrap();
    while !due_jobs(shard).is_empty() {
        let jobs = due_jobs(shard).into_iter().map(|(id, _)| id).collect();
        shard.execute(Command::RunJob(RunJob { jobs })).unwrap();
    }
}

/// A large number of files expires in bounded steps. A file that is added between two steps is not
/// missed, even though it sorts before all other files.
#[test]
fn many_files_expire_in_bounded_steps() {
    const FILES: usize = 2_500;
    let mut shard = Shard::new();
    shard.limits.media_bytes_max = u64::MAX;
    for number in 0..FILES {
        assert_eq!(shard.execute(begin(&format!("b{number}"), 1)), Ok(false));
    }
    shard.now_ms += DAY_MS + 10 * 60 * 1000;
    let (first, _) = shard.reader().due_jobs(shard.now_ms, None, 9).unwrap()[0];
    let jobs = vec![first];
    assert_eq!(shard.execute(Command::RunJob(RunJob { jobs })), Ok(false));
    let file_count =
        |shard: &Shard| shard.reader().account("alice".into()).unwrap().media_bytes >> 16;
    assert_eq!(file_count(&shard), FILES as u64 - 1_024);
    assert_eq!(shard.execute(begin("a", 1)), Ok(false));
    run_jobs(&mut shard);
    assert_eq!(file_count(&shard), 1);
    shard.now_ms += DAY_MS + 10 * 60 * 1000;
    run_jobs(&mut shard);
    assert_eq!(file_count(&shard), 0);
    assert_eq!(shard.reader().due_jobs(u64::MAX, None, 9).unwrap(), []);
}

/// Paging returns every file, even if the files span several pages.
#[test]
fn paging_returns_all_files() {
    let mut shard = Shard::new();
    shard.limits.media_bytes_max = u64::MAX;
    for number in 0..1_500 {
        assert_eq!(shard.execute(begin(&format!("{number}"), 1)), Ok(false));
    }
    let mut after = None;
    let mut ids = std::collections::BTreeSet::new();
    loop {
        let page = shard.reader().media_page(&mut after).unwrap();
        if page.is_empty() {
            break;
        }
        ids.extend(page.into_iter().map(|(_, id, _)| id));
    }
    assert_eq!(ids.len(), 1_500);
}

/// A file has one reader, and its row lists the devices that have released it, starting with the
/// uploading device.
#[test]
fn file_records_its_reader_and_releasing_devices() {
    let mut shard = Shard::new();
    assert_eq!(shard.execute(begin("a", 5)), Ok(false));
    for (reader, expected) in [
        ("bob", Ok(false)),
        ("bob", Ok(false)),
        ("carol", Err(Code::Forbidden)),
    ] {
        let share = change("a", Step::Share(reader.into()));
        assert_eq!(shard.execute(share), expected);
    }
    let bob_device = DeviceRef {
        user: "bob".into(),
        device: 1,
    };
    for _ in 0..2 {
        let release = change("a", Step::Release(bob_device.clone()));
        assert_eq!(shard.execute(release), Ok(false));
    }
    let file = shard.reader().media("alice".into(), "a").unwrap().unwrap();
    let alice_device = DeviceRef {
        user: "alice".into(),
        device: 1,
    };
    assert_eq!(
        (&*file.reader, file.released_by),
        ("bob", vec![alice_device, bob_device])
    );
}

/// Deleting a message also deletes its file, whether or not the message was delivered. Alice
/// deletes her message to Bob, and a group administrator deletes her message to the group.
#[test]
fn deleting_message_deletes_its_file() {
    let mut shard = Shard::new();
    let create = create_group("group.a", "bob", &["alice"]);
    assert_eq!(shard.execute(create), Ok(false));
    shard.drain_outbox();
    for (to, deleter) in [("bob", "alice"), ("group.a", "bob")] {
        assert_eq!(shard.execute(begin("a", 5)), Ok(false));
        assert_eq!(
            shard.execute(change("a", Step::Share(to.into()))),
            Ok(false)
        );
        let send = Send {
            from: "alice".into(),
            device: 1,
            to: to.into(),
            items: vec![SendItem {
                kind: Kind::File.into(),
                file_id: "a".into(),
                ..item(1)
            }],
            ..Send::default()
        };
        let message_ref = shard.send(send).remove(0).message_ref;
        shard.drain_outbox();
        let last = *shard.seqs("bob").last().unwrap();
        assert_eq!(shard.ack("bob", 1, last), Ok((last, false)));
        let deletion = SendItem {
            relates_to: Some(Box::new(Reference {
                relation: Relation::Deletion.into(),
                author: "alice".into(),
                message_ref,
            })),
            ..item(if deleter == "alice" { 2 } else { 1 })
        };
        assert!(shard.reader().media("alice".into(), "a").unwrap().is_some());
        assert_eq!(shard.send_one(deleter, to, deletion), Ok(Status::Accepted));
        shard.drain_outbox();
        assert_eq!(shard.reader().media("alice".into(), "a").unwrap(), None);
        assert_eq!(
            shard.reader().account("alice".into()).unwrap().media_bytes,
            0
        );
    }
}

#[test]
fn history_files_make_room_for_uploads_and_expire_with_the_window() {
    let mut shard = Shard::new();
    shard.limits.history_ms = DAY_MS;
    for id in ["old", "new"] {
        shard.now_ms += 1_000;
        let complete = change(id, Step::Complete(b"digest".as_slice().into()));
        shard.apply(vec![
            begin(id, 90_000),
            complete,
            change(id, Step::KeepAsHistory(true)),
        ]);
    }
    let exist = |shard: &Shard| {
        ["old", "new"].map(|id| shard.reader().media("alice".into(), id).unwrap().is_some())
    };
    assert_eq!(shard.execute(begin("huge", 200_001)), Err(Code::QueueFull));
    assert_eq!(exist(&shard), [true, true]);
    assert_eq!(shard.execute(begin("next", 90_000)), Ok(false));
    assert_eq!(exist(&shard), [false, true]);
    shard.now_ms += DAY_MS;
    run_jobs(&mut shard);
    assert_eq!(exist(&shard), [false, false]);
}

/// Returns a shard in which Alice and Bob share a group, and Alice has sent the file "a" to `to`.
/// Also returns the message's ref.
fn shard_with_message(to: &str, kind: Kind, body: Vec<u8>) -> (Shard, Option<Cursor>) {
    let mut shard = Shard::new();
    assert_eq!(
        shard.execute(create_group("group.a", "bob", &["alice"])),
        Ok(false)
    );
    shard.drain_outbox();
    let message = SendItem {
        kind: kind.into(),
        body: body.into(),
        file_id: "a".into(),
        ..item(1)
    };
    let send = Send {
        from: "alice".into(),
        device: 1,
        to: to.into(),
        items: vec![message],
        ..Send::default()
    };
    let message_ref = shard.send(send).remove(0).message_ref;
    shard.drain_outbox();
    (shard, message_ref)
}

#[test]
fn edits_remove_only_the_caption_of_a_queued_file() {
    let bare = File {
        id: "a".into(),
        size: 5,
        width: 7,
        ..File::default()
    };
    let file = File {
        caption: "Teh".into(),
        ..bare.clone()
    };
    let stanza = Stanza {
        text: "Teh".into(),
        file: Some(file.clone()),
        ..Stanza::default()
    };
    let with_unknown_field = |file: &File| [file.encode_to_vec(), vec![0xf8, 0x07, 1]].concat();
    for to in ["bob", "group.a"] {
        for (kind, body, expected) in [
            (
                Kind::File,
                with_unknown_field(&file),
                with_unknown_field(&bare),
            ),
            (Kind::Stanza, stanza.encode_to_vec(), bare.encode_to_vec()),
            (Kind::Data, b"opaque".to_vec(), b"opaque".to_vec()),
        ] {
            let (mut shard, message_ref) = shard_with_message(to, kind, body);
            let seq = *shard.seqs("bob").last().unwrap();
            for (position, relation, expected) in [
                (2, Relation::Edit, &expected[..]),
                (3, Relation::Edit, &expected),
                (4, Relation::Deletion, &[]),
            ] {
                let target = Reference {
                    relation: relation.into(),
                    author: "alice".into(),
                    message_ref,
                };
                let revision = SendItem {
                    relates_to: Some(target.into()),
                    ..item(position)
                };
                assert_eq!(shard.send_one("alice", to, revision), Ok(Status::Accepted));
                shard.drain_outbox();
                let mut queue = shard
                    .reader()
                    .entries("bob".into(), seq, 1, u64::MAX)
                    .unwrap();
                let message = queue.entries.remove(0).1.envelope.unwrap();
                assert_eq!(
                    (&message.body[..], message.is_redacted),
                    (expected, expected.is_empty())
                );
            }
        }
    }
}

#[test]
fn recipients_of_a_group_file_are_recorded_until_it_has_expired() {
    let (mut shard, _) = shard_with_message("group.a", Kind::File, Vec::new());
    let secret = ClusterSecret::default();
    let recipients = |shard: &Shard, owner: &str| {
        let query = ReadFileRecipients {
            group: "group.a".into(),
            owner: owner.into(),
            id: "a".into(),
        };
        authorized_queries::file_recipients(&shard.reader(), &secret, &query)
            .unwrap()
            .incarnations
            .into_keys()
            .collect::<Vec<_>>()
    };
    assert!(recipients(&shard, "bob").is_empty());
    shard.now_ms += shard.limits.media_ttl_ms;
    run_jobs(&mut shard);
    assert_eq!(
        recipients(&shard, "alice"),
        [recipient_hash(&secret, "bob".into())]
    );
    shard.now_ms += 2 * DAY_MS;
    run_jobs(&mut shard);
    assert!(recipients(&shard, "alice").is_empty());
}
