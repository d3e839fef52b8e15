//! A shard resumes from an older state while devices, senders and group members still hold newer
//! numbers.

use roost_proto::storage::change_group::Action;
use roost_proto::storage::{GroupEdit, Send, SendItem};
use roost_proto::v1::{Code, Cursor, Range, Status};

use crate::shard::{LEAP_DISTANCE_MIN, Leap};
use crate::testing::shard_fixture::*;
use crate::time::first_ref;

/// Builds a status query for the message with this number.
fn status_query(number: u64, seq: u64) -> SendItem {
    SendItem {
        id: item(number).id,
        status_of: Some(Box::new(Cursor {
            incarnation: 1,
            seq,
        })),
        ..SendItem::default()
    }
}

/// Regression test: after a recovery, the seqs of lost messages were reused. Bob's phone had
/// already acknowledged them, so the new messages counted as delivered and were deleted.
#[test]
fn device_receives_all_messages_sent_after_recovery() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=1);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    shard.relay_outbox();
    let snapshot = shard.snapshot();
    fill_queue(&mut shard, 2..=51);
    assert_eq!(shard.ack("bob", 1, 51), Ok((51, false)));
    shard.recover_from(snapshot);

    fill_queue(&mut shard, 2..=101);
    let first = LEAP_DISTANCE_MIN + 2;
    let expected_seqs: Vec<u64> = (first..first + 100).collect();
    assert_eq!(shard.ack("bob", 1, 51), Ok((first - 1, false)));
    assert_eq!(shard.seqs("bob"), expected_seqs);
    let slice = shard
        .reader()
        .entries("bob".into(), 52, 1, u64::MAX)
        .unwrap();
    let skipped = Range {
        first: 52,
        last: first - 1,
    };
    assert_eq!(slice.skipped, [skipped]);
    assert_eq!(
        shard.send_one("alice", "bob", status_query(101, first + 99)),
        Ok(Status::Accepted)
    );
    let last = first + 99;
    assert_eq!(shard.ack("bob", 1, last), Ok((last, false)));
    assert_eq!(
        shard.send_one("alice", "bob", status_query(101, last)),
        Ok(Status::Delivered)
    );
}

/// The first restore uses an older backup than the second, so the cursor that Bob gets from the
/// first restore is past entries that were never delivered.
#[test]
fn cursor_from_another_restore_is_ignored() {
    for (first, second) in [(1 << 40, 1 << 41), (1 << 41, 1 << 40)] {
        let mut shard = Shard::new();
        let older_backup = shard.snapshot();
        fill_queue(&mut shard, 1..=2);
        let newer_backup = std::mem::replace(&mut shard.store, older_backup);
        shard.apply_leap(Leap::restore(first));
        shard.now_ms += 1;
        let lost_ref = shard.accept("alice", "bob", item(1));
        let cursor = shard.user("bob").queue.next_seq - 1;

        shard.store = newer_backup;
        shard.now_ms += 1;
        shard.apply_leap(Leap::restore(second));
        fill_queue(&mut shard, 3..=3);
        assert!(matches!(
            shard.ack("bob", 1, cursor),
            Ok((0, false)) | Err(Code::BadCursor)
        ));
        assert_eq!(shard.seqs("bob").len(), 3);
        assert_eq!(
            shard.send_one("alice", "bob", status_query(9, lost_ref)),
            Ok(Status::Expired)
        );
    }
}

#[test]
fn resent_group_message_is_rejected_if_member_removal_was_lost() {
    let mut shard = Shard::new();
    shard.add("carol", "phone");
    assert_eq!(
        shard.execute(create_group(GROUP, "alice", &["bob", "carol"])),
        Ok(false)
    );
    shard.drain_outbox();
    let backup = shard.snapshot();
    let send = |shard: &mut Shard, number, last_removal: Option<Cursor>| {
        let item = SendItem {
            last_removal: last_removal.map(Box::new),
            ..item(number)
        };
        let send = Send {
            from: "alice".into(),
            device: 1,
            to: GROUP.into(),
            items: vec![item],
            ..Send::default()
        };
        shard.send(send).remove(0)
    };
    let removal_seq_before = send(&mut shard, 1, None).last_removal_seq;
    let edit = GroupEdit {
        remove: vec!["carol".into()],
        ..GroupEdit::default()
    };
    assert_eq!(
        shard.execute(in_group(GROUP, "alice", Action::Edit(edit))),
        Ok(false)
    );
    let removal_seq_after = send(&mut shard, 2, None).last_removal_seq;

    shard.recover_from(backup);
    assert_eq!(
        send_result(&send(&mut shard, 1, cursor_at(removal_seq_before))),
        Ok(Status::Accepted)
    );
    assert_eq!(
        send_result(&send(&mut shard, 2, cursor_at(removal_seq_after))),
        Err(Code::Forbidden)
    );
    for (number, user, expected) in [
        (3, "carol", Err(Code::Forbidden)),
        (4, "dave", Ok(Status::Accepted)),
    ] {
        let item = SendItem {
            excluded: vec![user.into()],
            ..item(number)
        };
        assert_eq!(shard.send_one("alice", GROUP, item), expected);
    }
}

/// A single ack covers entries on both sides of the gap.
#[test]
fn single_ack_spans_seq_gap() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=3);
    shard.renumber();
    fill_queue(&mut shard, 4..=5);
    let last = LEAP_DISTANCE_MIN + 5;
    assert_eq!(shard.seqs("bob"), [1, 2, 3, last - 1, last]);
    assert_eq!(shard.ack("bob", 1, last), Ok((last, false)));
    assert_eq!(shard.seqs("bob"), [0; 0]);
}

/// A message that existed only on the lost replicas is reported as expired, both before and after a
/// watermark passes it.
#[test]
fn lost_message_is_reported_as_expired_not_delivered() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=1);
    let snapshot = shard.snapshot();
    fill_queue(&mut shard, 2..=3);
    shard.recover_from(snapshot);
    let expired_status = Ok(Status::Expired);
    assert_eq!(
        shard.send_one("alice", "bob", status_query(2, ref_at(2))),
        expired_status
    );
    // Alice's client is ahead of the position that the shard expects, so it switches to a new
    // producer id.
    assert_eq!(
        shard.send_one("alice", "bob", item(4)),
        Err(Code::PositionGap)
    );
    let next_item = SendItem {
        producer_id: 2,
        position: 1,
        ..item(4)
    };
    let next_ref = shard.accept("alice", "bob", next_item);
    assert_eq!(
        shard.ack("bob", 1, LEAP_DISTANCE_MIN + 2),
        Ok((LEAP_DISTANCE_MIN + 2, false))
    );
    let receipts = shard.outbox().into_iter().map(|(_, item)| receipt(item));
    let receipts: Vec<_> = receipts.collect();
    let gap = Range {
        first: ref_at(2),
        last: next_ref - 1,
    };
    assert_eq!(receipts.len(), 1);
    assert_eq!(receipts[0].up_to_seq, next_ref);
    assert_eq!(receipts[0].lost, [gap]);
    assert_eq!(
        shard.send_one("alice", "bob", status_query(3, ref_at(3))),
        expired_status
    );
    assert_eq!(
        shard.send_one("alice", "bob", status_query(1, ref_at(1))),
        Ok(Status::Delivered)
    );
}

/// Alice and Carol send messages in the last millisecond that survives, and Alice also in later
/// ones. Each sender's lost refs start after their own last surviving message.
#[test]
fn lost_refs_extend_from_each_senders_last_survivor_to_the_recovery() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=2);
    shard.accept("carol", "bob", item(1));
    let snapshot = shard.snapshot();
    let mut lost = vec![shard.accept("alice", "bob", item(3))];
    shard.now_ms += 1_000;
    lost.push(shard.accept("alice", "bob", item(4)));
    shard.now_ms += 1_000;
    shard.recover_from(snapshot);

    let resumed = first_ref(shard.now_ms);
    for (sender, position) in [("alice", 3), ("carol", 2), ("dave", 1)] {
        let item = SendItem {
            id: "new".into(),
            ..item(position)
        };
        assert_eq!(shard.accept(sender, "bob", item), resumed);
    }
    // Later messages must not make the shard forget the survivors.
    shard.now_ms += 1_000;
    shard.accept("eve", "bob", item(1));
    let mut status = |seq| shard.send_one("alice", "bob", status_query(9, seq));
    assert!(
        lost.into_iter()
            .all(|seq| status(seq) == Ok(Status::Expired))
    );
    assert_eq!([ref_at(2), resumed].map(status), [Err(Code::IdTooOld); 2]);

    shard
        .ack("bob", 1, shard.user("bob").queue.last_seq())
        .unwrap();
    let lost = shard
        .outbox()
        .into_iter()
        .map(|(_, item)| receipt(item).lost);
    let expected = [3, 2, 1, 1].map(|first| {
        [Range {
            first: ref_at(first),
            last: resumed - 1,
        }]
    });
    assert_eq!(lost.collect::<Vec<_>>(), expected);
}

/// Surviving receipts are delivered first. Devices are then notified that some receipts were lost,
/// so that they query the status of their messages.
#[test]
fn devices_are_notified_of_lost_receipts() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=1);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    shard.relay_outbox();
    shard.renumber();
    let read = |shard: &Shard, after| {
        let receipts = shard.reader().receipts("alice".into(), after, 99, u64::MAX);
        let receipts = receipts.unwrap();
        let revisions = receipts.receipts.iter().map(|receipt| receipt.revision);
        (receipts.missed_up_to, revisions.collect::<Vec<_>>())
    };
    let lost_revision = LEAP_DISTANCE_MIN + 1;
    assert_eq!(read(&shard, 0), (0, vec![1]));
    assert_eq!(read(&shard, 1), (lost_revision, vec![]));
    assert_eq!(
        read(&shard, 7),
        (lost_revision, vec![]),
        "Alice's revision is ahead of the recovered shard's"
    );
    fill_queue(&mut shard, 2..=2);
    assert_eq!(
        shard.ack("bob", 1, LEAP_DISTANCE_MIN + 2),
        Ok((LEAP_DISTANCE_MIN + 2, false))
    );
    shard.relay_outbox();
    assert_eq!(read(&shard, 1), (lost_revision, vec![lost_revision + 1]));
    assert_eq!(read(&shard, lost_revision), (0, vec![lost_revision + 1]));
    shard.ack_receipts("alice", 1, lost_revision);
}

/// The lost replicas had recreated one account and created another. Accounts created after the
/// recovery do not reuse the numbers of those two accounts.
#[test]
fn accounts_created_after_recovery_do_not_reuse_numbers() {
    let mut shard = Shard::new();
    let snapshot = shard.snapshot();
    for lost in ["bob", "carol"] {
        assert!(shard.execute(remove_account(lost)).is_ok() || lost == "carol");
        shard.add(lost, "laptop");
    }
    let lost = ["bob", "carol"].map(|user_id| shard.user(user_id));
    shard.recover_from(snapshot);
    assert_eq!(shard.execute(remove_account("bob")), Ok(false));
    for (user_id, lost) in ["bob", "carol"].into_iter().zip(lost) {
        shard.add(user_id, "tablet");
        let new_user = shard.user(user_id);
        assert!(new_user.incarnation > lost.incarnation, "{user_id}");
        assert!(
            new_user.devices[0].device > lost.devices[0].device,
            "{user_id}"
        );
        assert!(
            new_user.receipts.next_revision >= lost.receipts.next_revision,
            "{user_id}"
        );
    }
}

/// Members have group messages from before and after the seq gap, and one member joins in between.
#[test]
fn group_receipts_survive_recovery() {
    let mut shard = Shard::new();
    shard.add("carol", "phone");
    shard.add("dave", "phone");
    assert_eq!(
        shard.execute(create_group(GROUP, "alice", &["bob", "carol"])),
        Ok(false)
    );
    assert_eq!(
        shard.send_one("alice", GROUP, item(1)),
        Ok(Status::Accepted)
    );
    shard.drain_outbox();
    let ack_all = |shard: &mut Shard, user: &str| {
        let last = shard.user(user).queue.next_seq - 1;
        assert_eq!(shard.ack(user, 1, last), Ok((last, false)));
        shard.drain_outbox();
    };
    ack_all(&mut shard, "bob");
    shard.renumber();
    let edit = GroupEdit {
        add: vec!["dave".into()],
        ..GroupEdit::default()
    };
    let add = in_group(GROUP, "alice", Action::Edit(edit));
    assert_eq!(shard.execute(add), Ok(false));
    assert_eq!(
        shard.send_one("alice", GROUP, item(2)),
        Ok(Status::Accepted)
    );
    let group_seq = shard.group(GROUP).unwrap().next_seq - 1;
    shard.drain_outbox();
    for user in ["bob", "carol", "dave"] {
        assert_eq!(
            shard.send_one("alice", GROUP, item(2)),
            Ok(Status::Accepted)
        );
        ack_all(&mut shard, user);
    }
    for number in 1..=2 {
        let status = shard.send_one("alice", GROUP, item(number));
        assert_eq!(status, Ok(Status::Delivered), "message {number}");
    }
    for user in ["bob", "carol", "dave"] {
        // Group notices have arrived in the meantime.
        ack_all(&mut shard, user);
        let read = read_in_group(user, shard.user(user).queue.next_seq - 1, group_seq);
        assert_eq!(shard.execute(read), Ok(false));
        shard.drain_outbox();
    }
    for number in 1..=2 {
        let status = shard.send_one("alice", GROUP, item(number));
        assert_eq!(status, Ok(Status::Read), "message {number}");
    }
    let unknown_id_result = shard.send_one("alice", GROUP, status_query(9, 1));
    assert_eq!(unknown_id_result, Err(Code::IdTooOld));
}
