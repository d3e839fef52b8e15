//! Snapshots: transfers a complete state to a replica that needs entries that have been purged.
//!
//! [`SnapshotSender`] sends the chunks defined in [`transfer`] one at a time, rate-limited by the
//! node's [`SnapshotLimits`], and [`SnapshotReceiver`] installs them. An [`Export`] provides the
//! same chunks to higher layers.

mod export;
mod incoming;
mod outgoing;
mod split_hold;
mod throttle;
mod transfer;

pub use self::export::{Export, ExportedRows};
pub use self::incoming::ReceiveProgress;
pub(super) use self::incoming::SnapshotReceiver;
pub(super) use self::outgoing::{SendError, SnapshotSender};
pub use self::split_hold::SplitHold;
pub use self::throttle::{SNAPSHOTS_MAX, SnapshotLimits};
pub(super) use self::transfer::{Chunk, ChunkWriter, copy, corrupt_snapshot, current, meta};
#[cfg(any(test, feature = "test-util"))]
pub(super) use self::transfer::{ChunkResponse, Total};
