//! Backups of an entire cluster to a [`Repository`]: a directory or a path in an S3 bucket.
//!
//! `roost backup` coordinates ([`write()`]). Each shard is [copied](copy) by one of its nodes if
//! the repository is a bucket, and otherwise by the command. A repository contains these objects:
//!
//! | object | content | key |
//! |---|---|---|
//! | `config` | written by [`Repository::init`]; verifies the location and the key | the repository's |
//! | `backups/NAME/shard-N-ATTEMPT` | the state of a user shard, as snapshot chunks | the backup's |
//! | `backups/NAME/files-N-ATTEMPT` | the files that this state references | the backup's |
//! | `backups/NAME/contents` | the manifest (`storage.BackupManifest`), which completes the backup | the repository's |
//! | `backups/NAME/finished` | empty; distinguishes a backup whose manifest is lost from a failed run | |
//! | `files/PARTITION/FILE_ID` | a user's file; files are immutable, so all backups share them | the file's |
//! | `lock`, `locks/ID` | empty; see [`lock`] | |
//!
//! The nodes never get the repository's [`Key`]. A backup's key is random and is stored in its
//! manifest. A file's key is derived from the cluster secret and the file's digest. The meta shard
//! is not backed up, because a restored cluster has different nodes.

mod access;
pub mod audit_log_replay;
mod copy;
mod current_files;
mod encryption;
#[cfg(test)]
mod generated_tests;
mod lock;
pub mod lost_files;
mod name;
mod progress;
mod prune;
mod read;
mod repository;
#[cfg(test)]
mod tests;
mod verify;
mod write;

pub(crate) use copy::{Source, copy_shard};
pub(crate) use current_files::restore_commands;
pub use encryption::Key;
pub use lock::Lock;
pub use name::Name;
pub use progress::Progress;
pub use prune::{Plan, Retention, Scope, Verdict};
pub use read::{Backup, file_totals};
pub(crate) use read::{ShardObjects, count_file};
pub use repository::Repository;
pub(crate) use verify::none_if_corrupt;
pub use verify::{Damage, Verifier};
pub use write::write;

/// Number of files that one process copies or verifies concurrently, per shard.
pub(crate) const FILE_CONCURRENCY: usize = 8;
