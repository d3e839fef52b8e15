//! Devices, acks, expiry and account removal.

use roost_proto::storage::command::Command;
use roost_proto::storage::{AddDevice, Send, Trim, outcome};
use roost_proto::v1::{Code, Range, Status};

use crate::testing::shard_fixture::*;

#[test]
fn acking_everything_deletes_entries_and_expiry_row() {
    let mut shard = Shard::new();
    let initial_row_count = shard.rows().len();
    fill_queue(&mut shard, 1..=3);
    assert_eq!(shard.ack("bob", 1, 3), Ok((3, false)));
    // The remaining rows are one dedup entry (the first two ids are inlined in the sender row), the
    // sender's two rows, and one outbox row with its head.
    assert_eq!(shard.rows().len(), initial_row_count + 1 + 2 + 2);
    let applied = shard.reader().applied().unwrap();
    assert_eq!((applied.queued_entries, applied.queued_bytes), (0, 0));
    assert_eq!(pending_receipts(&shard), [delivered("alice", 3)]);
}

#[test]
fn entries_are_retained_for_slowest_device() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    fill_queue(&mut shard, 1..=2);
    assert_eq!(shard.ack("bob", 1, 2), Ok((2, false)));
    assert_eq!(shard.seqs("bob"), [1, 2]);
    assert_eq!(pending_receipts(&shard), [delivered("alice", 2)]);
    assert_eq!(shard.ack("bob", 2, 1), Ok((1, false)));
    assert_eq!(shard.seqs("bob"), [2]);
    assert_eq!(shard.execute(remove_device("bob", "laptop")), Ok(false));
    assert_eq!(shard.seqs("bob"), [0; 0]);
    assert_eq!(shard.ack("bob", 2, 2), Err(Code::Unauthenticated));
}

#[test]
fn rejects_cursor_from_another_queue() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=2);
    assert_eq!(shard.ack("bob", 1, 3), Err(Code::BadCursor));
    assert!(matches!(
        shard.apply_one(ack("bob", 1, 2, 1)),
        outcome::Outcome::Rejected(error) if error.code() == Code::BadCursor
    ));
    assert_eq!(shard.ack("bob", 1, 2), Ok((2, false)));
    assert_eq!(shard.ack("bob", 1, 1), Ok((2, false)));
}

#[test]
fn new_device_receives_undelivered_entries() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=3);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    shard.add("bob", "laptop");
    assert_eq!(shard.user("bob").devices[1].cursor_seq, 1);
    assert_eq!(shard.execute(remove_device("bob", "phone")), Ok(false));
    assert_eq!(shard.seqs("bob"), [2, 3]);
    assert_eq!(shard.ack("bob", 2, 3), Ok((3, false)));
    assert_eq!(
        pending_receipts(&shard),
        [1, 3].map(|seq| delivered("alice", seq))
    );
}

#[test]
fn entries_are_retained_while_user_has_no_devices() {
    let mut shard = Shard::new();
    assert_eq!(shard.execute(remove_device("bob", "phone")), Ok(false));
    assert_eq!(shard.execute(remove_device("bob", "phone")), Ok(false));
    fill_queue(&mut shard, 1..=2);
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
        assert_eq!(shard.send_one("alice", "bob", item), Ok(Status::Accepted));
    }
    assert_eq!(shard.reader().due_expiries(NOON_MS, 9).unwrap(), []);
    assert_eq!(shard.execute(expire(&["bob"])), Ok(false));
    assert_eq!(shard.seqs("bob"), [1, 2, 3, 4, 5]);
    shard.now_ms += 2000;
    assert_eq!(
        shard.reader().due_expiries(shard.now_ms, 9).unwrap().len(),
        1
    );
    assert_eq!(shard.execute(expire(&["bob", "alice"])), Ok(false));
    assert_eq!(
        pending_receipts(&shard),
        [expired("alice", &[(2, 3), (5, 5)])]
    );
    assert_eq!(shard.send_one("alice", "bob", item(2)), Ok(Status::Expired));
    let slice = shard
        .reader()
        .entries("bob".into(), 1, 10, u64::MAX)
        .unwrap();
    assert_eq!(shard.seqs("bob"), [1, 4]);
    assert_eq!(
        slice.skipped,
        [Range { first: 2, last: 3 }, Range { first: 5, last: 5 }]
    );
    assert_eq!(slice.next_seq, 6);
    assert_eq!(shard.ack("bob", 1, 5), Ok((5, false)));
    assert_eq!(
        pending_receipts(&shard),
        [expired("alice", &[(2, 3), (5, 5)]), delivered("alice", 4)]
    );
    assert_eq!(shard.send_one("alice", "bob", item(3)), Ok(Status::Expired));
    // The remaining entries expire before the second device acks them. This does not generate a
    // receipt, because the first device has already acked them.
    shard.now_ms += TTL_MS + DAY_MS;
    assert_eq!(shard.execute(expire(&["bob"])), Ok(false));
    assert_eq!(pending_receipts(&shard).len(), 2);
    assert_eq!(shard.user("bob").queue.trimmable_seq, 5);
    assert_eq!(shard.user("bob").cleanup.expiry_due_ms, 0);
    assert_eq!(shard.ack("bob", 2, 5), Ok((5, false)));
}

#[test]
fn long_queue_expires_in_bounded_steps() {
    let mut shard = Shard::new();
    let mut positions = 1..=10_000_u64;
    while !positions.is_empty() {
        let items = positions.by_ref().take(1000).map(|position| {
            let mut item = item(position);
            // Every second message has a long TTL and does not expire.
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
    assert_eq!(shard.execute(expire(&["bob"])), Ok(true));
    assert_eq!(shard.execute(expire(&["bob"])), Ok(true));
    assert_eq!(shard.execute(expire(&["bob"])), Ok(false));
    assert_eq!(shard.user("bob").queue.entries, 5000);
    assert!(shard.user("bob").cleanup.expiry_due_ms >= NOON_MS + TTL_MS);
    let ranges: usize = pending_receipts(&shard)
        .iter()
        .map(|receipt| receipt.3.len())
        .sum();
    assert_eq!(ranges, 5000);
}

#[test]
fn acks_and_trims_run_in_bounded_steps() {
    let mut shard = Shard::new();
    shard.add("bob", "laptop");
    for start in (1..=10_000).step_by(1000) {
        fill_queue(&mut shard, start..=start + 999);
    }
    assert_eq!(shard.ack("bob", 1, 10_000), Ok((4096, true)));
    assert_eq!(shard.ack("bob", 1, 10_000), Ok((8192, true)));
    assert_eq!(shard.ack("bob", 1, 10_000), Ok((10_000, false)));
    assert_eq!(
        pending_receipts(&shard),
        [4_096, 8_192, 10_000].map(|seq| delivered("alice", seq))
    );
    assert_eq!(shard.execute(remove_device("bob", "laptop")), Ok(false));
    // Reads no longer return the entries, though most rows still exist.
    assert_eq!(shard.seqs("bob"), [0; 0]);
    assert_eq!(shard.user("bob").queue.entries, 10_000 - 4096);
    assert_eq!(
        shard.reader().pending_trims(None, 9).unwrap(),
        shard.effects.trims
    );
    assert_eq!(shard.effects.trims.len(), 1);
    let trim = || Command::Trim(Trim { user: "bob".into() });
    // While entries are being deleted, the rejection must be retryable, not final.
    shard.limits.queue_entries_max = 10;
    assert_eq!(
        shard.send_one("alice", "bob", item(10_001)),
        Err(Code::Overloaded)
    );
    assert_eq!(shard.execute(trim()), Ok(true));
    assert_eq!(shard.execute(trim()), Ok(false));
    assert_eq!(shard.reader().pending_trims(None, 9).unwrap(), []);
    assert_eq!(shard.user("bob").queue.entries, 0);
    assert_eq!(
        shard.send_one("alice", "bob", item(10_001)),
        Ok(Status::Accepted)
    );
}

#[test]
fn removing_account_deletes_queue_and_receipts() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=3);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(shard.execute(read("bob", 1, "alice", 1)), Ok(false));
    assert_eq!(
        shard.send_one("bob", "alice", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.ack("alice", 1, 1), Ok((1, false)));
    shard.relay_outbox();
    assert_eq!(shard.receipts("bob").len(), 1);
    assert_eq!(shard.execute(remove_account("bob")), Ok(false));
    assert_eq!(shard.execute(remove_account("bob")), Ok(false));
    assert_eq!(pending_receipts(&shard), [expired("alice", &[(2, 3)])]);
    assert_eq!(shard.receipts("bob"), []);
    assert_eq!(shard.reader().applied().unwrap().accounts, 1);
    assert_eq!(shard.send_one("alice", "bob", item(4)), Err(Code::NotFound));
    assert_eq!(shard.send_one("alice", "bob", item(3)), Ok(Status::Expired));
    shard.add("bob", "phone");
    let bob = shard.user("bob");
    assert_eq!((bob.incarnation, bob.devices[0].device), (2, 2));
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Delivered)
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(5)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.seqs("bob"), [1]);
    assert_eq!(shard.ack("bob", 2, 1), Err(Code::BadCursor));
}

#[test]
fn adding_device_is_idempotent() {
    let mut shard = Shard::new();
    let rows_before = shard.rows();
    shard.add("bob", "phone");
    assert_eq!(shard.rows(), rows_before);
    let conflicting_device = AddDevice {
        user: "bob".into(),
        name: "phone".into(),
        key_hash: bytes::Bytes::from_static(b"other"),
        ..AddDevice::default()
    };
    assert_eq!(
        shard.execute(Command::AddDevice(conflicting_device)),
        Err(Code::AlreadyExists)
    );
    shard.limits.devices_max = 1;
    assert_eq!(
        shard.execute(add("bob", "laptop")),
        Err(Code::TooManyDevices)
    );
    assert_eq!(shard.rows(), rows_before);
}
