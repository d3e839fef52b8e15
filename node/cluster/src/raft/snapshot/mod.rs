//! Snapshots: the transfer of a whole state to a replica that lacks purged entries.
//!
//! [`SnapshotSender`] sends the chunks of [`transfer`] one at a time, at the rate of the node's [`SnapshotLimits`], and
//! [`SnapshotReceiver`] installs them. An [`Export`] gives the same chunks to the layers above.

mod export;
mod incoming;
mod outgoing;
mod throttle;
mod transfer;

pub use self::export::{Export, ExportedRows};
pub use self::incoming::ReceiveProgress;
pub(super) use self::incoming::SnapshotReceiver;
pub(super) use self::outgoing::{SendError, SnapshotSender};
pub use self::throttle::{SNAPSHOTS_MAX, SnapshotLimits};
pub(super) use self::transfer::{
    Chunk, ChunkResponse, ChunkWriter, Total, copy, corrupt_snapshot, current, meta,
};
