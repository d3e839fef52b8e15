//! Backups of a whole cluster, in a [`Repository`]: a directory or a path in an S3 bucket.
//!
//! This module runs in `roost backup` and `roost restore`, never in a node, so the cluster does not
//! have the [`Key`]. A repository holds these objects:
//!
//! | object | content |
//! |---|---|
//! | `config` | written by [`Repository::init`]; proves that the location and the key are right |
//! | `backups/NAME/shard-N` | the state of a user shard (`replica/backup_snapshot.rs`), as snapshot chunks |
//! | `backups/NAME/contents` | the manifest (`storage.Contents`); written last, it completes the backup |
//! | `backups/NAME/unfinished` | empty; tells a failed run from a backup whose manifest is lost |
//! | `files/SHARD/ID` | a user's file; files never change, so all backups share them |
//! | `lock`, `locks/ID` | empty; see [`lock`] |
//!
//! All but the empty ones are encrypted ([`encryption`]). The meta shard is not in a backup, because a
//! restored cluster has other nodes.

mod encryption;
mod lock;
mod name;
mod progress;
mod prune;
mod read;
pub mod replay;
mod repository;
#[cfg(test)]
mod tests;
mod write;

pub use encryption::Key;
pub use lock::Lock;
pub use name::Name;
pub use progress::Progress;
pub use prune::{Plan, Retention, Scope, Verdict};
pub use read::{Backup, Part, VerifyErrors};
pub use repository::Repository;
pub use write::{CompletedBackup, write};

/// Parts that are copied or checked at the same time.
const PART_CONCURRENCY: usize = 4;
