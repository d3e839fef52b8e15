//! Half-open key ranges that span several kinds of rows, or are not in the state column family.

use std::ops::Range;

use bytes::Bytes;
use roost_base::ids::ReplicaId;

use super::codec::{DELETED_RANGE, Key, REPLICA};
use super::parts::{KeyParts as _, STATE_PREFIX_BYTES, StatePrefix, prefix_range};

/// Node column family: every current or former replica on this node.
#[must_use]
pub fn replicas() -> Range<Bytes> {
    prefix_range(&[REPLICA])
}

/// Node column family: deleted ranges whose rows may still be in files.
#[must_use]
pub fn deleted_ranges() -> Range<Bytes> {
    prefix_range(&[DELETED_RANGE])
}

/// Log column family: the vote, purge marker and log of a replica.
#[must_use]
pub fn replica_log_range(replica: ReplicaId) -> Range<Bytes> {
    prefix_range(&replica.0.bytes())
}

/// Log column family: the entries with these indexes.
#[must_use]
pub fn log_entries(replica: ReplicaId, indexes: Range<u64>) -> Range<Bytes> {
    Key::LogEntry(replica, indexes.start).encode()..Key::LogEntry(replica, indexes.end).encode()
}

/// All state of a replica, in all generations.
#[must_use]
pub fn replica_state_range(replica: ReplicaId) -> Range<Bytes> {
    prefix_range(&replica.0.bytes())
}

/// All state of a replica in one generation.
#[must_use]
pub fn generation_range(prefix: StatePrefix) -> Range<Bytes> {
    prefix_range(&prefix.bytes())
}

/// Returns the same key or range endpoint in another state.
#[must_use]
pub fn with_prefix(prefix: StatePrefix, key: &[u8]) -> Bytes {
    [&prefix.bytes()[..], &key[STATE_PREFIX_BYTES..]]
        .concat()
        .into()
}

/// Returns the replica that a key in the state column family belongs to.
#[must_use]
pub fn replica_of(key: &[u8]) -> ReplicaId {
    ReplicaId(key.first_chunk().copied().map_or(0, u64::from_be_bytes))
}

/// Whether a range of the state column family consists of entire generations.
#[must_use]
pub fn spans_generations(range: &Range<Bytes>) -> bool {
    range.start.len().max(range.end.len()) <= STATE_PREFIX_BYTES
}
