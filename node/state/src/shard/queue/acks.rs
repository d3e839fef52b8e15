//! Handles acks on a user's queue, and deletes entries that are no longer needed.
//!
//! An entry is needed until every device has acked it. `User.trimmable_seq` then moves past it
//! immediately, and reads no longer return it. Rows are deleted in bounded batches: the first batch
//! by the ack itself, the rest by `Trim` commands. A `Trim` row exists until the last batch is
//! deleted.
//!
//! With server-side [`history`], an entry is also needed until it leaves the history window.

use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_base::ids::UserRef;
use roost_proto::storage::{Ack, AckOutcome, Outcome, User, outcome};
use roost_proto::v1::{Code, Cursor};

use super::{cleanup_schedule, delivery_tracking, entries, eviction, history, sent_copies};
use crate::shard::accounts::push_eligibility;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::engine::results::Admission;
use crate::shard::recovery::seq_gaps;
use crate::storage::Error;

/// Maximum number of entries by which one ack advances a cursor.
const ACK_STEP_ENTRIES_MAX: u64 = 4096;

/// Maximum number of entries at or below `trimmable_seq` that one command deletes.
const TRIM_STEP_ENTRIES_MAX: usize = 4096;

/// Advances a device's cursor, sends delivery receipts, and deletes entries that every device has
/// acked.
pub(crate) fn ack(ctx: &mut ApplyContext<'_, '_>, ack: &Ack) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&ack.user);
    let Some((mut user, index)) = ctx.device(user_id, ack.device)? else {
        return Ok(rejected(Code::Unauthenticated, "no such device"));
    };
    let requested_cursor = ack.cursor.unwrap_or_default();
    let is_past_end = requested_cursor.seq >= user.next_seq
        && !failpoints::is_enabled(Failpoint::CursorUnchecked);
    if requested_cursor.incarnation != user.incarnation || is_past_end {
        return Ok(rejected(
            Code::BadCursor,
            "the cursor does not belong to this queue",
        ));
    }
    // Entries at or below `trimmable_seq` no longer exist (they may have expired), so every cursor
    // is effectively at least `trimmable_seq`.
    let start = user.devices[index].cursor_seq.max(user.trimmable_seq);
    let max_rank = seq_gaps::rank(&user, start).saturating_add(ACK_STEP_ENTRIES_MAX);
    // Ignore a cursor that belongs to a different history of this queue.
    let is_foreign = seq_gaps::is_foreign(&user.lost_seqs, user.next_seq - 1, requested_cursor.seq);
    let requested_seq = if is_foreign { 0 } else { requested_cursor.seq };
    let seq = requested_seq.min(seq_gaps::seq_at_rank(&user, max_rank));
    if seq > user.devices[index].cursor_seq {
        user.devices[index].cursor_seq = seq;
        user.delivered_seq = user.delivered_seq.max(seq);
        if try_trim_and_report(ctx, user_id, &mut user)?.is_outbox_full() {
            return Ok(outbox::overloaded());
        }
        push_eligibility::reset(ctx, &mut user.devices[index]);
        // Skip this if the acking device is the slowest one: the sent copies of its messages were
        // already deleted when the other devices acked them.
        let slowest_seq = user.devices.iter().map(|device| device.cursor_seq).min();
        if slowest_seq != Some(user.devices[index].cursor_seq) {
            remove_copies(ctx, user_id, &mut user, start + 1)?;
        }
        eviction::move_to_history(ctx, user_id, &mut user)?;
        schedule_trim_if_needed(ctx, user_id, &mut user);
    }
    let cursor = Cursor {
        incarnation: user.incarnation,
        seq: user.devices[index].cursor_seq.max(user.trimmable_seq),
    };
    let has_more = cursor.seq < requested_seq;
    ctx.txn.put_user(user_id, user);
    let is_read = match ack.read.as_deref().filter(|read| read.user == ack.user) {
        Some(read) => sent_copies::mark_read(ctx, read)? == done(),
        None => false,
    };
    Ok(Outcome::from(outcome::Outcome::Ack(AckOutcome {
        cursor: Some(cursor),
        more: has_more,
        is_read,
    })))
}

/// Advances `trimmable_seq` to the slowest device's cursor, deletes the first batch of entries, and
/// notifies the senders. The caller stores `user`.
pub(crate) fn trim_and_report(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
) -> Result<(), Error> {
    try_trim_and_report(ctx, user_id, user)?;
    eviction::move_to_history(ctx, user_id, user)?;
    schedule_trim_if_needed(ctx, user_id, user);
    Ok(())
}

/// Deletes a bounded number of sent copies, starting at `first`, that every device except their
/// sender has acked. The sending device may ack them much later, or never. The caller stores
/// `user`.
pub(crate) fn remove_copies(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    first: u64,
) -> Result<(), Error> {
    let Some(slowest_device) = user.devices.iter().min_by_key(|device| device.cursor_seq) else {
        return Ok(());
    };
    let sender = slowest_device.device;
    let other_devices = user.devices.iter();
    let other_devices = other_devices.filter(|device| device.device != sender);
    let last = other_devices.map(|device| device.cursor_seq).min();
    let first = first.max(user.trimmable_seq + 1);
    let last = last
        .unwrap_or(user.next_seq - 1)
        .min(history::released_seq(user));
    if first > last {
        return Ok(());
    }
    let mut copies = entries::load_headers(ctx, user_id, first, last, TRIM_STEP_ENTRIES_MAX)?;
    copies.retain(|entry| !entry.has_sender && user_id == entry.from && entry.device == sender);
    entries::remove(ctx, user_id, user, &copies)
}

/// Deletes a bounded number of entries at or below `trimmable_seq`. Entries that were never acked
/// because the account was removed are reported to their senders as expired. Returns `OutboxFull`
/// if the receipts do not fit in the outbox. The caller stores `user`.
pub(crate) fn trim_entries(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
) -> Result<Admission, Error> {
    if user.trimmed_seq == user.trimmable_seq {
        return Ok(Admission::Admitted);
    }
    let first = user.trimmed_seq + 1;
    let last = user.trimmable_seq;
    let headers = entries::load_headers(ctx, user_id, first, last, TRIM_STEP_ENTRIES_MAX)?;
    if delivery_tracking::report_removed(ctx, user_id, user, &headers)?.is_outbox_full() {
        return Ok(Admission::OutboxFull);
    }
    entries::remove(ctx, user_id, user, &headers)?;
    user.trimmed_seq = match headers.last() {
        Some(entry) if headers.len() == TRIM_STEP_ENTRIES_MAX => entry.seq,
        _ => user.trimmable_seq,
    };
    Ok(Admission::Admitted)
}

/// Whether all entries at or below `trimmable_seq` are deleted and all senders have been notified.
pub(crate) fn is_trimmed_and_reported(user: &User) -> bool {
    user.trimmed_seq == user.trimmable_seq && user.receipts_issued_seq == user.delivered_seq
}

/// Like [`trim_and_report`], but does not write a `Trim` row. Returns `OutboxFull` and writes
/// nothing if the receipts do not fit in the outbox. Entries are deleted before the senders are
/// notified, so that each entry is read only once.
fn try_trim_and_report(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
) -> Result<Admission, Error> {
    // Without devices, entries that are not history are retained until a device is added or they
    // expire.
    let cursors = user.devices.iter().map(|device| device.cursor_seq);
    let trimmable_seq = if failpoints::is_enabled(Failpoint::DeletedEarly) {
        cursors.max()
    } else {
        cursors.min()
    };
    let slowest_seq = trimmable_seq.unwrap_or(user.history_seq);
    user.trimmable_seq = user
        .trimmable_seq
        .max(slowest_seq.min(history::released_seq(user)));
    let old_trimmed_seq = user.trimmed_seq;
    if trim_entries(ctx, user_id, user)?.is_outbox_full() {
        return Ok(Admission::OutboxFull);
    }
    let admission = delivery_tracking::report_delivered(ctx, user_id, user)?;
    Ok(if user.trimmed_seq > old_trimmed_seq {
        Admission::Admitted
    } else {
        admission
    })
}

/// Writes a `Trim` row if work remains. The caller stores `user`.
fn schedule_trim_if_needed(ctx: &mut ApplyContext<'_, '_>, user_id: UserRef<'_>, user: &mut User) {
    if !is_trimmed_and_reported(user) {
        cleanup_schedule::schedule_trim(ctx, user_id, user);
    }
}
