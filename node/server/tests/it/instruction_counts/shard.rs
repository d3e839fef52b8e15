//! Instruction count benchmarks (docs/internals/performance.md) that apply one batch on a busy
//! shard.

use bytes::Bytes;
use roost_proto::storage::command::Command;
use roost_proto::storage::{Outcome, Send, SendItem, outcome};
use roost_proto::v1::Status;
use roost_state::testing::shard_fixture::{Shard, ack, item, send_result};

use super::count_instructions;

/// Number of users. Each user sends a message to the next user and acknowledges the message from
/// the previous one.
const USERS: usize = 256;

#[test]
fn apply_sends() {
    let mut shard = populated_shard();
    let sends = sends(2);
    let outcomes = count_instructions(|| shard.apply(sends));
    assert!(outcomes.iter().all(is_accepted));
}

#[test]
fn apply_acks() {
    let mut shard = populated_shard();
    shard.apply(sends(2));
    let initial_row_count = shard.outbox().len();
    let acks = acks(2);
    count_instructions(|| shard.apply(acks));
    assert_eq!(
        shard.outbox().len(),
        initial_row_count + USERS,
        "expected one receipt per user"
    );
}

/// Returns a shard whose users have each received a message, so that no table is empty.
fn populated_shard() -> Shard {
    let mut shard = Shard::empty();
    for number in 0..USERS {
        shard.add(&user(number), "phone");
    }
    shard.apply(sends(1));
    shard.apply(acks(1));
    shard.relay_outbox();
    shard
}

fn user(number: usize) -> String {
    format!("+49151{:08}", number % USERS)
}

fn sends(position: u64) -> Vec<Command> {
    let send = |number| {
        Command::Send(Send {
            from: user(number),
            device: 1,
            to: user(number + 1),
            items: vec![SendItem {
                body: Bytes::from_static(&[7; 256]),
                ..item(position)
            }],
            ..Send::default()
        })
    };
    (0..USERS).map(send).collect()
}

fn acks(seq: u64) -> Vec<Command> {
    let ack = |number| ack(&user(number), 1, 1, seq);
    (0..USERS).map(ack).collect()
}

fn is_accepted(outcome: &Outcome) -> bool {
    match &outcome.outcome {
        Some(outcome::Outcome::Send(send)) => {
            send_result(&send.responses[0]) == Ok(Status::Accepted)
        }
        _ => false,
    }
}
