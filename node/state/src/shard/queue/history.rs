//! Server-side history: with `queue.history_ms` set, delivered entries and acknowledged receipts
//! stay in a user's queue, so that a device that is added later receives them too.
//!
//! Two positions in the queue implement this:
//!
//! - `User.history_window` postpones deletion. Acks delete only the entries and receipts that have
//!   left the window. The [expiry pass](super::expiry) moves the window forward.
//! - `User.history_seq` separates the accounting. Entries up to it are delivered and have their own
//!   quota, so they do not count against the queue's limits or against a sender's share.
//!
//! Edits, deletions, expiry and account removal treat these entries like any others.

use roost_proto::storage::{Device, HistoryWindow, User};

use super::entries::EntryHeader;
use super::{cleanup_schedule, entries, eviction};
use crate::shard::engine::apply_context::ApplyContext;
use crate::storage::Error;

/// Maximum number of entries that one step moves to the history, or evicts from it.
const STEP_ENTRIES_MAX: usize = 4096;

/// Number of expiry passes per window. Each pass reads the user's entire queue.
const PASSES_PER_WINDOW: u64 = 16;

/// Retains the entry or receipt that is about to be stored, if history is enabled. The caller
/// stores `user`.
pub(crate) fn retain_next(ctx: &mut ApplyContext<'_, '_>, user_id: &str, user: &mut User) {
    if ctx.limits.history_ms > 0 && user.history_window.is_none() {
        user.history_window = Some(empty_window(user));
    }
    // If history has been disabled, the pass is due immediately and closes the window.
    if user.history_window.is_some() {
        let due_ms = release_due_ms(ctx, user_id, ctx.now());
        cleanup_schedule::schedule_expiry(ctx, user_id, user, due_ms);
    }
}

/// Returns the highest seq that acks may delete.
pub(crate) fn released_seq(user: &User) -> u64 {
    user.history_window
        .map_or(u64::MAX, |window| window.released_seq)
}

/// Whether an entry or receipt that was stored at `stored_ms` is too old to be retained.
pub(crate) fn is_outside_window(ctx: &ApplyContext<'_, '_>, stored_ms: u64) -> bool {
    stored_ms.saturating_add(ctx.limits.history_ms) <= ctx.now()
}

/// Returns the time of the pass that releases an entry or receipt that was stored at `stored_ms`.
pub(crate) fn release_due_ms(ctx: &ApplyContext<'_, '_>, user_id: &str, stored_ms: u64) -> u64 {
    next_pass_ms(
        ctx,
        user_id,
        stored_ms.saturating_add(ctx.limits.history_ms),
    )
}

/// Returns the time at which the expiry pass must next read an entry that has not expired.
pub(crate) fn entry_due_ms(
    ctx: &ApplyContext<'_, '_>,
    user_id: &str,
    user: &User,
    entry: &EntryHeader,
) -> u64 {
    // If the window is as long as the default time to live, all entries expire inside it. They
    // share the regular passes instead of causing one each.
    let is_long_lived = entry.expires_ms - entry.accepted_ms > ctx.limits.history_ms / 2;
    let expiry_due_ms = if entry.seq <= user.history_seq && is_long_lived {
        next_pass_ms(ctx, user_id, entry.expires_ms)
    } else {
        entry.expires_ms
    };
    if entry.seq > released_seq(user) {
        expiry_due_ms.min(release_due_ms(ctx, user_id, entry.accepted_ms))
    } else {
        expiry_due_ms
    }
}

/// Moves a bounded number of delivered entries from the queue's quota to the history's quota, and
/// evicts the oldest entries if that is exceeded. Returns the number of moved entries. The caller
/// stores `user`.
pub(crate) fn move_delivered(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: &str,
    user: &mut User,
) -> Result<usize, Error> {
    if user.history_window.is_none() || user.history_seq >= user.receipts_issued_seq {
        return Ok(0);
    }
    let (first, last) = (
        user.history_seq.max(user.trimmed_seq) + 1,
        user.receipts_issued_seq,
    );
    let delivered = entries::load_headers(ctx, user_id, first, last, STEP_ENTRIES_MAX)?;
    entries::release_quota(ctx, user_id, user, &delivered)?;
    for entry in &delivered {
        user.history_entries += 1;
        user.history_bytes += entry.bytes;
        ctx.applied.history_bytes += entry.bytes;
    }
    user.history_seq = match delivered.last() {
        Some(entry) if delivered.len() == STEP_ENTRIES_MAX => entry.seq,
        _ => last,
    };
    evict_excess(ctx, user_id, user)?;
    Ok(delivered.len())
}

/// Moves a new device's cursors to the start of the history. Unless
/// `receives_history` is set, moves them past it instead.
pub(crate) fn position_new_device(
    ctx: &ApplyContext<'_, '_>,
    user_id: &str,
    user: &User,
    device: &mut Device,
    receives_history: bool,
) -> Result<(), Error> {
    let Some(window) = user.history_window else {
        return Ok(());
    };
    let delivered_seq = user.delivered_seq.max(user.trimmable_seq);
    device.cursor_seq = delivered_seq;
    if !receives_history {
        return Ok(());
    }
    // The last pass may be hours old, so search for the first entry that is in the window now.
    // Acceptance times never decrease along the queue.
    let mut low = window
        .released_seq
        .max(user.trimmable_seq)
        .min(delivered_seq);
    let mut high = delivered_seq;
    while low < high {
        let middle = low + (high - low) / 2;
        match entries::load_headers(ctx, user_id, middle + 1, high, 1)?.first() {
            Some(entry) if is_outside_window(ctx, entry.accepted_ms) => low = entry.seq,
            _ => high = middle,
        }
    }
    device.cursor_seq = low;
    device.history_seq = delivered_seq;
    device.receipt_revision = window.released_revision.max(user.dropped_revision);
    Ok(())
}

/// Releases the entire history, because the user's phone number may have a new owner. `device`,
/// which replaces all other devices, receives only undelivered messages from other users. The
/// caller deletes the released rows and stores `user`.
pub(crate) fn discard(user: &mut User, device: &mut Device) {
    user.history_window = Some(empty_window(user));
    user.discarded_copies_seq = user.next_seq - 1;
    device.cursor_seq = user.delivered_seq.max(user.trimmable_seq);
    device.receipt_revision = user.next_revision - 1;
}

fn empty_window(user: &User) -> HistoryWindow {
    HistoryWindow {
        released_seq: user.next_seq - 1,
        released_revision: user.next_revision - 1,
    }
}

/// Rounds a time up to the user's next regular pass. The passes of different users are staggered.
fn next_pass_ms(ctx: &ApplyContext<'_, '_>, user_id: &str, time_ms: u64) -> u64 {
    let interval_ms = (ctx.limits.history_ms / PASSES_PER_WINDOW).max(1);
    let phase_ms = roost_base::ids::user_hash(user_id) % interval_ms;
    time_ms.saturating_add((interval_ms + phase_ms - time_ms % interval_ms) % interval_ms)
}

fn evict_excess(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: &str,
    user: &mut User,
) -> Result<(), Error> {
    let mut evicted_count = 0;
    while (user.history_entries > ctx.limits.queue_entries_max
        || user.history_bytes > ctx.limits.queue_bytes_max)
        && user.trimmed_seq == user.trimmable_seq
        && evicted_count < STEP_ENTRIES_MAX
    {
        match eviction::evict(ctx, user_id, user)? {
            Some(0) | None => break,
            Some(count) => evicted_count += count,
        }
    }
    Ok(())
}
