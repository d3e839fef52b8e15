//! The log of administrators' commands: `admin.log` in the data directory of the node that has taken them, one JSON object per line.
//!
//! A line is written before its command is carried out. If that has changed an account, a second one says so, and `roost restore --repeat`
//! reads these. A line names an account by a keyed hash, never by its phone number.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::auth::ClusterSecret;

/// At this size the file becomes `admin.log.1`, in place of the one before.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// What an administrator has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    ExportAccount,
    ListAccounts,
    SetStanding,
    RecoverShard,
    PauseMoves,
    ResumeMoves,
    FinishUpgrade,
    ChangeAdminToken,
    Backup,
    /// Calls with a wrong admin token.
    Refused,
}

/// A line of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Line {
    /// By the node's clock (RFC 3339, UTC).
    #[serde(default)]
    pub time: String,
    /// What was asked for.
    pub command: Action,
    /// See [`name_of`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// The device, token, node or shard that the command is about; the blocked user; or the number of refused calls.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The command was carried out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_done: bool,
}

/// What stands for an account in the log: `#` and 32 hexadecimal digits.
#[must_use]
pub fn name_of(secret: &ClusterSecret, user: &str) -> String {
    format!("#{:032x}", u128::from_be_bytes(secret.user_hash(user).0))
}

/// The log of one node.
#[derive(Debug)]
pub struct AdminLog(Mutex<PathBuf>);

impl AdminLog {
    /// The log in this data directory.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self(Mutex::new(data_dir.join("admin.log")))
    }

    /// Appends a line, without sync. Blocks.
    ///
    /// # Errors
    /// When the disk is full or fails.
    pub fn append(&self, line: &Line) -> io::Result<()> {
        let path = self.0.lock();
        if fs::metadata(&*path).is_ok_and(|file| file.len() >= FILE_BYTES_MAX) {
            fs::rename(&*path, path.with_extension("log.1"))?;
        }
        let mut text = serde_json::to_vec(line)?;
        text.push(b'\n');
        let mut options = OpenOptions::new();
        options.create(true).append(true).mode(0o600);
        options.open(&*path)?.write_all(&text)
    }
}
