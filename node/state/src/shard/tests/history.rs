//! Server-side history.

use roost_base::ids::{DeviceId, UserRef};
use roost_proto::storage::command::Command;
use roost_proto::storage::{AddDevice, SendItem, Trim};
use roost_proto::v1::{Code, Reference, Relation, Status};

use super::counter_invariants::assert_counters_match_rows;
use crate::testing::shard_fixture::*;

const WINDOW_MS: u64 = 4 * DAY_MS;

/// Returns a shard on which Bob has received `count` messages from Alice.
fn shard_with_history(count: u64) -> Shard {
    let mut shard = Shard::new();
    shard.limits.history_ms = WINDOW_MS;
    for first in (1..=count).step_by(500) {
        fill_queue(&mut shard, first..=count.min(first + 499));
        shard.drain_outbox();
    }
    while shard.ack("bob", 1, count).unwrap().1 {}
    shard.drain_outbox();
    let revision = shard.user("alice").receipts.next_revision - 1;
    shard.ack_receipts("alice", 1, revision);
    shard
}

/// Returns the ids of the messages that the user's newest device receives. There must be no gaps.
pub(super) fn received_ids(shard: &Shard, user: &str) -> Vec<String> {
    let device = shard.user(user).devices.pop().unwrap();
    let read = shard.reader().entries(
        UserRef::new(user),
        device.cursor_seq + 1,
        usize::MAX,
        u64::MAX,
    );
    let mut slice = read.unwrap();
    slice.remove_own_copies(DeviceId(device.device), &mut Vec::new());
    assert_eq!(slice.skipped, []);
    let ids = slice
        .entries
        .into_iter()
        .map(|(_, entry)| entry.envelope.unwrap().id);
    ids.filter(|id| !id.is_empty()).collect()
}

/// Runs the cleanup that is due, as the leader would.
fn clean_up(shard: &mut Shard) {
    for user in ["alice", "bob"] {
        while shard.execute(expire(&[user])).unwrap() {}
        while shard
            .execute(Command::Trim(Trim { user: user.into() }))
            .unwrap()
        {}
    }
    assert_counters_match_rows(shard);
}

pub(super) fn has_body(shard: &Shard) -> bool {
    let mut rows = shard.rows().into_iter();
    rows.any(|(_, row)| row.windows(5).any(|bytes| bytes == b"hello"))
}

#[test]
fn new_devices_get_both_sides_with_receipts() {
    let mut shard = shard_with_history(2);
    for user in ["alice", "bob"] {
        assert_eq!(shard.user(user).queue.entries, 0, "history is not queued");
        shard.add(user, "laptop");
        assert_eq!(received_ids(&shard, user), ["m1", "m2"]);
        assert_eq!(shard.user(user).devices[1].history_seq, 2);
    }
    assert_eq!(shard.receipts("alice")[0].up_to_seq, ref_at(2));
    shard.ack("bob", 2, 2).unwrap();
    assert_eq!(pending_receipts(&shard), []);
}

/// Two receipts would tell the sender that no other device still needs the first message.
#[test]
fn ack_across_the_end_of_the_window_yields_one_receipt() {
    let mut shard = Shard::new();
    shard.limits.history_ms = 60_000;
    fill_queue(&mut shard, 1..=1);
    shard.now_ms += 120_000;
    fill_queue(&mut shard, 2..=2);
    clean_up(&mut shard);
    shard.drain_outbox();
    shard.ack("bob", 1, 2).unwrap();
    assert_eq!(shard.seqs("bob"), [2]);
    assert_eq!(pending_receipts(&shard).len(), 1);
}

/// A message that disappeared earlier would show that another one has caused a pass.
#[test]
fn history_is_deleted_only_by_the_regular_passes() {
    for ttl_ms in [WINDOW_MS - DAY_MS, 2 * WINDOW_MS] {
        let mut shard = Shard::new();
        shard.limits.history_ms = WINDOW_MS;
        shard.accept("alice", "bob", SendItem { ttl_ms, ..item(1) });
        shard.ack("bob", 1, 1).unwrap();
        let ttl_ms = ttl_ms.min(WINDOW_MS);
        shard.accept("alice", "bob", SendItem { ttl_ms, ..item(2) });
        shard.now_ms += ttl_ms;
        clean_up(&mut shard);
        assert_eq!(shard.seqs("bob"), [1]);
        shard.now_ms += WINDOW_MS / 16 + 1_000;
        clean_up(&mut shard);
        assert!(shard.seqs("bob").is_empty());
    }
}

#[test]
fn xmpp_and_service_devices_get_only_undelivered_messages() {
    for (name, has_password) in [("gajim", true), ("service", false)] {
        let mut shard = shard_with_history(1);
        fill_queue(&mut shard, 2..=2);
        shard.execute(remove_device("bob", "phone")).unwrap();
        shard.apply_one(Command::AddDevice(AddDevice {
            user: "bob".into(),
            name: name.into(),
            has_password,
            ..AddDevice::default()
        }));
        assert_eq!(received_ids(&shard, "bob"), ["m2"]);
    }
}

#[test]
fn rows_are_deleted_after_the_window() {
    for has_device in [true, false] {
        let mut shard = shard_with_history(5_000);
        if !has_device {
            shard.execute(remove_device("alice", "phone")).unwrap();
            shard.execute(remove_device("bob", "phone")).unwrap();
        }
        shard.now_ms += WINDOW_MS - 1;
        clean_up(&mut shard);
        assert_eq!(shard.user("alice").history.entries, 5_000);
        shard.now_ms += WINDOW_MS / 16 + 10_000;
        clean_up(&mut shard);
        assert!(!has_body(&shard));
        assert_eq!(shard.user("alice").receipts.bytes, 0);
    }
}

#[test]
fn old_entries_stay_for_a_slow_device_but_not_for_a_new_one() {
    let mut shard = shard_with_history(9);
    shard.add("bob", "tablet");
    shard.advance_days(1);
    fill_queue(&mut shard, 10..=10);
    shard.ack("bob", 1, 10).unwrap();
    shard.advance_days(3);
    shard.add("bob", "laptop");
    assert_eq!(received_ids(&shard, "bob"), ["m10"]);
    shard.now_ms += DAY_MS / 2;
    clean_up(&mut shard);
    assert_eq!(shard.seqs("bob").len(), 10);
    shard.ack("bob", 2, 10).unwrap();
    assert_eq!(shard.seqs("bob"), [10]);
}

#[test]
fn history_is_bounded_and_takes_no_room_from_waiting_messages() {
    let accepted_count = |history_ms| {
        let mut shard = Shard::new();
        (shard.limits.history_ms, shard.limits.queue_entries_max) = (history_ms, 32);
        for last in (10..=50).step_by(10) {
            fill_queue(&mut shard, last - 9..=last);
            shard.ack("bob", 1, last).unwrap();
        }
        let results: Vec<_> = (51..99)
            .map(|position| shard.send_one("alice", "bob", item(position)))
            .collect();
        assert_eq!(results.last(), Some(&Err(Code::SenderQuota)));
        assert_counters_match_rows(&shard);
        (
            results.iter().flatten().count(),
            shard.user("bob").history.entries,
        )
    };
    assert_eq!(accepted_count(WINDOW_MS), (accepted_count(0).0, 32));
}

#[test]
fn deletion_for_everyone_removes_the_body_from_both_histories() {
    let mut shard = shard_with_history(1);
    assert!(has_body(&shard));
    let deletion = revision_of_first_message(Relation::Deletion, 2);
    assert_eq!(
        shard.send_one("alice", "bob", deletion),
        Ok(Status::Accepted)
    );
    shard.drain_outbox();
    assert!(!has_body(&shard));
    assert_counters_match_rows(&shard);
}

#[test]
fn short_time_to_live_applies_and_leaves_no_gap() {
    let mut shard = shard_with_history(1);
    shard
        .send_one(
            "alice",
            "bob",
            SendItem {
                ttl_ms: DAY_MS,
                ..item(2)
            },
        )
        .unwrap();
    shard.ack("bob", 1, 2).unwrap();
    shard.advance_days(1);
    clean_up(&mut shard);
    shard.add("bob", "laptop");
    assert_eq!(received_ids(&shard, "bob"), ["m1"]);
}

#[test]
fn erasure_removes_the_history() {
    let mut shard = shard_with_history(3);
    shard.apply(vec![remove_account("alice"), remove_account("bob")]);
    clean_up(&mut shard);
    assert!(!has_body(&shard));
}

#[test]
fn disabling_history_deletes_it_at_the_next_message() {
    let mut shard = shard_with_history(3);
    shard.limits.history_ms = 0;
    shard.add("bob", "laptop");
    assert!(received_ids(&shard, "bob").is_empty());
    fill_queue(&mut shard, 4..=4);
    shard.apply(vec![ack("bob", 1, 1, 4), ack("bob", 2, 1, 4)]);
    shard.drain_outbox();
    clean_up(&mut shard);
    assert!(!has_body(&shard));
    assert_eq!(shard.user("bob").history.window, None);
}

fn revision_of_first_message(relation: Relation, position: u64) -> SendItem {
    let relates_to = Reference {
        relation: relation.into(),
        author: "alice".into(),
        message_ref: cursor_at(ref_at(1)),
    };
    SendItem {
        body: Default::default(),
        relates_to: Some(Box::new(relates_to)),
        ..item(position)
    }
}

#[test]
fn deletion_does_not_hit_a_message_to_a_recreated_account() {
    let mut shard = shard_with_history(1);
    shard.apply(vec![remove_account("bob"), add("bob", "phone")]);
    fill_queue(&mut shard, 2..=2);
    shard
        .send_one(
            "alice",
            "bob",
            revision_of_first_message(Relation::Deletion, 3),
        )
        .unwrap();
    shard.drain_outbox();
    let copies = shard
        .reader()
        .entries("alice".into(), 1, 2, u64::MAX)
        .unwrap();
    let are_redacted = copies
        .entries
        .into_iter()
        .map(|(_, entry)| entry.envelope.unwrap().is_redacted);
    assert_eq!(are_redacted.collect::<Vec<_>>(), [true, false]);
}

#[test]
fn edit_is_retained_behind_a_backlog() {
    let mut shard = shard_with_history(1);
    shard.limits.queue_entries_max = 8;
    shard.send_one("bob", "alice", item(1)).unwrap();
    shard
        .send_one("alice", "bob", revision_of_first_message(Relation::Edit, 2))
        .unwrap();
    shard.drain_outbox();
    assert_eq!(shard.seqs("alice"), [1, 2, 3]);
}

#[test]
fn byte_limit_evicts_only_the_oldest_entries() {
    let mut shard = shard_with_history(20);
    shard.limits.queue_bytes_max = shard.user("bob").history.bytes;
    fill_queue(&mut shard, 21..=21);
    shard.ack("bob", 1, 21).unwrap();
    assert_eq!(shard.user("bob").history.entries, 19);
}
