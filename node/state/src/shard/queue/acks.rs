//! Handles acks on a user's queue, and deletes entries that are no longer needed.
//!
//! An entry is needed until every device has acked it. `Queue.trimmable_seq` then moves past it
//! immediately, and reads no longer return it. Rows are deleted in bounded batches: the first batch
//! by the ack itself, the rest by `Trim` commands. A `Trim` row exists until the last batch is
//! deleted.
//!
//! With server-side [history](super::history), an entry is also needed until it leaves
//! the history window.

use roost_base::failpoints::{self, Failpoint};
use roost_proto::storage::Ack;
use roost_proto::v1::Code;

use super::{cleanup_schedule, delivery_tracking, entries, eviction, seq_gaps, withheld};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{Handled, reject};
use crate::shard::engine::results::{Admission, Progress};
use crate::storage::Error;

/// Maximum number of entries by which one ack advances a cursor.
const ACK_STEP_ENTRIES_MAX: u64 = 4096;

/// Maximum number of entries at or below `trimmable_seq` that one command deletes.
const TRIM_STEP_ENTRIES_MAX: usize = 4096;

/// Advances the cursor of the device at `index` toward that of `ack`, sends delivery receipts, and
/// deletes entries that every device has acked. Returns whether it stopped short.
pub(crate) fn advance(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    index: usize,
    ack: &Ack,
) -> Handled<Progress> {
    let requested = ack.cursor.unwrap_or_default();
    let is_past_end =
        requested.seq >= user.queue.next_seq && !failpoints::is_enabled(Failpoint::CursorUnchecked);
    if requested.incarnation != user.incarnation || is_past_end {
        return reject(Code::BadCursor, "the cursor does not belong to this queue");
    }
    let lost = &user.queue.lost_seqs;
    // Ignore a cursor that belongs to a different history of this queue.
    if seq_gaps::is_foreign(lost, user.queue.last_seq(), requested.seq) {
        return Ok(Progress::Done);
    }
    let start = user.acked_seq(&user.devices[index]);
    let max_rank = seq_gaps::rank(lost, start).saturating_add(ACK_STEP_ENTRIES_MAX);
    let seq = requested.seq.min(seq_gaps::seq_at_rank(lost, max_rank));
    if seq > user.devices[index].cursor_seq {
        if !ack.unreadable.is_empty() {
            delivery_tracking::mark_unreadable(ctx, user, &ack.unreadable, seq)?;
        }
        let before = (user.devices[index].cursor_seq, user.queue.clone());
        user.devices[index].cursor_seq = seq;
        user.queue.delivered_seq = user.queue.delivered_seq.max(seq);
        if try_trim_and_report(ctx, user)?.is_outbox_full() {
            (user.devices[index].cursor_seq, user.queue) = before;
            return outbox::overloaded();
        }
        // Skip this if the acking device is the slowest one: the sent copies of its messages were
        // already deleted when the other devices acked them.
        if user.devices.iter().any(|device| device.cursor_seq < seq) {
            remove_copies(ctx, user, start + 1)?;
        }
        finish_step(ctx, user)?;
    }
    let is_short = user.acked_seq(&user.devices[index]) < requested.seq;
    Ok(if is_short {
        Progress::More
    } else {
        Progress::Done
    })
}

/// Advances `trimmable_seq` to the slowest device's cursor, deletes the first batch of entries, and
/// notifies the senders.
pub(crate) fn trim_and_report(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<(), Error> {
    try_trim_and_report(ctx, user)?;
    finish_step(ctx, user)
}

/// Deletes a bounded number of sent copies, starting at `first`, that every device except their
/// sender has acked. The sending device may ack them much later, or never.
pub(crate) fn remove_copies(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    first: u64,
) -> Result<(), Error> {
    let Some(slowest_device) = user.devices.iter().min_by_key(|device| device.cursor_seq) else {
        return Ok(());
    };
    let sender = slowest_device.device;
    let other_devices = user.devices.iter();
    let other_devices = other_devices.filter(|device| device.device != sender);
    let last = other_devices.map(|device| device.cursor_seq).min();
    let first = first.max(user.queue.trimmable_seq + 1);
    let last = last
        .unwrap_or(user.queue.last_seq())
        .min(user.history.released_seq());
    if first > last {
        return Ok(());
    }
    let mut copies = entries::load_headers(ctx, user.id, first, last, TRIM_STEP_ENTRIES_MAX)?;
    copies.retain(|entry| !entry.has_sender && user.id == entry.from && entry.device == sender);
    entries::remove(ctx, user, &copies)
}

/// Deletes a bounded number of entries at or below `trimmable_seq`. Entries that were never acked
/// because the account was removed are reported to their senders as expired. Returns `OutboxFull`
/// if the receipts do not fit in the outbox.
pub(crate) fn trim_entries(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
) -> Result<Admission, Error> {
    let withheld = if user.removed {
        withheld::load(ctx, user, None)?
    } else {
        Vec::new()
    };
    if user.queue.trimmed_seq == user.queue.trimmable_seq && withheld.is_empty() {
        return Ok(Admission::Admitted);
    }
    let first = user.queue.trimmed_seq + 1;
    let last = user.queue.trimmable_seq;
    let headers = entries::load_headers(ctx, user.id, first, last, TRIM_STEP_ENTRIES_MAX)?;
    if delivery_tracking::report_removed(ctx, user, &headers, withheld)?.is_outbox_full() {
        return Ok(Admission::OutboxFull);
    }
    entries::remove(ctx, user, &headers)?;
    user.queue.trimmed_seq = match headers.last() {
        Some(entry) if headers.len() == TRIM_STEP_ENTRIES_MAX => entry.seq,
        _ => user.queue.trimmable_seq,
    };
    Ok(Admission::Admitted)
}

/// Like [`trim_and_report`], but does not write a `Trim` row. Returns `OutboxFull` and writes
/// nothing if the receipts do not fit in the outbox. Entries are usually deleted before the senders
/// are notified, so that each entry is read only once.
fn try_trim_and_report(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<Admission, Error> {
    // Without devices, entries that are not history are retained until a device is added or they
    // expire.
    let cursors = user.devices.iter().map(|device| device.cursor_seq);
    let trimmable_seq = if failpoints::is_enabled(Failpoint::DeletedEarly) {
        cursors.max()
    } else {
        cursors.min()
    };
    let slowest_seq = trimmable_seq.unwrap_or(user.history.seq);
    user.queue.trimmable_seq = user
        .queue
        .trimmable_seq
        .max(slowest_seq.min(user.history.released_seq()));
    // Deleting first would split a watermark at the last deleted entry, and so show the sender how
    // far the user's other devices are (C16).
    let unreported = user.queue.receipts_issued_seq + 1..user.queue.delivered_seq;
    if unreported.contains(&user.queue.trimmable_seq) {
        let admission = delivery_tracking::report_delivered(ctx, user)?;
        if !admission.is_outbox_full() {
            trim_entries(ctx, user)?;
        }
        return Ok(admission);
    }
    let old_trimmed_seq = user.queue.trimmed_seq;
    if trim_entries(ctx, user)?.is_outbox_full() {
        return Ok(Admission::OutboxFull);
    }
    let admission = delivery_tracking::report_delivered(ctx, user)?;
    Ok(if user.queue.trimmed_seq > old_trimmed_seq {
        Admission::Admitted
    } else {
        admission
    })
}

/// Moves delivered entries to the history, and writes a `Trim` row if work remains.
fn finish_step(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<(), Error> {
    eviction::move_to_history(ctx, user)?;
    if !user.queue.is_trimmed_and_reported() {
        cleanup_schedule::schedule_trim(ctx, user);
    }
    Ok(())
}
