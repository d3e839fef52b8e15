//! Status reporting to senders: the outbox, receipts and read marks.

use roost_proto::storage::command::Command;
use roost_proto::storage::{Inbound, InboundItem, OutboxTrim, outcome};
use roost_proto::v1::{Code, Status};

use crate::shard::queue::receipt_inbox::receipt_bytes;
use crate::testing::shard_fixture::*;

/// Regression test: a watermark for the new queue replaced a watermark for the old queue before the
/// sender had seen it.
#[test]
fn new_incarnation_preserves_old_receipts() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=2);
    assert_eq!(shard.ack("bob", 1, 2), Ok((2, false)));
    assert_eq!(shard.execute(remove_account("bob")), Ok(false));
    shard.add("bob", "phone");
    fill_queue(&mut shard, 3..=3);
    assert!(matches!(
        shard.apply_one(ack("bob", 2, 2, 1)),
        outcome::Outcome::Ack(_)
    ));
    assert_eq!(
        pending_receipts(&shard),
        [delivered("alice", 2), delivered("alice", 1)]
    );
    shard.relay_outbox();
    let receipts = shard.receipts("alice");
    let watermarks = receipts
        .iter()
        .map(|receipt| (receipt.incarnation, receipt.up_to_seq));
    assert_eq!(
        watermarks.collect::<Vec<_>>(),
        [(1, ref_at(2)), (2, ref_at(1))]
    );
    shard.ack_receipts("alice", 1, 2);
    assert_eq!(shard.receipts("alice"), []);
}

#[test]
fn watermarks_merge_into_one_row_per_status() {
    let mut shard = Shard::new();
    for position in 1..=5 {
        fill_queue(&mut shard, position..=position);
        assert_eq!(shard.ack("bob", 1, position), Ok((position, false)));
        if position % 2 == 0 {
            shard.relay_outbox();
        }
    }
    shard.relay_outbox();
    assert_eq!(shard.effects.receipts, []);
    let receipts = shard.receipts("alice");
    assert_eq!(receipts.len(), 1);
    assert_eq!(
        (receipts[0].revision, receipts[0].up_to_seq),
        (5, ref_at(5))
    );
    shard.ack_receipts("alice", 1, 6);
    assert_eq!(
        shard.receipts("alice"),
        receipts,
        "an unknown revision is ignored"
    );
    shard.ack_receipts("alice", 1, 5);
    assert_eq!(shard.receipts("alice"), []);
    assert_eq!(shard.outbox(), []);
}

#[test]
fn outbox_merges_watermarks_once_it_has_a_backlog() {
    let mut shard = Shard::new();
    shard.limits.outbox_rows_max = 2 * 1024;
    for position in 1..=9 {
        fill_queue(&mut shard, position..=position);
        assert_eq!(shard.ack("bob", 1, position), Ok((position, false)));
    }
    assert_eq!(
        pending_receipts(&shard),
        [1, 2, 9].map(|seq| delivered("alice", seq))
    );
}

#[test]
fn full_outbox_rejects_acks_without_side_effects() {
    let mut shard = Shard::new();
    shard.limits.outbox_rows_max = 1;
    fill_queue(&mut shard, 1..=1);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    // The existing watermark row can still advance.
    fill_queue(&mut shard, 2..=2);
    assert_eq!(shard.ack("bob", 1, 2), Ok((2, false)));
    assert_eq!(
        shard.send_one("bob", "alice", item(1)),
        Ok(Status::Accepted)
    );
    let rows_before = shard.rows();
    assert_eq!(shard.ack("alice", 1, 1), Err(Code::Overloaded));
    assert_eq!(
        shard.execute(read("bob", 1, "alice", 2)),
        Err(Code::Overloaded)
    );
    assert_eq!(shard.rows(), rows_before);
    // Expiry is also blocked, and is rescheduled.
    shard.now_ms += TTL_MS + DAY_MS;
    assert_eq!(shard.execute(expire(&["alice"])), Ok(false));
    assert_eq!(shard.seqs("alice"), [1]);
    assert_eq!(shard.reader().due_expiries(shard.now_ms, 9).unwrap(), []);
    shard.relay_outbox();
    shard.now_ms += 20_000;
    assert_eq!(shard.execute(expire(&["alice"])), Ok(false));
    assert_eq!(pending_receipts(&shard), [expired("bob", &[(1, 1)])]);
}

#[test]
fn inbound_rows_are_applied_once() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=1);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    let (number, item) = shard.outbox().remove(0);
    let inbound = Inbound {
        shards: 1,
        source: 0,
        items: vec![InboundItem {
            number,
            item: Some(item),
        }],
    };
    shard.apply_one(Command::Inbound(inbound.clone()));
    assert_eq!(shard.effects.receipts.len(), 1);
    let rows_before = shard.rows();
    shard.apply_one(Command::Inbound(inbound));
    assert_eq!(shard.effects.receipts, []);
    assert_eq!(shard.rows(), rows_before);
    let trim = OutboxTrim {
        destination: 0,
        number: 100,
    };
    assert_eq!(shard.execute(Command::OutboxTrim(trim)), Ok(false));
    let heads = shard.reader().outbox_heads().unwrap();
    assert_eq!((heads[0].1.rows, heads[0].1.trimmed_number), (0, 1));
}

#[test]
fn rejects_read_mark_beyond_device_cursor() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=2);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(
        shard.execute(read("bob", 1, "alice", 2)),
        Err(Code::NotDelivered)
    );
    assert_eq!(shard.execute(read("bob", 1, "alice", 1)), Ok(false));
    let rows_before = shard.rows();
    assert_eq!(shard.execute(read("bob", 1, "alice", 1)), Ok(false));
    assert_eq!(shard.rows(), rows_before);
}

/// Regression test: a message for a device that never reconnected delayed the receipts of all
/// senders.
#[test]
fn abandoned_device_does_not_delay_receipts() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=2);
    shard.add("bob", "laptop");
    fill_queue(&mut shard, 3..=3);
    assert_eq!(shard.ack("bob", 2, 3), Ok((3, false)));
    assert_eq!(shard.execute(read("bob", 2, "alice", 3)), Ok(false));
    let read_receipt = ("alice".to_owned(), Status::Read, ref_at(3), vec![]);
    assert_eq!(
        pending_receipts(&shard),
        [delivered("alice", 3), read_receipt]
    );
    assert_eq!(
        shard.seqs("bob"),
        [1, 2, 3],
        "the entries should be retained for the phone"
    );
}

/// Regression test, found by the simulation (seed 219): the cursor in an ack response skipped an
/// expired message, and a read mark up to that cursor was rejected permanently.
#[test]
fn cursor_from_ack_response_can_be_marked_read() {
    let mut shard = Shard::new();
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    let mut short_lived_item = item(2);
    short_lived_item.ttl_ms = 1000;
    assert_eq!(
        shard.send_one("alice", "bob", short_lived_item),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    shard.now_ms += 10_000;
    assert_eq!(shard.execute(expire(&["bob"])), Ok(false));
    assert_eq!(shard.ack("bob", 1, 1), Ok((2, false)));
    assert_eq!(shard.execute(read("bob", 1, "alice", 2)), Ok(false));
}

/// Sends `count` messages that expire before Bob acknowledges them, so that Alice gets a receipt
/// for each.
fn send_and_expire(shard: &mut Shard, count: u64) {
    for position in 1..=count {
        let mut item = item(position);
        item.sent_at_ms = shard.now_ms;
        item.ttl_ms = 1000;
        assert_eq!(shard.send_one("alice", "bob", item), Ok(Status::Accepted));
        shard.now_ms += 10_000;
        assert_eq!(shard.execute(expire(&["bob"])), Ok(false));
        shard.relay_outbox();
    }
}

/// Regression test: receipts for a device that never acknowledges them grew without bound.
#[test]
fn receipts_are_limited_and_drops_are_reported() {
    let mut shard = Shard::new();
    shard.limits.receipt_bytes_max = 400;
    send_and_expire(&mut shard, 50);
    let alice = shard.user("alice");
    assert!(alice.receipts.bytes <= 400 && alice.receipts.bytes > 300);
    assert_eq!(
        shard.reader().applied().unwrap().receipt_bytes,
        alice.receipts.bytes
    );
    let page = shard
        .reader()
        .receipts("alice".into(), 0, 99, u64::MAX)
        .unwrap();
    let first = page.receipts.first().unwrap().revision;
    assert_eq!(
        page.missed_up_to,
        first - 1,
        "every dropped receipt should be reported as missed"
    );
    let total_bytes: u64 = page.receipts.iter().map(receipt_bytes).sum();
    assert_eq!(total_bytes, alice.receipts.bytes);
    let last = page.receipts.last().unwrap().revision;
    assert_eq!(last, 50);
    // A reader that has already seen the dropped receipts has not missed any.
    let page = shard
        .reader()
        .receipts("alice".into(), first - 1, 99, u64::MAX)
        .unwrap();
    assert_eq!((page.missed_up_to, page.receipts.len()), (0, 4));
    shard.ack_receipts("alice", 1, last);
    let alice = shard.user("alice");
    assert_eq!((alice.receipts.bytes, alice.receipts.since_ms), (0, 0));
    assert_eq!(shard.reader().applied().unwrap().receipt_bytes, 0);
}

#[test]
fn new_receipt_evicts_receipts_past_age_limit() {
    let mut shard = Shard::new();
    send_and_expire(&mut shard, 3);
    shard.now_ms += shard.limits.receipt_age_max_ms - 15_000;
    // The first receipt is past the age limit, and the other two are just within it.
    send_now(&mut shard, 4);
    assert_eq!(shard.ack("bob", 1, 4), Ok((4, false)));
    shard.relay_outbox();
    let page = shard
        .reader()
        .receipts("alice".into(), 0, 99, u64::MAX)
        .unwrap();
    let revisions: Vec<_> = page
        .receipts
        .iter()
        .map(|receipt| receipt.revision)
        .collect();
    assert_eq!((page.missed_up_to, revisions), (1, vec![2, 3, 4]));
}

fn send_now(shard: &mut Shard, position: u64) {
    let mut item = item(position);
    item.sent_at_ms = shard.now_ms;
    item.producer_id = position;
    item.position = 1;
    assert_eq!(shard.send_one("alice", "bob", item), Ok(Status::Accepted));
}

/// A receipt that every device has acknowledged is deleted, so a watch that has not read it yet
/// must be notified of the gap.
#[test]
fn trimmed_receipts_count_as_missed_for_later_watch() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=1);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    shard.relay_outbox();
    shard.ack_receipts("alice", 1, 1);
    let page = shard
        .reader()
        .receipts("alice".into(), 0, 99, u64::MAX)
        .unwrap();
    assert_eq!((page.missed_up_to, page.receipts.len()), (1, 0));
    let page = shard
        .reader()
        .receipts("alice".into(), 1, 99, u64::MAX)
        .unwrap();
    assert_eq!(page.missed_up_to, 0);
}
