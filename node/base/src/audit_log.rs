//! The log of administrators' commands: `admin.log` in the data directory of the node that has taken them, one JSON object per line.
//!
//! A line is synced before its command is carried out, and the command fails if that is impossible.
//! A change of an account gets a second line with its outcome, which `roost restore --replay`
//! reads. A line names an account by a keyed hash, never by its phone number.
//!
//! The node never deletes lines. It opens the file for each line, so the operator can rotate it.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::auth::ClusterSecret;

/// What an administrator has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "named after the commands")]
pub enum Action {
    AddDevice,
    RemoveDevice,
    RemoveAccount,
    Suspend,
    Resume,
    Unlock,
    /// Only in lists for a restoration: users block others themselves.
    Block,
    GrantToken,
    RevokeToken,
    SetWebhook,
    RemoveWebhook,
    ExportAccount,
    ListAccounts,
    SetNodeState,
    RecoverShard,
    PauseMoves,
    ResumeMoves,
    FinishUpgrade,
    ChangeAdminToken,
    Backup,
    /// Calls with a wrong admin token.
    Rejected,
}

/// A line of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditRecord {
    /// By the node's clock (RFC 3339, UTC).
    #[serde(default)]
    pub time: String,
    /// What was asked for.
    pub command: Action,
    /// See [`name_of`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// The device, token, node or shard that the command is about; the blocked user; or the number of rejected calls.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Absent in the line that precedes the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Outcome>,
    /// Set if a restore has applied this line and copied it here: the start of this cluster's log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replayed_at: Option<Position>,
}

/// The result of a change of an account. A change whose result is unknown gets no second line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The change is committed at or before this position.
    Done(Position),
    /// The change was rejected.
    Rejected,
}

/// A position in the Raft log of a shard. It orders changes and backups without clocks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Position {
    /// The id of the cluster.
    pub cluster: String,
    /// The shard of the account.
    pub shard: u32,
    /// The Raft term. A restored cluster continues with higher terms than its backup has.
    pub term: u64,
    /// The log index.
    pub index: u64,
}

/// What stands for an account in the log: `#` and 32 hexadecimal digits.
#[must_use]
pub fn audit_id(secret: &ClusterSecret, user: &str) -> String {
    format!("#{:032x}", u128::from_be_bytes(secret.user_hash(user).0))
}

/// The log of one node.
#[derive(Debug)]
pub struct AuditLog(Mutex<PathBuf>);

impl AuditLog {
    /// The log in this data directory.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self(Mutex::new(data_dir.join("admin.log")))
    }

    /// Appends a line and syncs it. Blocks.
    ///
    /// # Errors
    /// The disk is full or fails. No partial line is left if the file can still be truncated.
    pub fn append(&self, record: &AuditRecord) -> io::Result<()> {
        let mut json = serde_json::to_vec(record)?;
        json.push(b'\n');
        let path = self.0.lock();
        let mut options = OpenOptions::new();
        let mut file = options.create(true).append(true).mode(0o600).open(&*path)?;
        let length = file.metadata()?.len();
        file.write_all(&json)
            .inspect_err(|_| drop(file.set_len(length)))?;
        if let (0, Some(directory)) = (length, path.parent()) {
            File::open(directory)?.sync_all()?;
        }
        // Concurrent commands share a sync.
        drop(path);
        file.sync_data()
    }
}
