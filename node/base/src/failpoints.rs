//! Failpoints that deliberately violate guarantees in test builds, to prove that the tests detect
//! such violations.
//!
//! Failpoints exist only in builds with debug assertions. In a release build, [`is_enabled`] is a
//! constant `false` and its uses compile to nothing. Otherwise, a process enables the single
//! failpoint named by `ROOST_FAILPOINT`, if any. `tests/it/mutation_tests.rs` lists the violation
//! that each failpoint must trigger. Simulated clock skew, slow disks and newer versions do not
//! violate any guarantee, and are controlled by separate environment variables.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

/// Whether this build can enable failpoints.
pub const ARE_AVAILABLE: bool = cfg!(debug_assertions);

macro_rules! failpoints {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// A failpoint: one deliberate violation of a guarantee.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Failpoint {
            $($(#[$doc])* $name,)*
        }

        impl Failpoint {
            /// All failpoints.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// Returns the failpoint's name in `ROOST_FAILPOINT`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }
    };
}

failpoints! {
    /// Sync requests are acknowledged without syncing.
    NoSync = "no-sync",
    /// A vote is granted but not persisted.
    VoteNotSaved = "vote-not-saved",
    /// A leader counts an unresponsive follower as having stored the entries.
    CommitAlone = "commit-alone",
    /// A leader serves reads and attachments without confirming its leadership.
    StaleReads = "stale-reads",
    /// Data from other replicas, including snapshots, is accepted without verifying its checksums.
    SnapshotUnchecked = "snapshot-unchecked",
    /// A row is returned even if its checksum is wrong.
    RowUnchecked = "row-unchecked",
    /// A replica whose store was lost rejoins under its old id.
    IdReused = "id-reused",
    /// An entry is deleted as soon as the first device has acknowledged it.
    DeletedEarly = "deleted-early",
    /// A duplicate message id is treated as new.
    NoDedup = "no-dedup",
    /// A message is accepted regardless of its position in the producer's sequence.
    NoOrder = "no-order",
    /// An ack for entries that were never delivered is accepted.
    CursorUnchecked = "cursor-unchecked",
    /// Outbox rows are trimmed once they are sent, even if the destination has not received them.
    OutboxTrimmed = "outbox-trimmed",
    /// Redelivered outbox rows are applied again.
    RowsRepeated = "rows-repeated",
    /// Shard time follows the leader's clock without any limit.
    AnyClock = "any-clock",
    /// Writes during the copy for a split do not reach the two halves.
    SplitNotMirrored = "split-not-mirrored",
    /// After a split, the parent answers for the users that have moved, as if they did not exist.
    MovedUnchecked = "moved-unchecked",
    /// After a split, pending outbox rows go only to the parent, which drops those for the child.
    OutboxNotCopied = "outbox-not-copied",
    /// A child sends the outbox rows that it inherits as if they were its own.
    ChildRepeatsRows = "child-repeats-rows",
    /// The file cleaner asks the parent about a child's files, and the parent does not know them.
    CleanerIgnoresSplits = "cleaner-ignores-splits",
    /// A parent that is recovered from before a split keeps the users of its child.
    RecoveryIgnoresSplits = "recovery-ignores-splits",
    /// A replica counts as caught up, and its move as finished, before it has its files.
    MoveWithoutFiles = "move-without-files",
    /// A message is accepted even if its content is invalid.
    ContentUnchecked = "content-unchecked",
    /// The verdict is always `healthy`, and every node may stop.
    AlwaysHealthy = "always-healthy",
}

/// Returns the failpoint enabled in this process, if any.
///
/// # Panics
/// Panics if `ROOST_FAILPOINT` names an unknown failpoint.
#[must_use]
pub fn enabled_failpoint() -> Option<Failpoint> {
    static ENABLED: OnceLock<Option<Failpoint>> = OnceLock::new();
    let parse = |name: String| {
        let mut failpoints = Failpoint::ALL.iter().copied();
        let failpoint = failpoints.find(|failpoint| failpoint.name() == name);
        failpoint.unwrap_or_else(|| panic!("ROOST_FAILPOINT={name}: unknown failpoint"))
    };
    variable(&ENABLED, "ROOST_FAILPOINT", parse).copied()
}

/// Whether the given failpoint is enabled in this process.
#[must_use]
pub fn is_enabled(failpoint: Failpoint) -> bool {
    enabled_failpoint() == Some(failpoint)
}

/// Returns a key log that writes the TLS keys of peer connections to the file named by
/// `SSLKEYLOGFILE`, so that tests can decrypt the traffic. A release build logs no keys.
#[must_use]
pub fn key_log() -> Arc<dyn rustls::KeyLog> {
    if ARE_AVAILABLE {
        Arc::new(rustls::KeyLogFile::new())
    } else {
        Arc::new(rustls::NoKeyLog {})
    }
}

/// Returns the wall clock time that this process sees when the real time is `real_ms`, in
/// milliseconds since the Unix epoch. The file named by `ROOST_FAILPOINT_CLOCK` specifies the skew
/// as two numbers: the offset in milliseconds, and the drift in milliseconds per second since the
/// file was written.
///
/// # Panics
/// Panics if the file does not contain two numbers.
#[must_use]
pub fn wall_clock_ms(real_ms: u64) -> u64 {
    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    let Some(file) = variable(&FILE, "ROOST_FAILPOINT_CLOCK", PathBuf::from) else {
        return real_ms;
    };
    let ahead_ms = || {
        let text = std::fs::read_to_string(file).ok()?;
        let (ahead_ms, drift_rate_ms) = text.trim().split_once(' ')?;
        let written_at = file.metadata().and_then(|file| file.modified()).ok()?;
        let seconds = written_at.elapsed().unwrap_or_default().as_secs_f64();
        let drift_ms = seconds * drift_rate_ms.parse::<f64>().ok()?;
        Some(ahead_ms.parse::<i64>().ok()? + drift_ms as i64)
    };
    let ahead_ms = ahead_ms().unwrap_or_else(|| {
        panic!(
            "{}: expected two numbers, the clock offset and drift",
            file.display()
        )
    });
    real_ms.saturating_add_signed(ahead_ms)
}

/// Returns the delay added to each sync in this process. The file named by `ROOST_FAILPOINT_SYNCS`
/// specifies it in milliseconds.
///
/// # Panics
/// Panics if the file does not contain a number.
#[must_use]
pub fn sync_delay() -> std::time::Duration {
    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    let Some(file) = variable(&FILE, "ROOST_FAILPOINT_SYNCS", PathBuf::from) else {
        return std::time::Duration::ZERO;
    };
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let delay_ms = text.trim().parse();
    let delay_ms = delay_ms
        .unwrap_or_else(|_| panic!("{}: expected a number of milliseconds", file.display()));
    std::time::Duration::from_millis(delay_ms)
}

/// Returns the number of feature levels by which this process pretends to be ahead: 1 if
/// `ROOST_FAILPOINT_NEXT_LEVEL` is set and not empty.
#[must_use]
pub fn levels_ahead() -> u32 {
    static LEVELS: OnceLock<Option<u32>> = OnceLock::new();
    let parse = |value: String| u32::from(!value.is_empty());
    *variable(&LEVELS, "ROOST_FAILPOINT_NEXT_LEVEL", parse).unwrap_or(&0)
}

/// Parses an environment variable on first use. Always returns `None` in a release build.
fn variable<'a, T>(
    cache: &'a OnceLock<Option<T>>,
    name: &str,
    parse: impl FnOnce(String) -> T,
) -> Option<&'a T> {
    if !ARE_AVAILABLE {
        return None;
    }
    let read = || std::env::var(name).ok().map(parse);
    cache.get_or_init(read).as_ref()
}
