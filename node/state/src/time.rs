//! A shard's clocks, which are all derived from the times in its log.
//!
//! Uptime is the clock for deadlines that a user must meet by connecting (C13). It stops while the
//! shard does not serve, because nobody could have connected then.
//!
//! A leader proposes a batch at least every [`BATCH_INTERVAL_MAX_MS`], so any longer gap in the log
//! is an outage: the cluster was stopped, the shard had no quorum, or the state is from a backup.
//! The totals are in `AppliedState`, which both halves of a split inherit.
//!
//! Rows record activity as an [`Uptime`], which cannot be compared with shard time. Retention
//! periods use shard time instead, because deleted data must leave on time (C5).

use roost_proto::storage::{AppliedState, Batch, Uptime};

/// One day in milliseconds.
pub(crate) const DAY_MS: u64 = 86_400_000;

/// Maximum amount by which a sender's clock may be ahead of the time reported to clients.
pub const CLOCK_AHEAD_MAX_MS: u64 = 5 * 60 * 1000;

/// Uptime without a connected device after which registering the phone number creates a fresh
/// account. Carriers reassign numbers after a few months, or after 45 days in some countries.
pub(crate) const ABANDONED_MS: u64 = 45 * DAY_MS;

/// Number of direct message refs per millisecond of shard time.
pub(crate) const REFS_PER_MS: u64 = 256;

/// Maximum shard time for which a leader proposes nothing.
pub const BATCH_INTERVAL_MAX_MS: u64 = 10 * 60 * 1000;

/// Longest gap between two batches that is not an outage. Allows for an election.
const GAP_MAX_MS: u64 = BATCH_INTERVAL_MAX_MS + 60 * 1000;

/// Largest step of the clocks that counts as uptime. Activity is recorded only once a day. A larger
/// step means that the clocks are wrong or were wrong, or that the hosts were suspended.
const CLOCK_STEP_MAX_MS: u64 = DAY_MS;

/// Converts a time to days since the Unix epoch.
pub(crate) fn day(time_ms: u64) -> u32 {
    u32::try_from(time_ms / DAY_MS).unwrap_or(u32::MAX)
}

/// Returns the first direct message ref of a shard time. It stops growing in the year 2527, to stay
/// below 2^53 for JavaScript clients.
#[must_use]
pub fn first_ref(time_ms: u64) -> u64 {
    time_ms.min(1 << 44) * REFS_PER_MS
}

/// Returns how far the time reported to clients lags behind shard time when shard time is
/// `time_ahead_ms` ahead of the nodes' clocks. The lag is `time_ahead_ms`, capped at half the dedup
/// window. Messages timestamped more than a window before shard time are permanently rejected, so
/// without the cap, every send would fail after the clocks had jumped ahead by years.
#[must_use]
pub fn client_time_lag_ms(ahead_ms: u64, dedup_window_ms: u64) -> u64 {
    ahead_ms.min(dedup_window_ms / 2)
}

/// Accounts for the time before `batch`. Call this before shard time advances.
pub(crate) fn record_gap(applied: &mut AppliedState, batch: &Batch) {
    let gap_ms = batch.time_ms.saturating_sub(applied.time_ms);
    let step_ms = batch.clock_step_ms.min(gap_ms);
    if gap_ms - step_ms > GAP_MAX_MS {
        applied.downtime_ms += gap_ms - step_ms;
    }
    if step_ms > CLOCK_STEP_MAX_MS {
        applied.clock_steps_ms += step_ms;
    }
}

/// Returns the start of inactivity for a device that is connected now. It may stay connected until
/// the end of the day without being recorded again.
pub(crate) fn end_of_today(applied: &AppliedState) -> Option<Uptime> {
    let remaining_ms = DAY_MS - applied.time_ms % DAY_MS;
    let ms = now_ms(applied).saturating_add(remaining_ms);
    Some(Uptime { ms })
}

/// Returns the uptime that remains until an inactivity of `period_ms` has passed since `start`.
pub(crate) fn remaining_ms(applied: &AppliedState, start: Option<Uptime>, period_ms: u64) -> u64 {
    let deadline_ms = start.unwrap_or_default().ms.saturating_add(period_ms);
    deadline_ms.saturating_sub(now_ms(applied))
}

/// Returns the clock for a waiting period that ends by giving protection. An outage stops it, but
/// unlike [`Uptime`] it follows every step of the clocks, so a step never withholds protection.
pub(crate) fn waited_ms(applied: &AppliedState) -> u64 {
    applied.time_ms - applied.downtime_ms
}

fn now_ms(applied: &AppliedState) -> u64 {
    waited_ms(applied) - applied.clock_steps_ms
}
