//! Results of the steps within a command that cannot reject it.

/// Result of a step that needs capacity in an outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The step's rows, if any, were enqueued.
    Admitted,
    /// The step's rows do not fit, and none were enqueued.
    OutboxFull,
}

impl Admission {
    pub(crate) fn is_outbox_full(self) -> bool {
        self == Self::OutboxFull
    }
}

/// Result of handling an item from an outbox. Neither case is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    Applied,
    /// The item is malformed, or its recipient does not exist or cannot take it.
    Dropped,
}

/// Result of a step that does a bounded part of some work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Done,
    More,
}

/// Result of a write that may not apply to the current rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Update {
    Applied,
    /// Nothing was written.
    Skipped,
}
