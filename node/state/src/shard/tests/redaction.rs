//! Edits and deletions of earlier messages.

use bytes::Bytes;
use roost_base::ids::UserRef;
use roost_proto::storage::{Send, SendItem};
use roost_proto::v1::{Code, Cursor, Envelope, Reference, Relation, Status};

use crate::rows::{self};
use crate::testing::shard_fixture::*;

fn related_item(relation: Relation, author: &str, seq: u64, position: u64, text: &str) -> SendItem {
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

/// Returns the text of each message in a user's queue and whether it was redacted.
fn queued_messages(shard: &Shard, user: &str) -> Vec<(String, bool)> {
    let slice = shard
        .reader()
        .entries(UserRef::new(user), 1, usize::MAX, u64::MAX);
    let envelopes = slice.unwrap().entries.into_iter();
    let envelopes = envelopes.filter_map(|(_, entry)| entry.envelope);
    let messages = envelopes.filter(|envelope| !envelope.from.is_empty());
    let summarize = |message: Envelope| {
        (
            String::from_utf8(message.body.to_vec()).unwrap(),
            message.is_redacted,
        )
    };
    messages.map(summarize).collect()
}

fn to_owned_messages(texts: &[(&str, bool)]) -> Vec<(String, bool)> {
    let texts = texts.iter();
    texts
        .map(|(text, is_redacted)| ((*text).to_owned(), *is_redacted))
        .collect()
}

/// A message that Bob has not received yet is redacted in the queue, but only by its author.
#[test]
fn only_author_can_redact_message() {
    let mut shard = Shard::new();
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    let bytes_before = shard.user("bob").queue.bytes;
    shard.add("carol", "phone");
    let attempts = [
        (
            related_item(Relation::Deletion, "alice", ref_at(1), 1, ""),
            Err(Code::Forbidden),
        ),
        (
            related_item(Relation::Deletion, "carol", ref_at(1), 2, ""),
            Ok(Status::Accepted),
        ),
        (
            related_item(Relation::Reply, "alice", ref_at(1), 3, "What?"),
            Ok(Status::Accepted),
        ),
    ];
    for (item, response) in attempts {
        assert_eq!(shard.send_one("carol", "bob", item), response);
    }
    assert_eq!(
        queued_messages(&shard, "bob"),
        to_owned_messages(&[("hello", false), ("", false), ("What?", false)])
    );
    let edit = related_item(Relation::Edit, "alice", ref_at(1), 2, "Hello!");
    assert_eq!(shard.send_one("alice", "bob", edit), Ok(Status::Accepted));
    let texts = [("", true), ("", false), ("What?", false), ("Hello!", false)];
    assert_eq!(queued_messages(&shard, "bob"), to_owned_messages(&texts));
    let applied = shard.reader().applied().unwrap();
    assert_eq!(applied.queued_bytes, shard.user("bob").queue.bytes);
    assert!(shard.user("bob").queue.bytes > bytes_before);
    assert_eq!(shard.ack("bob", 1, 4), Ok((4, false)));
    assert_eq!(shard.user("bob").queue.bytes, 0);
}

/// Regression test: the rejection of a forged deletion revealed whether a phone number had an
/// account, without the account's owner noticing.
#[test]
fn forged_deletion_does_not_reveal_account_existence() {
    let mut shard = Shard::new();
    let forged_deletion = || related_item(Relation::Deletion, "carol", 1, 1, "");
    for recipient in ["bob", "nobody"] {
        let response = shard.send_one("alice", recipient, forged_deletion());
        assert_eq!(response, Err(Code::Forbidden), "recipient: {recipient}");
    }
}

fn shard_with_group() -> Shard {
    let mut shard = Shard::new();
    for user in ["carol", "dave"] {
        shard.add(user, "phone");
    }
    let create = create_group(GROUP, "alice", &["bob", "carol"]);
    assert_eq!(shard.execute(create), Ok(false));
    shard.drain_outbox();
    shard
}

/// A group message is redacted in every member's queue, even when interleaved with other messages.
/// An administrator can also redact it.
#[test]
fn group_message_is_redacted_in_all_queues() {
    let mut shard = shard_with_group();
    for position in 1..=20 {
        shard.now_ms += 10_000;
        assert_eq!(
            shard.send_one("dave", "carol", item(position)),
            Ok(Status::Accepted)
        );
        let message = SendItem {
            body: Bytes::from(format!("{position}")),
            ..item(position)
        };
        assert_eq!(shard.send_one("bob", GROUP, message), Ok(Status::Accepted));
        shard.relay_outbox();
    }
    // The group's first two seqs are notices, so the 7th message has seq 9.
    let delete = |position| related_item(Relation::Deletion, "", 9, position, "");
    assert_eq!(
        shard.send_one("carol", GROUP, delete(1)),
        Err(Code::Forbidden)
    );
    assert_eq!(
        shard.send_one("alice", GROUP, delete(1)),
        Ok(Status::Accepted)
    );
    let edit = related_item(Relation::Edit, "bob", 10, 21, "eight");
    assert_eq!(shard.send_one("bob", GROUP, edit), Ok(Status::Accepted));
    shard.relay_outbox();
    let redacted = |user| {
        let messages = queued_messages(&shard, user).into_iter();
        let redacted: Vec<_> = messages
            .enumerate()
            .filter(|(_, (_, redacted))| *redacted)
            .collect();
        redacted
            .into_iter()
            .map(|(index, _)| index)
            .collect::<Vec<_>>()
    };
    assert_eq!(redacted("alice"), [6, 7]);
    assert_eq!(
        redacted("carol"),
        [13, 15],
        "each group message follows a direct message from Dave"
    );
    assert_eq!(queued_messages(&shard, "carol").last().unwrap().0, "eight");
}

/// Sends a message from Alice's phone, with a copy for her other devices. Returns its seq.
fn send_with_copy(shard: &mut Shard, to: &str, item: SendItem) -> u64 {
    let send = Send {
        from: "alice".into(),
        device: 1,
        to: to.into(),
        items: vec![item],
        has_other_devices: true,
        ..Send::default()
    };
    let response = shard.send(send).remove(0);
    response
        .message_ref
        .expect("the message should be accepted")
        .seq
}

/// Returns the non-empty texts that remain in a queue.
fn texts(shard: &Shard, user: &str) -> Vec<String> {
    let messages = queued_messages(shard, user).into_iter();
    let texts = messages.map(|(text, _)| text);
    texts.filter(|text| !text.is_empty()).collect()
}

/// A deletion redacts every version of a message, including its edits and the copies for the
/// sender's other devices. Covers direct and group messages. The versions are separated by enough
/// other messages that a short scan of the queue would not find them.
#[test]
fn deletion_redacts_edits_and_copies() {
    let mut shard = shard_with_group();
    shard.add("alice", "tablet");
    for (to, offset) in [("bob", 0), (GROUP, 80)] {
        let seq = send_with_copy(&mut shard, to, item(1));
        for position in 1..=80 {
            let filler_item = SendItem {
                body: Bytes::new(),
                ..item(offset + position)
            };
            for user in ["alice", "bob", "carol"] {
                assert_eq!(
                    shard.send_one("dave", user, filler_item.clone()),
                    Ok(Status::Accepted)
                );
            }
        }
        send_with_copy(
            &mut shard,
            to,
            related_item(Relation::Edit, "alice", seq, 2, "Hi"),
        );
        send_with_copy(
            &mut shard,
            to,
            related_item(Relation::Edit, "alice", seq, 3, "Hey"),
        );
        shard.drain_outbox();
        for user in ["alice", "bob"] {
            assert_eq!(texts(&shard, user), ["Hey"], "{user}");
        }
        send_with_copy(
            &mut shard,
            to,
            related_item(Relation::Deletion, "alice", seq, 4, ""),
        );
        shard.drain_outbox();
        for user in ["alice", "bob", "carol"] {
            assert_eq!(texts(&shard, user), [""; 0], "{user}");
        }
    }
    let applied = shard.reader().applied().unwrap();
    let users = ["alice", "bob", "carol"].map(|user| shard.user(user).queue.bytes);
    assert_eq!(applied.queued_bytes, users.iter().sum::<u64>());
}

/// A message's index row is deleted with its entry. An edit can be deleted even if Bob has already
/// received the original.
#[test]
fn index_rows_are_deleted_with_their_entries() {
    let mut shard = shard_with_group();
    shard.add("alice", "tablet");
    for (position, to) in [(1, "bob"), (1, GROUP)] {
        let seq = send_with_copy(&mut shard, to, item(position));
        shard.drain_outbox();
        let last = *shard.seqs("bob").last().unwrap();
        assert_eq!(shard.ack("bob", 1, last), Ok((last, false)));
        send_with_copy(
            &mut shard,
            to,
            related_item(Relation::Edit, "alice", seq, 2, "Hi"),
        );
        shard.drain_outbox();
        assert_eq!(texts(&shard, "bob"), ["Hi"]);
        send_with_copy(
            &mut shard,
            to,
            related_item(Relation::Deletion, "alice", seq, 3, ""),
        );
        shard.drain_outbox();
        assert_eq!(texts(&shard, "bob"), [""; 0]);
    }
    for (user, device) in [("alice", 2), ("alice", 1), ("bob", 1), ("carol", 1)] {
        let last = shard.user(user).queue.next_seq - 1;
        assert_eq!(shard.ack(user, device, last), Ok((last, false)));
    }
    shard.drain_outbox();
    assert_eq!(shard.all(rows::MessageIndex), []);
}

/// Returns Alice's item with this relation to the message with `seq`.
fn revision(position: u64, relation: Relation, seq: u64) -> SendItem {
    let reference = Reference {
        relation: relation.into(),
        author: "alice".to_owned(),
        message_ref: cursor_at(seq),
    };
    SendItem {
        relates_to: Some(Box::new(reference)),
        ..item(position)
    }
}

/// Devices ignore a revision of a revision, and one by a later owner of the author's id.
#[test]
fn revision_that_devices_ignore_redacts_nothing() {
    let mut shard = Shard::new();
    let items = [
        item(1),
        revision(2, Relation::Reaction, ref_at(1)),
        revision(3, Relation::Deletion, ref_at(2)),
        SendItem {
            owner_since_ms: NOON_MS + 1,
            ..revision(4, Relation::Deletion, ref_at(1))
        },
        revision(5, Relation::Edit, ref_at(99)),
        revision(6, Relation::Deletion, ref_at(5)),
    ];
    for item in items {
        shard.send_one("alice", "bob", item).unwrap();
    }
    assert_eq!(
        queued_messages(&shard, "bob"),
        to_owned_messages(&[("hello", false); 6])
    );
}

#[test]
fn edit_reaches_only_those_who_were_sent_its_message() {
    let mut shard = Shard::new();
    shard.send_one("alice", "bob", item(1)).unwrap();
    shard.execute(remove_account("bob")).unwrap();
    shard.add("bob", "phone");
    let edit = revision(2, Relation::Edit, ref_at(1));
    shard.send_one("alice", "bob", edit).unwrap();
    assert_eq!(queued_messages(&shard, "bob"), []);

    shard.execute(create_group(GROUP, "alice", &[])).unwrap();
    shard.drain_outbox();
    let seq = shard.group(GROUP).unwrap().next_seq;
    shard.send_one("alice", GROUP, item(1)).unwrap();
    let add = roost_proto::storage::GroupEdit {
        add: vec!["bob".to_owned()],
        ..Default::default()
    };
    let add = roost_proto::storage::change_group::Action::Edit(add);
    shard.execute(in_group(GROUP, "alice", add)).unwrap();
    shard.drain_outbox();
    for item in [revision(2, Relation::Edit, seq), item(3)] {
        shard.send_one("alice", GROUP, item).unwrap();
    }
    shard.drain_outbox();
    assert_eq!(queued_messages(&shard, "bob").len(), 1);

    let for_another_group = SendItem {
        last_removal: Some(Box::new(roost_proto::v1::Cursor::default())),
        ..item(4)
    };
    let result = shard.send_one("alice", GROUP, for_another_group);
    assert_eq!(result, Err(Code::Forbidden));
}

/// Refs are unique only per sender, and after 256 messages in a millisecond they are ahead of the
/// time at which their messages were accepted.
#[test]
fn revision_finds_queued_direct_message_by_its_ref() {
    let mut shard = Shard::new();
    let mut refs = Vec::new();
    for position in 1..=400 {
        shard.now_ms += u64::from(position > 300 || position == 10);
        shard.accept("carol", "bob", item(position));
        refs.push(shard.accept("alice", "bob", item(position)));
    }
    assert!(refs.is_sorted_by(|a, b| a < b));
    let targets = [0, 8, 9, 264, 265, 299, 300, 301, 350, 399];
    for (position, target) in (401..).zip(targets) {
        let relation = [Relation::Edit, Relation::Deletion][target % 2];
        shard.accept("alice", "bob", revision(position, relation, refs[target]));
    }
    let messages = queued_messages(&shard, "bob");
    let redacted = (0..messages.len()).filter(|index| messages[*index].1);
    assert_eq!(redacted.collect::<Vec<_>>(), targets.map(|it| 2 * it + 1));
    shard.ack("bob", 1, 810).unwrap();
    assert_eq!(shard.all(rows::MessageIndex), []);
}
