//! Server-side history: with `queue.history_ms` set, delivered entries and acknowledged receipts
//! stay in a user's queue, so that a device that is added later receives them too.
//!
//! Two positions in the queue implement this:
//!
//! - `History.window` postpones deletion. Acks delete only the entries and receipts that have
//!   left the window. The [expiry pass](super::expiry) moves the window forward.
//! - `History.seq` separates the accounting. Entries up to it are delivered and have their own
//!   quota, so they do not count against the queue's limits or against a sender's share. See
//!   [`eviction`](super::eviction).
//!
//! Edits, deletions, expiry and account removal treat these entries like any others.

use roost_base::ids::UserRef;
use roost_proto::storage::{HistoryWindow, User};

use super::cleanup_schedule;
use crate::shard::engine::context::{Account, Context};

/// Number of expiry passes per window. Each pass reads the user's entire queue.
const PASSES_PER_WINDOW: u64 = 16;

/// Name of the device through which a service account's tokens and webhook act.
pub(crate) const SERVICE_DEVICE_NAME: &str = "service";

/// Whether an account is used only through the HTTP API and its webhook. Neither reads history or
/// stored receipts, which would keep the data of users even after their erasure.
pub(crate) fn is_api_only(user: &Account<'_>) -> bool {
    matches!(&user.devices[..], [device] if device.name == SERVICE_DEVICE_NAME)
        && user.id.is_service()
}

/// Whether an account retains its delivered entries.
pub(crate) fn is_enabled(ctx: &Context<'_>, user: &Account<'_>) -> bool {
    ctx.limits.history_ms > 0 && !is_api_only(user)
}

/// Retains the entry or receipt that is about to be stored, if history is enabled.
pub(crate) fn retain_next(ctx: &mut Context<'_>, user: &mut Account<'_>) {
    if is_enabled(ctx, user) && user.history.window.is_none() {
        user.history.window = Some(empty_window(user));
    }
    // If history has been disabled, the pass is due immediately and closes the window.
    if user.history.window.is_some() {
        let due_ms = release_due_ms(ctx, user.id, ctx.now());
        cleanup_schedule::schedule_expiry(ctx, user, due_ms);
    }
}

/// Whether an entry or receipt that was stored at `stored_ms` is due for release. An earlier pass
/// leaves it alone, or its absence would show that something had caused that pass (C17).
pub(crate) fn is_outside_window(ctx: &Context<'_>, user_id: UserRef<'_>, stored_ms: u64) -> bool {
    release_due_ms(ctx, user_id, stored_ms) <= cleanup_schedule::expiry_cutoff_ms(ctx)
}

/// Returns the time of the pass that releases an entry or receipt that was stored at `stored_ms`.
pub(crate) fn release_due_ms(ctx: &Context<'_>, user_id: UserRef<'_>, stored_ms: u64) -> u64 {
    next_pass_ms(
        ctx,
        user_id,
        stored_ms.saturating_add(ctx.limits.history_ms),
    )
}

/// Releases the entire history.  The caller deletes the released rows.
pub(crate) fn discard(user: &mut User) {
    if user.history.window.is_some() || user.history.entries > 0 {
        user.history.window = Some(empty_window(user));
    }
}

fn empty_window(user: &User) -> HistoryWindow {
    HistoryWindow {
        released_seq: user.queue.last_seq(),
        released_revision: user.receipts.last_revision(),
    }
}

/// Rounds a time up to the user's next regular pass. The passes of different users are staggered.
pub(crate) fn next_pass_ms(ctx: &Context<'_>, user_id: UserRef<'_>, time_ms: u64) -> u64 {
    let interval_ms = (ctx.limits.history_ms / PASSES_PER_WINDOW).max(1);
    let phase_ms = roost_base::ids::user_hash(user_id.as_str()) % interval_ms;
    time_ms.saturating_add((interval_ms + phase_ms - time_ms % interval_ms) % interval_ms)
}
