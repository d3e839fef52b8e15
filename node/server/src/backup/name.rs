//! Backup names, such as `000012-2026-12-26T03-00-00Z-1a2b3c4d`: the sequence number, the time and
//! a prefix of the cluster id.
//!
//! Backups are ordered by sequence number alone, so a wrong clock cannot hide later ones. The name
//! remains readable if the manifest is corrupt, and the encryption authenticates it.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

/// Number of characters of the cluster id in a name.
const CLUSTER_CHARS: usize = 8;

/// The latest time that RFC 3339 can represent, the end of the year 9999, in seconds since the Unix
/// epoch.
const TIME_MAX_S: u64 = 253_402_300_799;

/// The name of a backup. Names sort in creation order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The sequence number: one more than the highest in the repository when the backup started.
    pub sequence: u64,
    /// Seconds since the Unix epoch, according to the cluster's clock.
    pub time_s: u64,
    /// The first characters of the cluster id.
    pub cluster: String,
}

impl Name {
    pub(super) fn new(sequence: u64, time_ms: u64, cluster_id: &str) -> Self {
        Self {
            sequence,
            time_s: (time_ms / 1_000).min(TIME_MAX_S),
            cluster: cluster_id.chars().take(CLUSTER_CHARS).collect(),
        }
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (sequence, rest) = text.split_once('-')?;
        let (time, cluster) = rest.split_once("Z-")?;
        let (day, time) = time.split_once('T')?;
        let time = humantime::parse_rfc3339(&format!("{day}T{}Z", time.replace('-', ":"))).ok()?;
        let time_ms = time.duration_since(UNIX_EPOCH).ok()?.as_secs() * 1_000;
        let name = Self::new(sequence.parse().ok()?, time_ms, cluster);
        (name.to_string() == text).then_some(name)
    }

    /// Returns whether the backup belongs to this cluster, given as its full id or as the prefix in
    /// the name.
    #[must_use]
    pub fn belongs_to(&self, cluster_id: &str) -> bool {
        cluster_id.starts_with(&self.cluster)
    }

    /// Returns the UTC day, counted from the Unix epoch.
    pub(super) fn day(&self) -> u64 {
        self.time_s / 86_400
    }

    /// Returns the week, counted from the Unix epoch. Weeks start on Monday; the epoch was a
    /// Thursday.
    pub(super) fn week(&self) -> u64 {
        (self.day() + 3) / 7
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(self.time_s));
        let time = time.to_string().replace(':', "-");
        write!(f, "{:06}-{time}-{}", self.sequence, self.cluster)
    }
}
