//! Instruction count benchmarks (docs/internals/performance.md): sending a busy shard's batch to a
//! follower.

use bytes::Bytes;
use roost_cluster::raft::testing;
use roost_cluster::replica::proposal_encoding;
use roost_cluster::testing::messages;
use roost_proto::storage::command;

use super::count_instructions;

const COMMANDS: usize = 256;

#[test]
fn encode_append() {
    let commands = commands();
    let append = count_instructions(|| encode(commands));
    assert_eq!(testing::decode_append(append).commands.len(), COMMANDS);
}

#[test]
fn decode_append() {
    let append = encode(commands());
    let batch = count_instructions(|| testing::decode_append(append));
    assert_eq!(batch.commands.len(), COMMANDS);
}

/// Returns one message for each of 256 users.
fn commands() -> Vec<command::Command> {
    let message = |number| messages(&format!("+49151{number:08}"), 1..=1);
    (0..COMMANDS).map(message).collect()
}

/// Performs the leader's work between the router and the link.
fn encode(commands: Vec<command::Command>) -> Bytes {
    testing::encode_append(commands.into_iter().map(proposal_encoding::encode))
}
