//! The keys that are not a state machine's [rows](crate::rows), and the encoding of all keys.
//!
//! Numbers are big-endian, so byte order equals numeric order. Strings are terminated by a NUL
//! byte, which is not allowed in identifiers. As a result, `a` sorts before `ab`, and a key is
//! never a prefix of another key of the same kind. The first byte after the replica id (and
//! generation) is the kind's ordinal, which is **frozen** and never reused. State is keyed by
//! replica id rather than by shard, because a replacement replica coexists with the corrupt replica
//! that it replaces. It is also keyed by generation, because a snapshot is installed alongside the
//! state that it replaces.

mod codec;
mod parts;
mod ranges;
#[cfg(test)]
mod tests;

pub use self::codec::Key;
pub use self::parts::{KeyBytes, KeyParts, Part, Prefix, StatePrefix};
pub(crate) use self::parts::{STATE_PREFIX_BYTES, key_after, prefix_range};
pub use self::ranges::{
    deleted_ranges, generation_range, log_entries, replica_log_range, replica_of,
    replica_state_range, replicas, spans_generations, with_prefix,
};
