//! Which messages are accepted: ids, chains, and how long they are remembered.

use roost_proto::storage::command::Command;
use roost_proto::storage::{LookUp, Send, SendItem, SweepIds, outcome};
use roost_proto::v1::{Code, Cursor, Status};

use crate::testing::harness::*;

#[test]
fn the_same_id_gets_the_same_place_and_the_status_of_now() {
    let mut shard = Shard::new();
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
    assert_eq!(shard.seqs("bob"), [1]);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Delivered));
    assert_eq!(shard.done(read("bob", 1, "alice", 1)), Ok(false));
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Read));
    assert_eq!(shard.seqs("bob"), [0; 0]);
}

/// Regression test: a client asked with an empty body, and after the id was forgotten that was accepted as a message.
#[test]
fn a_question_for_a_status_is_never_accepted_as_a_message() {
    let mut shard = Shard::new();
    let question = |position| SendItem {
        id: item(position).id,
        status_of: Some(Cursor::default()),
        ..SendItem::default()
    };
    let before = shard.rows();
    assert_eq!(shard.say("alice", "bob", question(1)), Err(Code::IdTooOld));
    assert_eq!(shard.rows(), before);
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
    let before = shard.rows();
    assert_eq!(shard.say("alice", "bob", question(1)), Ok(Status::Accepted));
    assert_eq!(shard.rows(), before);
}

#[test]
fn only_the_next_position_is_taken() {
    let mut shard = Shard::new();
    let mut later = item(3);
    assert_eq!(
        shard.say("alice", "bob", later.clone()),
        Err(Code::UnknownProducer)
    );
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
    assert_eq!(
        shard.say("alice", "bob", later.clone()),
        Err(Code::PositionGap)
    );
    later.position = 1;
    assert_eq!(shard.say("alice", "bob", later), Err(Code::PositionTaken));
    assert_eq!(shard.say("alice", "bob", item(2)), Ok(Status::Accepted));
}

#[test]
fn a_final_rejection_takes_its_position_and_is_remembered() {
    let mut shard = Shard::new();
    shard.limits.queue_entries_max = 1;
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
    assert_eq!(shard.say("alice", "bob", item(2)), Err(Code::QueueFull));
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    assert_eq!(shard.say("alice", "bob", item(2)), Err(Code::QueueFull));
    assert_eq!(shard.say("alice", "bob", item(3)), Ok(Status::Accepted));
    assert_eq!(shard.say("alice", "carol", item(1)), Err(Code::NotFound));
    shard.add("carol", "phone");
    assert_eq!(shard.say("alice", "carol", item(1)), Err(Code::NotFound));
    assert_eq!(shard.say("alice", "carol", item(2)), Ok(Status::Accepted));
}

/// Regression test: an invitation to a user without an account was rejected, and stayed rejected under its id after the
/// account was created.
#[test]
fn a_message_to_an_account_that_was_made_later_is_taken_under_its_id() {
    let mut shard = Shard::new();
    let again = |chain| SendItem {
        producer_id: chain,
        ..item(1)
    };
    assert_eq!(shard.say("alice", "carol", again(1)), Err(Code::NotFound));
    assert_eq!(shard.say("alice", "carol", again(2)), Err(Code::NotFound));
    shard.add("carol", "phone");
    assert_eq!(shard.say("alice", "carol", again(3)), Ok(Status::Accepted));
    assert_eq!(shard.say("alice", "carol", again(4)), Ok(Status::Accepted));
    assert_eq!(shard.seqs("carol"), [1]);
}

/// A client that has lost an answer sends the id again, possibly in a new chain. The message after it must still be at
/// the next position.
#[test]
fn a_remembered_id_takes_its_turn_in_a_new_chain() {
    let mut shard = Shard::new();
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
    let new_chain = |position| SendItem {
        producer_id: 2,
        ..item(position)
    };
    assert_eq!(
        shard.say("alice", "bob", new_chain(1)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.seqs("bob"), [1]);
    assert_eq!(
        shard.say("alice", "bob", new_chain(2)),
        Ok(Status::Accepted)
    );
    assert_eq!(shard.seqs("bob"), [1, 2]);
}

#[test]
fn a_rejection_of_the_session_takes_the_position_and_is_remembered() {
    let mut shard = Shard::new();
    let too_large = SendItem {
        rejection: Code::TooLarge.into(),
        ..item(1)
    };
    assert_eq!(shard.say("alice", "bob", too_large), Err(Code::TooLarge));
    assert_eq!(shard.say("alice", "bob", item(1)), Err(Code::TooLarge));
    assert_eq!(shard.say("alice", "bob", item(2)), Ok(Status::Accepted));
}

#[test]
fn a_retryable_rejection_changes_nothing() {
    let mut shard = Shard::new();
    let before = shard.rows();
    let mut early = item(1);
    early.sent_at_ms = NOON_MS + 6 * 60 * 1000;
    assert_eq!(shard.say("alice", "bob", early), Err(Code::ClockAhead));
    assert_eq!(
        shard.say("alice", "bob", item(2)),
        Err(Code::UnknownProducer)
    );
    shard.limits.sender_ids_max = 0;
    assert_eq!(shard.say("alice", "bob", item(1)), Err(Code::Overloaded));
    assert_eq!(shard.rows(), before);
}

#[test]
fn after_the_window_a_retry_is_rejected_never_accepted_twice() {
    let mut shard = Shard::new();
    fill(&mut shard, 1..=1);
    for days in 1..20 {
        shard.now_ms = NOON_MS + days * DAY_MS;
        if days % 3 == 0 {
            shard.sweep();
        }
        let again = shard.say("alice", "bob", item(1));
        match days {
            ..=7 => assert_eq!(again, Ok(Status::Accepted)),
            // The first retry is rejected because of its age, in a new chain. Then that rejection is stored, until it is
            // forgotten.
            _ => assert_eq!(again, Err(Code::IdTooOld)),
        }
    }
    assert_eq!(shard.seqs("bob"), [1]);
}

/// The clocks of most nodes were a day ahead for a while. Shard time still is, but clients get the right time again. A
/// client that still has the wrong time is rejected with `CLOCK_AHEAD`, and ids are kept for a whole window of the
/// clients' time.
#[test]
fn ids_are_as_old_as_the_time_says_that_clients_are_told() {
    let mut shard = Shard::new();
    shard.now_ms += DAY_MS;
    shard.ahead_ms = DAY_MS;
    let wrong = SendItem {
        sent_at_ms: shard.now_ms,
        ..item(1)
    };
    assert_eq!(shard.say("alice", "bob", wrong), Err(Code::ClockAhead));
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
    shard.now_ms += 7 * DAY_MS - 1;
    shard.sweep();
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
    assert_eq!(shard.say("alice", "bob", item(2)), Ok(Status::Accepted));
    assert_eq!(shard.seqs("bob"), [1, 2]);
}

/// Regression test: a device that had sent a million messages in a week got `OVERLOADED` until the oldest were a week
/// old.
#[test]
fn a_busy_device_is_not_stopped_and_nothing_is_accepted_twice() {
    let mut shard = Shard::new();
    shard.limits.sender_ids_max = 16;
    let nth = |n: u64| SendItem {
        sent_at_ms: NOON_MS + n,
        ..item(n)
    };
    for n in 1..=100 {
        shard.now_ms = NOON_MS + n;
        assert_eq!(shard.say("alice", "bob", nth(n)), Ok(Status::Accepted));
    }
    assert!(shard.rows().len() < 100 + 16 + 12, "few ids are kept");
    // Send each message again, the last ones first, like a client that has lost its chain and the answers.
    for n in (1..=100).rev() {
        let again = SendItem {
            producer_id: 1 + n,
            position: 1,
            ..nth(n)
        };
        let response = shard.say("alice", "bob", again);
        match n {
            91.. => assert_eq!(response, Ok(Status::Accepted)),
            1..=80 => assert_eq!(response, Err(Code::IdTooOld)),
            _ => assert!(response.is_ok() || response == Err(Code::IdTooOld)),
        }
    }
    assert_eq!(shard.user("bob").next_seq, 101);
}

#[test]
fn a_longer_window_does_not_bring_forgotten_ids_back() {
    let mut shard = Shard::new();
    fill(&mut shard, 1..=1);
    shard.now_ms += 10 * DAY_MS;
    shard.sweep();
    shard.limits.dedup_window_ms = 30 * DAY_MS;
    assert_eq!(shard.say("alice", "bob", item(1)), Err(Code::IdTooOld));
}

#[test]
fn a_sweep_leaves_nothing_of_silent_senders() {
    let mut shard = Shard::new();
    let before = shard.rows().len();
    fill(&mut shard, 1..=1);
    assert_eq!(shard.ack("bob", 1, 1), Ok((1, false)));
    shard.pump();
    shard.now_ms += 9 * DAY_MS;
    assert_eq!(shard.done(Command::SweepIds(SweepIds {})), Ok(true));
    assert_eq!(shard.done(Command::SweepIds(SweepIds {})), Ok(false));
    // The outbox head, the inbound mark, and Alice's receipt with its index stay.
    assert_eq!(shard.rows().len(), before + 4);
}

#[test]
fn the_chain_idle_for_longest_makes_room() {
    let mut shard = Shard::new();
    shard.limits.producers_max = 2;
    for chain in [5, 4, 3] {
        shard.now_ms += 1;
        let mut opening = item(1);
        opening.producer_id = chain;
        opening.id = format!("c{chain}");
        assert_eq!(shard.say("alice", "bob", opening), Ok(Status::Accepted));
    }
    let second = |chain| {
        let mut second = item(2);
        second.producer_id = chain;
        second.id = format!("d{chain}");
        second
    };
    assert_eq!(
        shard.say("alice", "bob", second(5)),
        Err(Code::UnknownProducer)
    );
    assert_eq!(shard.say("alice", "bob", second(4)), Ok(Status::Accepted));
    assert_eq!(shard.say("alice", "bob", second(3)), Ok(Status::Accepted));
}

/// Regression test: a sender was offline for longer than its ids are remembered. If the *expired* receipt had been
/// deleted for lack of room, the sender could not learn that its message had expired.
#[test]
fn an_expired_message_is_remembered_for_a_window_of_its_own() {
    let mut shard = Shard::new();
    let mut old = item(1);
    old.ttl_ms = 10 * DAY_MS;
    assert_eq!(shard.say("alice", "bob", old.clone()), Ok(Status::Accepted));
    shard.now_ms += 9 * DAY_MS;
    shard.sweep();
    // A retry that is rejected before the message expires must not hide the later answer.
    let asked = SendItem {
        producer_id: 9,
        ..old.clone()
    };
    assert_eq!(shard.say("alice", "bob", asked), Err(Code::IdTooOld));
    shard.now_ms += 2 * DAY_MS;
    assert_eq!(shard.done(expire(&["bob"])), Ok(false));
    shard.now_ms += 6 * DAY_MS;
    shard.sweep();
    // The client has lost its chain and everything else, so it asks in a new chain.
    old.producer_id = 2;
    assert_eq!(shard.say("alice", "bob", old.clone()), Ok(Status::Expired));
    shard.now_ms += 3 * DAY_MS;
    shard.sweep();
    old.producer_id = 3;
    assert_eq!(shard.say("alice", "bob", old), Err(Code::IdTooOld));
}

#[test]
fn nonsense_is_rejected_without_a_panic() {
    let mut shard = Shard::new();
    let before = shard.rows();
    for user in ["", "a\0b", "Not Valid"] {
        assert_eq!(shard.ack(user, 1, 1), Err(Code::Invalid));
        assert_eq!(shard.done(expire(&[user])), Ok(false));
        assert_eq!(shard.say(user, "bob", item(1)), Err(Code::Invalid));
    }
    for id in ["", "a\0b"] {
        let mut bad = item(1);
        bad.id = id.into();
        assert_eq!(shard.say("alice", "bob", bad), Err(Code::Invalid));
    }
    let spoils: [fn(&mut SendItem); 3] = [
        |item| item.producer_id = 0,
        |item| item.position = 0,
        |item| item.ttl_ms = 0,
    ];
    for spoil in spoils {
        let mut bad = item(1);
        spoil(&mut bad);
        assert_eq!(shard.say("alice", "bob", bad), Err(Code::Invalid));
    }
    assert_eq!(shard.rows(), before);
    let mut eternal = item(1);
    eternal.ttl_ms = u64::MAX;
    assert_eq!(shard.say("alice", "bob", eternal), Ok(Status::Accepted));
}

/// Goal: a user whose lookup budget is spent goes on writing to friends, and learns nothing else.
#[test]
fn a_restricted_user_writes_only_to_known_recipients() {
    let mut shard = Shard::new();
    shard.add("carol", "phone");
    assert_eq!(shard.say("alice", "bob", item(1)), Ok(Status::Accepted));
    // Regression: any final answer, which costs nothing, made its recipient a known one.
    let mut too_large = item(1);
    too_large.set_rejection(Code::TooLarge);
    assert_eq!(shard.say("alice", "carol", too_large), Err(Code::TooLarge));
    let mut send = |to: &str| {
        shard.one(Command::Send(Send {
            from: "alice".into(),
            device: 1,
            to: to.into(),
            items: vec![item(2)],
            is_restricted: true,
            ..Send::default()
        }))
    };
    assert!(matches!(send("bob"), outcome::Outcome::Send(_)));
    let rejected = outcome::Outcome::Rejected(crate::shard::too_many_lookups(0));
    assert_eq!(
        [send("carol"), send("nobody")],
        [rejected.clone(), rejected]
    );
}

/// Charges Alice for these peers twice, as after a lost response. Returns the advised delay.
fn look_up(shard: &mut Shard, peers: std::ops::Range<u64>, has_happened: bool) -> u64 {
    let lookup = Command::LookUp(LookUp {
        user: "alice".into(),
        peers: peers.collect(),
        has_happened,
    });
    let once = shard.one(lookup.clone());
    assert_eq!(shard.one(lookup), once);
    match once {
        outcome::Outcome::Rejected(error) => error.retry_after_ms,
        _ => 0,
    }
}

/// Goal: a user learns about 2,100 users at once and 100 an hour, and pays for each of them once.
#[test]
fn a_user_learns_about_few_numbers() {
    const HOUR_MS: u64 = 3_600_000;
    const EACH_MS: u64 = HOUR_MS / 100;
    let shard = &mut Shard::new();
    assert_eq!(look_up(shard, 0..2_000, false), 0);
    assert_eq!(look_up(shard, 1_900..2_200, false), HOUR_MS);
    assert_eq!(look_up(shard, 2_000..2_100, false), 0);
    assert_eq!(look_up(shard, 2_100..2_101, false), EACH_MS);
    assert_eq!(look_up(shard, 0..2_100, false), 0, "all are paid for");
    assert_eq!(look_up(shard, 2_100..2_200, true), HOUR_MS + EACH_MS);
    shard.now_ms += 2 * HOUR_MS;
    assert_eq!(look_up(shard, 2_200..2_300, false), 0);
}

#[test]
fn deleting_an_account_does_not_refill_its_lookup_budget() {
    let shard = &mut Shard::new();
    assert_eq!(look_up(shard, 0..2_100, false), 0);
    assert_eq!(shard.done(remove_account("alice")), Ok(false));
    shard.add("alice", "phone");
    assert_eq!(look_up(shard, 3_000..3_001, false), 36_000);
}
