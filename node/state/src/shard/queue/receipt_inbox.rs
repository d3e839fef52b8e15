//! Receipts that a user receives for their own messages.
//!
//! Receipts have a separate quota, so a full queue does not block them. A watermark has one row per
//! (peer, status) and gets a new, higher revision whenever it advances. *Expired* receipts are
//! appended as new rows and never merged. A row is deleted once every device has acknowledged its
//! revision. An index finds a watermark's row, except for the user's newest receipt, which is
//! usually deleted before the next one arrives.
//!
//! If a device never acknowledges receipts, the oldest rows are dropped when the quota is reached
//! or when they exceed the maximum message lifetime. The device is then notified that it missed
//! everything up to `ReceiptInbox.dropped_revision`, and queries the status of its pending messages
//! by id. The number of stored receipts is therefore bounded, but a receipt is never lost silently.

use std::ops::Range;

use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::{Number, ReceiptAck, ReceiptRow, User};
use roost_proto::v1::{Receipt, Status};

use super::{cleanup_schedule, history};
use crate::rows::{self, View as _};
use crate::shard::engine::context::{Account, Context, subtract};
use crate::shard::engine::outbox::is_watermark;
use crate::shard::engine::results::{Progress, Update};
use crate::storage::Error;

/// Maximum number of receipt rows that one command deletes.
const TRIM_STEP_ROWS_MAX: usize = 1024;

/// Number of rows read at a time when evicting rows to fit a new receipt.
const EVICT_BATCH_ROWS: usize = 32;

/// Maximum number of rows evicted to fit one new receipt. This is enough for the largest possible
/// receipt: an *expired* receipt with one range for each entry that an expiry step scans.
const EVICT_ROWS_MAX: usize = 4096;

/// Advances a device's receipt revision and deletes the rows that every device has acknowledged.
pub(crate) fn ack(ctx: &mut Context<'_>, ack: &ReceiptAck) -> Result<(), Error> {
    let Some((mut user, index)) = ctx.device(UserRef::new(&ack.user), ack.device)? else {
        return Ok(());
    };
    if !(user.devices[index].receipt_revision + 1..user.receipts.next_revision)
        .contains(&ack.revision)
    {
        return Ok(());
    }
    let trimmed_revision = if user.cleanup.trimming {
        // A trim is still in progress, so rows that all devices acknowledged earlier might still
        // exist.
        0
    } else {
        trimmable_revision(&user).unwrap_or_default()
    };
    user.devices[index].receipt_revision = ack.revision;
    if trim_from(ctx, &mut user, trimmed_revision)? == Progress::More {
        cleanup_schedule::schedule_trim(ctx, &mut user);
    }
    Ok(())
}

/// Moves the history window past a bounded number of old receipts, and schedules the pass that
/// continues.
pub(crate) fn advance_history_window(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
) -> Result<(), Error> {
    let Some(mut window) = user.history.window else {
        return Ok(());
    };
    let revisions = window.released_revision + 1..user.receipts.next_revision;
    let rows = load_rows(ctx, user.id, revisions, TRIM_STEP_ROWS_MAX + 1)?;
    for (index, (revision, row)) in rows.into_iter().enumerate() {
        if index == TRIM_STEP_ROWS_MAX || !history::is_outside_window(ctx, user.id, row.written_ms)
        {
            let due_ms = history::release_due_ms(ctx, user.id, row.written_ms);
            cleanup_schedule::schedule_expiry(ctx, user, due_ms);
            break;
        }
        window.released_revision = revision;
    }
    user.history.window = Some(window);
    Ok(())
}

/// Starts deleting the rows that every device has acknowledged.
pub(crate) fn start_trim(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<(), Error> {
    if trim(ctx, user)? == Progress::More {
        cleanup_schedule::schedule_trim(ctx, user);
    }
    Ok(())
}

/// Deletes a bounded number of rows that every device has acknowledged or that belong to a removed
/// account. Returns `Done` if no such rows remain.
pub(crate) fn trim(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<Progress, Error> {
    trim_from(ctx, user, 0)
}

/// Stores a receipt under the next revision, and returns it. Returns `None` for a watermark that
/// does not advance.
pub(crate) fn merge(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    mut receipt: Receipt,
) -> Result<Option<Receipt>, Error> {
    receipt.revision = user.receipts.next_revision;
    // Such an account only gets an event, whose id is the revision.
    if !history::is_api_only(user) {
        if replace_watermark(ctx, user, &receipt)? == Update::Skipped {
            return Ok(None);
        }
        let bytes = receipt_bytes(&receipt);
        evict_oldest(ctx, user, bytes)?;
        history::retain_next(ctx, user);
        user.receipts.add(bytes, ctx.now());
        ctx.applied.receipt_bytes += bytes;
        let row = ReceiptRow {
            receipt: Some(receipt.clone()),
            written_ms: ctx.now(),
        };
        ctx.txn.put(rows::Receipt, (user.id, receipt.revision), row);
        ctx.emit_receipt(user.id, receipt.clone());
    }
    user.receipts.next_revision += 1;
    Ok(Some(receipt))
}

/// Prepares for a new receipt: deletes the previous row of its watermark, if any, and indexes the
/// receipt that is no longer the newest. Returns `Skipped` and writes nothing if the receipt is a
/// watermark that does not advance.
fn replace_watermark(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    receipt: &Receipt,
) -> Result<Update, Error> {
    if user.receipts.bytes == 0 {
        return Ok(Update::Applied);
    }
    let index = index_key(ctx, user.id, receipt);
    let load = |revision| {
        Ok::<_, Error>(
            ctx.txn
                .get_or_default(rows::Receipt, (user.id, revision))?
                .receipt,
        )
    };
    let mut newest = load(user.receipts.last_revision())?;
    let previous = match index {
        None => None,
        Some(_)
            if newest
                .as_ref()
                .is_some_and(|it| index_key(ctx, user.id, it) == index) =>
        {
            newest.take()
        }
        Some(index) => match ctx.txn.get(rows::ReceiptIndex, index)? {
            Some(Number { number }) => load(number)?,
            None => None,
        },
    };
    if let Some(old) = previous {
        if (receipt.incarnation, receipt.up_to_seq) <= (old.incarnation, old.up_to_seq) {
            return Ok(Update::Skipped);
        }
        // A receipt from an earlier incarnation refers to different messages, so its row is
        // retained until it is acknowledged.
        if receipt.incarnation == old.incarnation {
            delete_receipt(ctx, user, old.revision, &old)?;
        }
    }
    if let Some(newest) = newest
        && let Some(index) = index_key(ctx, user.id, &newest)
    {
        ctx.txn.modify_or_default(rows::ReceiptIndex, index)?.number = newest.revision;
    }
    Ok(Update::Applied)
}

/// Returns the key of a watermark's index row, or `None` for other receipts.
fn index_key<'k>(
    ctx: &Context<'_>,
    user_id: UserRef<'k>,
    receipt: &Receipt,
) -> Option<(UserRef<'k>, UserHash, Status)> {
    is_watermark(receipt).then(|| {
        let peer = ctx.user_hash(UserRef::new(&receipt.peer));
        (user_id, peer, receipt.status())
    })
}

/// Returns the number of bytes that a receipt counts against the quota. The result depends only on
/// fields that will not change in future versions, so that deleting a receipt subtracts exactly the
/// amount that storing it added.
pub(crate) fn receipt_bytes(receipt: &Receipt) -> u64 {
    /// Size of the key and of the fields common to all receipts.
    const OVERHEAD_BYTES: usize = 64;
    /// Size of a range, which consists of two seqs.
    const RANGE_BYTES: usize = 16;
    let ranges = receipt.ranges.len() + receipt.lost.len();
    (OVERHEAD_BYTES + receipt.peer.len() + RANGE_BYTES * ranges) as u64
}

/// Like [`trim`], but skips the rows up to `trimmed_revision`, which are already deleted.
/// Rescanning that range would iterate over all of its tombstones.
fn trim_from(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    trimmed_revision: u64,
) -> Result<Progress, Error> {
    let up_to = match trimmable_revision(user) {
        Some(revision) => revision,
        None if user.removed => user.receipts.next_revision,
        None => return Ok(Progress::Done),
    };
    let revisions = trimmed_revision.saturating_add(1)..up_to.saturating_add(1);
    let rows = load_rows(ctx, user.id, revisions, TRIM_STEP_ROWS_MAX)?;
    let progress = if rows.len() < TRIM_STEP_ROWS_MAX {
        Progress::Done
    } else {
        Progress::More
    };
    for (revision, row) in rows {
        delete_receipt(ctx, user, revision, &row.receipt.unwrap_or_default())?;
    }
    Ok(progress)
}

/// Returns the highest revision that every device has acknowledged and that the history no longer
/// needs, or `None` if all rows are retained for the user's next device.
fn trimmable_revision(user: &User) -> Option<u64> {
    let acked = user.devices.iter().map(|device| device.receipt_revision);
    let released = user.history.window.map(|window| window.released_revision);
    acked.chain(released).min()
}

/// Evicts the oldest rows until a new receipt fits. Also evicts a bounded number of rows that are
/// older than the maximum message lifetime.
fn evict_oldest(ctx: &mut Context<'_>, user: &mut Account<'_>, bytes: u64) -> Result<(), Error> {
    let oldest_ms = ctx.now().saturating_sub(ctx.limits.receipt_age_max_ms);
    let max = ctx.limits.receipt_bytes_max;
    let is_full = |user: &User| user.receipts.bytes.saturating_add(bytes) > max;
    let has_stale_rows = (1..oldest_ms).contains(&user.receipts.since_ms);
    if !is_full(user) && !has_stale_rows {
        return Ok(());
    }
    for _ in 0..EVICT_ROWS_MAX / EVICT_BATCH_ROWS {
        let revisions = user.receipts.dropped_revision + 1..user.receipts.next_revision;
        let rows = load_rows(ctx, user.id, revisions, EVICT_BATCH_ROWS)?;
        let is_last_batch = rows.len() < EVICT_BATCH_ROWS;
        for (revision, row) in rows {
            user.receipts.since_ms = row.written_ms;
            if !is_full(user) && row.written_ms >= oldest_ms {
                return Ok(());
            }
            let receipt = row.receipt.unwrap_or_default();
            user.receipts.dropped_revision = revision;
            delete_receipt(ctx, user, revision, &receipt)?;
            let acked = user.devices.iter().map(|device| device.receipt_revision);
            ctx.effects.dropped_receipts += u64::from(acked.min() < Some(revision));
        }
        if is_last_batch {
            break;
        }
    }
    Ok(())
}

/// Loads up to `max` existing rows with these revisions.
fn load_rows(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    revisions: Range<u64>,
    max: usize,
) -> Result<Vec<(u64, ReceiptRow)>, Error> {
    let rows = ctx
        .txn
        .numbered(rows::Receipt, revisions, |it| (user_id, it));
    rows.take(max).collect()
}

/// Deletes a receipt row, and its index row if the index still points to this revision.
fn delete_receipt(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    revision: u64,
    receipt: &Receipt,
) -> Result<(), Error> {
    ctx.txn.delete(rows::Receipt, (user.id, revision));
    user.receipts.remove(receipt_bytes(receipt));
    ctx.applied.receipt_bytes = subtract(ctx.applied.receipt_bytes, receipt_bytes(receipt));
    if revision + 1 < user.receipts.next_revision
        && let Some(index) = index_key(ctx, user.id, receipt)
        && ctx.txn.get(rows::ReceiptIndex, index)? == Some(Number { number: revision })
    {
        ctx.txn.delete(rows::ReceiptIndex, index);
    }
    Ok(())
}
