//! Direct messages whose senders must not learn what happens to them.

use roost_proto::storage::command::Command;
use roost_proto::storage::{Send, SendItem, SendOrigin, SetBlocked, SetContact};
use roost_proto::v1::{Code, Status};

use super::counter_invariants::assert_counters_match_rows;
use crate::rows;
use crate::testing::shard_fixture::*;

/// Phone numbers, because a service account is never a stranger.
const ALICE: &str = "+4915100000001";
const BOB: &str = "+4915100000002";
const WITHHELD_MAX: u64 = 4096;

fn new_shard() -> Shard {
    let mut shard = Shard::empty();
    shard.apply(vec![add(ALICE, "phone"), add(BOB, "phone")]);
    shard
}

/// Returns a message that expires within the dedup window.
fn message(position: u64) -> SendItem {
    SendItem {
        ttl_ms: DAY_MS,
        ..item(position)
    }
}

fn send_all(shard: &mut Shard, positions: std::ops::RangeInclusive<u64>) {
    let responses = shard.send(from_alice(positions.map(message).collect()));
    assert!(
        responses
            .iter()
            .all(|it| send_result(it) == Ok(Status::Accepted))
    );
}

fn block_alice(shard: &mut Shard, blocked: bool) {
    let block = SetBlocked {
        user: BOB.into(),
        by_device: 1,
        peer: ALICE.into(),
        blocked,
    };
    assert_eq!(shard.execute(Command::SetBlocked(block)), Ok(false));
}

fn hidden(position: u64) -> SendItem {
    SendItem {
        is_hidden: true,
        ..message(position)
    }
}

fn from_alice(items: Vec<SendItem>) -> Send {
    Send {
        from: ALICE.into(),
        device: 1,
        to: BOB.into(),
        items,
        ..Send::default()
    }
}

fn status(shard: &mut Shard, position: u64) -> Status {
    let query = SendItem {
        status_of: cursor_at(ref_at(position)).map(Box::new),
        ..message(position)
    };
    shard.send_one(ALICE, BOB, query).unwrap()
}

fn ack_all(shard: &mut Shard) {
    while shard
        .ack(BOB, 1, shard.user(BOB).queue.last_seq())
        .unwrap()
        .1
    {}
}

/// Runs Bob's expiry if it is due at this time, as the leader would.
fn expire_at(shard: &mut Shard, now_ms: u64) {
    shard.now_ms = now_ms;
    if !shard.reader().due_expiries(now_ms, 9).unwrap().is_empty() {
        shard.execute(expire(&[BOB])).unwrap();
    }
    assert_counters_match_rows(shard);
}

/// Checks that Alice's first message looks like one to a user who stays offline.
fn assert_expires_at_its_ttl(shard: &mut Shard) {
    ack_all(shard);
    expire_at(shard, NOON_MS + DAY_MS - 1);
    assert_eq!(
        (status(shard, 1), pending_receipts(shard)),
        (Status::Accepted, vec![])
    );
    expire_at(shard, NOON_MS + 2 * DAY_MS);
    assert_eq!(pending_receipts(shard), [expired(ALICE, &[(1, 1)])]);
    assert_eq!(status(shard, 1), Status::Expired);
    assert_eq!(shard.all(rows::Withheld), []);
    assert_eq!(shard.all(rows::Expiry), []);
}

#[test]
fn blocked_message_expires_at_its_ttl() {
    let mut shard = new_shard();
    block_alice(&mut shard, true);
    assert_eq!(shard.accept(ALICE, BOB, message(1)), ref_at(1));
    assert!(!super::history::has_body(&shard));
    assert_expires_at_its_ttl(&mut shard);
}

#[test]
fn blocked_message_expires_before_a_later_watermark() {
    let mut shard = new_shard();
    block_alice(&mut shard, true);
    send_all(&mut shard, 1..=2);
    block_alice(&mut shard, false);
    send_all(&mut shard, 3..=3);
    block_alice(&mut shard, true);
    send_all(&mut shard, 4..=4);
    ack_all(&mut shard);
    assert_eq!(
        pending_receipts(&shard),
        [expired(ALICE, &[(1, 2)]), delivered(ALICE, 3)]
    );
    let statuses = [2, 3, 4].map(|position| status(&mut shard, position));
    assert_eq!(
        statuses,
        [Status::Expired, Status::Delivered, Status::Accepted]
    );
    assert_counters_match_rows(&shard);
}

#[test]
fn blocked_message_expires_with_the_account() {
    let mut shard = new_shard();
    block_alice(&mut shard, true);
    send_all(&mut shard, 1..=1);
    assert_eq!(shard.execute(remove_account(BOB)), Ok(false));
    assert_eq!(pending_receipts(&shard), [expired(ALICE, &[(1, 1)])]);
    assert_eq!(shard.all(rows::Withheld), []);
}

#[test]
fn only_a_backend_is_told_about_a_block() {
    let mut shard = new_shard();
    let is_blocked = |shard: &mut Shard, position, origin: SendOrigin| {
        let send = Send {
            origin: origin.into(),
            ..from_alice(vec![message(position)])
        };
        shard.send(send)[0].is_blocked
    };
    assert!(!is_blocked(&mut shard, 1, SendOrigin::Backend));
    block_alice(&mut shard, true);
    for _attempt in 0..2 {
        assert!(!is_blocked(&mut shard, 2, SendOrigin::Client));
        assert!(is_blocked(&mut shard, 3, SendOrigin::Backend));
    }
}

#[test]
fn withheld_messages_are_limited() {
    let mut shard = new_shard();
    let half = WITHHELD_MAX / 2;
    let responses = shard.send(from_alice((1..=half + 1).map(hidden).collect()));
    assert!(responses.iter().all(|it| it.error.is_none()));
    assert_eq!(u64::from(shard.user(BOB).queue.withheld), half);
    block_alice(&mut shard, true);
    send_all(&mut shard, half + 2..=WITHHELD_MAX + 1);
    let result = shard.send_one(ALICE, BOB, message(WITHHELD_MAX + 2));
    assert_eq!(result, Err(Code::SenderQuota));
    assert_eq!(
        shard.send_one("carol", BOB, message(1)),
        Ok(Status::Accepted)
    );
    expire_at(&mut shard, NOON_MS + 2 * DAY_MS);
    assert_eq!(shard.all(rows::Withheld), []);
}

#[test]
fn strangers_invisible_message_is_delivered_but_reported_as_expired() {
    let mut shard = new_shard();
    shard.accept(ALICE, BOB, hidden(1));
    assert_eq!(shard.seqs(BOB), [1]);
    assert_expires_at_its_ttl(&mut shard);
}

#[test]
fn visible_message_discloses_delivery_of_earlier_invisible_ones() {
    let mut shard = new_shard();
    shard.accept(ALICE, BOB, hidden(1));
    ack_all(&mut shard);
    shard.accept(ALICE, BOB, message(2));
    ack_all(&mut shard);
    assert_eq!(pending_receipts(&shard), [delivered(ALICE, 2)]);
    assert_eq!(status(&mut shard, 1), Status::Delivered);
    assert_eq!(shard.all(rows::Withheld), []);
}

#[test]
fn contacts_invisible_message_is_reported_as_delivered() {
    let mut shard = new_shard();
    let contact = SetContact {
        user: BOB.into(),
        by_device: 1,
        peer: ALICE.into(),
        ..SetContact::default()
    };
    shard.execute(Command::SetContact(contact)).unwrap();
    shard.accept(ALICE, BOB, hidden(1));
    ack_all(&mut shard);
    assert_eq!(pending_receipts(&shard), [delivered(ALICE, 1)]);
}
