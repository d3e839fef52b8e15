//! Resuming from an older state after a recovery or a restore.

pub(crate) mod advance_counters;
pub(crate) mod reconcile;
