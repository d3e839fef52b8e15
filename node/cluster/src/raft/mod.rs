//! Consensus: openraft behind Roost's own interface.
//!
//! Start with [`RaftGroup`], one replica of a shard. The submodules are layered, lowest first; each
//! depends only on those listed before it:
//!
//! - `types`: the openraft types that this module uses, and their disk and wire formats.
//! - `log`: the log and vote on disk, the cache of recent entries, and the purge policy.
//! - `apply`: applies committed entries to the state, and tracks the state's generations.
//! - `replication`: sends and receives appends, and tracks when each replica last responded.
//! - `election`: decides when a replica requests pre-votes, starts an election, or grants a
//!   pre-vote.
//! - `snapshot`: transfers a complete state, subject to the node's rate limit.
//! - `adapter`: implements openraft's storage and network interfaces on top of these layers, and
//!   configures openraft.
//! - `group`: the interface for higher layers, per-node heartbeats, leader transfers and membership
//!   changes.
//! - `recovery`: creates a new replica from a backup, or from a replica whose group has permanently
//!   lost its majority.
//!
//! `timing` defines the timeouts of all layers, and `error` defines their errors. `fuzzing` exposes
//! the decoders to fuzz tests.
//!
//! Guarantees: openraft's types do not leak out of this module, and only `types`, `adapter`,
//! `group` and `recovery` refer to them by their openraft names; all disk and wire formats are
//! Roost's own; votes and log entries are durable before they are acknowledged. Code that exists
//! only to disable or work around part of openraft has a comment to that effect.

mod adapter;
mod apply;
mod election;
mod error;
#[cfg(any(test, feature = "test-util"))]
pub mod fuzzing;
mod group;
mod log;
mod recovery;
mod replication;
mod snapshot;
#[cfg(feature = "test-util")]
pub mod testing;
mod timing;
mod types;

#[cfg(test)]
mod tests;

pub use apply::{EffectSink, SplitStep, View, discard_interrupted_splits};
pub use election::CampaignLimit;
pub use error::{ProposeError, ReadError, Stopped};
pub use group::{
    ChangeError, DesiredReplicas, GroupConfig, GroupFailure, Heartbeater, LeaderInfo, LogEnd,
    Members, MembershipStep, RaftGroup, Role, State, StateWatch,
};
pub use log::{CacheLimit, LogRetention};
pub use recovery::{Import, Survivor, recover};
pub(crate) use replication::append_lag;
pub use snapshot::{
    Export, ExportedRows, ReceiveProgress, SNAPSHOTS_MAX, SnapshotLimits, SplitHold,
};
pub use timing::Timing;
pub use types::seed;
