//! The queue of groups, profiles and avatars to fetch.
//!
//! Background work is stored. What the app has read and is missing is only *wanted*, which is kept
//! in memory, so that reads never write.

use std::time::Duration;

use super::Transaction;
use crate::Result;
use crate::text::{is_address, is_group};

/// The delay after the first failed attempt. It doubles with each further one.
const RETRY_DELAY_MS: i64 = 1_000;
const RETRY_DELAY_MAX_MS: i64 = 5 * 60_000;
/// Number of times that a fetch is repeated without a delay after a notice has overtaken it.
const PROMPT_REPEATS_MAX: u32 = 3;

/// The kinds of fetches, in the order of priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Group = 0,
    /// A user's profile, without the avatar.
    Profile = 1,
    Avatar = 2,
}

pub(crate) type Fetch = (Kind, String);

impl Kind {
    pub(crate) const ALL: [Self; 3] = [Self::Group, Self::Profile, Self::Avatar];

    /// Returns the kind that fetches the name of a user or group.
    pub(crate) fn of_name(id: &str) -> Self {
        if is_group(id) {
            Self::Group
        } else {
            Self::Profile
        }
    }

    /// Maximum number of ids that are fetched together.
    pub(crate) fn batch_max(self) -> usize {
        match self {
            // Each is a call of its own.
            Self::Group => 8,
            // The server's limit.
            Self::Profile => 100,
            // A name that becomes due waits for only one avatar.
            Self::Avatar => 1,
        }
    }
}

impl Transaction<'_> {
    /// Returns the next ids to fetch, all of which are either wanted or background work.
    pub(crate) fn next_fetches(
        &self,
        kinds: &[Kind],
        wanted: &[Fetch],
    ) -> Result<Option<(Kind, Vec<String>)>> {
        const DUE: &str =
            "SELECT id FROM fetches WHERE kind = ? AND due_at_ms <= ? ORDER BY due_at_ms LIMIT ?";
        for &kind in kinds {
            let wanted = wanted.iter().filter(|fetch| fetch.0 == kind);
            let mut ids = Vec::from_iter(wanted.map(|(_, id)| id.clone()).take(kind.batch_max()));
            if ids.is_empty() {
                let due = self.rows(DUE, (kind as u8, self.now_ms, kind.batch_max() as u32))?;
                ids.extend(due.into_iter().map(|(id,)| id));
            }
            if !ids.is_empty() {
                return Ok(Some((kind, ids)));
            }
        }
        Ok(None)
    }

    /// Returns the time until the next postponed fetch is due.
    pub(crate) fn next_fetch_delay(&self) -> Result<Option<Duration>> {
        const SQL: &str =
            "SELECT min(due_at_ms) FROM fetches WHERE kind IN (0, 1, 2) AND due_at_ms > ?";
        let due_at_ms = self.value::<i64>(SQL, [self.now_ms])?;
        Ok(due_at_ms.map(|time_ms| Duration::from_millis(time_ms.abs_diff(self.now_ms))))
    }

    /// Whether a group is queued, and no attempt has failed since.
    pub(crate) fn is_fetching_groups(&self) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM fetches WHERE kind = ? AND due_at_ms = 0";
        self.exists(SQL, [Kind::Group as u8])
    }

    /// Schedules another attempt, and returns the number of attempts so far.
    pub(crate) fn postpone_fetch(&self, kind: Kind, id: &str) -> Result<u32> {
        const SQL: &str = "INSERT INTO fetches VALUES (?1, ?2, ?3 + ?4, 1) ON CONFLICT DO UPDATE
            SET due_at_ms = ?3 + min(?4 << min(attempts, 16), ?5), attempts = attempts + 1
            RETURNING attempts";
        let params = (
            kind as u8,
            id,
            self.now_ms,
            RETRY_DELAY_MS,
            RETRY_DELAY_MAX_MS,
        );
        Ok(self.value(SQL, params)?.unwrap_or(0))
    }

    /// Repeats a fetch whose response was outdated. A busy group must not block the queue.
    pub(super) fn repeat_fetch(&self, kind: Kind, id: &str) -> Result<()> {
        const SQL: &str = "UPDATE fetches SET due_at_ms = 0 WHERE kind = ? AND id = ?";
        if self.postpone_fetch(kind, id)? <= PROMPT_REPEATS_MAX {
            self.execute(SQL, (kind as u8, id))?;
        }
        Ok(())
    }

    /// Delays all fetches of a kind after a failed call.
    pub(crate) fn delay_fetches(&self, kind: Kind, delay_ms: i64) -> Result<()> {
        const SQL: &str = "UPDATE fetches SET due_at_ms = ?2 WHERE kind = ?1 AND due_at_ms < ?2";
        self.execute(SQL, (kind as u8, self.now_ms.saturating_add(delay_ms)))
    }

    pub(super) fn enqueue_fetch(&self, kind: Kind, id: &str) -> Result<()> {
        const SQL: &str = "REPLACE INTO fetches (kind, id) VALUES (?, ?)";
        self.execute(SQL, (kind as u8, id))
    }

    /// Queues a user or group that has never been fetched.
    pub(crate) fn fetch_if_unknown(&self, id: &str) -> Result<()> {
        const SQL: &str = "INSERT OR IGNORE INTO fetches (kind, id)
            SELECT ?1, ?2 WHERE NOT EXISTS (SELECT 1 FROM avatars WHERE id = ?2)";
        if !is_address(id) {
            return Ok(());
        }
        self.execute(SQL, (Kind::of_name(id) as u8, id))
    }

    pub(super) fn finish_fetch(&self, kind: Kind, id: &str) -> Result<()> {
        const SQL: &str = "DELETE FROM fetches WHERE kind = ? AND id = ?";
        self.execute(SQL, (kind as u8, id))
    }

    /// Moves a fetch ahead of the background work, unless it is waiting for a retry.
    pub(super) fn want(&self, kind: Kind, id: &str) -> Result<()> {
        const SQL: &str = "SELECT 1 FROM fetches WHERE kind = ? AND id = ? AND due_at_ms > ?";
        if is_address(id) && !self.exists(SQL, (kind as u8, id, self.now_ms))? {
            let wanted = &mut self.changes.borrow_mut().wanted;
            wanted.insert((kind, id.to_owned()));
        }
        Ok(())
    }
}
