#![allow(clippy::unwrap_used)]

use futures::FutureExt as _;
use futures::future::join_all;
use roost_proto::storage::{Ack, command, outcome};

use super::*;
use crate::replica::linger::Linger;
use crate::replica::proposal::{encode, encode_lingering};
use crate::testing::{SHARD, add, follower, leader, messages, noon, rules};

const BOUNDS: Bounds = Bounds {
    batch_entries_max: 4,
    batch_bytes_max: 1 << 20,
    pending_max: 100,
    pending_bytes_max: 1 << 20,
    timeout: Duration::from_secs(5),
};

fn start(group: &Arc<RaftGroup>, bounds: Bounds) -> Proposer {
    Proposer::start(
        SHARD,
        Arc::clone(group),
        noon(),
        rules(),
        bounds,
        CancellationToken::new(),
    )
}

fn ack() -> command::Command {
    command::Command::Ack(Ack::default())
}

fn entries(group: &RaftGroup) -> u64 {
    group.state().now().last_log.unwrap()
}

/// Queues all commands while proposals are paused, then proposes them. Returns how many log entries they took.
async fn at_once(bounds: Bounds, commands: Vec<command::Command>) -> u64 {
    let group = leader().await;
    let proposer = start(&group, bounds);
    proposer.set_paused(true);
    let before = entries(&group);
    let proposed = join_all(commands.into_iter().map(|c| proposer.propose(encode(c))));
    let (outcomes, ()) = futures::join!(proposed, async { proposer.set_paused(false) });
    assert!(outcomes.iter().all(Result::is_ok));
    let mut state = group.state();
    let settled = state.wait_for(|state| state.last_applied == state.last_log);
    settled.await.unwrap();
    entries(&group) - before
}

#[tokio::test(start_paused = true)]
async fn waiting_commands_share_a_batch_up_to_its_bounds() {
    let users = |count: usize| (0..count).map(|n| add(&format!("user{n}"))).collect();
    assert_eq!(at_once(BOUNDS, users(10)).await, 3, "4, 4 and 2");
    let messages = vec![
        add("bob"),
        messages("bob", 1..=3),
        messages("bob", 4..=6),
        messages("bob", 7..=20),
    ];
    assert_eq!(
        at_once(BOUNDS, messages).await,
        3,
        "messages count each, and one command is never cut"
    );
    let small = Bounds {
        batch_bytes_max: 1,
        ..BOUNDS
    };
    assert_eq!(at_once(small, users(3)).await, 3, "bytes count too");
}

#[tokio::test(start_paused = true)]
async fn commands_are_applied_in_the_order_they_came() {
    let group = leader().await;
    let proposer = start(&group, BOUNDS);
    let commands = (1..=20).map(|n| match n {
        1 => add("bob"),
        n => messages("bob", n - 1..=n - 1),
    });
    let outcomes = join_all(commands.map(|c| proposer.propose(encode(c)))).await;
    let places: Vec<u64> = outcomes
        .into_iter()
        .skip(1)
        .map(|outcome| match outcome.unwrap().outcome {
            Some(outcome::Outcome::Send(send)) => send.responses[0].message_ref.unwrap().seq,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(places, (1..=19).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_rejects_and_recovers() {
    let group = leader().await;
    let by_count = Bounds {
        pending_max: 2,
        ..BOUNDS
    };
    let by_bytes = Bounds {
        pending_bytes_max: 20,
        ..BOUNDS
    };
    for bounds in [by_count, by_bytes] {
        let proposer = start(&group, bounds);
        proposer.set_paused(true);
        // This loop does not yield, so the proposer's task has not taken any command yet.
        let mut held = vec![];
        let rejected = loop {
            let mut proposed = Box::pin(proposer.propose(encode(add("bob"))));
            match proposed.as_mut().now_or_never() {
                None => held.push(proposed),
                Some(outcome) => break outcome,
            }
            assert!(held.len() < 10);
        };
        assert!(matches!(rejected, Err(Error::Overloaded { .. })));
        assert_eq!(held.len(), 2);
        proposer.set_paused(false);
        assert!(join_all(held).await.iter().all(Result::is_ok));
        assert_eq!(proposer.pending_bytes.load(Ordering::Relaxed), 0);
        assert!(proposer.propose(encode(add("bob"))).await.is_ok());
    }
}

/// One device with large messages once took all the room of a shard.
#[tokio::test(start_paused = true)]
async fn a_user_that_floods_a_shard_leaves_room_for_others() {
    let group = leader().await;
    let by_count = Bounds {
        pending_max: 16,
        ..BOUNDS
    };
    let by_bytes = Bounds {
        pending_bytes_max: 1_000,
        ..BOUNDS
    };
    for bounds in [by_count, by_bytes] {
        let proposer = start(&group, bounds);
        proposer.set_paused(true);
        let mut held = vec![];
        let mut waits = |command| {
            let mut proposed = Box::pin(proposer.propose(encode(command)));
            let waits = proposed.as_mut().now_or_never().is_none();
            held.extend(waits.then_some(proposed));
            waits
        };
        let flood = (0..100).take_while(|_| waits(messages("bob", 1..=1)));
        let taken = flood.count();
        assert!((3..=12).contains(&taken), "{taken}");
        let of_another = command::Command::Ack(Ack {
            user: "bob".to_owned(),
            ..Ack::default()
        });
        assert!(waits(of_another));
        proposer.set_paused(false);
        assert!(join_all(held).await.iter().all(Result::is_ok));
        assert!(proposer.shares.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_holds_proposals_back() {
    let group = leader().await;
    let proposer = start(&group, BOUNDS);
    proposer.set_paused(true);
    let held = proposer.propose(encode(add("bob")));
    let held = tokio::time::timeout(Duration::from_secs(60), held).await;
    assert!(held.is_err());
    let before = entries(&group);
    proposer.set_paused(false);
    // The command whose caller has stopped waiting is not proposed.
    let outcome = proposer.propose(encode(messages("bob", 1..=1))).await;
    let Some(outcome::Outcome::Send(send)) = outcome.unwrap().outcome else {
        panic!("not a send's outcome");
    };
    assert!(send.responses[0].error.is_some(), "bob was never added");
    assert_eq!(entries(&group), before + 1);
}

#[tokio::test(start_paused = true)]
async fn only_a_leader_proposes() {
    let group = follower().await;
    let proposer = start(&group, BOUNDS);
    let rejected = proposer.propose(encode(add("bob"))).await;
    assert!(
        matches!(rejected, Err(Error::NotLeader { leader: None })),
        "{rejected:?}"
    );
    group.shutdown().await;
    let rejected = proposer.propose(encode(add("bob"))).await;
    assert!(matches!(rejected, Err(Error::NoReplica)), "{rejected:?}");
}

#[tokio::test(start_paused = true)]
async fn background_commands_join_the_next_proposal_or_leave_after_a_delay() {
    let group = leader().await;
    let proposer = start(&group, BOUNDS);
    tokio::time::sleep(Linger::DELAY).await;
    let began = Instant::now();
    assert!(proposer.propose(encode_lingering(ack())).await.is_ok());
    assert!(
        began.elapsed() < Linger::DELAY,
        "an idle shard proposes at once"
    );

    let before = entries(&group);
    let early = proposer.propose(encode_lingering(ack()));
    let later = async {
        tokio::time::sleep(Linger::DELAY / 5).await;
        proposer.propose(encode_lingering(ack())).await
    };
    let (early, later) = futures::join!(early, later);
    assert!(early.is_ok() && later.is_ok());
    assert!(
        began.elapsed() >= Linger::DELAY,
        "a busy shard delays the batch"
    );
    assert_eq!(entries(&group), before + 1);

    let (before, began) = (entries(&group), Instant::now());
    let patient = proposer.propose(encode_lingering(ack()));
    let urgent = async {
        tokio::time::sleep(Linger::DELAY / 5).await;
        proposer.propose(encode(add("bob"))).await
    };
    let (patient, urgent) = futures::join!(patient, urgent);
    assert!(patient.is_ok() && urgent.is_ok());
    assert!(
        began.elapsed() < Linger::DELAY,
        "the delayed command joins the urgent one"
    );
    assert_eq!(entries(&group), before + 1);
}
