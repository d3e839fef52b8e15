#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use roost_base::config::Config;
use roost_cluster::testing::{MockPeers, outcome_response, proposed_command, router};
use roost_proto::storage::{AckOutcome, Done};

use super::*;
use crate::session::tests::context;

/// Returns a mock shard that commits acks in steps of at most `step_size` entries, and every other
/// command in a single step.
fn committing_shard(step_size: u64) -> Arc<MockPeers> {
    let committed_seq = AtomicU64::new(0);
    Arc::new(MockPeers::new(move |_, request| {
        match proposed_command(request)? {
            command::Command::Ack(ack) => {
                let requested_cursor = ack.cursor.unwrap();
                let seq = requested_cursor
                    .seq
                    .min(committed_seq.load(Ordering::Relaxed) + step_size);
                committed_seq.store(seq, Ordering::Relaxed);
                outcome_response(outcome::Outcome::Ack(AckOutcome {
                    cursor: Some(Cursor {
                        seq,
                        ..requested_cursor
                    }),
                    more: seq < requested_cursor.seq,
                    is_read: ack.read.is_some_and(|read| read.up_to.unwrap().seq <= seq),
                }))
            }
            _ => outcome_response(outcome::Outcome::Done(Done { more: false })),
        }
    }))
}

fn acks(peers: &Arc<MockPeers>) -> Acks {
    Acks::new(context(router(peers), "bob", 2, Config::default()))
}

fn cursor(seq: u64) -> Cursor {
    Cursor {
        incarnation: 1,
        seq,
    }
}

fn read_mark(seq: u64) -> ReadMark {
    ReadMark {
        is_private: false,
        from: "alice".to_owned(),
        up_to: Some(cursor(seq)),
        message_ref: None,
    }
}

/// Returns a short description of each proposed command.
fn proposed_commands(peers: &MockPeers) -> Vec<String> {
    let commands = peers.proposed_commands().into_iter();
    let summaries = commands.map(|command| match command {
        command::Command::Ack(ack) => {
            assert_eq!((ack.user.as_str(), ack.device), ("bob", 2));
            format!("ack {}", ack.cursor.unwrap().seq)
        }
        command::Command::MarkRead(read) => format!("read {}", read.up_to.unwrap().seq),
        other => panic!("unexpected command: {other:?}"),
    });
    summaries.collect()
}

async fn next_acked_seq(acks: &mut Acks) -> u64 {
    match acks.next().await {
        Frame::Ack(AckResponse {
            cursor: Some(cursor),
            error: None,
        }) => cursor.seq,
        other => panic!("expected a successful ack response, got {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn merges_pending_acks() {
    let peers = committing_shard(100);
    let mut acks = acks(&peers);
    for seq in [5, 7, 6] {
        acks.push_ack(cursor(seq), Vec::new(), false);
    }
    assert_eq!(next_acked_seq(&mut acks).await, 7);
    assert!(acks.is_idle());
    assert_eq!(proposed_commands(&peers), ["ack 7"]);
}

#[tokio::test(start_paused = true)]
async fn merges_frames_received_during_proposal_in_order() {
    let peers = committing_shard(100);
    let mut acks = acks(&peers);
    acks.push_ack(cursor(1), Vec::new(), false);
    assert!(
        acks.next().now_or_never().is_none(),
        "the ack should still be in flight"
    );
    acks.push_ack(cursor(2), Vec::new(), false);
    acks.push_ack(cursor(3), Vec::new(), false);
    assert_eq!(acks.push_read_mark(read_mark(3)), None);
    acks.push_ack(cursor(4), Vec::new(), false);
    assert_eq!(
        next_acked_seq(&mut acks).await,
        1,
        "canceling `next` should not lose the in-flight ack"
    );
    assert_eq!(next_acked_seq(&mut acks).await, 4);
    assert!(matches!(acks.next().await, Frame::Read(response) if response.error.is_none()));
    assert!(acks.next().now_or_never().is_none());
    acks.push_ack(cursor(5), Vec::new(), false);
    assert_eq!(next_acked_seq(&mut acks).await, 5);
    assert!(acks.is_idle());
    assert_eq!(proposed_commands(&peers), ["ack 1", "ack 4", "ack 5"]);
}

/// Acks from a client that receives messages one at a time are batched. No ack is delayed for
/// longer than `Linger::DELAY`, and an ack that other commands depend on is not delayed at all.
#[tokio::test(start_paused = true)]
async fn acks_linger_unless_urgent() {
    let peers = committing_shard(1_000);
    let mut acks = acks(&peers);
    acks.push_ack(cursor(1), Vec::new(), false);
    assert_eq!(next_acked_seq(&mut acks).await, 1);
    acks.push_ack(cursor(2), Vec::new(), false);
    let early_result = tokio::time::timeout(Linger::DELAY / 2, acks.next()).await;
    assert!(early_result.is_err(), "{early_result:?}");
    acks.push_ack(cursor(3), Vec::new(), false);
    let started = Instant::now();
    assert_eq!(next_acked_seq(&mut acks).await, 3);
    assert!(started.elapsed() <= Linger::DELAY / 2 + Duration::from_millis(1));

    let started = Instant::now();
    acks.push_ack(cursor(100), Vec::new(), true);
    assert_eq!(next_acked_seq(&mut acks).await, 100);
    acks.push_ack(cursor(101), Vec::new(), false);
    assert_eq!(acks.push_read_mark(read_mark(101)), None);
    assert_eq!(
        next_acked_seq(&mut acks).await,
        101,
        "an ack followed by a read mark should not linger"
    );
    assert!(matches!(acks.next().await, Frame::Read(_)));
    // It waits only for the node's tick.
    assert!(started.elapsed() < Linger::DELAY, "{:?}", started.elapsed());

    tokio::time::sleep(Linger::DELAY).await;
    let started = Instant::now();
    acks.push_ack(cursor(102), Vec::new(), false);
    assert_eq!(next_acked_seq(&mut acks).await, 102);
    assert!(
        started.elapsed() < Linger::DELAY / 2,
        "{:?}",
        started.elapsed()
    );
}

/// A read mark shares the command of its ack, and gets its own only if that did not commit it.
#[tokio::test(start_paused = true)]
async fn read_mark_is_committed_with_its_ack() {
    for (seq, expected) in [(5, &["ack 5"][..]), (6, &["ack 5", "read 6"])] {
        let peers = committing_shard(100);
        let mut acks = acks(&peers);
        acks.push_ack(cursor(5), Vec::new(), false);
        assert_eq!(acks.push_read_mark(read_mark(seq)), None);
        assert_eq!(next_acked_seq(&mut acks).await, 5);
        assert_eq!(
            acks.next().await,
            Frame::Read(read_response(read_mark(seq), None))
        );
        assert!(acks.is_idle());
        assert_eq!(proposed_commands(&peers), expected);
    }
}

/// Acks that are in flight or pending survive a lost connection. Otherwise senders would not see
/// their messages as delivered until the device reconnects.
#[tokio::test(start_paused = true)]
async fn proposes_pending_acks_after_session_ends() {
    let peers = committing_shard(100);
    let mut acks = acks(&peers);
    acks.push_ack(cursor(1), Vec::new(), false);
    assert!(
        acks.next().now_or_never().is_none(),
        "the ack should still be in flight"
    );
    acks.push_ack(cursor(2), Vec::new(), false);
    let tasks = acks.context.tasks.clone();
    drop(acks);
    tasks.close();
    tasks.wait().await;
    assert_eq!(proposed_commands(&peers), ["ack 1", "ack 2"]);
}

/// The queue stays bounded when a client alternates between acks and read marks while no response
/// arrives.
#[tokio::test(start_paused = true)]
async fn queue_stays_bounded_with_alternating_frames() {
    let peers = committing_shard(10_000);
    let mut acks = acks(&peers);
    for seq in 1..=10_000 {
        acks.push_ack(cursor(seq), Vec::new(), false);
        drop(acks.push_read_mark(read_mark(seq)));
    }
    assert!(acks.pending.len() <= PENDING_MAX, "{}", acks.pending.len());
    assert_eq!(next_acked_seq(&mut acks).await, 10_000);
}

#[tokio::test(start_paused = true)]
async fn does_not_merge_acks_across_incarnations() {
    let peers = committing_shard(100);
    let mut acks = acks(&peers);
    acks.push_ack(
        Cursor {
            incarnation: 2,
            seq: 1,
        },
        Vec::new(),
        false,
    );
    acks.push_ack(cursor(9), Vec::new(), false);
    assert_eq!(
        (
            next_acked_seq(&mut acks).await,
            next_acked_seq(&mut acks).await
        ),
        (1, 9)
    );
}

#[tokio::test(start_paused = true)]
async fn large_ack_commits_in_steps_with_one_response() {
    let peers = committing_shard(10);
    let mut acks = acks(&peers);
    acks.push_ack(cursor(25), Vec::new(), false);
    assert_eq!(next_acked_seq(&mut acks).await, 25);
    assert_eq!(proposed_commands(&peers), ["ack 25", "ack 25", "ack 25"]);
}

#[tokio::test(start_paused = true)]
async fn rejects_excess_and_invalid_read_marks() {
    let peers = committing_shard(10);
    let mut acks = acks(&peers);
    for seq in 1..=PENDING_MAX as u64 {
        assert_eq!(acks.push_read_mark(read_mark(seq)), None);
    }
    let error = acks.push_read_mark(read_mark(999)).unwrap().error.unwrap();
    assert_eq!((error.code(), error.retryable), (Code::Overloaded, true));
    let invalid_mark = ReadMark {
        from: "Alice".to_owned(),
        ..read_mark(1)
    };
    let error = acks.push_read_mark(invalid_mark).unwrap().error.unwrap();
    assert_eq!((error.code(), error.retryable), (Code::Invalid, false));
}
