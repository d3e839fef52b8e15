//! Devices, acknowledgements, expiry, and the removal of accounts.

use roost_proto::storage::command::Command;
use roost_proto::storage::{AddDevice, Send, Trim, outcome};
use roost_proto::v1::{Code, Range, Status};

use crate::testing::harness::*;

#[test]
fn a_full_ack_leaves_no_entry_and_no_expiry_row() {
    let mut shard = Shard::new();
    let before = shard.rows().len();
    fill(&mut shard, 1..=3);
    assert_eq!(shard.ack("bob", 1, 3), Ok((3, false)));
    // One id (the first two of three are in the sender's row), the sender's two rows, one outbox row with index and
    // head.
    assert_eq!(shard.rows().len(), before + 1 + 2 + 3);
    let sums = shard.read().applied().unwrap();
    assert_eq!((sums.queued_entries, sums.queued_bytes), (0, 0));
    assert_eq!(owed(&shard), [delivered("alice", 3)]);
}

#[test]
fn entries_wait_for_the_slowest_device() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    fill(&mut shard, 1..=2);
    assert_eq!(shard.ack("bob", 1, 2), Ok((2, false)));
    assert_eq!(shard.seqs("bob"), [1, 2]);
    assert_eq!(owed(&shard), [delivered("alice", 2)]);
    assert_eq!(shard.ack("bob", 2, 1), Ok((1, false)));
    assert_eq!(shard.seqs("bob"), [2]);
    assert_eq!(shard.done(remove_device("bob", "laptop")), Ok(false));
    assert_eq!(shard.seqs("bob"), [0; 0]);
    assert_eq!(shard.ack("bob", 2, 2), Err(Code::Unauthenticated));
}

#[test]
fn cursors_of_another_queue_are_rejected() {
    let mut shard = Shard::new();
    fill(&mut shard, 1..=2);
    assert_eq!(shard.ack("bob", 1, 3), Err(Code::BadCursor));
    assert!(matches!(
        shard.one(ack("bob", 1, 2, 1)),
        outcome::Outcome::Rejected(error) if error.code() == Code::BadCursor
    ));
    assert_eq!(shard.ack("bob", 1, 2), Ok((2, false)));
    assert_eq!(shard.ack("bob", 1, 1), Ok((2, false)));
}

#[test]
fn a_new_device_gets_what_no_device_has_received() {
    let mut shard = Shard::new();
    fill(&mut shard, 1..=3);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    shard.add("bob", "laptop");
    assert_eq!(shard.user("bob").devices[1].cursor_seq, 1);
    assert_eq!(shard.done(remove_device("bob", "phone")), Ok(false));
    assert_eq!(shard.seqs("bob"), [2, 3]);
    assert_eq!(shard.ack("bob", 2, 3), Ok((3, false)));
    assert_eq!(owed(&shard), [delivered("alice", 3)]);
}

#[test]
fn a_user_without_devices_keeps_entries_until_one_is_added() {
    let mut shard = Shard::new();
    assert_eq!(shard.done(remove_device("bob", "phone")), Ok(false));
    assert_eq!(shard.done(remove_device("bob", "phone")), Ok(false));
    fill(&mut shard, 1..=2);
    shard.add("bob", "laptop");
    assert_eq!(shard.user("bob").devices[0].cursor_seq, 0);
    assert_eq!(shard.user("bob").devices[0].device, 2);
    assert_eq!(shard.ack("bob", 2, 2), Ok((2, false)));
}

#[test]
fn expired_entries_are_reported_once_and_skipped() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    for (position, ttl_ms) in [(1, TTL_MS), (2, 1000), (3, 1000), (4, TTL_MS), (5, 1000)] {
        let mut item = item(position);
        item.ttl_ms = ttl_ms;
        assert_eq!(shard.say("alice", "bob", item), Ok(Status::Accepted));
    }
    assert_eq!(shard.read().due_expiries(NOON_MS, 9).unwrap(), []);
    assert_eq!(shard.done(expire(&["bob"])), Ok(false));
    assert_eq!(shard.seqs("bob"), [1, 2, 3, 4, 5]);
    shard.now_ms += 2000;
    assert_eq!(shard.read().due_expiries(shard.now_ms, 9).unwrap().len(), 1);
    assert_eq!(shard.done(expire(&["bob", "alice"])), Ok(false));
    assert_eq!(owed(&shard), [expired("alice", &[(2, 3), (5, 5)])]);
    assert_eq!(shard.say("alice", "bob", item(2)), Ok(Status::Expired));
    let slice = shard.read().entries("bob", 1, 10, u64::MAX).unwrap();
    assert_eq!(shard.seqs("bob"), [1, 4]);
    assert_eq!(
        slice.skipped,
        [Range { first: 2, last: 3 }, Range { first: 5, last: 5 }]
    );
    assert_eq!(slice.next_seq, 6);
    assert_eq!(shard.ack("bob", 1, 5), Ok((5, false)));
    assert_eq!(
        owed(&shard),
        [expired("alice", &[(2, 3), (5, 5)]), delivered("alice", 4)]
    );
    assert_eq!(shard.say("alice", "bob", item(3)), Ok(Status::Expired));
    // The other entries expire for the second device without a receipt, because the first device has acknowledged them.
    shard.now_ms += TTL_MS + DAY_MS;
    assert_eq!(shard.done(expire(&["bob"])), Ok(false));
    assert_eq!(owed(&shard).len(), 2);
    assert_eq!(shard.user("bob").done_seq, 5);
    assert_eq!(shard.user("bob").expiry_due_ms, 0);
    assert_eq!(shard.ack("bob", 2, 5), Ok((5, false)));
}

#[test]
fn a_long_queue_expires_in_bounded_steps() {
    let mut shard = Shard::new();
    let mut positions = 1..=10_000_u64;
    while !positions.is_empty() {
        let items = positions.by_ref().take(1000).map(|position| {
            let mut item = item(position);
            // Every second message stays.
            item.ttl_ms = if position % 2 == 0 { TTL_MS } else { 5000 };
            item
        });
        let send = Send {
            from: "alice".into(),
            device: 1,
            to: "bob".into(),
            items: items.collect(),
            ..Send::default()
        };
        shard.send(send);
    }
    shard.now_ms += 60_000;
    assert_eq!(shard.done(expire(&["bob"])), Ok(true));
    assert_eq!(shard.done(expire(&["bob"])), Ok(true));
    assert_eq!(shard.done(expire(&["bob"])), Ok(false));
    assert_eq!(shard.user("bob").entries, 5000);
    assert!(shard.user("bob").expiry_due_ms >= NOON_MS + TTL_MS);
    let ranges: usize = owed(&shard).iter().map(|owed| owed.3.len()).sum();
    assert_eq!(ranges, 5000);
}

#[test]
fn acks_and_trims_go_in_bounded_steps() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    for start in (1..=10_000).step_by(1000) {
        fill(&mut shard, start..=start + 999);
    }
    assert_eq!(shard.ack("bob", 1, 10_000), Ok((4096, true)));
    assert_eq!(shard.ack("bob", 1, 10_000), Ok((8192, true)));
    assert_eq!(shard.ack("bob", 1, 10_000), Ok((10_000, false)));
    assert_eq!(owed(&shard), [delivered("alice", 10_000)]);
    assert_eq!(shard.done(remove_device("bob", "laptop")), Ok(false));
    // Reads no longer return the entries, though most rows still exist.
    assert_eq!(shard.seqs("bob"), [0; 0]);
    assert_eq!(shard.user("bob").entries, 10_000 - 4096);
    assert_eq!(shard.read().trims(None, 9).unwrap(), shard.effects.trims);
    assert_eq!(shard.effects.trims.len(), 1);
    let trim = || Command::Trim(Trim { user: "bob".into() });
    // While entries are being deleted, the rejection must be retryable, not final.
    shard.limits.queue_entries_max = 10;
    assert_eq!(
        shard.say("alice", "bob", item(10_001)),
        Err(Code::Overloaded)
    );
    assert_eq!(shard.done(trim()), Ok(true));
    assert_eq!(shard.done(trim()), Ok(false));
    assert_eq!(shard.read().trims(None, 9).unwrap(), []);
    assert_eq!(shard.user("bob").entries, 0);
    assert_eq!(
        shard.say("alice", "bob", item(10_001)),
        Ok(Status::Accepted)
    );
}

#[test]
fn a_removed_account_takes_everything_along() {
    let mut shard = Shard::new();
    fill(&mut shard, 1..=3);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(shard.done(read("bob", 1, "alice", 1)), Ok(false));
    assert_eq!(shard.say("bob", "alice", item(1)), Ok(Status::Accepted));
    assert_eq!(shard.ack("alice", 1, 1), Ok((1, false)));
    shard.pump();
    assert_eq!(shard.receipts("bob").len(), 1);
    assert_eq!(shard.done(remove_account("bob")), Ok(false));
    assert_eq!(shard.done(remove_account("bob")), Ok(false));
    assert_eq!(owed(&shard), [expired("alice", &[(2, 3)])]);
    assert_eq!(shard.receipts("bob"), []);
    assert_eq!(shard.read().applied().unwrap().accounts, 1);
    assert_eq!(shard.say("alice", "bob", item(4)), Err(Code::NotFound));
    assert_eq!(shard.say("alice", "bob", item(3)), Ok(Status::Expired));
    shard.add("bob", "phone");
    let bob = shard.user("bob");
    assert_eq!((bob.incarnation, bob.devices[0].device), (2, 2));
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Delivered));
    assert_eq!(shard.say("alice", "bob", item(5)), Ok(Status::Accepted));
    assert_eq!(shard.seqs("bob"), [1]);
    assert_eq!(shard.ack("bob", 2, 1), Err(Code::BadCursor));
}

#[test]
fn adding_a_device_again_is_no_change() {
    let mut shard = Shard::new();
    let before = shard.rows();
    shard.add("bob", "phone");
    assert_eq!(shard.rows(), before);
    let other = AddDevice {
        user: "bob".into(),
        name: "phone".into(),
        key_hash: bytes::Bytes::from_static(b"other"),
        ..AddDevice::default()
    };
    assert_eq!(
        shard.done(Command::AddDevice(other)),
        Err(Code::AlreadyExists)
    );
    shard.limits.devices_max = 1;
    assert_eq!(shard.done(add("bob", "laptop")), Err(Code::TooManyDevices));
    assert_eq!(shard.rows(), before);
}
