//! openraft's types as this module instantiates them ([`TypeConfig`]), and their encoding
//! ([`codec`]).
//!
//! These types are private to `raft`. Higher layers use [`roost_base::ids`] and the types defined
//! in `group`.

pub(super) mod codec;
mod runtime;

use std::sync::Arc;

use bytes::Bytes;
use openraft::RaftTypeConfig;
use roost_base::ids::NodeId;
use roost_proto::storage::Outcome;
use roost_state::storage::Read;
use roost_state::storage::keys::StatePrefix;

pub use self::runtime::seed;
pub(super) use self::runtime::{override_next_timeout, random_below, random_id};

/// The set of types that openraft is instantiated with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = BatchBytes;
    type R = Outcomes;
    /// A `ReplicaId`.
    type NodeId = u64;
    /// The node that hosts the replica. Its address is not stored here, because it may change.
    type Node = NodeId;
    type Entry = Entry;
    type SnapshotData = SnapshotData;
    type AsyncRuntime = runtime::Runtime;
    type Responder = openraft::impls::OneshotResponder<Self>;
}

/// An encoded `storage.Batch`. The proposer encodes it once, and the same bytes are written to disk
/// and sent over the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BatchBytes(pub Bytes);

/// One outcome per command in the batch; empty for Raft's internal entries.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Outcomes(pub Vec<Outcome>);

/// The last applied entry and the membership of a replica's state. Every batch writes this row
/// together with its changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The last applied entry.
    pub applied: Option<LogId>,
    /// The latest membership as of that entry.
    pub membership: StoredMembership,
}

/// The snapshot data that openraft passes around.
pub(super) enum SnapshotData {
    /// No data yet.
    Empty,
    /// A snapshot of the local state, on the sender.
    Local(StateSnapshot),
    /// A complete and verified snapshot, on the receiver.
    Received(ReceivedState),
}

/// The sender's point-in-time view of its state.
pub(super) struct StateSnapshot {
    pub view: Arc<dyn Read>,
    pub prefix: StatePrefix,
    pub progress: Progress,
}

/// A received state, stored in its own generation and not yet in use.
pub(super) struct ReceivedState {
    pub prefix: StatePrefix,
    pub progress: Progress,
}

pub(super) use openraft::ServerState;

pub(super) type Entry = openraft::Entry<TypeConfig>;
pub(super) type Payload = openraft::EntryPayload<TypeConfig>;
pub(super) type LogId = openraft::LogId<u64>;
pub(super) type Vote = openraft::Vote<u64>;
pub(super) type Membership = openraft::Membership<u64, NodeId>;
pub(super) type StoredMembership = openraft::StoredMembership<u64, NodeId>;
pub(super) type Snapshot = openraft::Snapshot<TypeConfig>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<u64, NodeId>;
pub(super) type StorageError = openraft::StorageError<u64>;
pub(super) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(super) type AppendResponse = openraft::raft::AppendEntriesResponse<u64>;
pub(super) type VoteRequest = openraft::raft::VoteRequest<u64>;
pub(super) type VoteResponse = openraft::raft::VoteResponse<u64>;
pub(super) type Metrics = openraft::RaftMetrics<u64, NodeId>;
pub(super) type Raft = openraft::Raft<TypeConfig>;
