//! Schedules cleanup of a user's rows by later commands. An `Expiry` row records when to scan for
//! expired entries, and a `Trim` row records that rows remain to be deleted. The leader reads both
//! and proposes the commands.
//!
//! A user has a single `Expiry` row, regardless of queue length. It is due at the earliest time
//! that an entry may expire, rounded up. The rounding grows with the queue, so that messages with a
//! short time to live do not cause a long queue to be rescanned constantly.

use crate::rows;
use crate::shard::engine::context::{Account, Context};

/// Base granularity for rounding up expiry times. The granularity grows by this amount for every
/// 1,000 entries in the queue.
const EXPIRY_ROUNDING_MS: u64 = 1000;

/// Schedules the user's `Expiry` row for `expires_ms`, unless it is already due earlier.
pub(crate) fn schedule_expiry(ctx: &Context<'_>, user: &mut Account<'_>, expires_ms: u64) {
    let rows = user.queue.entries + user.history.entries + u64::from(user.queue.withheld);
    let rounding = EXPIRY_ROUNDING_MS * (1 + rows / 1000);
    let due_ms = expires_ms.div_ceil(rounding).saturating_mul(rounding);
    if user.cleanup.expiry_due_ms == 0 || due_ms < user.cleanup.expiry_due_ms {
        set_expiry(ctx, user, due_ms);
    }
}

/// Returns the latest expiry time that a pass acts on. It is rounded like the due times, or an
/// early receipt would tell a sender that someone else's message has caused a pass (C16).
pub(crate) fn expiry_cutoff_ms(ctx: &Context<'_>) -> u64 {
    ctx.now() - ctx.now() % EXPIRY_ROUNDING_MS
}

/// Deletes the user's `Expiry` row and resets the progress of the expiry scan.
pub(crate) fn clear_expiry(ctx: &mut Context<'_>, user: &mut Account<'_>) {
    set_expiry(ctx, user, 0);
    user.cleanup.expiry_scan_seq = 0;
    user.cleanup.expiry_next_ms = 0;
}

/// Replaces the user's `Expiry` row, or deletes it if `due_ms` is 0.
pub(crate) fn set_expiry(ctx: &Context<'_>, user: &mut Account<'_>, due_ms: u64) {
    let old_due_ms = std::mem::replace(&mut user.cleanup.expiry_due_ms, due_ms);
    if old_due_ms != 0 {
        ctx.txn.delete(rows::Expiry, (old_due_ms, user.id));
    }
    if due_ms != 0 {
        ctx.txn.put_new(rows::Expiry, (due_ms, user.id), ());
    }
}

/// Writes the user's `Trim` row.
pub(crate) fn schedule_trim(ctx: &mut Context<'_>, user: &mut Account<'_>) {
    if !std::mem::replace(&mut user.cleanup.trimming, true) {
        ctx.txn.put(rows::Trim, user.id, ());
    }
    ctx.request_trim(user.id);
}

/// Deletes the user's `Trim` row.
pub(crate) fn clear_trim(ctx: &Context<'_>, user: &mut Account<'_>) {
    user.cleanup.trimming = false;
    ctx.txn.delete(rows::Trim, user.id);
}
