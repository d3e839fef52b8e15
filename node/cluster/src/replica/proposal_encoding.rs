//! A command in transit to the leader. It is encoded once, and the metadata that the leader needs
//! is stored alongside the encoded bytes.

use prost::Message as _;
use roost_base::admission_policy;
use roost_base::ids::user_hash;
use roost_proto::storage::{Command, Proposal, command};

use super::error::Error;

/// Encodes a command that the leader proposes without delay.
#[must_use]
pub fn encode(command: command::Command) -> Proposal {
    let policy = admission_policy::command_policy(&command);
    let proposal = Proposal {
        feature_level: policy.level,
        items: u32::try_from(policy.items).unwrap_or(u32::MAX).max(1),
        enqueues_messages: policy.adds_messages,
        user_hash: policy.payer.map_or(0, user_hash),
        needs_time: policy.needs_time,
        subject_hash: policy.subject.map(user_hash),
        ..Proposal::default()
    };
    let command = Command {
        command: Some(command),
    };
    let command = bytes::Bytes::from(command.encode_to_vec());
    Proposal {
        checksum: crc32c::crc32c(&command),
        command,
        ..proposal
    }
}

/// Encodes a command that is not latency-sensitive. The leader may delay it by up to
/// [`Linger::DELAY`](super::Linger::DELAY), so that it shares a log entry with other commands.
///
/// Commands come from sessions and shards on all nodes, so only the leader can batch them. At 1,000
/// messages per second, this batching halves the number of log entries.
#[must_use]
pub fn encode_lingering(command: command::Command) -> Proposal {
    Proposal {
        linger_ms: super::Linger::DELAY.as_millis() as u32,
        ..encode(command)
    }
}

/// Checks, on the sending node, that all replicas understand the command's format.
///
/// # Errors
/// Fails if the command's feature level is not active, which is a bug in the code that created the
/// command.
pub fn check_level(proposal: &Proposal, active_level: u32) -> Result<(), String> {
    match proposal.feature_level {
        level if level <= active_level => Ok(()),
        level => Err(format!(
            "the command requires feature level {level}, which is not active yet"
        )),
    }
}

/// Rejects a command that was corrupted in transit.
pub(super) fn verify_checksum(proposal: &Proposal) -> Result<(), Error> {
    if proposal.checksum == crc32c::crc32c(&proposal.command) {
        Ok(())
    } else {
        Err(Error::Internal(
            "the command was corrupted in transit; retry the request".to_owned(),
        ))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_proto::storage::{Ack, Batch, EncodedBatch, Limits};

    use super::*;
    use crate::testing::{add, messages};

    #[test]
    fn encoded_batch_is_wire_compatible_with_batch() {
        let commands = [add("bob"), messages("bob", 1..=3)];
        let limits = Some(Limits {
            producers_max: 7,
            ..Limits::default()
        });
        let encoded = EncodedBatch {
            shards: 1,
            time_ms: 5,
            time_ahead_ms: 6,
            clock_step_ms: 7,
            limits,
            commands: commands
                .iter()
                .map(|command| encode(command.clone()).command)
                .collect(),
            feature_level: 1,
            cleanup: None,
        };
        let batch = Batch {
            shards: 1,
            time_ms: 5,
            time_ahead_ms: 6,
            clock_step_ms: 7,
            limits,
            commands: commands
                .map(|command| Command {
                    command: Some(command),
                })
                .into(),
            feature_level: 1,
            cleanup: None,
        };
        assert_eq!(encoded.encode_to_vec(), batch.encode_to_vec());
    }

    #[test]
    fn proposal_records_size_and_requirements() {
        let send_proposal = encode(messages("bob", 1..=3));
        assert_eq!(
            (
                send_proposal.items,
                send_proposal.enqueues_messages,
                send_proposal.linger_ms > 0
            ),
            (3, true, false)
        );
        assert!(encode(add("bob")).needs_time);
        let ack = encode_lingering(command::Command::Ack(Ack::default()));
        assert_eq!(
            (ack.items, ack.enqueues_messages, ack.linger_ms > 0),
            (1, false, true)
        );
    }

    #[test]
    fn rejects_corrupt_command() {
        let proposal = encode(messages("bob", 1..=3));
        assert!(verify_checksum(&proposal).is_ok());
        for bit in 0..proposal.command.len() * 8 {
            let mut corrupt = proposal.command.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let corrupt = Proposal {
                command: corrupt.into(),
                ..proposal.clone()
            };
            assert!(
                verify_checksum(&corrupt).is_err(),
                "flipping bit {bit} should be detected"
            );
        }
    }
}
