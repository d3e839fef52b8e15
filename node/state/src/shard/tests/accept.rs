//! Message acceptance: deduplication, producer positions and the dedup window.

use roost_proto::storage::command::Command;
use roost_proto::storage::{ChargeLookups, Send, SendItem, SweepDedupEntries, outcome};
use roost_proto::v1::{Code, Status};

use crate::testing::shard_fixture::*;

#[test]
fn duplicate_id_returns_current_status() {
    let mut shard = Shard::new();
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.seqs("bob"), [1]);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Delivered)
    );
    assert_eq!(shard.execute(read("bob", 1, "alice", 1)), Ok(false));
    assert_eq!(shard.send_one("alice", "bob", item(1)), Ok(Status::Read));
    assert_eq!(shard.seqs("bob"), [0; 0]);
}

/// Regression test: a status query with an empty body was accepted as a message once its dedup
/// entry was gone.
#[test]
fn status_query_is_never_accepted_as_message() {
    let mut shard = Shard::new();
    let status_query = |position| SendItem {
        id: item(position).id,
        status_of: Some(Box::default()),
        ..SendItem::default()
    };
    let rows_before = shard.rows();
    assert_eq!(
        shard.send_one("alice", "bob", status_query(1)),
        Err(Code::IdTooOld)
    );
    assert_eq!(shard.rows(), rows_before);
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    let rows_before = shard.rows();
    assert_eq!(
        shard.send_one("alice", "bob", status_query(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.rows(), rows_before);
}

#[test]
fn accepts_only_next_position() {
    let mut shard = Shard::new();
    let mut later_item = item(3);
    assert_eq!(
        shard.send_one("alice", "bob", later_item.clone()),
        Err(Code::UnknownProducer)
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("alice", "bob", later_item.clone()),
        Err(Code::PositionGap)
    );
    later_item.position = 1;
    assert_eq!(
        shard.send_one("alice", "bob", later_item),
        Err(Code::PositionTaken)
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(2)),
        Ok(Status::Accepted)
    );
}

#[test]
fn final_rejection_consumes_position_and_is_recorded() {
    let mut shard = Shard::new();
    shard.limits.queue_entries_max = 1;
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(2)),
        Err(Code::QueueFull)
    );
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(
        shard.send_one("alice", "bob", item(2)),
        Err(Code::QueueFull)
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(3)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("alice", "carol", item(1)),
        Err(Code::NotFound)
    );
    shard.add("carol", "phone");
    assert_eq!(
        shard.send_one("alice", "carol", item(1)),
        Err(Code::NotFound)
    );
    assert_eq!(
        shard.send_one("alice", "carol", item(2)),
        Ok(Status::Accepted)
    );
}

/// Regression test: an invitation to a user without an account was rejected, and retries with the
/// same id were still rejected after the account was created.
#[test]
fn retry_succeeds_once_recipient_account_exists() {
    let mut shard = Shard::new();
    let retry = |producer_id| SendItem {
        producer_id,
        ..item(1)
    };
    assert_eq!(
        shard.send_one("alice", "carol", retry(1)),
        Err(Code::NotFound)
    );
    assert_eq!(
        shard.send_one("alice", "carol", retry(2)),
        Err(Code::NotFound)
    );
    shard.add("carol", "phone");
    assert_eq!(
        shard.send_one("alice", "carol", retry(3)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("alice", "carol", retry(4)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.seqs("carol"), [1]);
}

/// A client that missed a response resends the id, possibly with a new producer id. The following
/// message must still be accepted at the next position.
#[test]
fn duplicate_id_consumes_position_of_new_producer() {
    let mut shard = Shard::new();
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    let new_producer = |position| SendItem {
        producer_id: 2,
        ..item(position)
    };
    assert_eq!(
        shard.send_one("alice", "bob", new_producer(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.seqs("bob"), [1]);
    assert_eq!(
        shard.send_one("alice", "bob", new_producer(2)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.seqs("bob"), [1, 2]);
}

#[test]
fn session_rejection_consumes_position_and_is_recorded() {
    let mut shard = Shard::new();
    let too_large = SendItem {
        rejection: session_rejection(Code::TooLarge),
        ..item(1)
    };
    assert_eq!(
        shard.send_one("alice", "bob", too_large),
        Err(Code::TooLarge)
    );
    assert_eq!(shard.send_one("alice", "bob", item(1)), Err(Code::TooLarge));
    assert_eq!(
        shard.send_one("alice", "bob", item(2)),
        Ok(Status::Accepted)
    );
}

#[test]
fn retryable_rejection_changes_nothing() {
    let mut shard = Shard::new();
    let rows_before = shard.rows();
    let mut future_item = item(1);
    future_item.sent_at_ms = NOON_MS + 6 * 60 * 1000;
    assert_eq!(
        shard.send_one("alice", "bob", future_item),
        Err(Code::ClockAhead)
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(2)),
        Err(Code::UnknownProducer)
    );
    shard.limits.sender_ids_max = 0;
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Err(Code::Overloaded)
    );
    assert_eq!(shard.rows(), rows_before);
}

#[test]
fn rejects_retry_after_dedup_window() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=1);
    for days in 1..20 {
        shard.now_ms = NOON_MS + days * DAY_MS;
        if days % 3 == 0 {
            shard.sweep();
        }
        let retry = shard.send_one("alice", "bob", item(1));
        match days {
            ..=7 => assert_eq!(retry, Ok(Status::Accepted)),
            // The first retry starts a new producer and is rejected as too old. That rejection is
            // then recorded until it is swept.
            _ => assert_eq!(retry, Err(Code::IdTooOld)),
        }
    }
    assert_eq!(shard.seqs("bob"), [1]);
}

/// Simulates a period in which most nodes' clocks were a day ahead. Shard time is still ahead
/// afterward, but clients are given the correct time again. A client that still uses the wrong time
/// is rejected with `CLOCK_AHEAD`, and ids are retained for a full dedup window as measured by the
/// clients' time.
#[test]
fn id_age_uses_time_reported_to_clients() {
    let mut shard = Shard::new();
    shard.now_ms += DAY_MS;
    shard.ahead_ms = DAY_MS;
    let skewed_item = SendItem {
        sent_at_ms: shard.now_ms,
        ..item(1)
    };
    assert_eq!(
        shard.send_one("alice", "bob", skewed_item),
        Err(Code::ClockAhead)
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    shard.now_ms += 7 * DAY_MS - 1;
    shard.sweep();
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("alice", "bob", item(2)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.seqs("bob"), [1, 2]);
}

/// Regression test: a device that sent a million messages in a week got `OVERLOADED` until its
/// oldest messages were a week old.
#[test]
fn dedup_eviction_does_not_block_sender_or_accept_duplicates() {
    let mut shard = Shard::new();
    shard.limits.sender_ids_max = 16;
    let nth_item = |n: u64| SendItem {
        sent_at_ms: NOON_MS + n,
        ..item(n)
    };
    for n in 1..=100 {
        shard.now_ms = NOON_MS + n;
        assert_eq!(
            shard.send_one("alice", "bob", nth_item(n)),
            Ok(Status::Accepted)
        );
    }
    assert!(
        shard.rows().len() < 100 + 16 + 12,
        "too many dedup entries were retained"
    );
    // Resend every message, newest first, like a client that lost its producer id and the
    // responses.
    for n in (1..=100).rev() {
        let retry = SendItem {
            producer_id: 1 + n,
            position: 1,
            ..nth_item(n)
        };
        let response = shard.send_one("alice", "bob", retry);
        match n {
            91.. => assert_eq!(response, Ok(Status::Accepted)),
            1..=80 => assert_eq!(response, Err(Code::IdTooOld)),
            _ => assert!(response.is_ok() || response == Err(Code::IdTooOld)),
        }
    }
    assert_eq!(shard.user("bob").queue.next_seq, 101);
}

#[test]
fn longer_dedup_window_does_not_accept_swept_ids() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=1);
    shard.now_ms += 10 * DAY_MS;
    shard.sweep();
    shard.limits.dedup_window_ms = 30 * DAY_MS;
    assert_eq!(shard.send_one("alice", "bob", item(1)), Err(Code::IdTooOld));
}

#[test]
fn sweep_deletes_rows_of_inactive_senders() {
    let mut shard = Shard::new();
    let initial_row_count = shard.rows().len();
    fill_queue(&mut shard, 1..=1);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    shard.relay_outbox();
    shard.now_ms += 9 * DAY_MS;
    assert_eq!(
        shard.execute(Command::SweepDedupEntries(SweepDedupEntries {})),
        Ok(true)
    );
    assert_eq!(
        shard.execute(Command::SweepDedupEntries(SweepDedupEntries {})),
        Ok(false)
    );
    // The outbox head, the inbound mark, and Alice's receipt remain.
    assert_eq!(shard.rows().len(), initial_row_count + 3);
}

#[test]
fn sweep_scans_senders_once_per_day() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=1);
    shard.sweep();
    let sweep = Command::SweepDedupEntries(SweepDedupEntries {});
    assert_eq!(shard.execute(sweep.clone()), Ok(false));
    shard.now_ms += DAY_MS;
    assert_eq!(shard.execute(sweep), Ok(true));
}

#[test]
fn evicts_least_recently_used_producer() {
    let mut shard = Shard::new();
    shard.limits.producers_max = 2;
    for producer_id in [5, 4, 3] {
        shard.now_ms += 1;
        let mut first = item(1);
        first.producer_id = producer_id;
        first.id = format!("c{producer_id}");
        assert_eq!(shard.send_one("alice", "bob", first), Ok(Status::Accepted));
    }
    let second = |producer_id| {
        let mut second = item(2);
        second.producer_id = producer_id;
        second.id = format!("d{producer_id}");
        second
    };
    assert_eq!(
        shard.send_one("alice", "bob", second(5)),
        Err(Code::UnknownProducer)
    );
    assert_eq!(
        shard.send_one("alice", "bob", second(4)),
        Ok(Status::Accepted)
    );
    assert_eq!(
        shard.send_one("alice", "bob", second(3)),
        Ok(Status::Accepted)
    );
}

/// Regression test: a sender was offline for longer than the dedup window. If the *expired* receipt
/// had been evicted, the sender could not find out that the message had expired.
#[test]
fn expiry_restarts_dedup_window() {
    let mut shard = Shard::new();
    let mut old_item = item(1);
    old_item.ttl_ms = 10 * DAY_MS;
    assert_eq!(
        shard.send_one("alice", "bob", old_item.clone()),
        Ok(Status::Accepted)
    );
    shard.now_ms += 9 * DAY_MS;
    shard.sweep();
    // A retry that is rejected before the message expires must not mask the later status.
    let early_retry = SendItem {
        producer_id: 9,
        ..old_item.clone()
    };
    assert_eq!(
        shard.send_one("alice", "bob", early_retry),
        Err(Code::IdTooOld)
    );
    shard.now_ms += 2 * DAY_MS;
    assert_eq!(shard.execute(expire(&["bob"])), Ok(false));
    shard.now_ms += 6 * DAY_MS;
    shard.sweep();
    // The client has lost all of its state, so it retries with a new producer id.
    old_item.producer_id = 2;
    assert_eq!(
        shard.send_one("alice", "bob", old_item.clone()),
        Ok(Status::Expired)
    );
    shard.now_ms += 3 * DAY_MS;
    shard.sweep();
    old_item.producer_id = 3;
    assert_eq!(
        shard.send_one("alice", "bob", old_item),
        Err(Code::IdTooOld)
    );
}

#[test]
fn rejects_invalid_input_without_panicking() {
    let mut shard = Shard::new();
    let rows_before = shard.rows();
    for user in ["", "a\0b", "Not Valid"] {
        assert_eq!(shard.ack(user, 1, 1), Err(Code::Invalid));
        assert_eq!(shard.execute(expire(&[user])), Ok(false));
        assert_eq!(shard.send_one(user, "bob", item(1)), Err(Code::Invalid));
    }
    for id in ["", "a\0b"] {
        let mut invalid_item = item(1);
        invalid_item.id = id.into();
        assert_eq!(
            shard.send_one("alice", "bob", invalid_item),
            Err(Code::Invalid)
        );
    }
    let mutations: [fn(&mut SendItem); 3] = [
        |item| item.producer_id = 0,
        |item| item.position = 0,
        |item| item.ttl_ms = 0,
    ];
    for mutate in mutations {
        let mut invalid_item = item(1);
        mutate(&mut invalid_item);
        assert_eq!(
            shard.send_one("alice", "bob", invalid_item),
            Err(Code::Invalid)
        );
    }
    assert_eq!(shard.rows(), rows_before);
    let mut max_ttl = item(1);
    max_ttl.ttl_ms = u64::MAX;
    assert_eq!(
        shard.send_one("alice", "bob", max_ttl),
        Ok(Status::Accepted)
    );
}

/// A user who has exhausted the lookup budget can still message known recipients, but cannot
/// discover other accounts.
#[test]
fn restricted_user_can_message_only_known_recipients() {
    let mut shard = Shard::new();
    shard.add("carol", "phone");
    assert_eq!(
        shard.send_one("alice", "bob", item(1)),
        Ok(Status::Accepted)
    );
    // Regression: any final response used to mark its recipient as known, without charging for a
    // lookup.
    let mut too_large = item(1);
    too_large.rejection = session_rejection(Code::TooLarge);
    assert_eq!(
        shard.send_one("alice", "carol", too_large),
        Err(Code::TooLarge)
    );
    let mut send = |to: &str| {
        shard.apply_one(Command::Send(Send {
            from: "alice".into(),
            device: 1,
            to: to.into(),
            items: vec![item(2)],
            hides_account_existence: true,
            ..Send::default()
        }))
    };
    assert!(matches!(send("bob"), outcome::Outcome::Send(_)));
    let rejection = outcome::Outcome::Rejected(crate::shard::too_many_lookups(0));
    assert_eq!(
        [send("carol"), send("nobody")],
        [rejection.clone(), rejection]
    );
}

/// Charges Alice for looking up these peers. Applies the command twice, as if the first response
/// had been lost. Returns the retry delay.
fn charge_lookup(shard: &mut Shard, peers: std::ops::Range<u64>, has_happened: bool) -> u64 {
    let lookup = Command::ChargeLookups(ChargeLookups {
        user: "alice".into(),
        recipient_hashes: peers.collect(),
        force: has_happened,
    });
    let first_outcome = shard.apply_one(lookup.clone());
    assert_eq!(shard.apply_one(lookup), first_outcome);
    match first_outcome {
        outcome::Outcome::Rejected(error) => error.retry_after_ms,
        _ => 0,
    }
}

/// A user can look up 2,100 peers in a burst and then 100 per hour, and is charged only once per
/// peer.
#[test]
fn lookups_are_rate_limited() {
    const HOUR_MS: u64 = 3_600_000;
    const LOOKUP_COST_MS: u64 = HOUR_MS / 100;
    let shard = &mut Shard::new();
    assert_eq!(charge_lookup(shard, 0..2_000, false), 0);
    assert_eq!(charge_lookup(shard, 1_900..2_200, false), HOUR_MS);
    assert_eq!(charge_lookup(shard, 2_000..2_100, false), 0);
    assert_eq!(charge_lookup(shard, 2_100..2_101, false), LOOKUP_COST_MS);
    assert_eq!(
        charge_lookup(shard, 0..2_100, false),
        0,
        "peers must not be charged twice"
    );
    assert_eq!(
        charge_lookup(shard, 2_100..2_200, true),
        HOUR_MS + LOOKUP_COST_MS
    );
    shard.now_ms += 2 * HOUR_MS;
    assert_eq!(charge_lookup(shard, 2_200..2_300, false), 0);
}

#[test]
fn deleting_account_does_not_refill_lookup_budget() {
    let shard = &mut Shard::new();
    assert_eq!(charge_lookup(shard, 0..2_100, false), 0);
    assert_eq!(shard.execute(remove_account("alice")), Ok(false));
    shard.add("alice", "phone");
    assert_eq!(charge_lookup(shard, 3_000..3_001, false), 36_000);
}
