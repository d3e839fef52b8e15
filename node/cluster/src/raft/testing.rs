//! Exposes the encoding of appends to the instruction count benchmarks.

#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use openraft::CommittedLeaderId;
use prost::Message as _;
use roost_proto::storage::{Batch, EncodedBatch, Proposal};

use super::types::{AppendRequest, BatchBytes, Entry, LogId, Payload, Vote, codec};

/// Combines proposals into one entry and encodes the append, as a leader does.
pub fn encode_append(proposals: impl Iterator<Item = Proposal>) -> Bytes {
    let batch = EncodedBatch {
        commands: proposals.map(|proposal| proposal.command).collect(),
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
pub fn decode_append(append: Bytes) -> Batch {
    let append: AppendRequest = codec::decode_message("append", append).unwrap();
    match &append.entries[0].payload {
        Payload::Normal(BatchBytes(batch)) => Batch::decode(batch.clone()).unwrap(),
        other => panic!("expected commands, got {other:?}"),
    }
}
