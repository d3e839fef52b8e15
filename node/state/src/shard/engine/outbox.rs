//! Holds receipts, message copies and subscription changes for users on other shards until those
//! shards have committed them.
//!
//! Each destination has two outboxes ([`OutboxId`]). The receipt outbox holds receipts.
//! The copy outbox holds message copies for the senders' other devices, and subscription changes
//! ([`contacts`](crate::shard::accounts::contacts)). The copy outbox has its own limits, so it
//! never blocks an ack.
//!
//! Rows are numbered per destination. The leader's outbox relay sends them in order, and they are
//! deleted once the destination has committed them. Items for users on this shard also go through
//! the outbox.
//!
//! During a backlog, a watermark has one row per (destination, user, peer, status). When it
//! advances, it gets a row with a new number and the old row is deleted, so an in-flight copy of
//! the old row is harmless. The old row is kept only if it refers to an earlier incarnation of the
//! peer. *Expired* receipts are never merged with earlier receipts, so an *expired* receipt never
//! arrives after a watermark that covers it.

use std::collections::BTreeMap;

use prost::Message as _;
use roost_base::auth::ClusterSecret;
use roost_base::ids::{OutboxId, ShardId, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    GroupMessage, Membership, MessageCopy, Number, OutboxHead, OutboxItem, OutboxRow, OutboxTrim,
    Outcome, PauseTrimming, Recipient, SubscriptionChange, TrimPause, User,
};
use roost_proto::v1::{Code, Envelope, Receipt, Status, Subscription};

use super::apply_context::{ApplyContext, subtract};
use super::numbered_rows;
use super::rejection::{done, partly_done, rejected};
use super::results::{Admission, Update};
use crate::shard::queue::entries::entry_bytes;
use crate::storage::Error;
use crate::storage::keys::{Key, StatePrefix};

/// Maximum number of rows that one `OutboxTrim` command deletes.
const TRIM_STEP_ROWS_MAX: usize = 4096;

/// Maximum number of bytes that one `OutboxTrim` command deletes, since it has to read the rows.
const TRIM_STEP_BYTES_MAX: u64 = 4 << 20;

/// Maximum number and total size of the copies pending for one destination. Copies accumulate only
/// while the destination is without a leader or its disks are full. Beyond this limit, sends by
/// that shard's users who have multiple devices fail with the retryable error `OVERLOADED`.
pub(crate) const COPIES_MAX: u64 = 100_000;
const COPY_BYTES_MAX: u64 = 64 << 20;

/// Factor by which group notices may exceed the copy limits, so that a message backlog for one
/// shard does not block group changes.
const NOTICE_LIMIT_FACTOR: u64 = 2;

/// Maximum number of members in one group message row. The destination appends an entry for each of
/// them within a single command.
const GROUP_ROW_USERS_MAX: usize = 64;

/// An outbox has a backlog from this fraction of its capacity. Until then, its rows are deleted so
/// soon that indexing watermarks would cost more than merging them saves.
const BACKLOG_DIVISOR: u64 = 1024;

/// A receipt and the user or group that it is addressed to.
pub(crate) type OutgoingReceipt = (String, Content);

/// Enqueues receipts. Returns `OutboxFull`, without writing anything, if a destination's outbox
/// does not have capacity for a new row. Replacing a watermark does not need extra capacity. Group
/// responses are always accepted, because their number is bounded by the number of messages
/// received from the group plus the number of memberships.
pub(crate) fn enqueue_receipts(
    ctx: &mut ApplyContext<'_, '_>,
    receipts: Vec<OutgoingReceipt>,
) -> Result<Admission, Error> {
    let mut newest_rows = Vec::with_capacity(receipts.len());
    let mut required_rows: BTreeMap<OutboxId, u64> = BTreeMap::new();
    for (to, receipt) in &receipts {
        let to = UserRef::new(to);
        let row = match as_receipt(receipt) {
            Some(receipt) if has_backlog(ctx, to)? => WatermarkRow::find(ctx, to, receipt)?,
            _ => None,
        };
        let replaces_row = row
            .as_ref()
            .is_some_and(|row| row.replaceable_receipt.is_some());
        let needs_capacity = !replaces_row && !matches!(receipt, Content::GroupResponse(_));
        *required_rows
            .entry(ctx.shard_of(to).receipt_outbox())
            .or_default() += u64::from(needs_capacity);
        newest_rows.push(row);
    }
    for (destination, rows) in required_rows {
        let used_rows = load_head(ctx, destination)?.rows;
        if rows > 0 && used_rows.saturating_add(rows) > ctx.limits.outbox_rows_max {
            return Ok(Admission::OutboxFull);
        }
    }
    for ((to, receipt), newest_rows) in receipts.into_iter().zip(newest_rows) {
        enqueue_receipt(ctx, to, receipt, newest_rows)?;
    }
    Ok(Admission::Admitted)
}

fn has_backlog(ctx: &mut ApplyContext<'_, '_>, to: UserRef<'_>) -> Result<bool, Error> {
    Ok(load_head(ctx, ctx.shard_of(to).receipt_outbox())?.rows
        >= ctx.limits.outbox_rows_max / BACKLOG_DIVISOR)
}

/// Whether the outbox accepts more read marks. Read marks may use only half of the outbox, leaving
/// the rest for acks: a member can set any number of read marks while the group's shard is
/// unavailable, and that must not stall queues.
pub(crate) fn has_capacity_for_read_marks(
    ctx: &mut ApplyContext<'_, '_>,
    to: UserRef<'_>,
) -> Result<bool, Error> {
    let destination = ctx.shard_of(to).receipt_outbox();
    Ok(load_head(ctx, destination)?.rows < ctx.limits.outbox_rows_max / 2)
}

/// Whether the outbox has capacity for a copy of this message.
pub(crate) fn has_capacity_for_copy(
    ctx: &mut ApplyContext<'_, '_>,
    message: &Envelope,
) -> Result<bool, Error> {
    let destination = ctx.shard_of(UserRef::new(&message.from)).copy_outbox();
    let head = load_head(ctx, destination)?;
    let bytes = head.copy_bytes.saturating_add(entry_bytes(message));
    Ok(head.rows < COPIES_MAX && bytes <= COPY_BYTES_MAX)
}

/// Enqueues a copy of a message for the sender's other devices. The caller must have checked the
/// capacity.
pub(crate) fn enqueue_copy(
    ctx: &mut ApplyContext<'_, '_>,
    message: Envelope,
    ttl_ms: u64,
) -> Result<(), Error> {
    let destination = ctx.shard_of(UserRef::new(&message.from)).copy_outbox();
    let head = load_head(ctx, destination)?;
    let item = OutboxItem {
        to: message.from.clone(),
        content: Some(Content::Copy(MessageCopy {
            envelope: Some(message),
            expires_ms: ctx.now().saturating_add(ttl_ms),
        })),
    };
    append_item(ctx, destination, head, item);
    Ok(())
}

/// Returns the recipients whose outbox does not have capacity for another group message, because
/// their shard has been unreachable for a long time.
pub(crate) fn backlogged_recipients(
    ctx: &mut ApplyContext<'_, '_>,
    to: &[Recipient],
    message: &Envelope,
) -> Result<Vec<String>, Error> {
    let mut backlogged_users = Vec::new();
    let factor = if message.from.is_empty() {
        NOTICE_LIMIT_FACTOR
    } else {
        1
    };
    for (destination, members) in group_by_shard(ctx, to) {
        let head = load_head(ctx, destination)?;
        let rows = members.len().div_ceil(GROUP_ROW_USERS_MAX) as u64;
        let bytes = head.copy_bytes.saturating_add(rows * entry_bytes(message));
        if head.rows + rows > factor * COPIES_MAX || bytes > factor * COPY_BYTES_MAX {
            backlogged_users.extend(members.into_iter().map(|member| member.user));
        }
    }
    Ok(backlogged_users)
}

/// Enqueues a group message or notice for the given users. The caller must have checked the
/// capacity, unless `membership` is `Leave`, which is exempt because each member leaves only once.
pub(crate) fn enqueue_group_message(
    ctx: &mut ApplyContext<'_, '_>,
    to: &[Recipient],
    message: &Envelope,
    ttl_ms: u64,
    membership: Membership,
) -> Result<(), Error> {
    ctx.record_fan_out(to.len(), message.encoded_len());
    for (destination, members) in group_by_shard(ctx, to) {
        for members in members.chunks(GROUP_ROW_USERS_MAX) {
            let head = load_head(ctx, destination)?;
            let item = OutboxItem {
                to: String::new(),
                content: Some(Content::GroupMessage(GroupMessage {
                    envelope: Some(message.clone()),
                    to: members.to_vec(),
                    expires_ms: ctx.now().saturating_add(ttl_ms),
                    membership: membership.into(),
                })),
            };
            append_item(ctx, destination, head, item);
        }
    }
    Ok(())
}

fn group_by_shard(
    ctx: &ApplyContext<'_, '_>,
    to: &[Recipient],
) -> BTreeMap<OutboxId, Vec<Recipient>> {
    let mut shards: BTreeMap<OutboxId, Vec<Recipient>> = BTreeMap::new();
    for member in to {
        let outbox = ctx.shard_of(UserRef::new(&member.user)).copy_outbox();
        shards.entry(outbox).or_default().push(member.clone());
    }
    shards
}

/// Enqueues subscription actions from `from` to `to`, in order. Returns `OutboxFull`, without
/// writing anything, if the outbox is full.
pub(crate) fn enqueue_subscription(
    ctx: &mut ApplyContext<'_, '_>,
    from: UserRef<'_>,
    to: UserRef<'_>,
    actions: &[Subscription],
) -> Result<Admission, Error> {
    let destination = ctx.shard_of(to).copy_outbox();
    if load_head(ctx, destination)?.rows >= COPIES_MAX {
        return Ok(Admission::OutboxFull);
    }
    for &action in actions {
        let head = load_head(ctx, destination)?;
        append_item(ctx, destination, head, subscription_item(from, to, action));
    }
    Ok(Admission::Admitted)
}

/// Returns the item that carries a subscription action.
pub(crate) fn subscription_item(
    from: UserRef<'_>,
    to: UserRef<'_>,
    action: Subscription,
) -> OutboxItem {
    OutboxItem {
        to: to.to_owned(),
        content: Some(Content::Subscription(SubscriptionChange {
            from: from.to_owned(),
            action: action.into(),
        })),
    }
}

/// Appends an item to the copy outbox, so that it is ordered with the rows from
/// [`enqueue_subscription`] and [`enqueue_group_message`]. The caller limits the number of rows,
/// for example with [`backlog`].
pub(crate) fn enqueue_item(
    ctx: &mut ApplyContext<'_, '_>,
    shard: ShardId,
    item: OutboxItem,
) -> Result<(), Error> {
    let head = load_head(ctx, shard.copy_outbox())?;
    append_item(ctx, shard.copy_outbox(), head, item);
    Ok(())
}

/// Returns the number of rows pending for a shard, across both of its outboxes.
pub(crate) fn backlog(ctx: &mut ApplyContext<'_, '_>, shard: ShardId) -> Result<u64, Error> {
    Ok(load_head(ctx, shard.receipt_outbox())?.rows + load_head(ctx, shard.copy_outbox())?.rows)
}

/// Returns the outcome for a command whose receipts do not fit in the outbox.
pub(crate) fn overloaded() -> Outcome {
    rejected(
        Code::Overloaded,
        "too many receipts are pending for another shard",
    )
}

/// Builds a receipt from a user to a sender. The caller fills in the entries that it covers.
pub(crate) fn receipt(user_id: UserRef<'_>, user: &User, status: Status) -> Receipt {
    Receipt {
        peer: user_id.to_owned(),
        status: status.into(),
        incarnation: user.incarnation,
        ..Receipt::default()
    }
}

/// Builds a receipt from a user for all of a sender's messages up to a seq. Lost ranges are listed
/// in the receipt so that they are excluded from it.
pub(crate) fn watermark(
    user_id: UserRef<'_>,
    user: &User,
    status: Status,
    up_to_seq: u64,
) -> Receipt {
    let lost_ranges = user
        .lost_seqs
        .iter()
        .filter(|range| range.first <= up_to_seq);
    Receipt {
        up_to_seq,
        lost: lost_ranges.copied().collect(),
        ..receipt(user_id, user, status)
    }
}

/// Whether a receipt is a watermark. A watermark replaces its previous row; other receipts are
/// appended.
pub(crate) fn is_watermark(receipt: &Receipt) -> bool {
    matches!(receipt.status(), Status::Delivered | Status::Read) && receipt.ranges.is_empty()
}

/// Starts or ends a backup's pause. It replaces the pause of any other backup, which then retries.
pub(crate) fn pause_trimming(ctx: &mut ApplyContext<'_, '_>, pause: &PauseTrimming) -> Outcome {
    let is_own = active_pause(ctx).is_some_and(|it| it.snapshot_id == pause.snapshot_id);
    match (is_own, pause.duration_ms) {
        (true, 0) => ctx.applied.trim_pause = None,
        (true, _) | (false, 0) => {}
        (false, duration_ms) => {
            ctx.applied.trim_pause = Some(TrimPause {
                snapshot_id: pause.snapshot_id,
                until_ms: ctx.now().saturating_add(duration_ms),
            });
        }
    }
    done()
}

fn active_pause(ctx: &ApplyContext<'_, '_>) -> Option<TrimPause> {
    (ctx.applied.trim_pause).filter(|pause| ctx.now() < pause.until_ms)
}

/// Deletes a bounded number of rows that the destination has committed, unless trimming is paused.
pub(crate) fn trim(ctx: &mut ApplyContext<'_, '_>, trim: &OutboxTrim) -> Result<Outcome, Error> {
    if active_pause(ctx).is_some() {
        return Ok(done());
    }
    let destination = OutboxId(trim.destination);
    let mut head = load_head(ctx, destination)?;
    let number = trim.number.min(head.next_number - 1);
    if number <= head.trimmed_number {
        return Ok(done());
    }
    let (rows, is_complete) = load_trim_batch(ctx, destination, head.trimmed_number + 1, number)?;
    head.trimmed_number = match rows.last() {
        Some(&(last, _)) if !is_complete => last,
        _ => number,
    };
    for (number, row) in rows {
        delete_row(ctx, destination, number, &row)?;
        uncount_row(ctx, &mut head, row.item.as_ref().map_or(0, copy_bytes));
    }
    let trimmed_number = head.trimmed_number;
    head.inherited
        .retain(|rows| rows.last_number > trimmed_number);

    put_head(ctx, destination, head);
    Ok(if trimmed_number < number {
        partly_done()
    } else {
        done()
    })
}

/// Returns the rows for one trim step, and whether they include all rows up to number `last`.
fn load_trim_batch(
    ctx: &ApplyContext<'_, '_>,
    destination: OutboxId,
    first: u64,
    last: u64,
) -> Result<(Vec<(u64, OutboxRow)>, bool), Error> {
    let prefix = ctx.prefix();
    let numbers = first..last.saturating_add(1);
    let key = |number| Key::Outbox(prefix, destination, number);
    let mut rows = Vec::new();
    let mut bytes = 0;
    for row in numbered_rows::rows(&*ctx.txn, numbers, key) {
        let (number, row): (u64, OutboxRow) = row?;
        bytes += row.item.as_ref().map_or(0, copy_bytes);
        rows.push((number, row));
        if rows.len() == TRIM_STEP_ROWS_MAX || bytes >= TRIM_STEP_BYTES_MAX {
            return Ok((rows, false));
        }
    }
    Ok((rows, true))
}

/// Enqueues a receipt, replacing the newest row if that row holds an earlier value of the same
/// watermark.
fn enqueue_receipt(
    ctx: &mut ApplyContext<'_, '_>,
    to: String,
    content: Content,
    newest_row: Option<WatermarkRow>,
) -> Result<(), Error> {
    let prefix = ctx.prefix();
    let recipient = UserRef::new(&to);
    let destination = ctx.shard_of(recipient).receipt_outbox();
    let mut head = load_head(ctx, destination)?;
    if extend_group_receipt(ctx, recipient, &content)? == Update::Applied {
        return Ok(());
    }
    let has_backlog = has_backlog(ctx, recipient)?;
    if let Some(WatermarkRow {
        number,
        replaceable_receipt: Some(old_receipt),
    }) = newest_row
    {
        if as_receipt(&content).is_some_and(|receipt| receipt.up_to_seq <= old_receipt.up_to_seq) {
            return Ok(());
        }
        ctx.txn
            .delete_row(&Key::Outbox(prefix, destination, number));
        uncount_row(ctx, &mut head, 0);
    }
    let number = head.next_number;
    let index = as_receipt(&content)
        .filter(|_| has_backlog)
        .and_then(|receipt| index_key(ctx.secret, prefix, destination, recipient, receipt));
    if let Some(index) = &index {
        ctx.txn.put_short_lived_row(index, &Number { number })?;
    }
    if recipient.is_group() {
        ctx.last_group_rows
            .insert(to.clone(), (destination, number));
    }
    let content = Some(content);
    let row = OutboxRow {
        item: Some(OutboxItem { to, content }),
        is_indexed: index.is_some(),
    };
    append_row(ctx, destination, head, &row);
    Ok(())
}

/// Adds a receipt's members to the group's last row if it reports the same messages. Only a row of
/// the current batch qualifies, because an older one may have been sent, and replicas combine
/// batches into transactions differently.
fn extend_group_receipt(
    ctx: &mut ApplyContext<'_, '_>,
    group: UserRef<'_>,
    content: &Content,
) -> Result<Update, Error> {
    let (Content::GroupReceipt(new), Some(&(destination, number))) =
        (content, ctx.last_group_rows.get(group.as_str()))
    else {
        return Ok(Update::Skipped);
    };
    let key = Key::Outbox(ctx.prefix(), destination, number);
    let mut row: OutboxRow = ctx.txn.row(&key)?.unwrap_or_default();
    let Some(Content::GroupReceipt(old)) = row.item.as_mut().and_then(|it| it.content.as_mut())
    else {
        return Ok(Update::Skipped);
    };
    // The group may have moved in a split that this batch has reported.
    let can_extend = destination == ctx.shard_of(group).receipt_outbox()
        && old.members.len() < GROUP_ROW_USERS_MAX
        && (old.incarnation, &old.delivered, &old.dropped, old.read)
            == (new.incarnation, &new.delivered, &new.dropped, new.read);
    if !can_extend {
        return Ok(Update::Skipped);
    }
    old.members.extend(&new.members);
    ctx.txn.put_new_row(&key, &row);
    Ok(Update::Applied)
}

fn append_item(
    ctx: &mut ApplyContext<'_, '_>,
    destination: OutboxId,
    head: OutboxHead,
    item: OutboxItem,
) {
    let row = OutboxRow {
        item: Some(item),
        is_indexed: false,
    };
    append_row(ctx, destination, head, &row);
}

/// Appends a row and stores the outbox head.
fn append_row(
    ctx: &mut ApplyContext<'_, '_>,
    destination: OutboxId,
    mut head: OutboxHead,
    row: &OutboxRow,
) {
    let bytes = row.item.as_ref().map_or(0, copy_bytes);
    let key = Key::Outbox(ctx.prefix(), destination, head.next_number);
    head.next_number += 1;
    head.rows += 1;
    head.copy_bytes += bytes;
    ctx.applied.outbox_rows += 1;
    ctx.applied.outbox_copy_bytes += bytes;
    ctx.txn.put_new_row(&key, row);
    put_head(ctx, destination, head);
    ctx.wake_relay(destination);
}

/// Subtracts a deleted row from the totals of its outbox and of the shard.
fn uncount_row(ctx: &mut ApplyContext<'_, '_>, head: &mut OutboxHead, copy_bytes: u64) {
    head.rows = subtract(head.rows, 1);
    head.copy_bytes = subtract(head.copy_bytes, copy_bytes);
    ctx.applied.outbox_rows = subtract(ctx.applied.outbox_rows, 1);
    ctx.applied.outbox_copy_bytes = subtract(ctx.applied.outbox_copy_bytes, copy_bytes);
}

fn as_receipt(content: &Content) -> Option<&Receipt> {
    match content {
        Content::Receipt(receipt) => Some(receipt),
        _ => None,
    }
}

/// Returns the number of bytes that an item counts toward the copy limit.
fn copy_bytes(item: &OutboxItem) -> u64 {
    match &item.content {
        Some(Content::Copy(copy)) => copy.envelope.as_ref().map_or(0, entry_bytes),
        Some(Content::GroupMessage(message)) => message.envelope.as_ref().map_or(0, entry_bytes),
        _ => 0,
    }
}

/// The newest outbox row for a given watermark's recipient, peer and status.
struct WatermarkRow {
    number: u64,
    /// The row's receipt, if the new watermark replaces it. `None` for a receipt of an earlier
    /// incarnation, which covers different messages and is kept.
    replaceable_receipt: Option<Receipt>,
}

impl WatermarkRow {
    fn find(
        ctx: &ApplyContext<'_, '_>,
        to: UserRef<'_>,
        receipt: &Receipt,
    ) -> Result<Option<Self>, Error> {
        let prefix = ctx.prefix();
        let destination = ctx.shard_of(to).receipt_outbox();
        let Some(index) = index_key(ctx.secret, prefix, destination, to, receipt) else {
            return Ok(None);
        };
        let Some(Number { number }) = ctx.txn.row(&index)? else {
            return Ok(None);
        };
        let key = Key::Outbox(prefix, destination, number);
        let row: Option<OutboxRow> = ctx.txn.row(&key)?;
        let previous_receipt = row.and_then(|row| match row.item?.content? {
            Content::Receipt(receipt) => Some(receipt),
            _ => None,
        });
        Ok(Some(Self {
            number,
            replaceable_receipt: previous_receipt
                .filter(|old_receipt| old_receipt.incarnation == receipt.incarnation),
        }))
    }
}

/// Returns the key of the index row that points to a watermark's newest row, or `None` for other
/// receipts.
fn index_key(
    secret: &ClusterSecret,
    prefix: StatePrefix,
    destination: OutboxId,
    to: UserRef<'_>,
    receipt: &Receipt,
) -> Option<Key<'static>> {
    is_watermark(receipt).then(|| {
        let to = secret.user_hash(to.as_str());
        let peer = secret.user_hash(&receipt.peer);
        Key::OutboxIndex(prefix, destination, to, peer, receipt.status())
    })
}

/// Deletes a row, along with its index row if the index still points to it.
fn delete_row(
    ctx: &mut ApplyContext<'_, '_>,
    destination: OutboxId,
    number: u64,
    row: &OutboxRow,
) -> Result<(), Error> {
    let prefix = ctx.prefix();
    ctx.txn
        .delete_row(&Key::Outbox(prefix, destination, number));
    if let Some(item) = row.item.as_ref().filter(|_| row.is_indexed)
        && let Some(index) = item
            .content
            .as_ref()
            .and_then(as_receipt)
            .and_then(|receipt| {
                index_key(
                    ctx.secret,
                    prefix,
                    destination,
                    UserRef::new(&item.to),
                    receipt,
                )
            })
        && ctx.txn.row(&index)? == Some(Number { number })
    {
        ctx.txn.delete_row(&index);
    }
    Ok(())
}

fn load_head(ctx: &mut ApplyContext<'_, '_>, destination: OutboxId) -> Result<OutboxHead, Error> {
    let key = Key::OutboxHead(ctx.prefix(), destination);
    let head: Option<OutboxHead> = ctx.txn.hot(&key)?;
    Ok(head.unwrap_or(OutboxHead {
        next_number: 1,
        ..OutboxHead::default()
    }))
}

fn put_head(ctx: &mut ApplyContext<'_, '_>, destination: OutboxId, head: OutboxHead) {
    let key = Key::OutboxHead(ctx.prefix(), destination);
    ctx.txn.put_hot(&key, head);
}
