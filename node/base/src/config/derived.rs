//! Values that are derived from a single setting so that they stay consistent with each other.

use std::path::PathBuf;
use std::time::Duration;

use super::{Session, Sms, SmsProvider, Storage, Web};

/// Maximum size of unflushed writes. It is half the size of the write-ahead log; with a higher
/// limit, the log would fill up first and force an early flush.
const WRITE_BUFFER_BYTES_MAX: u64 = 128 << 20;

impl Session {
    /// Memory for entries that clients have not acknowledged: 3/8 of `in_flight_bytes_max`.
    #[must_use]
    pub fn delivery_bytes_max(&self) -> u64 {
        self.in_flight_bytes_max / 8 * 3
    }

    /// Memory for messages that have not been accepted yet: 1/8 of `in_flight_bytes_max`.
    #[must_use]
    pub fn send_bytes_max(&self) -> u64 {
        self.in_flight_bytes_max / 8
    }

    /// Bytes that one HTTP/2 stream may buffer while the node is not reading it.
    #[must_use]
    pub fn stream_window_bytes(&self) -> u32 {
        (self.in_flight_bytes_max / 512).clamp(64 << 10, 1 << 20) as u32
    }

    /// Memory for uploads and downloads: half of `in_flight_bytes_max`.
    #[must_use]
    pub fn transfer_bytes_max(&self) -> u64 {
        self.in_flight_bytes_max / 2
    }
}

impl Storage {
    /// Size of the in-memory cache of recent log entries, shared by all replicas on the node: one
    /// sixth of `memory_bytes`. Older and larger entries are read from the store.
    #[must_use]
    pub fn log_cache_bytes(&self) -> u64 {
        self.memory_bytes / 6
    }

    /// Size of the buffer that holds recent writes until the store flushes them to files: seven
    /// twelfths of `memory_bytes`, up to 128 MiB.
    #[must_use]
    pub fn write_buffer_bytes(&self) -> u64 {
        (self.memory_bytes / 12 * 7).min(WRITE_BUFFER_BYTES_MAX)
    }

    /// Size of the store's block cache: the remainder of `memory_bytes`.
    #[must_use]
    pub fn block_cache_bytes(&self) -> u64 {
        self.memory_bytes - self.log_cache_bytes() - self.write_buffer_bytes()
    }

    /// Age at which log entries are purged, even if a follower still needs them. Such a follower
    /// receives a snapshot instead.
    ///
    /// A deleted message stays in the log for this long, and a snapshot may then pin it for
    /// [`Self::snapshot_ttl`]. These two periods add up to half of `purge_deadline_ms`. The other
    /// half covers the intervals between log purges and between purges of deleted rows.
    #[must_use]
    pub fn log_retention(&self) -> Duration {
        Duration::from_millis(self.purge_deadline_ms / 3)
    }

    /// Time after which an unfinished snapshot transfer is aborted and restarted, because the
    /// snapshot pins deleted rows on disk.
    #[must_use]
    pub fn snapshot_ttl(&self) -> Duration {
        Duration::from_millis(self.purge_deadline_ms / 6)
    }
}

impl Sms {
    /// Whether an SMS may be sent to this phone number, such as `+4915112345678`. Always `false` if
    /// sign-up is disabled.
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
    /// Returns the directory of the web app, or `None` if none is configured and none is installed
    /// alongside the binary.
    #[must_use]
    pub fn directory(&self) -> Option<PathBuf> {
        if !self.static_dir.as_os_str().is_empty() {
            return Some(self.static_dir.clone());
        }
        let binary = std::env::current_exe().ok()?;
        let candidates = ["web", "../share/roost/web"].map(|path| binary.with_file_name(path));
        candidates
            .into_iter()
            .find(|dir| dir.join("index.html").exists())
    }
}
