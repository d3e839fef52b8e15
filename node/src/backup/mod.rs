//! Backups of a whole cluster, in a directory or an S3 bucket: the [`Place`].
//!
//! This module runs in `roost backup` and `roost restore`, never in a node, so the cluster does not have the [`Key`]. A place holds:
//!
//! | object | content |
//! |---|---|
//! | `backups/TIME/shard-N` | the state of a user shard at the cut (`replica/cuts.rs`), as the chunks of a snapshot |
//! | `backups/TIME/contents` | `storage.Contents`. It is written last: without it there is no backup |
//! | `files/SHARD/ID` | a file of a user. Files never change, so all backups share them |
//! | `restorations/N` | empty: a restoration has had this number |
//!
//! All but the last are [`sealed`]. The meta shard is not in a backup, because a restored cluster has other nodes.

mod place;
mod prune;
mod read;
pub mod repeat;
mod sealed;
#[cfg(test)]
mod tests;
mod write;

pub use place::Place;
pub use prune::prune;
pub use read::{Backup, Flaws, Part};
pub use sealed::Key;
pub use write::{Written, write};

/// Parts that are copied or checked at the same time.
const PARTS_AT_ONCE: usize = 4;
