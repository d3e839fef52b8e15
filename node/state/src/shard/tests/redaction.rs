//! Edits and deletions of earlier messages.

use bytes::Bytes;
use roost_proto::storage::{Send, SendItem};
use roost_proto::v1::{Code, Cursor, Envelope, Reference, Relation, Status};

use crate::storage::Column;
use crate::storage::keys::Key;
use crate::testing::harness::*;

fn about(relation: Relation, author: &str, seq: u64, position: u64, text: &str) -> SendItem {
    SendItem {
        relates_to: Some(Box::new(Reference {
            relation: relation.into(),
            author: author.to_owned(),
            message_ref: Some(Cursor {
                incarnation: 1,
                seq,
            }),
        })),
        body: Bytes::copy_from_slice(text.as_bytes()),
        ..item(position)
    }
}

/// What a user gets: the text of each message, and whether it was withdrawn.
fn read(shard: &Shard, user: &str) -> Vec<(String, bool)> {
    let slice = shard.read().entries(user, 1, usize::MAX, u64::MAX);
    let envelopes = slice.unwrap().entries.into_iter();
    let envelopes = envelopes.filter_map(|(_, entry)| entry.envelope);
    let messages = envelopes.filter(|envelope| !envelope.from.is_empty());
    let shown = |it: Envelope| (String::from_utf8(it.body.to_vec()).unwrap(), it.is_redacted);
    messages.map(shown).collect()
}

fn shown(texts: &[(&str, bool)]) -> Vec<(String, bool)> {
    let texts = texts.iter();
    texts
        .map(|(text, gone)| ((*text).to_owned(), *gone))
        .collect()
}

/// Goal: what Bob has not received yet disappears from his queue, and only its author can do that.
#[test]
fn only_its_author_withdraws_a_message() {
    let mut shard = Shard::new();
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
    let bytes = shard.user("bob").bytes;
    shard.add("carol", "phone");
    let others = [
        (
            about(Relation::Deletion, "alice", 1, 1, ""),
            Err(Code::Forbidden),
        ),
        (
            about(Relation::Deletion, "carol", 1, 2, ""),
            Ok(Status::Accepted),
        ),
        (
            about(Relation::Reply, "alice", 1, 3, "What?"),
            Ok(Status::Accepted),
        ),
    ];
    for (item, response) in others {
        assert_eq!(shard.say("carol", "bob", item), response);
    }
    assert_eq!(
        read(&shard, "bob"),
        shown(&[("hello", false), ("", false), ("What?", false)])
    );
    let edit = about(Relation::Edit, "alice", 1, 2, "Hello!");
    assert_eq!(shard.say("alice", "bob", edit), Ok(Status::Accepted));
    let texts = [("", true), ("", false), ("What?", false), ("Hello!", false)];
    assert_eq!(read(&shard, "bob"), shown(&texts));
    let sums = shard.read().applied().unwrap();
    assert_eq!(sums.queued_bytes, shard.user("bob").bytes);
    assert!(shard.user("bob").bytes > bytes);
    assert_eq!(shard.ack("bob", 1, 4), Ok((4, false)));
    assert_eq!(shard.user("bob").bytes, 0);
}

/// Regression: the rejection of a forged deletion told whether a number has an account, and nobody noticed the question.
#[test]
fn a_forged_deletion_tells_nothing_about_its_recipient() {
    let mut shard = Shard::new();
    let forged = || about(Relation::Deletion, "carol", 1, 1, "");
    for recipient in ["bob", "nobody"] {
        let response = shard.say("alice", recipient, forged());
        assert_eq!(response, Err(Code::Forbidden), "to {recipient}");
    }
}

fn group() -> Shard {
    let mut shard = Shard::new();
    for user in ["carol", "dave"] {
        shard.add(user, "phone");
    }
    let create = create_group(GROUP, "alice", &["bob", "carol"]);
    assert_eq!(shard.done(create), Ok(false));
    shard.settle();
    shard
}

/// Goal: a message disappears from the queues of all members, between messages of others, and an administrator can do that, too.
#[test]
fn a_message_of_a_group_disappears_everywhere() {
    let mut shard = group();
    for position in 1..=20 {
        shard.now_ms += 10_000;
        assert_eq!(
            shard.say("dave", "carol", item(position)),
            Ok(Status::Accepted)
        );
        let said = SendItem {
            body: Bytes::from(format!("{position}")),
            ..item(position)
        };
        assert_eq!(shard.say("bob", GROUP, said), Ok(Status::Accepted));
        shard.pump();
    }
    // The group's first two places are notices, so the 7th message has place 9.
    let delete = |position| about(Relation::Deletion, "", 9, position, "");
    assert_eq!(shard.say("carol", GROUP, delete(1)), Err(Code::Forbidden));
    assert_eq!(shard.say("alice", GROUP, delete(1)), Ok(Status::Accepted));
    let edit = about(Relation::Edit, "bob", 10, 21, "eight");
    assert_eq!(shard.say("bob", GROUP, edit), Ok(Status::Accepted));
    shard.pump();
    let gone = |user| {
        let read = read(&shard, user).into_iter();
        let gone: Vec<_> = read.enumerate().filter(|(_, (_, gone))| *gone).collect();
        gone.into_iter().map(|(at, _)| at).collect::<Vec<_>>()
    };
    assert_eq!(gone("alice"), [6, 7]);
    assert_eq!(gone("carol"), [13, 15], "each behind a message of Dave");
    assert_eq!(read(&shard, "carol").last().unwrap().0, "eight");
}

/// Sends a message of Alice's phone, with a copy for her other devices. Returns its place.
fn say(shard: &mut Shard, to: &str, item: SendItem) -> u64 {
    let send = Send {
        from: "alice".into(),
        device: 1,
        to: to.into(),
        items: vec![item],
        copies: true,
        ..Send::default()
    };
    let response = shard.send(send).remove(0);
    response.message_ref.expect("accepted").seq
}

/// The texts that are left anywhere in a queue.
fn texts(shard: &Shard, user: &str) -> Vec<String> {
    let read = read(shard, user).into_iter();
    let texts = read.map(|(text, _)| text);
    texts.filter(|text| !text.is_empty()).collect()
}

/// Goal: a deletion removes all texts of a message: its edits, and the copies for the sender's other devices. Method: in a group and alone,
/// with so many messages at the same time that no search would find them.
#[test]
fn a_deletion_removes_every_text_of_a_message() {
    let mut shard = group();
    shard.add("alice", "tablet");
    for (to, at) in [("bob", 0), (GROUP, 80)] {
        let place = say(&mut shard, to, item(1));
        for position in 1..=80 {
            let other = SendItem {
                body: Bytes::new(),
                ..item(at + position)
            };
            for user in ["alice", "bob", "carol"] {
                assert_eq!(shard.say("dave", user, other.clone()), Ok(Status::Accepted));
            }
        }
        say(
            &mut shard,
            to,
            about(Relation::Edit, "alice", place, 2, "Hi"),
        );
        say(
            &mut shard,
            to,
            about(Relation::Edit, "alice", place, 3, "Hey"),
        );
        shard.settle();
        for user in ["alice", "bob"] {
            assert_eq!(texts(&shard, user), ["Hey"], "{user}");
        }
        say(
            &mut shard,
            to,
            about(Relation::Deletion, "alice", place, 4, ""),
        );
        shard.settle();
        for user in ["alice", "bob", "carol"] {
            assert_eq!(texts(&shard, user), [""; 0], "{user}");
        }
    }
    let sums = shard.read().applied().unwrap();
    let users = ["alice", "bob", "carol"].map(|user| shard.user(user).bytes);
    assert_eq!(sums.queued_bytes, users.iter().sum::<u64>());
}

/// Goal: the place of a text is forgotten with its entry, and an edit of a message that Bob has already received can be deleted, too.
#[test]
fn nothing_is_left_of_texts_that_all_devices_have() {
    let mut shard = group();
    shard.add("alice", "tablet");
    for (position, to) in [(1, "bob"), (1, GROUP)] {
        let place = say(&mut shard, to, item(position));
        shard.settle();
        let last = *shard.seqs("bob").last().unwrap();
        assert_eq!(shard.ack("bob", 1, last), Ok((last, false)));
        say(
            &mut shard,
            to,
            about(Relation::Edit, "alice", place, 2, "Hi"),
        );
        shard.settle();
        assert_eq!(texts(&shard, "bob"), ["Hi"]);
        say(
            &mut shard,
            to,
            about(Relation::Deletion, "alice", place, 3, ""),
        );
        shard.settle();
        assert_eq!(texts(&shard, "bob"), [""; 0]);
    }
    for (user, device) in [("alice", 2), ("alice", 1), ("bob", 1), ("carol", 1)] {
        let last = shard.user(user).next_seq - 1;
        assert_eq!(shard.ack(user, device, last), Ok((last, false)));
    }
    shard.settle();
    let kinds = shard.rows().into_iter().map(|(key, _)| {
        let key = Key::decode(Column::State, &key).unwrap();
        key.what().to_owned()
    });
    assert!(!kinds.into_iter().any(|kind| kind == "place of a text"));
}
