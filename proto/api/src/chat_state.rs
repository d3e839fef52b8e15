//! Merging of [`ChatState`], a state-based CRDT (Shapiro et al., "Conflict-free Replicated Data
//! Types", section 2.3). See "Chat state" in `docs/reference/protocol.md`.

use crate::v1::{ChatState, Flag};

/// Maximum number of states in one call to `MergeChatStates`.
pub const BATCH_MAX: usize = 100;
/// Upper bound on every number in a state, so that JavaScript represents it exactly.
pub const NUMBER_MAX: u64 = 1 << 52;

impl ChatState {
    /// Merges another state of the same chat into this one, and returns whether that has changed
    /// it. The result depends neither on the order of merges nor on repetitions.
    ///
    /// ```
    /// use roost_api::v1::{ChatState, Flag};
    ///
    /// let muted = |is_set, changed_ms| ChatState {
    ///     muted: Some(Flag { is_set, changed_ms }),
    ///     ..ChatState::default()
    /// };
    /// let mut state = muted(true, 1_000);
    /// assert!(state.merge(&muted(false, 2_000)));
    /// assert!(!state.merge(&muted(true, 1_000)));
    /// assert!(!state.is_muted());
    /// ```
    pub fn merge(&mut self, other: &Self) -> bool {
        let newer = |a: Option<Flag>, b| {
            std::cmp::max_by_key(a, b, |flag| flag.map(|it| (it.changed_ms, it.is_set)))
        };
        let merged = Self {
            chat: self.chat.clone(),
            pinned: newer(self.pinned, other.pinned),
            muted: newer(self.muted, other.muted),
            archived: newer(self.archived, other.archived),
            accepted: newer(self.accepted, other.accepted),
            deleted: newer(self.deleted, other.deleted),
            cleared_entries: std::cmp::max_by_key(
                self.cleared_entries,
                other.cleared_entries,
                |cursor| cursor.map(|it| (it.incarnation, it.seq)),
            ),
            cleared_sent_ms: self.cleared_sent_ms.max(other.cleared_sent_ms),
        };
        std::mem::replace(self, merged) != *self
    }

    /// Whether no number exceeds [`NUMBER_MAX`].
    #[must_use]
    pub fn is_in_range(&self) -> bool {
        let flags = [
            self.pinned,
            self.muted,
            self.archived,
            self.accepted,
            self.deleted,
        ];
        let cursor = self.cleared_entries.unwrap_or_default();
        let times = flags.into_iter().flatten().map(|flag| flag.changed_ms);
        times
            .chain([cursor.incarnation, cursor.seq, self.cleared_sent_ms])
            .all(|number| number <= NUMBER_MAX)
    }

    /// Whether the chat is listed first.
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        is_set(self.pinned)
    }

    /// Whether the chat's messages must not alert the user.
    #[must_use]
    pub fn is_muted(&self) -> bool {
        is_set(self.muted)
    }

    /// Whether the chat is listed separately.
    #[must_use]
    pub fn is_archived(&self) -> bool {
        is_set(self.archived)
    }

    /// Whether the user has accepted the other user, and has not removed that contact since.
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        is_set(self.accepted)
    }

    /// Whether the chat is hidden while it is empty.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        is_set(self.deleted)
    }
}

impl Flag {
    /// Returns a flag that replaces `old` in a merge, even if the clock is behind.
    #[must_use]
    pub fn after(old: Option<Self>, is_set: bool, now_ms: u64) -> Self {
        let next_ms = old.map_or(0, |old| old.changed_ms.saturating_add(1));
        Self {
            is_set,
            changed_ms: now_ms.max(next_ms),
        }
    }
}

fn is_set(flag: Option<Flag>) -> bool {
    flag.is_some_and(|flag| flag.is_set)
}
