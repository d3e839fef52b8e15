//! Backups of an entire cluster to a [`Repository`]: a directory or a path in an S3 bucket.
//!
//! This module runs in `roost backup` and `roost restore`, never in a node, so the cluster does not
//! have the [`Key`]. A repository contains these objects:
//!
//! | object | content |
//! |---|---|
//! | `config` | written by [`Repository::init`]; verifies that the location and the key are correct |
//! | `backups/NAME/shard-N` | the state of a user shard (`replica/backup_snapshot.rs`), as snapshot chunks |
//! | `backups/NAME/contents` | the manifest (`storage.BackupManifest`); written last to complete the backup |
//! | `backups/NAME/unfinished` | empty; distinguishes a failed run from a backup whose manifest is lost |
//! | `files/ID_PREFIX/FILE_ID` | a user's file; files are immutable, so all backups share them |
//! | `lock`, `locks/ID` | empty; see [`lock`] |
//!
//! All non-empty objects are encrypted ([`encryption`]). The meta shard is not backed up, because a
//! restored cluster has different nodes.

pub mod audit_log_replay;
mod encryption;
#[cfg(test)]
mod generated_tests;
mod lock;
mod name;
mod progress;
mod prune;
mod read;
mod repository;
#[cfg(test)]
mod tests;
mod verify;
mod write;

pub use encryption::Key;
pub use lock::Lock;
pub use name::Name;
pub use progress::Progress;
pub use prune::{Plan, Retention, Scope, Verdict};
pub use read::{Backup, Part};
pub use repository::Repository;
pub use verify::{Damage, Verifier};
pub use write::{CompletedBackup, write};

/// Number of parts (shard snapshots and files) that are copied or verified concurrently.
const PART_CONCURRENCY: usize = 4;
