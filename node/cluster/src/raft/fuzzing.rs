//! Entry points for the `fuzz` package. They decode the values that are read from disk or received
//! from other replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_state::storage::memory::MemoryStore;

use super::apply::StateGenerations;
use super::snapshot::{Chunk, ChunkResponse, ChunkWriter};
use super::types::codec::{Codec, decode, decode_message, encode};
use super::types::{
    AppendRequest, AppendResponse, BatchBytes, Entry, LogId, Membership, Payload, Progress,
    StoredMembership, Vote, VoteRequest, VoteResponse,
};

/// Tries to decode the bytes as each type of log or state value.
///
/// # Panics
/// Panics if a value does not survive an encode and decode round trip.
pub fn raft_value(bytes: &[u8]) {
    let bytes = Bytes::copy_from_slice(bytes);
    assert_round_trip::<Entry>(&bytes);
    assert_round_trip::<LogId>(&bytes);
    assert_round_trip::<Progress>(&bytes);
    assert_round_trip::<Vote>(&bytes);
}

/// Returns valid inputs for [`raft_value`].
#[must_use]
pub fn raft_values() -> Vec<Vec<u8>> {
    let entries = entries();
    let vote = Vote::new_committed(3, 1);
    let progress = Progress {
        applied: Some(log_id(9)),
        membership: StoredMembership::new(Some(log_id(2)), membership()),
    };
    let mut values: Vec<Bytes> = entries.iter().map(encode).collect();
    values.extend([encode(&log_id(9)), encode(&progress), encode(&vote)]);
    values.iter().map(|value| value.to_vec()).collect()
}

/// Tries to decode the bytes as each type of Raft request and response. A valid checksum is
/// appended, so that the input reaches the decoders. If the input is a snapshot chunk, its rows are
/// also written to a store.
///
/// # Panics
/// Panics if a bad checksum is accepted, or if a value does not survive an encode and decode round
/// trip.
pub fn raft_message(bytes: &[u8]) {
    let mut message = BytesMut::from(bytes);
    message.put_u32(crc32c::crc32c(bytes));
    let flipped_bit = bytes.len() * 5 % (message.len() * 8);
    let mut corrupt_message = message.clone();
    corrupt_message[flipped_bit / 8] ^= 1 << (flipped_bit % 8);
    let result = decode_message::<Vote>("message", corrupt_message.freeze());
    assert!(result.is_err(), "a corrupt message was accepted");

    let message = message.freeze();
    let bytes = message.slice(..bytes.len());
    assert_round_trip::<AppendRequest>(&bytes);
    assert_round_trip::<AppendResponse>(&bytes);
    assert_round_trip::<VoteRequest>(&bytes);
    assert_round_trip::<VoteResponse>(&bytes);
    assert_round_trip::<ChunkResponse>(&bytes);
    if let Ok(chunk) = decode_message::<Chunk>("message", message) {
        assert_round_trip::<Chunk>(&bytes);
        receive_snapshot(chunk);
    }
}

/// Returns valid inputs for [`raft_message`].
#[must_use]
pub fn raft_messages() -> Vec<Vec<u8>> {
    let vote = Vote::new(3, 1);
    let last_log_id = Some(log_id(9));
    let append = AppendRequest {
        vote,
        prev_log_id: last_log_id,
        leader_commit: None,
        entries: entries(),
    };
    let vote_response = VoteResponse {
        vote,
        vote_granted: true,
        last_log_id,
    };
    let chunk = Chunk {
        stream: 7,
        number: 0,
        vote,
        progress: Progress::default(),
        rows: vec![
            (Bytes::from_static(b"\x03alice\0"), None),
            (Bytes::from_static(b"\x04"), Some(Bytes::from_static(b"x"))),
        ],
        total: Some(super::snapshot::Total::default()),
    };
    let messages = [
        encode(&append),
        encode(&AppendResponse::PartialSuccess(last_log_id)),
        encode(&AppendResponse::HigherVote(vote)),
        encode(&VoteRequest { vote, last_log_id }),
        encode(&vote_response),
        encode(&chunk),
        encode(&ChunkResponse::Rejected("no room".to_owned())),
    ];
    messages.iter().map(|message| message.to_vec()).collect()
}

/// Asserts that a decoded value survives a round trip. Compares encodings rather than values,
/// because decoding sorts some lists.
fn assert_round_trip<T: Codec>(bytes: &Bytes) {
    if let Ok(value) = decode::<T>("value", bytes.clone()) {
        let encoded = encode(&value);
        let decoded: T =
            decode("value", encoded.clone()).expect("a freshly encoded value should decode");
        assert_eq!(
            encode(&decoded),
            encoded,
            "the value changed in a round trip"
        );
    }
}

/// Receives a snapshot that starts with this chunk.
fn receive_snapshot(chunk: Chunk) {
    let store = Arc::new(MemoryStore::new());
    let generations = StateGenerations::open(store, ShardId(0), ReplicaId(1))
        .expect("an empty store should open");
    let mut writer = ChunkWriter::new(generations.reserve(), &chunk);
    // The chunk may be rejected.
    let _ = writer.accept(&generations, chunk);
}

fn log_id(index: u64) -> LogId {
    LogId::new(openraft::CommittedLeaderId::new(3, 1), index)
}

fn membership() -> Membership {
    let nodes = (1..=3).map(|id| (id, NodeId::from_bytes([id as u8; 16])));
    let nodes: BTreeMap<u64, NodeId> = nodes.collect();
    Membership::new(vec![nodes.keys().copied().collect()], nodes)
}

fn entries() -> Vec<Entry> {
    let payloads = [
        Payload::Blank,
        Payload::Normal(BatchBytes(Bytes::from_static(b"a batch"))),
        Payload::Membership(membership()),
    ];
    let entries = payloads.into_iter().zip(10..);
    entries
        .map(|(payload, index)| Entry {
            log_id: log_id(index),
            payload,
        })
        .collect()
}
