//! Schedules cleanup of a user's rows by later commands. An `Expiry` row records when to scan for
//! expired entries, and a `Trim` row records that rows remain to be deleted. The leader reads both
//! and proposes the commands.
//!
//! A user has a single `Expiry` row, regardless of queue length. It is due at the earliest time
//! that an entry may expire, rounded up. The rounding grows with the queue, so that messages with a
//! short time to live do not cause a long queue to be rescanned constantly.

use roost_base::ids::UserRef;
use roost_proto::storage::User;

use crate::shard::engine::apply_context::ApplyContext;
use crate::storage::keys::Key;

/// Base granularity for rounding up expiry times. The granularity grows by this amount for every
/// 1,000 entries in the queue.
const EXPIRY_ROUNDING_MS: u64 = 1000;

/// Schedules the user's `Expiry` row for `expires_ms`, unless it is already due earlier. The caller
/// stores `user`.
pub(crate) fn schedule_expiry(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    expires_ms: u64,
) {
    let rounding = EXPIRY_ROUNDING_MS * (1 + (user.entries + user.history_entries) / 1000);
    let due_ms = expires_ms.div_ceil(rounding).saturating_mul(rounding);
    if user.expiry_due_ms == 0 || due_ms < user.expiry_due_ms {
        set_expiry(ctx, user_id, user, due_ms);
    }
}

/// Deletes the user's `Expiry` row and resets the progress of the expiry scan. The caller stores
/// `user`.
pub(crate) fn clear_expiry(ctx: &mut ApplyContext<'_, '_>, user_id: UserRef<'_>, user: &mut User) {
    set_expiry(ctx, user_id, user, 0);
    user.expiry_scan_seq = 0;
    user.expiry_next_ms = 0;
}

/// Replaces the user's `Expiry` row, or deletes it if `due_ms` is 0. The caller stores `user`.
pub(crate) fn set_expiry(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    due_ms: u64,
) {
    let prefix = ctx.prefix();
    if user.expiry_due_ms != 0 {
        let old_key = Key::Expiry(prefix, user.expiry_due_ms, user_id);
        ctx.txn.delete_row(&old_key);
    }
    if due_ms != 0 {
        // The user has no other `Expiry` row.
        ctx.txn
            .put_new_row(&Key::Expiry(prefix, due_ms, user_id), &());
    }
    user.expiry_due_ms = due_ms;
}

/// Writes the user's `Trim` row. The caller stores `user`.
pub(crate) fn schedule_trim(ctx: &mut ApplyContext<'_, '_>, user_id: UserRef<'_>, user: &mut User) {
    let prefix = ctx.prefix();
    if !user.trimming {
        user.trimming = true;
        ctx.txn.put_empty(&Key::Trim(prefix, user_id));
    }
    ctx.request_trim(user_id);
}

/// Deletes the user's `Trim` row. The caller stores `user`.
pub(crate) fn clear_trim(ctx: &mut ApplyContext<'_, '_>, user_id: UserRef<'_>, user: &mut User) {
    let prefix = ctx.prefix();
    user.trimming = false;
    ctx.txn.delete_row(&Key::Trim(prefix, user_id));
}
