#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use roost_base::config::Config;
use roost_cluster::testing::{Script, answered, command_of, router};
use roost_proto::storage::{AckOutcome, Done};

use super::*;
use crate::session::tests::context;

/// Commits acknowledgements in steps of at most `step` entries, and every other command whole.
fn committing(step: u64) -> Arc<Script> {
    let reached = AtomicU64::new(0);
    Arc::new(Script::new(move |_, request| match command_of(request)? {
        command::Command::Ack(ack) => {
            let wanted = ack.cursor.unwrap();
            let seq = wanted.seq.min(reached.load(Ordering::Relaxed) + step);
            reached.store(seq, Ordering::Relaxed);
            answered(outcome::Outcome::Ack(AckOutcome {
                cursor: Some(Cursor { seq, ..wanted }),
                more: seq < wanted.seq,
            }))
        }
        _ => answered(outcome::Outcome::Done(Done { more: false })),
    }))
}

fn acks(script: &Arc<Script>) -> Acks {
    Acks::new(context(router(script), "bob", 2, Config::default()))
}

fn cursor(seq: u64) -> Cursor {
    Cursor {
        incarnation: 1,
        seq,
    }
}

fn mark(seq: u64) -> ReadMark {
    ReadMark {
        from: "alice".to_owned(),
        up_to: Some(cursor(seq)),
        message_ref: None,
    }
}

/// The proposed commands in short form.
fn said(script: &Script) -> Vec<String> {
    let commands = script.proposed().into_iter();
    let said = commands.map(|command| match command {
        command::Command::Ack(ack) => {
            assert_eq!((ack.user.as_str(), ack.device), ("bob", 2));
            format!("ack {}", ack.cursor.unwrap().seq)
        }
        command::Command::Read(read) => format!("read {}", read.up_to.unwrap().seq),
        command::Command::ReceiptAck(ack) => format!("receipts {}", ack.revision),
        other => panic!("not a command of a session: {other:?}"),
    });
    said.collect()
}

async fn acked(acks: &mut Acks) -> u64 {
    match acks.next().await {
        Some(Frame::Ack(AckResponse {
            cursor: Some(cursor),
            error: None,
        })) => cursor.seq,
        other => panic!("not a committed ack: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn acks_that_wait_are_one() {
    let script = committing(100);
    let mut acks = acks(&script);
    for seq in [5, 7, 6] {
        acks.ack(cursor(seq), false);
    }
    assert_eq!(acked(&mut acks).await, 7);
    assert!(acks.is_idle());
    assert_eq!(said(&script), ["ack 7"]);
}

#[tokio::test(start_paused = true)]
async fn frames_that_arrive_during_a_proposal_are_merged_in_order() {
    let script = committing(100);
    let mut acks = acks(&script);
    acks.ack(cursor(1), false);
    assert!(acks.next().now_or_never().is_none(), "it is on its way");
    acks.ack(cursor(2), false);
    acks.ack(cursor(3), false);
    assert_eq!(acks.read(mark(3)), None);
    acks.receipts(8);
    acks.receipts(9);
    acks.ack(cursor(4), false);
    assert_eq!(acked(&mut acks).await, 1, "a dropped call loses nothing");
    assert_eq!(acked(&mut acks).await, 4);
    assert!(matches!(acks.next().await, Some(Frame::Read(response)) if response.error.is_none()));
    assert!(acks.next().now_or_never().is_none());
    acks.ack(cursor(5), false);
    assert_eq!(said(&script), ["ack 1", "ack 4", "read 3"]);
    assert_eq!(acks.next().await, None, "receipts have no answer");
    assert_eq!(acked(&mut acks).await, 5);
    assert!(acks.is_idle());
    assert_eq!(said(&script)[3..], ["receipts 9", "ack 5"]);
}

/// Goal: a client that gets single messages acknowledges several at once. No acknowledgement is delayed for longer than
/// `Linger::DELAY`, and none that other commands wait for is delayed at all.
#[tokio::test(start_paused = true)]
async fn little_that_is_new_waits_for_company() {
    let script = committing(1_000);
    let mut acks = acks(&script);
    acks.ack(cursor(1), false);
    assert_eq!(acked(&mut acks).await, 1);
    acks.ack(cursor(2), false);
    let soon = tokio::time::timeout(Linger::DELAY / 2, acks.next()).await;
    assert!(soon.is_err(), "{soon:?}");
    acks.ack(cursor(3), false);
    let began = Instant::now();
    assert_eq!(acked(&mut acks).await, 3);
    assert!(began.elapsed() <= Linger::DELAY / 2 + Duration::from_millis(1));

    let began = Instant::now();
    acks.ack(cursor(100), true);
    assert_eq!(acked(&mut acks).await, 100);
    acks.ack(cursor(101), false);
    assert_eq!(acks.read(mark(101)), None);
    assert_eq!(acked(&mut acks).await, 101, "a read mark needs it");
    assert!(matches!(acks.next().await, Some(Frame::Read(_))));
    assert!(began.elapsed() < Linger::DELAY / 2, "{:?}", began.elapsed());

    tokio::time::sleep(Linger::DELAY).await;
    let began = Instant::now();
    acks.ack(cursor(102), false);
    assert_eq!(acked(&mut acks).await, 102);
    assert!(began.elapsed() < Linger::DELAY / 2, "{:?}", began.elapsed());
}

/// Receipt acknowledgements are delayed also after a pause, but are proposed on time, however busy the session is.
#[tokio::test(start_paused = true)]
async fn receipts_that_are_due_come_first() {
    let script = committing(100);
    let mut acks = acks(&script);
    acks.receipts(3);
    let soon = tokio::time::timeout(Linger::DELAY / 2, acks.next()).await;
    assert!(soon.is_err(), "{soon:?}");
    tokio::time::sleep(Linger::DELAY / 2).await;
    acks.ack(cursor(1), false);
    acks.ack(
        Cursor {
            incarnation: 2,
            seq: 1,
        },
        false,
    );
    assert_eq!(acks.next().await, None, "receipts have no answer");
    assert_eq!((acked(&mut acks).await, acked(&mut acks).await), (1, 1));
    assert_eq!(said(&script), ["receipts 3", "ack 1", "ack 1"]);
}

/// Goal: a client that receives a backlog, and receipts at the same time, is not slowed down by the delay of the receipts.
#[tokio::test(start_paused = true)]
async fn a_backlog_does_not_wait_for_receipts() {
    let script = committing(1_000);
    let mut acks = acks(&script);
    let began = Instant::now();
    for seq in 1..=20 {
        acks.receipts(seq);
        acks.ack(cursor(seq), true);
        assert_eq!(acked(&mut acks).await, seq);
    }
    assert!(began.elapsed() < Linger::DELAY, "{:?}", began.elapsed());
}

/// Goal: acknowledgements survive a broken connection. Otherwise senders would see their messages as delivered only when the
/// device is back. Method: one is on its way and another waits when the session ends.
#[tokio::test(start_paused = true)]
async fn acknowledgements_are_proposed_after_the_session_has_ended() {
    let script = committing(100);
    let mut acks = acks(&script);
    acks.ack(cursor(1), false);
    assert!(acks.next().now_or_never().is_none(), "it is on its way");
    acks.ack(cursor(2), false);
    let tasks = acks.context.tasks.clone();
    drop(acks);
    tasks.close();
    tasks.wait().await;
    assert_eq!(said(&script), ["ack 1", "ack 2"]);
}

/// The queue stays bounded when a client alternates between acknowledgements, receipts and read marks while nothing is answered.
#[tokio::test(start_paused = true)]
async fn frames_that_alternate_do_not_pile_up() {
    let script = committing(10_000);
    let mut acks = acks(&script);
    for seq in 1..=10_000 {
        acks.ack(cursor(seq), false);
        acks.receipts(seq);
        drop(acks.read(mark(seq)));
    }
    assert!(acks.waiting.len() <= WAITING_MAX, "{}", acks.waiting.len());
    assert_eq!(acked(&mut acks).await, 10_000);
}

#[tokio::test(start_paused = true)]
async fn an_ack_of_another_incarnation_is_its_own() {
    let script = committing(100);
    let mut acks = acks(&script);
    acks.ack(
        Cursor {
            incarnation: 2,
            seq: 1,
        },
        false,
    );
    acks.ack(cursor(9), false);
    assert_eq!((acked(&mut acks).await, acked(&mut acks).await), (1, 9));
}

#[tokio::test(start_paused = true)]
async fn a_long_ack_goes_in_steps_and_is_answered_once() {
    let script = committing(10);
    let mut acks = acks(&script);
    acks.ack(cursor(25), false);
    assert_eq!(acked(&mut acks).await, 25);
    assert_eq!(said(&script), ["ack 25", "ack 25", "ack 25"]);
}

#[tokio::test(start_paused = true)]
async fn too_many_read_marks_are_rejected_and_wrong_ones() {
    let script = committing(10);
    let mut acks = acks(&script);
    for seq in 1..=WAITING_MAX as u64 {
        assert_eq!(acks.read(mark(seq)), None);
    }
    let rejected = acks.read(mark(999)).unwrap().error.unwrap();
    assert_eq!(
        (rejected.code(), rejected.retryable),
        (Code::Overloaded, true)
    );
    let wrong = ReadMark {
        from: "Alice".to_owned(),
        ..mark(1)
    };
    let rejected = acks.read(wrong).unwrap().error.unwrap();
    assert_eq!(
        (rejected.code(), rejected.retryable),
        (Code::Invalid, false)
    );
}
