//! Values that follow from one setting, because they must fit together.

use std::path::PathBuf;
use std::time::Duration;

use super::{Sms, SmsProvider, Storage, Web};

/// Maximum size of unflushed writes: half of the write-ahead log, which would otherwise force a flush earlier.
const WRITE_BUFFER_BYTES_MAX: u64 = 128 << 20;

impl Storage {
    /// Bytes of the newest log entries that are cached in memory, all replicas of the node together: a sixth of
    /// `memory_bytes`. Older and larger entries are read from the store.
    #[must_use]
    pub fn log_cache_bytes(&self) -> u64 {
        self.memory_bytes / 6
    }

    /// Bytes of recent writes that the store keeps in memory before it flushes them to files: seven twelfths of
    /// `memory_bytes`, and at most 128 MiB.
    #[must_use]
    pub fn write_buffer_bytes(&self) -> u64 {
        (self.memory_bytes / 12 * 7).min(WRITE_BUFFER_BYTES_MAX)
    }

    /// Bytes of table-file blocks that the store caches in memory: the rest of `memory_bytes`.
    #[must_use]
    pub fn block_cache_bytes(&self) -> u64 {
        self.memory_bytes - self.log_cache_bytes() - self.write_buffer_bytes()
    }

    /// Log entries older than this are purged, even if a follower still needs them; that follower then gets a snapshot.
    ///
    /// A deleted message stays in the log for this long, and then a snapshot may pin it for [`Self::snapshot_life`]. Both
    /// together are half of `purge_deadline_ms`. The other half is for the intervals between purges, and between removals of
    /// deleted rows.
    #[must_use]
    pub fn log_retention(&self) -> Duration {
        Duration::from_millis(self.purge_deadline_ms / 3)
    }

    /// A snapshot that is not sent within this time is given up and started again, because it pins deleted rows on disk.
    #[must_use]
    pub fn snapshot_ttl(&self) -> Duration {
        Duration::from_millis(self.purge_deadline_ms / 6)
    }
}

impl Sms {
    /// Whether this phone number, such as `+4915112345678`, may get a text message. If sign-up is off, no number may.
    #[must_use]
    pub fn allows(&self, phone: &str) -> bool {
        let is_listed = || {
            let digits = phone.trim_start_matches('+');
            let mut countries = self.countries.iter();
            countries.any(|code| digits.starts_with(code.as_str()))
        };
        self.provider != SmsProvider::Off && (self.countries.is_empty() || is_listed())
    }
}

impl Web {
    /// The directory of the chat. `None` if there is no setting, and no chat was installed with the program.
    #[must_use]
    pub fn directory(&self) -> Option<PathBuf> {
        if !self.static_dir.as_os_str().is_empty() {
            return Some(self.static_dir.clone());
        }
        let binary = std::env::current_exe().ok()?;
        let candidates = ["web", "../share/roost/web"].map(|path| binary.with_file_name(path));
        candidates
            .into_iter()
            .find(|it| it.join("index.html").exists())
    }
}
