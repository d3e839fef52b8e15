//! Messages sent from one of Alice's devices are copied to her other devices.

use prost::Message as _;
use roost_base::ids::{DeviceId, ShardId};
use roost_proto::storage::command::Command;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{Expire, MarkRead, MessageCopy, OutboxHead, Send, SendItem};
use roost_proto::v1::{Code, Cursor, Notice, Range, ReadNotice, Status, notice};

use crate::rows::{self};
use crate::shard::engine::outbox::COPIES_MAX;

use crate::testing::shard_fixture::*;

const PHONE: DeviceId = DeviceId(1);
const LAPTOP: DeviceId = DeviceId(2);

/// Returns a shard on which Alice has a phone and a laptop, and Bob and Carol have one device each.
fn shard_with_laptop() -> Shard {
    let mut shard = Shard::new();
    shard.add("alice", "laptop");
    shard.add("carol", "phone");
    shard
}

/// Sends a message from Alice's phone, with copies.
fn send_with_copy(shard: &mut Shard, to: &str, item: SendItem) -> Result<Status, Code> {
    let send = Send {
        from: "alice".into(),
        device: PHONE.0,
        to: to.into(),
        items: vec![item],
        has_other_devices: true,
        ..Send::default()
    };
    send_result(&shard.send(send)[0])
}

fn pending_copies(shard: &Shard) -> Vec<MessageCopy> {
    let rows = shard.outbox_of(ShardId(0).copy_outbox()).into_iter();
    let copies = rows.map(|(_, item)| match item.content {
        Some(Content::Copy(copy)) => copy,
        other => panic!("expected a copy, got {other:?}"),
    });
    copies.collect()
}

/// Returns the seqs that one of Alice's devices receives, and the ranges reported as its own
/// copies.
fn visible_seqs(shard: &Shard, device: DeviceId) -> (Vec<u64>, Vec<Range>) {
    let read = shard
        .reader()
        .entries("alice".into(), 1, usize::MAX, u64::MAX);
    let mut slice = read.unwrap();
    let mut own_seqs = Vec::new();
    slice.remove_own_copies(device, &mut own_seqs);
    let seqs = slice.entries.iter().map(|(seq, _)| *seq);
    (seqs.collect(), own_seqs)
}

/// A copy carries the recipient and the message ref that receipts use. It is deleted once the
/// laptop acknowledges it, even though the phone has not acknowledged anything.
#[test]
fn copy_reaches_other_devices_and_is_deleted_on_their_ack() {
    let mut shard = shard_with_laptop();
    assert_eq!(
        shard.send_one("bob", "alice", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        send_with_copy(&mut shard, "carol", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        send_with_copy(&mut shard, "bob", item(1)),
        Ok(Status::Accepted)
    );
    shard.relay_outbox();
    assert_eq!(pending_copies(&shard), []);
    let slice = shard
        .reader()
        .entries("alice".into(), 3, 9, u64::MAX)
        .unwrap();
    let copy = slice.entries[0].1.envelope.clone().unwrap();
    let message_ref = Cursor {
        incarnation: 1,
        seq: ref_at(1),
    };
    assert_eq!((&copy.from[..], &copy.to[..]), ("alice", "bob"));
    assert_eq!((copy.message_ref, &copy.id[..]), (Some(message_ref), "m1"));

    let own_seqs = Range { first: 2, last: 3 };
    assert_eq!(visible_seqs(&shard, PHONE), (vec![1], vec![own_seqs]));
    assert_eq!(visible_seqs(&shard, LAPTOP), (vec![1, 2, 3], vec![]));

    assert_eq!(shard.ack("alice", LAPTOP.0, 3), Ok((3, false)));
    assert_eq!(
        shard.seqs("alice"),
        [1],
        "the phone still needs Bob's message"
    );
    assert_eq!(
        pending_receipts(&shard),
        [delivered("bob", 1)],
        "copies should not generate receipts"
    );
    assert_eq!(shard.ack("alice", PHONE.0, 1), Ok((1, false)));
    assert_eq!(shard.user("alice").queue.entries, 0);
}

/// Regression test: a reconnecting device was notified of missed messages, but these were just its
/// own copies, which the other devices had already acknowledged.
#[test]
fn expired_messages_are_gaps_but_deleted_copies_are_not() {
    let mut shard = shard_with_laptop();
    let short_lived_item = SendItem {
        ttl_ms: DAY_MS,
        ..item(2)
    };
    assert_eq!(
        shard.send_one("bob", "alice", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("bob", "alice", short_lived_item),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("bob", "alice", item(3)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        send_with_copy(&mut shard, "carol", item(1)),
        Ok(Status::Accepted)
    );
    shard.relay_outbox();
    shard.now_ms += DAY_MS;
    let users = vec!["alice".into()];
    assert_eq!(shard.execute(Command::Expire(Expire { users })), Ok(false));
    assert_eq!(shard.ack("alice", LAPTOP.0, 4), Ok((4, false)));
    assert_eq!(shard.seqs("alice"), [1, 3]);

    let read = shard
        .reader()
        .entries("alice".into(), 1, usize::MAX, u64::MAX);
    let mut slice = read.unwrap();
    let mut own_seqs = Vec::new();
    slice.remove_own_copies(PHONE, &mut own_seqs);
    assert_eq!(slice.skipped, [Range { first: 2, last: 2 }]);
    assert_eq!(own_seqs, [Range { first: 4, last: 4 }]);
}

/// Regression test: a stranger could make a device warn about missed messages at any time.
#[test]
fn gap_is_short_lived_only_if_every_ttl_was_under_an_hour() {
    let mut shard = shard_with_laptop();
    for (position, ttl_ms, is_short_lived) in [(1, 1, true), (2, 3_600_000, false), (3, 1, false)] {
        let message = SendItem {
            ttl_ms,
            ..item(position)
        };
        assert_eq!(
            shard.send_one("bob", "alice", message),
            Ok(Status::Accepted)
        );
        shard.now_ms += ttl_ms + 60_000;
        assert_eq!(shard.execute(expire(&["alice"])), Ok(false));
        let slice = shard
            .reader()
            .entries("alice".into(), 1, 9, u64::MAX)
            .unwrap();
        assert_eq!(slice.skipped.last().map(|gap| gap.last), Some(position));
        assert_eq!(slice.are_gaps_short_lived(), is_short_lived);
    }
    let slice = shard
        .reader()
        .entries("alice".into(), 3, 9, u64::MAX)
        .unwrap();
    assert!(slice.are_gaps_short_lived());
}

/// Marks Bob's messages as read from Alice's phone.
fn read_on_phone(shard: &mut Shard, seq: u64) -> Result<bool, Code> {
    shard.execute(Command::MarkRead(MarkRead {
        user: "alice".into(),
        device: PHONE.0,
        from: "bob".into(),
        up_to: cursor_at(seq),
        message_ref: cursor_at(ref_at(seq)),
        has_other_devices: true,
        is_private: false,
    }))
}

/// Unread counts must agree for a message request, the account's notices, and a group that the user
/// has left.
#[test]
fn private_read_mark_reaches_only_the_other_devices() {
    for (from, is_private) in [("bob", true), ("", true), (GROUP, false)] {
        let mut shard = shard_with_laptop();
        shard.accept("bob", "alice", item(1));
        shard.ack("alice", PHONE.0, 1).unwrap();
        let receipts = pending_receipts(&shard);
        let mark = Command::MarkRead(MarkRead {
            user: "alice".into(),
            device: PHONE.0,
            from: from.into(),
            up_to: cursor_at(1),
            message_ref: cursor_at(ref_at(1)),
            has_other_devices: true,
            is_private,
        });
        for _ in 0..2 {
            assert_eq!(shard.execute(mark.clone()), Ok(false));
        }
        assert_eq!(pending_receipts(&shard), receipts);
        assert_eq!(shard.all(rows::ReadMark), []);
        assert_eq!(visible_seqs(&shard, PHONE).0, [1]);
        assert_eq!(visible_seqs(&shard, LAPTOP).0, [1, 2]);
        let body = shard.all(rows::Entry).remove(1).1.envelope.unwrap().body;
        let expected = notice::Notice::Read(ReadNotice {
            from: from.into(),
            up_to: cursor_at(1),
            is_private: true,
        });
        assert_eq!(Notice::decode(body).unwrap().notice, Some(expected));
    }
}

#[test]
fn copy_and_entry_have_the_order_of_the_response() {
    let mut shard = shard_with_laptop();
    let message = SendItem {
        after_order: ref_at(500),
        ..item(1)
    };
    assert_eq!(
        send_with_copy(&mut shard, "bob", message),
        Ok(Status::Accepted)
    );
    shard.drain_outbox();
    let entries = shard.all(rows::Entry).into_iter();
    let orders = Vec::from_iter(entries.map(|(_, entry)| entry.envelope.unwrap().order));
    assert_eq!(orders, [ref_at(501); 2]);
}

#[test]
fn advancing_read_mark_notifies_other_devices_once() {
    let mut shard = shard_with_laptop();
    assert_eq!(
        shard.send_one("bob", "alice", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(read_on_phone(&mut shard, 1), Err(Code::NotDelivered));
    assert_eq!(shard.ack("alice", PHONE.0, 1), Ok((1, false)));
    for _ in 0..2 {
        assert_eq!(read_on_phone(&mut shard, 1), Ok(false));
    }
    let own_seqs = Range { first: 2, last: 2 };
    assert_eq!(visible_seqs(&shard, PHONE), (vec![1], vec![own_seqs]));
    assert_eq!(visible_seqs(&shard, LAPTOP), (vec![1, 2], vec![]));
    let slice = shard
        .reader()
        .entries("alice".into(), 2, 9, u64::MAX)
        .unwrap();
    let body = slice.entries[0].1.envelope.clone().unwrap().body;
    let expected = notice::Notice::Read(ReadNotice {
        is_private: false,
        from: "bob".into(),
        up_to: cursor_at(1),
    });
    assert_eq!(Notice::decode(body).unwrap().notice, Some(expected));

    assert_eq!(shard.ack("alice", LAPTOP.0, 2), Ok((2, false)));
    assert_eq!(
        shard.user("alice").queue.entries,
        0,
        "the phone should not need to ack its own read notice"
    );
}

#[test]
fn read_notice_never_displaces_messages() {
    let mut shard = shard_with_laptop();
    for number in 1..=3 {
        assert_eq!(
            shard.send_one("bob", "alice", item(number)),
            Ok(Status::Accepted)
        );
    }
    shard.limits.queue_entries_max = 4;
    assert_eq!(shard.ack("alice", PHONE.0, 3), Ok((3, false)));
    assert_eq!(read_on_phone(&mut shard, 3), Ok(false));
    assert_eq!(shard.seqs("alice"), [1, 2, 3]);
}

#[test]
fn copies_are_not_kept_for_removed_devices() {
    let mut shard = shard_with_laptop();
    assert_eq!(
        send_with_copy(&mut shard, "bob", item(1)),
        Ok(Status::Accepted)
    );
    shard.relay_outbox();
    assert_eq!(
        send_with_copy(&mut shard, "bob", item(2)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.execute(remove_device("alice", "laptop")), Ok(false));
    assert_eq!(shard.seqs("alice"), [0; 0]);
    shard.relay_outbox();
    assert_eq!(
        shard.seqs("alice"),
        [0; 0],
        "the copy in transit should be dropped too"
    );
}

/// A recreated account may belong to someone else, so it must not receive the previous owner's
/// copies.
#[test]
fn recreated_account_does_not_get_copies_of_earlier_messages() {
    let mut shard = shard_with_laptop();
    assert_eq!(
        send_with_copy(&mut shard, "bob", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.execute(remove_account("alice")), Ok(false));
    shard.add("alice", "phone");
    shard.add("alice", "laptop");
    shard.relay_outbox();
    assert_eq!(shard.seqs("alice"), [0; 0]);
}

/// A backlog of copies for a leaderless shard does not block acks, or senders with a single device.
/// The test overwrites the outbox head so that the outbox appears full.
#[test]
fn full_copy_outbox_rejects_message_without_side_effects() {
    let mut shard = shard_with_laptop();

    let full_head = OutboxHead {
        next_number: COPIES_MAX + 1,
        rows: COPIES_MAX,
        ..OutboxHead::default()
    };
    shard.edit(|txn| txn.put(rows::OutboxHead, ShardId(0).copy_outbox(), full_head));
    let rows_before = shard.rows();
    assert_eq!(
        send_with_copy(&mut shard, "bob", item(1)),
        Err(Code::Overloaded)
    );
    assert_eq!(shard.rows(), rows_before);

    assert_eq!(
        shard.send_one("carol", "bob", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(pending_receipts(&shard), [delivered("carol", 1)]);
}

/// The phone already has the messages that it sent, so the copies queued for an offline laptop may
/// be evicted.
#[test]
fn copies_are_evicted_from_full_queue() {
    let mut shard = shard_with_laptop();
    shard.limits.queue_entries_max = 100;
    for position in 1..=300 {
        assert_eq!(
            send_with_copy(&mut shard, "bob", item(position)),
            Ok(Status::Accepted)
        );
        assert_eq!(shard.ack("bob", 1, position), Ok((position, false)));
        shard.relay_outbox();
    }
    assert_eq!(
        shard.user("alice").queue.next_seq,
        301,
        "no copies should have been dropped"
    );
    assert!((40..=100).contains(&shard.seqs("alice").len()));
    assert_eq!(
        shard.send_one("carol", "alice", item(1)),
        Ok(Status::Accepted)
    );
}

#[test]
fn copy_that_does_not_fit_is_dropped_and_counted() {
    let mut shard = shard_with_laptop();
    shard.limits.queue_entries_max = 2;
    for from in ["bob", "carol"] {
        assert_eq!(shard.send_one(from, "alice", item(1)), Ok(Status::Accepted));
    }
    assert_eq!(
        send_with_copy(&mut shard, "bob", item(1)),
        Ok(Status::Accepted)
    );
    let copies = shard.outbox_of(ShardId(0).copy_outbox());
    shard.apply_one(inbound(ShardId(0).copy_outbox(), copies));
    assert_eq!(shard.effects.dropped_copies, 1);
    assert_eq!(shard.seqs("alice"), [1, 2]);
}

/// A copy expires together with the original message. The sender gets a receipt only for the
/// original.
#[test]
fn expired_copy_is_deleted_without_receipt() {
    let mut shard = shard_with_laptop();
    assert_eq!(
        send_with_copy(&mut shard, "bob", item(1)),
        Ok(Status::Accepted)
    );
    shard.relay_outbox();
    shard.now_ms += TTL_MS;
    assert_eq!(shard.execute(expire(&["alice", "bob"])), Ok(false));
    assert_eq!(shard.seqs("alice"), [0; 0]);
    assert_eq!(pending_receipts(&shard), [expired("alice", &[(1, 1)])]);
}
