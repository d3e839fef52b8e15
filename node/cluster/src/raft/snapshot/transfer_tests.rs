//! Tests for intact and corrupt state transfers.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::testing::log_id;
use proptest::prelude::*;
use roost_base::ids::{ReplicaId, ShardId};
use roost_state::rows::{self, Row as _};
use roost_state::storage::keys::Key;
use roost_state::storage::memory::MemoryStore;
use roost_state::storage::{Read as _, Store as _};

use super::super::super::types::StoredMembership;
use super::super::super::types::codec::{self, decode_message, encode_message};
use super::*;

const SOURCE: StatePrefix = StatePrefix {
    replica: ReplicaId(1),
    generation: 0,
};
const TARGET: StatePrefix = StatePrefix {
    replica: ReplicaId(2),
    generation: 7,
};

/// Creates a state with rows of these sizes. Every third row is key-only.
fn create_state(sizes: &[usize]) -> (MemoryStore, StateSnapshot) {
    let store = MemoryStore::new();
    let progress = Progress {
        applied: Some(log_id(3, 1, 99)),
        membership: StoredMembership::default(),
    };
    let mut batch = Batch::default();
    let mut put = |key: Bytes, payload: Option<Vec<u8>>| {
        let value = payload.map_or(Bytes::new(), |payload| value::encode_raw(&key, &payload));
        batch.put(Column::State, key, value);
    };
    put(
        Key::RaftState(SOURCE).encode(),
        Some(codec::encode(&progress).to_vec()),
    );
    for (seq, size) in sizes.iter().enumerate() {
        let payload = (seq % 3 != 2).then(|| vec![u8::try_from(seq % 251).unwrap(); *size]);
        put(
            rows::Entry.encode_key(SOURCE, ("user".into(), seq as u64)),
            payload,
        );
    }
    store.write(batch).unwrap();
    let generations =
        StateGenerations::open(Arc::new(store.clone()), ShardId(0), SOURCE.replica).unwrap();
    let SnapshotData::Local(snapshot) = *current(&generations).unwrap().snapshot else {
        unreachable!("expected a snapshot of the local state");
    };
    (store, snapshot)
}

fn chunks(snapshot: StateSnapshot) -> Vec<Chunk> {
    let mut reader = ChunkReader::new(snapshot, Vote::new_committed(3, 1), Instant::now());
    let mut chunks = Vec::new();
    while let Some(chunk) = reader.next().unwrap() {
        chunks.push(decode_message("chunk", encode_message(&chunk)).unwrap());
    }
    chunks
}

fn receive(store: &MemoryStore, chunks: Vec<Chunk>) -> Result<Option<ReceivedState>, Error> {
    let generations =
        StateGenerations::open(Arc::new(store.clone()), ShardId(0), TARGET.replica).unwrap();
    let mut writer = ChunkWriter::new(TARGET, &chunks[0]);
    let mut received = None;
    for chunk in chunks {
        received = writer.accept(&generations, chunk)?;
    }
    Ok(received)
}

/// Returns the rows of a generation: keys without the state prefix, and values without their
/// checksum.
fn rows(store: &MemoryStore, prefix: StatePrefix) -> BTreeMap<Bytes, Option<Bytes>> {
    let rows = store.scan(Column::State, generation_range(prefix));
    rows.map(|row| {
        let (key, value) = row.unwrap();
        let payload = (!value.is_empty()).then(|| value::decode_raw("row", &key, value).unwrap());
        (key.slice(encoded_prefix_len(prefix)..), payload)
    })
    .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn transfers_complete_state(sizes in prop::collection::vec(0_usize..150_000, 0..12)) {
        let (source, snapshot) = create_state(&sizes);
        let target = MemoryStore::new();
        let chunks = chunks(snapshot);
        for chunk in &chunks {
            let bytes: usize =
                chunk.rows.iter().map(|(_, value)| value.as_ref().map_or(0, Bytes::len)).sum();
            prop_assert!(bytes <= CHUNK_BYTES_MAX + 150_000);
        }
        let received = receive(&target, chunks)
            .unwrap()
            .expect("the last chunk should complete the transfer");
        prop_assert_eq!(received.prefix, TARGET);
        prop_assert_eq!(received.progress.applied, Some(log_id(3, 1, 99)));
        prop_assert_eq!(rows(&source, SOURCE), rows(&target, TARGET));
    }

    /// The state is rejected if any part of a transfer is dropped or modified in transit.
    #[test]
    fn rejects_modified_transfer(chunk_index: prop::sample::Index, mutation in 0..5) {
        let (_, snapshot) = create_state(&[200_000; 9]);
        let mut chunks = chunks(snapshot);
        prop_assert!(chunks.len() > 3);
        // Skip the first chunk: the receiver rejects a transfer that starts with a later one.
        let position = 1 + chunk_index.index(chunks.len() - 1);
        match mutation {
            0 => { chunks.remove(position); }
            1 => { chunks[position].rows.pop(); }
            2 => chunks[position].stream ^= 1,
            3 => chunks[position].progress.applied = None,
            _ => chunks[position].rows.push((Bytes::from_static(b"\x04more"), None)),
        }
        let result = receive(&MemoryStore::new(), chunks);
        prop_assert!(!matches!(result, Ok(Some(_))));
    }
}

#[test]
fn corrupt_row_is_not_sent() {
    let (store, _) = create_state(&[10; 3]);
    store.flip_bit(
        Column::State,
        &rows::Entry.encode_key(SOURCE, ("user".into(), 1)),
    );
    let generations =
        StateGenerations::open(Arc::new(store.clone()), ShardId(0), SOURCE.replica).unwrap();
    let SnapshotData::Local(snapshot) = *current(&generations).unwrap().snapshot else {
        unreachable!("expected a snapshot of the local state");
    };
    let mut reader = ChunkReader::new(snapshot, Vote::default(), Instant::now());
    assert!(matches!(reader.next(), Err(Error::Corrupt { .. })));
}

/// A snapshot does not change when the state does.
#[test]
fn snapshot_is_isolated_from_later_writes() {
    let (store, snapshot) = create_state(&[10; 3]);
    let mut batch = Batch::default();
    batch.delete_range(Column::State, generation_range(SOURCE));
    store.write(batch).unwrap();
    let received = receive(&MemoryStore::new(), chunks(snapshot)).unwrap();
    assert!(received.is_some());
}

/// The rows of an incomplete install are removed on the next startup. A view keeps its generation
/// on disk.
#[test]
fn removes_only_unused_generations() {
    let (store, snapshot) = create_state(&[10; 3]);
    let generations =
        StateGenerations::open(Arc::new(store.clone()), ShardId(0), SOURCE.replica).unwrap();
    let leftover = generations.reserve();
    copy(snapshot, leftover, &generations).unwrap();
    assert!(!rows(&store, leftover).is_empty());
    let generations =
        StateGenerations::open(Arc::new(store.clone()), ShardId(0), SOURCE.replica).unwrap();
    assert!(rows(&store, leftover).is_empty());
    assert!(!rows(&store, SOURCE).is_empty());

    let view = generations.view();
    generations.switch(generations.reserve()).unwrap();
    generations.sweep().unwrap();
    assert!(!rows(&store, SOURCE).is_empty());
    drop(view);
    generations.sweep().unwrap();
    assert!(rows(&store, SOURCE).is_empty());
}

/// openraft's worker may outlive its group. It must not be able to write to the state of a reopened
/// group.
#[test]
fn closed_state_rejects_writes() {
    let store = MemoryStore::new();
    let generations =
        StateGenerations::open(Arc::new(store.clone()), ShardId(0), SOURCE.replica).unwrap();
    generations.close();
    let mut batch = Batch::default();
    batch.put(Column::State, generation_range(SOURCE).start, "late");
    assert!(generations.write(batch).is_err());
    assert_eq!(
        store.unsynced_batches(),
        1,
        "only opening the state should have written to the store"
    );
}
