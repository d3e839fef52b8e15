//! Consensus: openraft behind Roost's own interface.
//!
//! Start with [`RaftGroup`]: one replica of a shard. The rooms, lowest first; a room uses only rooms above it in this list:
//!
//! - `types`: openraft's types as this module uses them, and their format on disk and on the wire.
//! - `log`: the log and the vote on disk, the cache of new entries, and the rule for what is purged.
//! - `apply`: committed entries change the state, which has generations.
//! - `replication`: appends to other replicas and from them, and when each replica last answered.
//! - `election`: when a replica asks for pre-votes and starts an election, and when it grants a pre-vote.
//! - `snapshot`: the transfer of a whole state, and the node's rate limit for it.
//! - `adapter`: openraft's storage and network interfaces over these rooms, and its settings.
//! - `group`: the interface for the layers above, the heartbeats of a node, hand-overs and changes of members.
//! - `recovery`: makes a new replica of the data of one whose group has lost its majority for good, or of a backup.
//!
//! `timing` has the time-outs of all rooms, and `error` their errors. `fuzzing` lets fuzz tests reach the decoders.
//!
//! Promises: openraft's types do not leave this module, and only `types`, `adapter`, `group` and `recovery` name them as openraft does; all
//! formats on disk and on the wire are Roost's own; votes and log entries are durable before they are answered. Code that only
//! silences or corrects a part of openraft says so beside it.

mod adapter;
mod apply;
mod election;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod group;
mod log;
mod recovery;
mod replication;
mod snapshot;
mod timing;
mod types;

#[cfg(test)]
mod tests;

pub use apply::{EffectSink, View};
pub use error::{InitError, ProposeError, ReadError, Stopped};
pub use group::{
    ChangeError, DesiredReplicas, GroupConfig, GroupFailure, LeaderInfo, LogEnd, Members,
    MembershipStep, RaftGroup, Role, State, StateWatch, heartbeat,
};
pub use log::LogRetention;
pub use recovery::{Import, Survivor, recover};
pub use snapshot::{Export, ExportedRows, ReceiveProgress, SNAPSHOTS_MAX, SnapshotLimits};
pub use timing::Timing;
pub use types::seed;
