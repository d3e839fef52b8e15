//! Audit log of admin commands: `admin.log` in the data directory of the node that received them,
//! one JSON object per line.
//!
//! Each record is synced before its command runs, and the command fails if the sync fails. An
//! account change gets a second record with its outcome, which `roost restore --replay` reads.
//! Records identify accounts by a keyed hash, never by phone number.
//!
//! The node never deletes records. It reopens the file for each write, so the operator can rotate
//! it.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::auth::ClusterSecret;
use crate::ids::UserHash;

/// The action that an administrator or a service account requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the variants are named after the commands")]
pub enum Action {
    AddDevice,
    RemoveDevice,
    /// A user has removed a device, and told it to delete its chats.
    WipeDevice,
    RemoveAllDevices,
    RemoveAccount,
    Suspend,
    Resume,
    Unlock,
    /// Appears only in replay lists for a restore, because blocking is a user action, not an admin
    /// command.
    Block,
    /// An app's backend has removed content or restricted a user; see [`AuditRecord::change`].
    Moderate,
    /// An app's backend has replaced a user's display name.
    RenameUser,
    GrantToken,
    RevokeToken,
    SetWebhook,
    RemoveWebhook,
    ExportAccount,
    ListAccounts,
    ViewAccount,
    SetNodeState,
    RecoverShard,
    PauseMoves,
    ResumeMoves,
    SetShardTarget,
    FinishUpgrade,
    ChangeAdminToken,
    Backup,
    ListLostFiles,
    RecoverFile,
    /// Calls with an invalid admin token.
    Rejected,
}

/// One line of the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditRecord {
    /// Timestamp from the node's clock (RFC 3339, UTC).
    #[serde(default)]
    pub time: String,
    /// The requested action.
    pub command: Action,
    /// Pseudonym of the account; see [`audit_id`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// The device, token, node or shard that the command targets; the blocked user; the kind of
    /// moderation; or the number of rejected calls.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The number of the removed device. Unlike its name, the device cannot change it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<u32>,
    /// The encrypted shard command of a moderation.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub change: String,
    /// Outcome of the command. Absent in the record that is written before the command runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Outcome>,
    /// The app tokens that are revoked after a sign-out or erasure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_tokens: Option<RevokedTokens>,
    /// Position at which this cluster's Raft log starts. Set only if a restore replayed this record
    /// and copied it here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replayed_at: Option<Position>,
}

/// The JSON form of [`roost_proto::storage::RevokedTokens`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevokedTokens {
    /// Milliseconds since the Unix epoch.
    pub issued_before_ms: u64,
    /// Keyed hashes, which cannot be used to log in.
    pub hashes: Vec<u64>,
}

/// Result of an account change. If the result is unknown, the second record is not written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The change is committed at or before this position.
    Done(Position),
    /// The change was rejected.
    Rejected,
}

/// A position in a shard's Raft log. Orders changes and backups without relying on clocks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Position {
    /// Cluster id.
    pub cluster: String,
    /// The account's shard.
    pub shard: u32,
    /// Raft term. A restored cluster continues with higher terms than those in its backup.
    pub term: u64,
    /// Log index.
    pub index: u64,
}

/// Returns the pseudonym of an account in the audit log: `#` followed by 32 hex digits.
#[must_use]
pub fn audit_id(secret: &ClusterSecret, user: &str) -> String {
    format!("#{:032x}", u128::from_be_bytes(secret.user_hash(user).0))
}

/// Returns the hash in an [`audit_id`], or `None` for any other text.
#[must_use]
pub fn parse_audit_id(text: &str) -> Option<UserHash> {
    let hash = u128::from_str_radix(text.strip_prefix('#')?, 16).ok()?;
    Some(UserHash(hash.to_be_bytes()))
}

/// The audit log of one node.
#[derive(Debug)]
pub struct AuditLog(PathBuf);

impl AuditLog {
    /// Creates a handle to the audit log in `data_dir`.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("admin.log"))
    }

    /// Returns the path of the log file, which may not exist.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Appends records and syncs them. Blocks the calling thread.
    ///
    /// # Errors
    /// Fails if the disk is full or faulty. Partially written records are removed, provided that
    /// the file can still be truncated.
    pub fn append(&mut self, records: &[AuditRecord]) -> io::Result<()> {
        let mut json = Vec::new();
        for record in records {
            serde_json::to_writer(&mut json, record)?;
            json.push(b'\n');
        }
        let path = &self.0;
        let mut options = OpenOptions::new();
        let mut file = options.create(true).append(true).mode(0o600).open(path)?;
        let length = file.metadata()?.len();
        file.write_all(&json)
            .inspect_err(|_| drop(file.set_len(length)))?;
        if let (0, Some(directory)) = (length, path.parent()) {
            File::open(directory)?.sync_all()?;
        }
        file.sync_data()
    }
}
