#![allow(clippy::unwrap_used)]

use futures::FutureExt as _;
use futures::future::join_all;
use roost_proto::storage::{Ack, command, outcome};

use super::*;
use crate::replica::linger::Linger;
use crate::replica::proposal_encoding::{encode, encode_lingering};
use crate::testing::{SHARD, add, follower, leader, messages, noon_clock, rules};

const LIMITS: ProposerLimits = ProposerLimits {
    batch_entries_max: 4,
    batch_bytes_max: 1 << 20,
    pending_max: 100,
    pending_bytes_max: 1 << 20,
    timeout: Duration::from_secs(5),
};

fn start(group: &Arc<RaftGroup>, limits: ProposerLimits) -> Proposer {
    Proposer::start(
        SHARD,
        Arc::clone(group),
        noon_clock(),
        rules(),
        limits,
        CancellationToken::new(),
    )
}

fn ack() -> command::Command {
    command::Command::Ack(Ack::default())
}

fn last_log_index(group: &RaftGroup) -> u64 {
    group.state().current().last_log.unwrap()
}

/// Queues all commands while proposals are paused, then resumes. Returns the number of log entries
/// used.
async fn propose_together(limits: ProposerLimits, commands: Vec<command::Command>) -> u64 {
    let group = leader().await;
    let proposer = start(&group, limits);
    proposer.set_paused(true);
    let start_index = last_log_index(&group);
    let proposal = join_all(
        commands
            .into_iter()
            .map(|command| proposer.propose(encode(command))),
    );
    let (outcomes, ()) = futures::join!(proposal, async { proposer.set_paused(false) });
    assert!(outcomes.iter().all(Result::is_ok));
    let mut state = group.state();
    let all_applied = state.wait_for(|state| state.last_applied == state.last_log);
    all_applied.await.unwrap();
    last_log_index(&group) - start_index
}

#[tokio::test(start_paused = true)]
async fn batches_queued_commands_up_to_limits() {
    let users = |count: usize| (0..count).map(|n| add(&format!("user{n}"))).collect();
    assert_eq!(
        propose_together(LIMITS, users(10)).await,
        3,
        "expected batches of 4, 4 and 2 commands"
    );
    let messages = vec![
        add("bob"),
        messages("bob", 1..=3),
        messages("bob", 4..=6),
        messages("bob", 7..=20),
    ];
    assert_eq!(
        propose_together(LIMITS, messages).await,
        3,
        "each message should count toward the limit, and a command should never be split"
    );
    let small_limits = ProposerLimits {
        batch_bytes_max: 1,
        ..LIMITS
    };
    assert_eq!(
        propose_together(small_limits, users(3)).await,
        3,
        "the byte limit should also apply"
    );
}

#[tokio::test(start_paused = true)]
async fn applies_commands_in_arrival_order() {
    let group = leader().await;
    let proposer = start(&group, LIMITS);
    let commands = (1..=20).map(|n| match n {
        1 => add("bob"),
        n => messages("bob", n - 1..=n - 1),
    });
    let outcomes = join_all(commands.map(|command| proposer.propose(encode(command)))).await;
    let seqs: Vec<u64> = outcomes
        .into_iter()
        .skip(1)
        .map(|outcome| match outcome.unwrap().outcome {
            Some(outcome::Outcome::Send(send)) => send.responses[0].message_ref.unwrap().seq,
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(
        seqs.len() == 19 && seqs.is_sorted_by(|a, b| a < b),
        "{seqs:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn full_queue_rejects_and_recovers() {
    let group = leader().await;
    let count_limits = ProposerLimits {
        pending_max: 2,
        ..LIMITS
    };
    let byte_limits = ProposerLimits {
        pending_bytes_max: 20,
        ..LIMITS
    };
    for limits in [count_limits, byte_limits] {
        let proposer = start(&group, limits);
        proposer.set_paused(true);
        // This loop does not yield, so the proposer task has not dequeued any command yet.
        let mut pending = vec![];
        let result = loop {
            let mut proposal = Box::pin(proposer.propose(encode(add("bob"))));
            match proposal.as_mut().now_or_never() {
                None => pending.push(proposal),
                Some(outcome) => break outcome,
            }
            assert!(pending.len() < 10);
        };
        assert!(matches!(result, Err(Error::Overloaded { .. })));
        assert_eq!(pending.len(), 2);
        proposer.set_paused(false);
        assert!(join_all(pending).await.iter().all(Result::is_ok));
        assert_eq!(proposer.pending_bytes.load(Ordering::Relaxed), 0);
        assert!(proposer.propose(encode(add("bob"))).await.is_ok());
    }
}

/// Regression: one device with large messages could fill a shard's entire queue.
#[tokio::test(start_paused = true)]
async fn flooding_user_leaves_capacity_for_others() {
    let group = leader().await;
    let count_limits = ProposerLimits {
        pending_max: 16,
        ..LIMITS
    };
    let byte_limits = ProposerLimits {
        pending_bytes_max: 1_000,
        ..LIMITS
    };
    for limits in [count_limits, byte_limits] {
        let proposer = start(&group, limits);
        proposer.set_paused(true);
        let mut pending = vec![];
        let mut is_queued = |command| {
            let mut proposal = Box::pin(proposer.propose(encode(command)));
            let is_queued = proposal.as_mut().now_or_never().is_none();
            pending.extend(is_queued.then_some(proposal));
            is_queued
        };
        let flood = (0..100).take_while(|_| is_queued(messages("bob", 1..=1)));
        let accepted_count = flood.count();
        assert!((3..=12).contains(&accepted_count), "{accepted_count}");
        let other_user_command = command::Command::Ack(Ack {
            user: "bob".to_owned(),
            ..Ack::default()
        });
        assert!(is_queued(other_user_command));
        proposer.set_paused(false);
        assert!(join_all(pending).await.iter().all(Result::is_ok));
        assert!(proposer.shares.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn pause_blocks_proposals() {
    let group = leader().await;
    let proposer = start(&group, LIMITS);
    proposer.set_paused(true);
    let pending = proposer.propose(encode(add("bob")));
    let pending = tokio::time::timeout(Duration::from_secs(60), pending).await;
    assert!(pending.is_err());
    let start_index = last_log_index(&group);
    proposer.set_paused(false);
    // The first command is not proposed, because its caller has stopped waiting.
    let outcome = proposer.propose(encode(messages("bob", 1..=1))).await;
    let Some(outcome::Outcome::Send(send)) = outcome.unwrap().outcome else {
        panic!("expected a send outcome");
    };
    assert!(
        send.responses[0].error.is_some(),
        "the send should fail because bob was never added"
    );
    assert_eq!(last_log_index(&group), start_index + 1);
}

#[tokio::test(start_paused = true)]
async fn only_leader_proposes() {
    let group = follower().await;
    let proposer = start(&group, LIMITS);
    let result = proposer.propose(encode(add("bob"))).await;
    assert!(
        matches!(result, Err(Error::NotLeader { leader: None })),
        "{result:?}"
    );
    group.shutdown().await;
    let result = proposer.propose(encode(add("bob"))).await;
    assert!(matches!(result, Err(Error::NoReplica)), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn lingering_commands_join_next_proposal_or_flush_after_delay() {
    let group = leader().await;
    let proposer = start(&group, LIMITS);
    tokio::time::sleep(Linger::DELAY).await;
    let started = Instant::now();
    assert!(proposer.propose(encode_lingering(ack())).await.is_ok());
    assert!(
        started.elapsed() < Linger::DELAY,
        "an idle shard should propose immediately"
    );

    let start_index = last_log_index(&group);
    let first = proposer.propose(encode_lingering(ack()));
    let second = async {
        tokio::time::sleep(Linger::DELAY / 5).await;
        proposer.propose(encode_lingering(ack())).await
    };
    let (first, second) = futures::join!(first, second);
    assert!(first.is_ok() && second.is_ok());
    assert!(
        started.elapsed() >= Linger::DELAY,
        "a busy shard should delay the batch"
    );
    assert_eq!(last_log_index(&group), start_index + 1);

    let start_index = last_log_index(&group);
    let started = Instant::now();
    let lingering = proposer.propose(encode_lingering(ack()));
    let urgent = async {
        tokio::time::sleep(Linger::DELAY / 5).await;
        proposer.propose(encode(add("bob"))).await
    };
    let (lingering, urgent) = futures::join!(lingering, urgent);
    assert!(lingering.is_ok() && urgent.is_ok());
    assert!(
        started.elapsed() < Linger::DELAY,
        "the delayed command should be proposed with the urgent one"
    );
    assert_eq!(last_log_index(&group), start_index + 1);
}
