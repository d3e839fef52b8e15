//! The receipts that a user gets for its own messages.
//!
//! Receipts have their own space, so a full queue does not stop them. A watermark has one row per (peer, status), and
//! gets a new, higher revision each time that it moves. *Expired* receipts are added as new rows and never merged. A
//! row is deleted when every device has acknowledged its revision.
//!
//! If a device never acknowledges receipts, the oldest rows are deleted at the bound, and when they are older than any
//! message lives. The device is then told that it has missed everything up to `User.forgotten_revision`, and asks for
//! the status of its open messages by their ids. So receipts are never lost silently, and their number is bounded.

use std::ops::Range;

use roost_base::types::UserId;
use roost_proto::storage::{Number, Outcome, ReceiptAck, ReceiptRow, User};
use roost_proto::v1::{Code, Receipt};

use super::cleanup_schedule;
use crate::shard::engine::apply_context::{Step, less};
use crate::shard::engine::numbered_rows;
use crate::shard::engine::outbox::is_watermark;
use crate::shard::engine::rejection::{done, rejected};
use crate::storage::Error;
use crate::storage::keys::Key;

/// How many receipt rows one command deletes.
const TRIM_STEP_ROWS_MAX: usize = 1024;

/// How many rows are read at a time to make room for a new receipt.
const ROOM_STEP_ROWS: usize = 32;

/// The most rows that are deleted to make room for one new receipt. This is enough for the largest one: an *expired*
/// receipt with a range for each entry that one expiry step looks at.
const ROOM_ROWS_MAX: usize = 4096;

/// Moves a device's receipt revision, and deletes the rows that every device has acknowledged.
pub(crate) fn ack(step: &mut Step<'_, '_>, ack: &ReceiptAck) -> Result<Outcome, Error> {
    let Some((mut user, at)) = step.device(&ack.user, ack.device)? else {
        return Ok(rejected(Code::Unauthenticated, "no such device"));
    };
    if ack.revision >= user.next_revision {
        return Ok(rejected(Code::BadCursor, "no such receipt revision"));
    }
    if ack.revision <= user.devices[at].receipt_revision {
        return Ok(done(false));
    }
    let trimmed = if user.trimming {
        // Rows that all devices acknowledged earlier may not be deleted yet.
        0
    } else {
        had_by_all(&user).unwrap_or_default()
    };
    user.devices[at].receipt_revision = ack.revision;
    if !trim_from(step, &ack.user, &mut user, trimmed)? {
        cleanup_schedule::trim(step, &ack.user, &mut user);
    }
    step.txn.put_user(&ack.user, user);
    Ok(done(false))
}

/// Starts deleting the rows that every device has acknowledged. The caller stores `user`.
pub(crate) fn settle(step: &mut Step<'_, '_>, name: &str, user: &mut User) -> Result<(), Error> {
    if !trim(step, name, user)? {
        cleanup_schedule::trim(step, name, user);
    }
    Ok(())
}

/// Deletes a bounded number of rows: those that every device has acknowledged, or all rows of a removed account. True
/// if no such rows are left.
pub(crate) fn trim(step: &mut Step<'_, '_>, name: &str, user: &mut User) -> Result<bool, Error> {
    trim_from(step, name, user, 0)
}

/// Gives a user a receipt from the outbox of another shard, or of this one. False if the user does not exist.
pub(crate) fn merge(step: &mut Step<'_, '_>, name: &str, receipt: &Receipt) -> Result<bool, Error> {
    if !step.owns(name) || !UserId::is_valid(&receipt.peer) {
        return Ok(false);
    }
    let Some(mut user) = step.txn.user(name)?.filter(|user| !user.removed) else {
        return Ok(false);
    };
    let revision = user.next_revision;
    if is_watermark(receipt) && !replace(step, name, &mut user, receipt)? {
        return Ok(true);
    }
    make_room(step, name, &mut user, receipt_bytes(receipt))?;
    let receipt = Receipt {
        revision,
        ..receipt.clone()
    };
    let row = ReceiptRow {
        receipt: Some(receipt.clone()),
        written_ms: step.now(),
    };
    count_in(step, &mut user, &receipt);
    let key = Key::Receipt(step.home(), name, revision);
    step.txn.put_new_row(&key, &row);
    user.next_revision += 1;
    step.txn.put_user(name, user);
    step.show_receipt(name, receipt);
    Ok(true)
}

/// Deletes the row of an earlier state of a watermark, and points its index row to the next revision. False, with
/// nothing written, if the watermark does not move. The caller stores `user`.
fn replace(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    receipt: &Receipt,
) -> Result<bool, Error> {
    let home = step.home();
    let number = user.next_revision;
    let index = Key::ReceiptIndex(home, name, step.hash(&receipt.peer), receipt.status());
    let Some(state) = step.txn.row::<Number>(&index)? else {
        step.txn.put_new_row(&index, &Number { number });
        return Ok(true);
    };
    let key = Key::Receipt(home, name, state.number);
    let old: ReceiptRow = step.txn.row(&key)?.unwrap_or_default();
    let old = old.receipt.unwrap_or_default();
    if (receipt.incarnation, receipt.up_to_seq) <= (old.incarnation, old.up_to_seq) {
        return Ok(false);
    }
    // A receipt of an earlier incarnation is about other messages, so its row stays until it is acknowledged.
    if receipt.incarnation == old.incarnation {
        step.txn.delete_row(&key);
        count_out(step, user, &old);
    }
    step.txn.put_row(&index, &Number { number });
    Ok(true)
}

/// The bytes that a receipt counts for. Only fields that no version will change are counted, so that the same number is
/// added and later subtracted.
pub(crate) fn receipt_bytes(receipt: &Receipt) -> u64 {
    /// For the row's key and the fields that every receipt has.
    const EACH: usize = 64;
    /// Two seqs.
    const RANGE: usize = 16;
    let ranges = receipt.ranges.len() + receipt.lost.len();
    (EACH + receipt.peer.len() + RANGE * ranges) as u64
}

/// As [`trim`], where all rows up to the revision `trimmed` are deleted already. Reading that range again would pass
/// over every row that was ever deleted there.
fn trim_from(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    trimmed: u64,
) -> Result<bool, Error> {
    let up_to = match had_by_all(user) {
        Some(revision) => revision,
        None if user.removed => user.next_revision,
        None => return Ok(true),
    };
    let revisions = trimmed.saturating_add(1)..up_to.saturating_add(1);
    let rows = rows(step, name, revisions, TRIM_STEP_ROWS_MAX)?;
    let ended = rows.len() < TRIM_STEP_ROWS_MAX;
    for (revision, row) in rows {
        forget(step, name, user, revision, &row.receipt.unwrap_or_default())?;
    }
    Ok(ended)
}

/// The revision that every device has acknowledged. `None` without devices.
fn had_by_all(user: &User) -> Option<u64> {
    let devices = user.devices.iter();
    devices.map(|device| device.receipt_revision).min()
}

/// Deletes the oldest rows until there is room for one more. Also deletes a bounded number of rows that are older than
/// any message. The caller stores `user`.
fn make_room(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    bytes: u64,
) -> Result<(), Error> {
    let oldest_ms = step.now().saturating_sub(step.limits.receipt_age_max_ms);
    let max = step.limits.receipt_bytes_max;
    let full = |user: &User| user.receipt_bytes.saturating_add(bytes) > max;
    let old = (1..oldest_ms).contains(&user.receipts_since_ms);
    if !full(user) && !old {
        return Ok(());
    }
    for _ in 0..ROOM_ROWS_MAX / ROOM_STEP_ROWS {
        let revisions = user.dropped_revision + 1..user.next_revision;
        let rows = rows(step, name, revisions, ROOM_STEP_ROWS)?;
        let last = rows.len() < ROOM_STEP_ROWS;
        for (revision, row) in rows {
            user.receipts_since_ms = row.written_ms;
            if !full(user) && row.written_ms >= oldest_ms {
                return Ok(());
            }
            let receipt = row.receipt.unwrap_or_default();
            user.dropped_revision = revision;
            forget(step, name, user, revision, &receipt)?;
            step.effects.forgotten_receipts += 1;
        }
        if last {
            break;
        }
    }
    Ok(())
}

/// The existing rows of these revisions, at most `max`.
fn rows(
    step: &Step<'_, '_>,
    name: &str,
    revisions: Range<u64>,
    max: usize,
) -> Result<Vec<(u64, ReceiptRow)>, Error> {
    let home = step.home();
    let key = move |revision| Key::Receipt(home, name, revision);
    let rows = numbered_rows::rows(&*step.txn, revisions, key);
    rows.take(max).collect()
}

fn count_in(step: &mut Step<'_, '_>, user: &mut User, receipt: &Receipt) {
    let bytes = receipt_bytes(receipt);
    user.receipt_bytes += bytes;
    step.sums.receipt_bytes += bytes;
    if user.receipts_since_ms == 0 {
        user.receipts_since_ms = step.now();
    }
}

fn count_out(step: &mut Step<'_, '_>, user: &mut User, receipt: &Receipt) {
    let bytes = receipt_bytes(receipt);
    user.receipt_bytes = less(user.receipt_bytes, bytes);
    step.sums.receipt_bytes = less(step.sums.receipt_bytes, bytes);
    if user.receipt_bytes == 0 {
        user.receipts_since_ms = 0;
    }
}

/// Deletes a row, and its index row if that still points to it. The caller stores `user`.
fn forget(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    revision: u64,
    receipt: &Receipt,
) -> Result<(), Error> {
    let home = step.home();
    step.txn.delete_row(&Key::Receipt(home, name, revision));
    count_out(step, user, receipt);
    if !is_watermark(receipt) {
        return Ok(());
    }
    let index = Key::ReceiptIndex(home, name, step.hash(&receipt.peer), receipt.status());
    if step.txn.row(&index)? == Some(Number { number: revision }) {
        step.txn.delete_row(&index);
    }
    Ok(())
}
