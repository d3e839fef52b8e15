//! Deliberate breaks of promises in test builds. They show that the tests notice broken promises.
//!
//! Without the feature `failpoints`, [`on`] is a constant `false`, and its uses compile to nothing. With the feature, a
//! process breaks the one promise that `ROOST_FAILPOINT` names, and none without that variable. `tests/it/mutation_tests.rs` names the
//! violation that each break must raise. A wrong clock, a slow disk and a later version break no promise, and have their own variables.

#[cfg(all(feature = "failpoints", not(debug_assertions)))]
compile_error!("the feature `failpoints` breaks promises on purpose: no release may contain it");

macro_rules! failpoints {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// One deliberate break.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Failpoint {
            $($(#[$doc])* $name,)*
        }

        impl Failpoint {
            /// All breaks.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// The break's name in `ROOST_FAILPOINT`.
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
    /// Requests for a sync are answered without one.
    NoSync = "no-sync",
    /// A vote is answered but not written.
    VoteNotSaved = "vote-not-saved",
    /// A leader counts a follower that does not answer as one that has stored the entries.
    CommitAlone = "commit-alone",
    /// A leader serves reads and attachments without checking that it still leads.
    StaleReads = "stale-reads",
    /// Data from other replicas, including snapshots, is accepted without a check of its checksums.
    SnapshotUnchecked = "snapshot-unchecked",
    /// A row is returned even if its checksum is wrong.
    RowUnchecked = "row-unchecked",
    /// A replica whose store is lost returns under its old id.
    IdReused = "id-reused",
    /// An entry is deleted as soon as the first device has acknowledged it.
    DeletedEarly = "deleted-early",
    /// An id that was answered before is treated as new.
    NoDedup = "no-dedup",
    /// A message is accepted at any position.
    NoOrder = "no-order",
    /// An acknowledgement of entries that were never handed out is accepted.
    CursorUnchecked = "cursor-unchecked",
    /// Outbox rows are trimmed once they are sent, even if their destination does not have them.
    OutboxTrimmed = "outbox-trimmed",
    /// Outbox rows that come again are applied again.
    RowsRepeated = "rows-repeated",
    /// Shard time follows the leader's clock without a limit.
    AnyClock = "any-clock",
}

/// The break that this process makes.
///
/// # Panics
/// When `ROOST_FAILPOINT` names no known break.
#[cfg(feature = "failpoints")]
#[must_use]
pub fn chosen() -> Option<Failpoint> {
    use std::sync::OnceLock;

    static CHOSEN: OnceLock<Option<Failpoint>> = OnceLock::new();
    *CHOSEN.get_or_init(|| {
        let name = std::env::var("ROOST_FAILPOINT").ok()?;
        let known = Failpoint::ALL.iter().find(|known| known.name() == name);
        Some(*known.unwrap_or_else(|| panic!("ROOST_FAILPOINT={name}: there is no such break")))
    })
}

/// Always `None`: this build cannot break anything.
#[cfg(not(feature = "failpoints"))]
#[must_use]
pub const fn chosen() -> Option<Failpoint> {
    None
}

/// Whether this process breaks this promise.
#[cfg(feature = "failpoints")]
#[must_use]
pub fn on(which: Failpoint) -> bool {
    chosen() == Some(which)
}

/// Always `false`.
#[cfg(not(feature = "failpoints"))]
#[must_use]
pub const fn on(_: Failpoint) -> bool {
    false
}

/// Records the keys of connections between nodes in the file that `SSLKEYLOGFILE` names, so that tests can read the traffic.
#[cfg(feature = "failpoints")]
#[must_use]
pub fn key_log() -> std::sync::Arc<dyn rustls::KeyLog> {
    std::sync::Arc::new(rustls::KeyLogFile::new())
}

/// Records nothing.
#[cfg(not(feature = "failpoints"))]
#[must_use]
pub fn key_log() -> std::sync::Arc<dyn rustls::KeyLog> {
    std::sync::Arc::new(rustls::NoKeyLog {})
}

/// The wall clock that this process sees when the real clock shows `right_ms`, in milliseconds since the Unix epoch.
/// The file that `ROOST_FAILPOINT_CLOCK` names holds the error as two numbers: the milliseconds that the clock is ahead,
/// and the milliseconds that it gains in every second since the file was written.
///
/// # Panics
/// When the file does not hold two numbers.
#[cfg(feature = "failpoints")]
#[must_use]
pub fn wall_clock_ms(right_ms: u64) -> u64 {
    use std::path::PathBuf;
    use std::sync::OnceLock;

    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    let file = FILE.get_or_init(|| std::env::var_os("ROOST_FAILPOINT_CLOCK").map(PathBuf::from));
    let Some(file) = file else {
        return right_ms;
    };
    let ahead_ms = || {
        let text = std::fs::read_to_string(file).ok()?;
        let (ahead_ms, gains_ms) = text.trim().split_once(' ')?;
        let written = file.metadata().and_then(|file| file.modified()).ok()?;
        let seconds = written.elapsed().unwrap_or_default().as_secs_f64();
        let gained_ms = seconds * gains_ms.parse::<f64>().ok()?;
        Some(ahead_ms.parse::<i64>().ok()? + gained_ms as i64)
    };
    let ahead_ms = ahead_ms()
        .unwrap_or_else(|| panic!("{}: expected two numbers for a wrong clock", file.display()));
    right_ms.saturating_add_signed(ahead_ms)
}

/// The real clock.
#[cfg(not(feature = "failpoints"))]
#[must_use]
pub const fn wall_clock_ms(right_ms: u64) -> u64 {
    right_ms
}

/// Additional time for each sync of this process. The file that `ROOST_FAILPOINT_SYNCS` names holds it in milliseconds.
///
/// # Panics
/// When the file does not hold a number.
#[cfg(feature = "failpoints")]
#[must_use]
pub fn sync_delay() -> std::time::Duration {
    use std::path::PathBuf;
    use std::sync::OnceLock;

    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    let file = FILE.get_or_init(|| std::env::var_os("ROOST_FAILPOINT_SYNCS").map(PathBuf::from));
    let Some(file) = file else {
        return std::time::Duration::ZERO;
    };
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let delay_ms = text.trim().parse();
    let delay_ms =
        delay_ms.unwrap_or_else(|_| panic!("{}: not a number of milliseconds", file.display()));
    std::time::Duration::from_millis(delay_ms)
}

/// Always zero.
#[cfg(not(feature = "failpoints"))]
#[must_use]
pub const fn sync_delay() -> std::time::Duration {
    std::time::Duration::ZERO
}

/// By how many feature levels this process pretends to be ahead: 1 if `ROOST_FAILPOINT_NEXT_LEVEL` is set and not empty.
#[cfg(feature = "failpoints")]
#[must_use]
pub fn levels_ahead() -> u32 {
    static AHEAD: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        std::env::var_os("ROOST_FAILPOINT_NEXT_LEVEL").is_some_and(|set| !set.is_empty())
    });
    u32::from(*AHEAD)
}

/// Always zero.
#[cfg(not(feature = "failpoints"))]
#[must_use]
pub const fn levels_ahead() -> u32 {
    0
}
