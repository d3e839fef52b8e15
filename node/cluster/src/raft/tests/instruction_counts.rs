//! Instruction count benchmarks (docs/PERFORMANCE.md): sending a busy shard's batch to a follower.

use bytes::Bytes;
use openraft::CommittedLeaderId;
use prost::Message as _;
use roost_proto::storage::{Batch, EncodedBatch, command};

use crate::raft::types::{AppendRequest, BatchBytes, Entry, LogId, Payload, Vote, codec};
use crate::replica::proposal_encoding;
use crate::testing::{count_instructions, messages};

const COMMANDS: usize = 256;

#[test]
fn encode_append() {
    let commands = commands();
    let append = count_instructions(|| encode(commands));
    assert_eq!(decode(append).commands.len(), COMMANDS);
}

#[test]
fn decode_append() {
    let append = encode(commands());
    let batch = count_instructions(|| decode(append));
    assert_eq!(batch.commands.len(), COMMANDS);
}

/// Returns one message for each of 256 users.
fn commands() -> Vec<command::Command> {
    let message = |number| messages(&format!("+49151{number:08}"), 1..=1);
    (0..COMMANDS).map(message).collect()
}

/// Performs the leader's work between the router and the link: encodes each command, combines them
/// into one entry, and encodes the append.
fn encode(commands: Vec<command::Command>) -> Bytes {
    let commands = commands.into_iter();
    let batch = EncodedBatch {
        commands: commands
            .map(|command| proposal_encoding::encode(command).command)
            .collect(),
        ..EncodedBatch::default()
    };
    let entry = Entry {
        log_id: LogId::new(CommittedLeaderId::new(1, 1), 1),
        payload: Payload::Normal(BatchBytes(batch.encode_to_vec().into())),
    };
    codec::encode_message(&AppendRequest {
        vote: Vote::new(1, 1),
        prev_log_id: None,
        leader_commit: None,
        entries: vec![entry],
    })
}

/// Performs a follower's work up to the point where it can apply the entry.
fn decode(append: Bytes) -> Batch {
    let append: AppendRequest = codec::decode_message("append", append).unwrap();
    match &append.entries[0].payload {
        Payload::Normal(BatchBytes(batch)) => Batch::decode(batch.clone()).unwrap(),
        other => panic!("expected commands, got {other:?}"),
    }
}
