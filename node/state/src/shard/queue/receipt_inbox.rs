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
//! everything up to `User.dropped_revision`, and queries the status of its pending messages by id.
//! The number of stored receipts is therefore bounded, but a receipt is never lost silently.

use std::ops::Range;

use roost_base::ids::{UserId, UserRef};
use roost_proto::storage::{Number, Outcome, ReceiptAck, ReceiptRow, User};
use roost_proto::v1::service_event::Event;
use roost_proto::v1::{Code, Receipt};

use super::{cleanup_schedule, history};
use crate::shard::accounts::{devices, service_events};
use crate::shard::engine::apply_context::{ApplyContext, subtract};
use crate::shard::engine::numbered_rows;
use crate::shard::engine::outbox::is_watermark;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::engine::results::{Disposition, Progress, Update};
use crate::storage::Error;
use crate::storage::keys::Key;

/// Maximum number of receipt rows that one command deletes.
const TRIM_STEP_ROWS_MAX: usize = 1024;

/// Number of rows read at a time when evicting rows to fit a new receipt.
const EVICT_BATCH_ROWS: usize = 32;

/// Maximum number of rows evicted to fit one new receipt. This is enough for the largest possible
/// receipt: an *expired* receipt with one range for each entry that an expiry step scans.
const EVICT_ROWS_MAX: usize = 4096;

/// Advances a device's receipt revision and deletes the rows that every device has acknowledged.
pub(crate) fn ack(ctx: &mut ApplyContext<'_, '_>, ack: &ReceiptAck) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&ack.user);
    let Some((mut user, index)) = ctx.device(user_id, ack.device)? else {
        return Ok(rejected(Code::Unauthenticated, "no such device"));
    };
    if ack.revision >= user.next_revision {
        return Ok(rejected(Code::BadCursor, "no such receipt revision"));
    }
    if ack.revision <= user.devices[index].receipt_revision {
        return Ok(done());
    }
    let trimmed_revision = if user.trimming {
        // A trim is still in progress, so rows that all devices acknowledged earlier might still
        // exist.
        0
    } else {
        trimmable_revision(&user).unwrap_or_default()
    };
    user.devices[index].receipt_revision = ack.revision;
    if trim_from(ctx, user_id, &mut user, trimmed_revision)? == Progress::More {
        cleanup_schedule::schedule_trim(ctx, user_id, &mut user);
    }
    ctx.txn.put_user(user_id, user);
    Ok(done())
}

/// Moves the history window past a bounded number of old receipts, and schedules the pass that
/// continues. The caller stores `user`.
pub(crate) fn advance_history_window(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
) -> Result<(), Error> {
    let Some(mut window) = user.history_window else {
        return Ok(());
    };
    let revisions = window.released_revision + 1..user.next_revision;
    let rows = load_rows(ctx, user_id, revisions, TRIM_STEP_ROWS_MAX + 1)?;
    for (index, (revision, row)) in rows.into_iter().enumerate() {
        if index == TRIM_STEP_ROWS_MAX || !history::is_outside_window(ctx, row.written_ms) {
            let due_ms = history::release_due_ms(ctx, user_id, row.written_ms);
            cleanup_schedule::schedule_expiry(ctx, user_id, user, due_ms);
            break;
        }
        window.released_revision = revision;
    }
    user.history_window = Some(window);
    Ok(())
}

/// Starts deleting the rows that every device has acknowledged. The caller stores `user`.
pub(crate) fn start_trim(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
) -> Result<(), Error> {
    if trim(ctx, user_id, user)? == Progress::More {
        cleanup_schedule::schedule_trim(ctx, user_id, user);
    }
    Ok(())
}

/// Deletes a bounded number of rows that every device has acknowledged or that belong to a removed
/// account. Returns `Done` if no such rows remain.
pub(crate) fn trim(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
) -> Result<Progress, Error> {
    trim_from(ctx, user_id, user, 0)
}

/// Stores a receipt from any shard's outbox for a user. Returns `Dropped` if the user does not
/// exist.
pub(crate) fn merge(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    receipt: &Receipt,
) -> Result<Disposition, Error> {
    if !ctx.owns(user_id) || !UserId::is_valid(&receipt.peer) {
        return Ok(Disposition::Dropped);
    }
    let Some(mut user) = ctx.txn.user(user_id)?.filter(|user| !user.removed) else {
        return Ok(Disposition::Dropped);
    };
    let revision = user.next_revision;
    if devices::is_api_only(user_id, &user) {
        // The revision distinguishes the events' ids.
        user.next_revision += 1;
        let receipt = || Receipt {
            revision,
            ..receipt.clone()
        };
        service_events::emit(ctx, user_id, &mut user, || Event::Receipt(receipt()))?;
        ctx.txn.put_user(user_id, user);
        return Ok(Disposition::Applied);
    }
    if replace_watermark(ctx, user_id, &mut user, receipt)? == Update::Skipped {
        return Ok(Disposition::Applied);
    }
    evict_oldest(ctx, user_id, &mut user, receipt_bytes(receipt))?;
    let receipt = Receipt {
        revision,
        ..receipt.clone()
    };
    let row = ReceiptRow {
        receipt: Some(receipt.clone()),
        written_ms: ctx.now(),
    };
    history::retain_next(ctx, user_id, &mut user);
    add_usage(ctx, &mut user, &receipt);
    let key = Key::Receipt(ctx.prefix(), user_id, revision);
    ctx.txn.put_new_row(&key, &row);
    user.next_revision += 1;
    service_events::emit(ctx, user_id, &mut user, || Event::Receipt(receipt.clone()))?;
    ctx.txn.put_user(user_id, user);
    ctx.emit_receipt(user_id, receipt);
    Ok(Disposition::Applied)
}

/// Prepares for a new receipt: deletes the previous row of its watermark, if any, and indexes the
/// receipt that is no longer the newest. Returns `Skipped` and writes nothing if the receipt is a
/// watermark that does not advance. The caller stores `user`.
fn replace_watermark(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    receipt: &Receipt,
) -> Result<Update, Error> {
    if user.receipt_bytes == 0 {
        return Ok(Update::Applied);
    }
    let index = index_key(ctx, user_id, receipt);
    let mut newest = load_receipt(ctx, user_id, user.next_revision - 1)?;
    let previous = match index {
        None => None,
        Some(_)
            if newest
                .as_ref()
                .is_some_and(|it| index_key(ctx, user_id, it) == index) =>
        {
            newest.take()
        }
        Some(index) => match ctx.txn.row(&index)? {
            Some(Number { number }) => load_receipt(ctx, user_id, number)?,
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
            delete_receipt(ctx, user_id, user, old.revision, &old)?;
        }
    }
    if let Some(newest) = newest
        && let Some(index) = index_key(ctx, user_id, &newest)
    {
        let number = newest.revision;
        ctx.txn.put_short_lived_row(&index, &Number { number })?;
    }
    Ok(Update::Applied)
}

fn load_receipt(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    revision: u64,
) -> Result<Option<Receipt>, Error> {
    let row: Option<ReceiptRow> = ctx
        .txn
        .row(&Key::Receipt(ctx.prefix(), user_id, revision))?;
    Ok(row.and_then(|row| row.receipt))
}

/// Returns the key of a watermark's index row, or `None` for other receipts.
fn index_key<'k>(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'k>,
    receipt: &Receipt,
) -> Option<Key<'k>> {
    is_watermark(receipt).then(|| {
        let peer = ctx.user_hash(UserRef::new(&receipt.peer));
        Key::ReceiptIndex(ctx.prefix(), user_id, peer, receipt.status())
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
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    trimmed_revision: u64,
) -> Result<Progress, Error> {
    let up_to = match trimmable_revision(user) {
        Some(revision) => revision,
        None if user.removed => user.next_revision,
        None => return Ok(Progress::Done),
    };
    let revisions = trimmed_revision.saturating_add(1)..up_to.saturating_add(1);
    let rows = load_rows(ctx, user_id, revisions, TRIM_STEP_ROWS_MAX)?;
    let progress = if rows.len() < TRIM_STEP_ROWS_MAX {
        Progress::Done
    } else {
        Progress::More
    };
    for (revision, row) in rows {
        delete_receipt(
            ctx,
            user_id,
            user,
            revision,
            &row.receipt.unwrap_or_default(),
        )?;
    }
    Ok(progress)
}

/// Returns the highest revision that every device has acknowledged and that the history no longer
/// needs, or `None` if all rows are retained for the user's next device.
fn trimmable_revision(user: &User) -> Option<u64> {
    let acked = user.devices.iter().map(|device| device.receipt_revision);
    let released = user.history_window.map(|window| window.released_revision);
    acked.chain(released).min()
}

/// Evicts the oldest rows until a new receipt fits. Also evicts a bounded number of rows that are
/// older than the maximum message lifetime. The caller stores `user`.
fn evict_oldest(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    bytes: u64,
) -> Result<(), Error> {
    let oldest_ms = ctx.now().saturating_sub(ctx.limits.receipt_age_max_ms);
    let max = ctx.limits.receipt_bytes_max;
    let is_full = |user: &User| user.receipt_bytes.saturating_add(bytes) > max;
    let has_stale_rows = (1..oldest_ms).contains(&user.receipts_since_ms);
    if !is_full(user) && !has_stale_rows {
        return Ok(());
    }
    for _ in 0..EVICT_ROWS_MAX / EVICT_BATCH_ROWS {
        let revisions = user.dropped_revision + 1..user.next_revision;
        let rows = load_rows(ctx, user_id, revisions, EVICT_BATCH_ROWS)?;
        let is_last_batch = rows.len() < EVICT_BATCH_ROWS;
        for (revision, row) in rows {
            user.receipts_since_ms = row.written_ms;
            if !is_full(user) && row.written_ms >= oldest_ms {
                return Ok(());
            }
            let receipt = row.receipt.unwrap_or_default();
            user.dropped_revision = revision;
            delete_receipt(ctx, user_id, user, revision, &receipt)?;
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
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    revisions: Range<u64>,
    max: usize,
) -> Result<Vec<(u64, ReceiptRow)>, Error> {
    let prefix = ctx.prefix();
    let key = move |revision| Key::Receipt(prefix, user_id, revision);
    let rows = numbered_rows::rows(&*ctx.txn, revisions, key);
    rows.take(max).collect()
}

fn add_usage(ctx: &mut ApplyContext<'_, '_>, user: &mut User, receipt: &Receipt) {
    let bytes = receipt_bytes(receipt);
    user.receipt_bytes += bytes;
    ctx.applied.receipt_bytes += bytes;
    if user.receipts_since_ms == 0 {
        user.receipts_since_ms = ctx.now();
    }
}

fn subtract_usage(ctx: &mut ApplyContext<'_, '_>, user: &mut User, receipt: &Receipt) {
    let bytes = receipt_bytes(receipt);
    user.receipt_bytes = subtract(user.receipt_bytes, bytes);
    ctx.applied.receipt_bytes = subtract(ctx.applied.receipt_bytes, bytes);
    if user.receipt_bytes == 0 {
        user.receipts_since_ms = 0;
    }
}

/// Deletes a receipt row, and its index row if the index still points to this revision. The caller
/// stores `user`.
fn delete_receipt(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    revision: u64,
    receipt: &Receipt,
) -> Result<(), Error> {
    let prefix = ctx.prefix();
    ctx.txn.delete_row(&Key::Receipt(prefix, user_id, revision));
    subtract_usage(ctx, user, receipt);
    if revision + 1 < user.next_revision
        && let Some(index) = index_key(ctx, user_id, receipt)
        && ctx.txn.row(&index)? == Some(Number { number: revision })
    {
        ctx.txn.delete_row(&index);
    }
    Ok(())
}
