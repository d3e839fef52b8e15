//! Holds receipts, message copies and subscription changes for users on other shards until those
//! shards have committed them.
//!
//! Each destination has two outboxes ([`OutboxId`]). The receipt outbox holds receipts.
//! The copy outbox holds message copies for the senders' other devices, and subscription  changes.
//! The copy outbox has its own limits, so it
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
use roost_base::ids::{OutboxId, ShardId, UserHash, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    GroupMessage, Membership, MessageCopy, Number, OutboxHead, OutboxItem, OutboxRow, OutboxTrim,
    Outcome, PauseTrimming, Recipient, SubscriptionChange, TrimPause,
};
use roost_proto::v1::{Code, Envelope, Receipt, Status, Subscription};

use super::context::{Context, subtract};
use super::rejection::{Handled, done, partly_done, reject};
use super::results::{Admission, Update};
use crate::rows::{self, RowMut, View as _};
use crate::storage::Error;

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

/// Enqueues receipts. Returns `OutboxFull`, without writing anything, if a destination's outbox
/// does not have capacity for a new row. Replacing a watermark does not need extra capacity. Group
/// responses are always accepted, because their number is bounded by the number of messages
/// received from the group plus the number of memberships.
pub(crate) fn enqueue_receipts(
    ctx: &mut Context<'_>,
    receipts: Vec<OutboxItem>,
) -> Result<Admission, Error> {
    let mut replaced_rows = Vec::with_capacity(receipts.len());
    let mut required_rows: BTreeMap<OutboxId, u64> = BTreeMap::new();
    for item in &receipts {
        let destination = ctx.shard_of(UserRef::new(&item.to)).receipt_outbox();
        let replaced = find_watermark(ctx, destination, item)?;
        let is_exempt = matches!(item.content, Some(Content::GroupResponse(_)));
        *required_rows.entry(destination).or_default() +=
            u64::from(replaced.is_none() && !is_exempt);
        replaced_rows.push((destination, replaced));
    }
    for (destination, rows) in required_rows {
        let used_rows = head(ctx, destination)?.rows;
        if rows > 0 && used_rows.saturating_add(rows) > ctx.limits.outbox_rows_max {
            return Ok(Admission::OutboxFull);
        }
    }
    for (item, (destination, replaced)) in receipts.into_iter().zip(replaced_rows) {
        enqueue_receipt(ctx, destination, item, replaced)?;
    }
    Ok(Admission::Admitted)
}

/// Builds an item for a user or group.
pub(crate) fn item(to: &str, content: Content) -> OutboxItem {
    OutboxItem {
        to: to.to_owned(),
        content: Some(content),
        sender_device: 0,
    }
}

/// Whether the outbox accepts more read marks. Read marks may use only half of the outbox, leaving
/// the rest for acks: a member can set any number of read marks while the group's shard is
/// unavailable, and that must not stall queues.
pub(crate) fn has_capacity_for_read_marks(
    ctx: &mut Context<'_>,
    to: UserRef<'_>,
) -> Result<bool, Error> {
    let destination = ctx.shard_of(to).receipt_outbox();
    Ok(head(ctx, destination)?.rows < ctx.limits.outbox_rows_max / 2)
}

/// Whether the outbox has capacity for a copy of this message.
pub(crate) fn has_capacity_for_copy(
    ctx: &mut Context<'_>,
    message: &Envelope,
) -> Result<bool, Error> {
    let destination = ctx.shard_of(UserRef::new(&message.from)).copy_outbox();
    let head = head(ctx, destination)?;
    let bytes = head.copy_bytes.saturating_add(entry_bytes(message));
    Ok(head.rows < COPIES_MAX && bytes <= COPY_BYTES_MAX)
}

/// Enqueues a copy of a message for the sender's other devices. The caller must have checked the
/// capacity.
pub(crate) fn enqueue_copy(
    ctx: &mut Context<'_>,
    message: Envelope,
    ttl_ms: u64,
) -> Result<(), Error> {
    let to = message.from.clone();
    let copy = MessageCopy {
        envelope: Some(message),
        expires_ms: ctx.now().saturating_add(ttl_ms),
    };
    enqueue_item(
        ctx,
        ctx.shard_of(UserRef::new(&to)),
        item(&to, Content::Copy(copy)),
    )
}

/// Returns the recipients whose outbox does not have capacity for another group message, because
/// their shard has been unreachable for a long time.
pub(crate) fn backlogged_recipients(
    ctx: &mut Context<'_>,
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
        let head = head(ctx, destination)?;
        let rows = members.len().div_ceil(GROUP_ROW_USERS_MAX) as u64;
        let bytes = rows * entry_bytes(message) + key_bytes(&members);
        let bytes = head.copy_bytes.saturating_add(bytes);
        if head.rows + rows > factor * COPIES_MAX || bytes > factor * COPY_BYTES_MAX {
            backlogged_users.extend(members.into_iter().map(|member| member.user));
        }
    }
    Ok(backlogged_users)
}

/// Enqueues a group message or notice for the given users. The caller must have checked the
/// capacity, unless `membership` is `Leave`, which is exempt because each member leaves only once.
pub(crate) fn enqueue_group_message(
    ctx: &mut Context<'_>,
    to: &[Recipient],
    message: &Envelope,
    ttl_ms: u64,
    membership: Membership,
) -> Result<(), Error> {
    ctx.record_fan_out(to.len(), message.encoded_len());
    for (destination, members) in group_by_shard(ctx, to) {
        for members in members.chunks(GROUP_ROW_USERS_MAX) {
            let message = GroupMessage {
                envelope: Some(message.clone()),
                to: members.to_vec(),
                expires_ms: ctx.now().saturating_add(ttl_ms),
                membership: membership.into(),
            };
            append(
                ctx,
                destination,
                item("", Content::GroupMessage(message)),
                false,
            )?;
        }
    }
    Ok(())
}

fn group_by_shard(ctx: &Context<'_>, to: &[Recipient]) -> BTreeMap<OutboxId, Vec<Recipient>> {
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
    ctx: &mut Context<'_>,
    from: UserRef<'_>,
    to: UserRef<'_>,
    actions: &[Subscription],
) -> Result<Admission, Error> {
    let destination = ctx.shard_of(to).copy_outbox();
    if head(ctx, destination)?.rows >= COPIES_MAX {
        return Ok(Admission::OutboxFull);
    }
    for &action in actions {
        append(ctx, destination, subscription_item(from, to, action), false)?;
    }
    Ok(Admission::Admitted)
}

/// Returns the item that carries a subscription action.
pub(crate) fn subscription_item(
    from: UserRef<'_>,
    to: UserRef<'_>,
    action: Subscription,
) -> OutboxItem {
    let change = SubscriptionChange {
        from: from.to_owned(),
        action: action.into(),
    };
    item(to.as_str(), Content::Subscription(change))
}

/// Appends an item to the copy outbox, so that it is ordered with the rows from
/// [`enqueue_subscription`] and [`enqueue_group_message`]. The caller limits the number of rows,
/// for example with [`backlog`].
pub(crate) fn enqueue_item(
    ctx: &mut Context<'_>,
    shard: ShardId,
    item: OutboxItem,
) -> Result<(), Error> {
    append(ctx, shard.copy_outbox(), item, false).map(drop)
}

/// Returns the number of rows pending for a shard, across both of its outboxes.
pub(crate) fn backlog(ctx: &mut Context<'_>, shard: ShardId) -> Result<u64, Error> {
    Ok(head(ctx, shard.receipt_outbox())?.rows + head(ctx, shard.copy_outbox())?.rows)
}

/// Returns the outcome for a command whose receipts do not fit in the outbox.
pub(crate) fn overloaded<T>() -> Handled<T> {
    reject(
        Code::Overloaded,
        "too many receipts are pending for another shard",
    )
}

/// Whether a receipt is a watermark. A watermark replaces its previous row; other receipts are
/// appended.
pub(crate) fn is_watermark(receipt: &Receipt) -> bool {
    matches!(receipt.status(), Status::Delivered | Status::Read) && receipt.ranges.is_empty()
}

/// Starts or ends a backup's pause. It replaces the pause of any other backup, which then retries.
pub(crate) fn pause_trimming(ctx: &mut Context<'_>, pause: &PauseTrimming) -> Outcome {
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

fn active_pause(ctx: &Context<'_>) -> Option<TrimPause> {
    (ctx.applied.trim_pause).filter(|pause| ctx.now() < pause.until_ms)
}

/// Deletes a bounded number of rows that the destination has committed, unless trimming is paused.
pub(crate) fn trim(ctx: &mut Context<'_>, trim: &OutboxTrim) -> Result<Outcome, Error> {
    let (txn, destination) = (ctx.txn, OutboxId(trim.destination));
    let mut head = head(ctx, destination)?;
    let last = trim.number.min(head.next_number.saturating_sub(1));
    if active_pause(ctx).is_some() || last <= head.trimmed_number {
        return Ok(done());
    }
    let numbers = head.trimmed_number + 1..last + 1;
    head.trimmed_number = last;
    let mut bytes = 0;
    for (count, row) in (1..).zip(txn.numbered(rows::Outbox, numbers, |it| (destination, it))) {
        let (number, row) = row?;
        let item = row.item.unwrap_or_default();
        if let Some(index) = row
            .is_indexed
            .then(|| index_key(ctx, destination, &item))
            .flatten()
            && txn.get(rows::OutboxIndex, index)? == Some(Number { number })
        {
            txn.delete(rows::OutboxIndex, index);
        }
        delete_row(ctx, &mut head, (destination, number), copy_bytes(&item));
        bytes += copy_bytes(&item);
        if count == TRIM_STEP_ROWS_MAX || bytes >= TRIM_STEP_BYTES_MAX {
            head.trimmed_number = number;
            break;
        }
    }
    let trimmed_number = head.trimmed_number;
    head.inherited
        .retain(|rows| rows.last_number > trimmed_number);
    Ok(if trimmed_number < last {
        partly_done()
    } else {
        done()
    })
}

/// Enqueues a receipt. `replaced` is the number and seq of an earlier value of its watermark.
fn enqueue_receipt(
    ctx: &mut Context<'_>,
    destination: OutboxId,
    item: OutboxItem,
    replaced: Option<(u64, u64)>,
) -> Result<(), Error> {
    if extend_group_receipt(ctx, destination, &item)? == Update::Applied {
        return Ok(());
    }
    let index = backlog_index(ctx, destination, &item)?;
    if let Some((number, old_seq)) = replaced {
        if as_watermark(&item).is_some_and(|receipt| receipt.up_to_seq <= old_seq) {
            return Ok(());
        }
        delete_row(ctx, &mut *head(ctx, destination)?, (destination, number), 0);
    }
    let group = UserRef::new(&item.to).is_group().then(|| item.to.clone());
    let number = append(ctx, destination, item, index.is_some())?;
    if let Some(index) = index {
        ctx.txn.modify_or_default(rows::OutboxIndex, index)?.number = number;
    }
    ctx.last_group_rows
        .extend(group.map(|group| (group, (destination, number))));
    Ok(())
}

/// Adds a receipt's members to the group's last row if it reports the same messages. Only a row of
/// the current batch qualifies, because an older one may have been sent, and replicas combine
/// batches into transactions differently.
fn extend_group_receipt(
    ctx: &Context<'_>,
    destination: OutboxId,
    item: &OutboxItem,
) -> Result<Update, Error> {
    // The group may have moved in a split that this batch has reported.
    let last = ctx
        .last_group_rows
        .get(&item.to)
        .filter(|it| it.0 == destination);
    let (Some(Content::GroupReceipt(new)), Some(&key)) = (&item.content, last) else {
        return Ok(Update::Skipped);
    };
    let mut row = ctx.txn.modify_or_default(rows::Outbox, key)?;
    match row.item.as_mut().and_then(|it| it.content.as_mut()) {
        Some(Content::GroupReceipt(old))
            if old.members.len() < GROUP_ROW_USERS_MAX
                && (old.incarnation, &old.delivered, &old.dropped, old.read)
                    == (new.incarnation, &new.delivered, &new.dropped, new.read) =>
        {
            old.members.extend(&new.members);
            Ok(Update::Applied)
        }
        _ => Ok(Update::Skipped),
    }
}

/// Appends a row, and returns its number.
fn append(
    ctx: &mut Context<'_>,
    destination: OutboxId,
    item: OutboxItem,
    is_indexed: bool,
) -> Result<u64, Error> {
    let bytes = copy_bytes(&item);
    let mut head = head(ctx, destination)?;
    let number = head.next_number.max(1);
    head.next_number = number + 1;
    head.rows += 1;
    head.copy_bytes += bytes;
    ctx.applied.outbox_rows += 1;
    ctx.applied.outbox_copy_bytes += bytes;
    let item = Some(item);
    ctx.txn.put(
        rows::Outbox,
        (destination, number),
        OutboxRow { item, is_indexed },
    );
    ctx.wake_relay(destination);
    Ok(number)
}

/// Deletes a row, and subtracts it from the totals of its outbox and of the shard.
fn delete_row(ctx: &mut Context<'_>, head: &mut OutboxHead, key: (OutboxId, u64), bytes: u64) {
    ctx.txn.delete(rows::Outbox, key);
    head.rows = subtract(head.rows, 1);
    head.copy_bytes = subtract(head.copy_bytes, bytes);
    ctx.applied.outbox_rows = subtract(ctx.applied.outbox_rows, 1);
    ctx.applied.outbox_copy_bytes = subtract(ctx.applied.outbox_copy_bytes, bytes);
}

/// Returns the number of bytes that a message counts against the limit of a queue or an outbox. The
/// result depends only on fields that will not change in future versions, so that deleting it
/// subtracts exactly the amount that appending it added.
pub(crate) fn entry_bytes(envelope: &Envelope) -> u64 {
    (envelope.content_bytes() + envelope.id.len() + envelope.from.len()) as u64
}

/// Returns the number of bytes that an item counts toward the copy limit.
fn copy_bytes(item: &OutboxItem) -> u64 {
    match &item.content {
        Some(Content::Copy(copy)) => copy.envelope.as_ref().map_or(0, entry_bytes),
        Some(Content::GroupMessage(message)) => {
            message.envelope.as_ref().map_or(0, entry_bytes) + key_bytes(&message.to)
        }
        _ => 0,
    }
}

fn key_bytes(recipients: &[Recipient]) -> u64 {
    (recipients.iter().map(|it| it.wrapped_keys.len() as u64)).sum()
}

fn as_watermark(item: &OutboxItem) -> Option<&Receipt> {
    match &item.content {
        Some(Content::Receipt(receipt)) if is_watermark(receipt) => Some(receipt),
        _ => None,
    }
}

/// Returns the number and seq of the row that an item replaces. A watermark of an earlier
/// incarnation covers different messages, and is kept.
fn find_watermark(
    ctx: &Context<'_>,
    destination: OutboxId,
    item: &OutboxItem,
) -> Result<Option<(u64, u64)>, Error> {
    let Some(index) = backlog_index(ctx, destination, item)? else {
        return Ok(None);
    };
    let Number { number } = ctx.txn.get_or_default(rows::OutboxIndex, index)?;
    let row = ctx
        .txn
        .get_or_default(rows::Outbox, (destination, number))?;
    let both = row
        .item
        .as_ref()
        .and_then(as_watermark)
        .zip(as_watermark(item));
    let both = both.filter(|(old, new)| old.incarnation == new.incarnation);
    Ok(both.map(|(old, _)| (number, old.up_to_seq)))
}

type IndexKey = (OutboxId, UserHash, UserHash, Status);

/// Like [`index_key`], but only while the outbox has a backlog.
fn backlog_index(
    ctx: &Context<'_>,
    destination: OutboxId,
    item: &OutboxItem,
) -> Result<Option<IndexKey>, Error> {
    let has_backlog = head(ctx, destination)?.rows >= ctx.limits.outbox_rows_max / BACKLOG_DIVISOR;
    Ok(has_backlog
        .then(|| index_key(ctx, destination, item))
        .flatten())
}

/// Returns the key of the index row that points to a watermark's newest row, or `None` for other
/// items.
fn index_key(ctx: &Context<'_>, destination: OutboxId, item: &OutboxItem) -> Option<IndexKey> {
    let receipt = as_watermark(item)?;
    let [to, peer] = [&item.to, &receipt.peer].map(|user| ctx.secret.user_hash(user));
    Some((destination, to, peer, receipt.status()))
}

fn head<'t>(ctx: &Context<'t>, id: OutboxId) -> Result<RowMut<'t, rows::OutboxHead>, Error> {
    ctx.txn.modify_or_default(rows::OutboxHead, id)
}
