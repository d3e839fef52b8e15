//! Per-sender queue shares, and eviction from full queues.

use roost_proto::storage::SendItem;
use roost_proto::v1::{Code, Range, Status};

use crate::testing::shard_fixture::*;

/// Returns a shard with a queue limit of 100 entries and an additional sender.
fn small_shard() -> Shard {
    let mut shard = Shard::new();
    shard.limits.queue_entries_max = 100;
    shard.add("carol", "phone");
    shard
}

/// Sends messages until one is rejected. Returns the position of the rejected message and the error
/// code.
fn flood(shard: &mut Shard, from: &str, first: u64) -> (u64, Code) {
    let responses = (first..first + 1000)
        .map(|position| (position, shard.send_one(from, "bob", item(position))));
    let mut rejections =
        responses.filter_map(|(position, response)| Some((position, response.err()?)));
    rejections.next().unwrap()
}

/// Regression test: one sender filled a queue, and messages from all other senders were rejected.
#[test]
fn one_sender_cannot_fill_queue() {
    let mut shard = small_shard();
    let (rejected_position, code) = flood(&mut shard, "alice", 1);
    assert_eq!(code, Code::SenderQuota);
    assert!((50..60).contains(&rejected_position), "{rejected_position}");
    assert_eq!(
        shard.send_one("carol", "bob", item(1)),
        Ok(Status::Accepted)
    );
    // The rejection is final and consumes its position. Acks from the recipient free up space.
    assert_eq!(
        shard.send_one("alice", "bob", item(rejected_position)),
        Err(Code::SenderQuota)
    );
    assert_eq!(
        shard.ack("bob", 1, rejected_position),
        Ok((rejected_position, false))
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(rejected_position + 1)),
        Ok(Status::Accepted)
    );
}

/// All of a sender's devices count toward the same share.
#[test]
fn extra_devices_do_not_increase_share() {
    let mut shard = small_shard();
    flood(&mut shard, "alice", 1);
    let send = roost_proto::storage::Send {
        from: "alice".into(),
        device: 2,
        to: "bob".into(),
        items: vec![item(1)],
        ..roost_proto::storage::Send::default()
    };
    assert_eq!(send_result(&shard.send(send)[0]), Err(Code::SenderQuota));
}

#[test]
fn share_also_limits_bytes() {
    let mut shard = small_shard();
    shard.limits.queue_bytes_max = 10_000;
    let large_item = |position| SendItem {
        body: vec![7; 900].into(),
        ..item(position)
    };
    let mut accepted_count = 0;
    while shard.send_one("alice", "bob", large_item(accepted_count + 1)) == Ok(Status::Accepted) {
        accepted_count += 1;
    }
    assert!((4..7).contains(&accepted_count), "{accepted_count}");
    assert_eq!(
        shard.send_one("carol", "bob", large_item(1)),
        Ok(Status::Accepted)
    );
}

/// Regression test: a device that never connected blocked all messages to its user.
#[test]
fn evicts_delivered_entries_for_new_messages() {
    let mut shard = small_shard();
    shard.add("bob", "tablet");
    for start in (1..=300).step_by(25) {
        fill_queue(&mut shard, start..=start + 24);
        assert_eq!(shard.ack("bob", 1, start + 24), Ok((start + 24, false)));
    }
    assert_eq!(
        shard.send_one("carol", "bob", item(1)),
        Ok(Status::Accepted)
    );
    let steps = (25..=300).step_by(25).map(|seq| delivered("alice", seq));
    assert_eq!(pending_receipts(&shard), steps.collect::<Vec<_>>());
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Delivered)
    );

    // The tablet sees which range it missed and receives the rest.
    let slice = shard
        .reader()
        .entries("bob".into(), 1, 200, u64::MAX)
        .unwrap();
    let first = slice.entries[0].0;
    assert_eq!(
        slice.skipped,
        [Range {
            first: 1,
            last: first - 1
        }]
    );
    let seqs: Vec<u64> = slice.entries.iter().map(|(seq, _)| *seq).collect();
    assert_eq!(seqs, (first..=301).collect::<Vec<_>>());
    assert!(
        seqs.len() >= 50,
        "too many entries were evicted: only {} remain",
        seqs.len()
    );
    assert_eq!(shard.ack("bob", 2, 301), Ok((301, false)));
}

#[test]
fn never_evicts_undelivered_entries() {
    let mut shard = small_shard();
    shard.add("bob", "laptop");
    fill_queue(&mut shard, 1..=20);
    assert_eq!(shard.ack("bob", 2, 20), Ok((20, false)));
    let mut responses = (21..200).map(|position| shard.send_one("alice", "bob", item(position)));
    assert_eq!(responses.find_map(Result::err), Some(Code::SenderQuota));
    assert_eq!(shard.seqs("bob")[0], 21);
}

/// Two senders fill a queue of two entries, and the next message is rejected.
#[test]
fn queue_fills_up_without_acks() {
    let mut shard = small_shard();
    shard.limits.queue_entries_max = 2;
    for (from, response) in [
        ("alice", Ok(Status::Accepted)),
        ("carol", Ok(Status::Accepted)),
        ("bob", Err(Code::QueueFull)),
    ] {
        assert_eq!(shard.send_one(from, "bob", item(1)), response);
    }
}
