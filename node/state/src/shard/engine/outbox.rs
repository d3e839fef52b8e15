//! Receipts, copies of messages and questions for users of other shards, until those shards have them.
//!
//! Each destination has two outboxes ([`ShardId::copies`]): one with receipts, and one with copies of messages for the
//! other devices of their senders, and with what users ask each other ([`contacts`](crate::shard::accounts::contacts)). The second one has
//! bounds of its own, so it never prevents an acknowledgement.
//!
//! Rows are numbered per destination. The leader's pump sends them in order, and they are deleted once the destination
//! has committed them. A watermark has one row per (destination, user, peer, status). When it moves, it gets a new
//! number and the old row is deleted, so a copy of the old row that is still on its way does no harm. Only the row of
//! an earlier incarnation of the peer stays. *Expired* receipts are never merged with earlier ones, so an *expired*
//! receipt never comes after a watermark that covers it. Items for users of the same shard take the same way.

use std::collections::BTreeMap;

use prost::Message as _;
use roost_base::auth::ClusterSecret;
use roost_base::types::ShardId;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    GroupMessage, Membership, MessageCopy, Number, OutboxHead, OutboxItem, OutboxRow, OutboxTrim,
    Outcome, Recipient, SubscriptionChange, User,
};
use roost_proto::v1::{Code, Envelope, Receipt, Status, Subscription};

use super::apply_context::Step;
use super::numbered_rows;
use super::rejection::{done, rejected};
use crate::shard::queue::entries::entry_bytes;
use crate::storage::Error;
use crate::storage::keys::{Home, Key};

/// How many rows one `OutboxTrim` command deletes.
const TRIM_STEP_ROWS_MAX: usize = 4096;

/// The command also ends after rows of this many bytes, because it reads them.
const TRIM_STEP_BYTES_MAX: u64 = 4 << 20;

/// How many copies can wait for one destination, and the bytes that they count for. They only gather while the destination
/// has no leader or no room on its disks. Beyond it, messages from users there who have several devices get the retryable
/// `OVERLOADED`.
pub(crate) const COPIES_MAX: u64 = 100_000;
const COPY_BYTES_MAX: u64 = 64 << 20;

/// Notices of groups may fill this many times as much, so that messages which wait for a shard do not stop changes of groups.
const NOTICES: u64 = 2;

/// The members that one row of a group's message names. Each gets an entry in the same command.
const GROUP_ROW_USERS_MAX: usize = 128;

/// A receipt for a user or a group.
pub(crate) type Owed = (String, Content);

/// Writes these receipts. False, with nothing written, if a destination has no room for a new row. A watermark that moves needs no
/// new room. An answer to a group always has room: there are never more than messages that came from the group, and memberships.
pub(crate) fn owe(step: &mut Step<'_, '_>, receipts: Vec<Owed>) -> Result<bool, Error> {
    let (home, shards, secret) = (step.home(), step.shards, step.secret);
    let indexes = receipts.iter().filter_map(|(to, receipt)| {
        let destination = ShardId::of_str(to, shards);
        index(secret, home, destination, to, receipt_in(receipt)?)
    });
    step.txn.fetch(indexes)?;
    let mut newest = Vec::with_capacity(receipts.len());
    let mut wanted: BTreeMap<ShardId, u64> = BTreeMap::new();
    for (to, receipt) in &receipts {
        let row = match receipt_in(receipt) {
            Some(receipt) => WatermarkRow::find(step, to, receipt)?,
            None => None,
        };
        let moves = row.as_ref().is_some_and(|row| row.moving.is_some());
        let needs_room = !moves && !matches!(receipt, Content::GroupResponse(_));
        *wanted.entry(step.shard_of(to)).or_default() += u64::from(needs_room);
        newest.push(row);
    }
    for (destination, rows) in wanted {
        let taken = head(step, destination)?.rows;
        if rows > 0 && taken.saturating_add(rows) > step.limits.outbox_rows_max {
            return Ok(false);
        }
    }
    for ((to, receipt), newest) in receipts.into_iter().zip(newest) {
        owe_one(step, to, receipt, newest)?;
    }
    Ok(true)
}

/// Whether read marks may still come. They leave half of the outbox to acknowledgements: a member can set any number of them while
/// the group's shard does not answer, and queues must not stand still for that.
pub(crate) fn has_room_for_read_marks(step: &mut Step<'_, '_>, to: &str) -> Result<bool, Error> {
    let destination = step.shard_of(to);
    Ok(head(step, destination)?.rows < step.limits.outbox_rows_max / 2)
}

/// Whether the outbox has room for one more copy, of this message.
pub(crate) fn has_room_for_copy(
    step: &mut Step<'_, '_>,
    message: &Envelope,
) -> Result<bool, Error> {
    let destination = step.shard_of(&message.from).copies();
    let head = head(step, destination)?;
    let bytes = head.copy_bytes.saturating_add(entry_bytes(message));
    Ok(head.rows < COPIES_MAX && bytes <= COPY_BYTES_MAX)
}

/// Writes a copy of a message for the other devices of its sender. The caller has checked that there is room.
pub(crate) fn copy(step: &mut Step<'_, '_>, message: Envelope, ttl_ms: u64) -> Result<(), Error> {
    let destination = step.shard_of(&message.from).copies();
    let mut head = head(step, destination)?;
    let item = OutboxItem {
        to: message.from.clone(),
        content: Some(Content::Copy(MessageCopy {
            envelope: Some(message),
            expires_ms: step.now().saturating_add(ttl_ms),
        })),
    };
    head.copy_bytes += copy_bytes(&item);
    add(step, destination, head, item);
    Ok(())
}

/// Those of these users whose shards have no room for one more message of a group, because it has been unreachable for long.
pub(crate) fn without_room(
    step: &mut Step<'_, '_>,
    to: &[Recipient],
    message: &Envelope,
) -> Result<Vec<String>, Error> {
    let mut full = Vec::new();
    let times = if message.from.is_empty() { NOTICES } else { 1 };
    for (destination, members) in by_shard(step, to) {
        let head = head(step, destination)?;
        let rows = members.len().div_ceil(GROUP_ROW_USERS_MAX) as u64;
        let bytes = head.copy_bytes.saturating_add(rows * entry_bytes(message));
        if head.rows + rows > times * COPIES_MAX || bytes > times * COPY_BYTES_MAX {
            full.extend(members.into_iter().map(|member| member.user));
        }
    }
    Ok(full)
}

/// Passes a message or notice of a group on to the queues of these users. The caller has checked that there is room, or that
/// `membership` ends: that needs none, because each member leaves only once.
pub(crate) fn post(
    step: &mut Step<'_, '_>,
    to: &[Recipient],
    message: &Envelope,
    ttl_ms: u64,
    membership: Membership,
) -> Result<(), Error> {
    step.count_fan_out(to.len(), message.encoded_len());
    for (destination, members) in by_shard(step, to) {
        for members in members.chunks(GROUP_ROW_USERS_MAX) {
            let mut head = head(step, destination)?;
            let item = OutboxItem {
                to: String::new(),
                content: Some(Content::GroupMessage(GroupMessage {
                    envelope: Some(message.clone()),
                    to: members.to_vec(),
                    expires_ms: step.now().saturating_add(ttl_ms),
                    membership: membership.into(),
                })),
            };
            head.copy_bytes += copy_bytes(&item);
            add(step, destination, head, item);
        }
    }
    Ok(())
}

fn by_shard(step: &Step<'_, '_>, to: &[Recipient]) -> BTreeMap<ShardId, Vec<Recipient>> {
    let mut shards: BTreeMap<ShardId, Vec<Recipient>> = BTreeMap::new();
    for member in to {
        let shard = step.shard_of(&member.user).copies();
        shards.entry(shard).or_default().push(member.clone());
    }
    shards
}

/// Tells the user `to` what `from` has said, in this order. False, with nothing written, if there is no room.
pub(crate) fn say(
    step: &mut Step<'_, '_>,
    from: &str,
    to: &str,
    said: &[Subscription],
) -> Result<bool, Error> {
    let destination = step.shard_of(to).copies();
    if head(step, destination)?.rows >= COPIES_MAX {
        return Ok(false);
    }
    for &word in said {
        let item = OutboxItem {
            to: to.to_owned(),
            content: Some(Content::Subscription(SubscriptionChange {
                from: from.to_owned(),
                action: word.into(),
            })),
        };
        let head = head(step, destination)?;
        add(step, destination, head, item);
    }
    Ok(true)
}

/// Appends an item of a reconciliation to the outbox for copies. It is in order with
/// [`say`] and [`post`]. The caller limits the number of such rows with [`backlog`].
pub(crate) fn push(step: &mut Step<'_, '_>, shard: ShardId, item: OutboxItem) -> Result<(), Error> {
    let head = head(step, shard.copies())?;
    add(step, shard.copies(), head, item);
    Ok(())
}

/// Returns the number of rows that wait for a shard, in both of its outboxes.
pub(crate) fn backlog(step: &mut Step<'_, '_>, shard: ShardId) -> Result<u64, Error> {
    Ok(head(step, shard)?.rows + head(step, shard.copies())?.rows)
}

/// The outcome of a command whose receipts have no room in the outbox.
pub(crate) fn full() -> Outcome {
    rejected(Code::Overloaded, "too many receipts wait for another shard")
}

/// A receipt of a user for a sender, without the entries that it is about.
pub(crate) fn receipt(name: &str, user: &User, status: Status) -> Receipt {
    Receipt {
        peer: name.to_owned(),
        status: status.into(),
        incarnation: user.incarnation,
        ..Receipt::default()
    }
}

/// A receipt of a user for all messages of a sender up to a seq. It names those that are lost, so that it does not cover them.
pub(crate) fn watermark(name: &str, user: &User, status: Status, up_to_seq: u64) -> Receipt {
    let lost = user.lost.iter().filter(|range| range.first <= up_to_seq);
    Receipt {
        up_to_seq,
        lost: lost.copied().collect(),
        ..receipt(name, user, status)
    }
}

/// Whether a receipt is a watermark. Watermarks replace their earlier row; other receipts are added.
pub(crate) fn is_watermark(receipt: &Receipt) -> bool {
    matches!(receipt.status(), Status::Delivered | Status::Read) && receipt.ranges.is_empty()
}

/// Deletes rows that the destination has committed, in a bounded step.
pub(crate) fn trim(step: &mut Step<'_, '_>, trim: &OutboxTrim) -> Result<Outcome, Error> {
    let (home, secret) = (step.home(), step.secret);
    let destination = ShardId(trim.destination);
    let mut head = head(step, destination)?;
    let number = trim.number.min(head.next_number - 1);
    if number <= head.trimmed_number {
        return Ok(done(false));
    }
    let (rows, ended) = first_rows(step, destination, head.trimmed_number + 1, number)?;
    head.trimmed_number = match rows.last() {
        Some(&(last, _)) if !ended => last,
        _ => number,
    };
    let indexes = rows.iter().filter_map(|(_, item)| {
        let receipt = receipt_in(item.content.as_ref()?)?;
        index(secret, home, destination, &item.to, receipt)
    });
    step.txn.fetch(indexes)?;
    for (number, item) in rows {
        forget(step, destination, number, &item)?;
        head.rows -= 1;
        head.copy_bytes -= copy_bytes(&item);
    }
    let more = head.trimmed_number < number;
    put_head(step, destination, head);
    Ok(done(more))
}

/// The rows of one trimming step, and whether these are all rows up to the number `last`.
fn first_rows(
    step: &Step<'_, '_>,
    destination: ShardId,
    first: u64,
    last: u64,
) -> Result<(Vec<(u64, OutboxItem)>, bool), Error> {
    let home = step.home();
    let numbers = first..last.saturating_add(1);
    let key = |number| Key::Outbox(home, destination, number);
    let (mut rows, mut bytes) = (Vec::new(), 0);
    for row in numbered_rows::rows(&*step.txn, numbers, key) {
        let (number, row): (u64, OutboxRow) = row?;
        let item = row.item.unwrap_or_default();
        bytes += copy_bytes(&item);
        rows.push((number, item));
        if rows.len() == TRIM_STEP_ROWS_MAX || bytes >= TRIM_STEP_BYTES_MAX {
            return Ok((rows, false));
        }
    }
    Ok((rows, true))
}

/// Writes a receipt. It replaces the newest row if that is an earlier state of the same watermark.
fn owe_one(
    step: &mut Step<'_, '_>,
    to: String,
    content: Content,
    newest: Option<WatermarkRow>,
) -> Result<(), Error> {
    let home = step.home();
    let destination = step.shard_of(&to);
    let mut head = head(step, destination)?;
    let is_indexed = newest.is_some();
    if let Some(WatermarkRow {
        number,
        moving: Some(old),
    }) = newest
    {
        if receipt_in(&content).is_some_and(|receipt| receipt.up_to_seq <= old.up_to_seq) {
            return Ok(());
        }
        step.txn.delete_row(&Key::Outbox(home, destination, number));
        head.rows -= 1;
    }
    let number = head.next_number;
    let index = receipt_in(&content)
        .and_then(|receipt| index(step.secret, home, destination, &to, receipt));
    if let Some(index) = index {
        if is_indexed {
            step.txn.put_row(&index, &Number { number })
        } else {
            step.txn.put_new_row(&index, &Number { number })
        }
    }
    let content = Some(content);
    add(step, destination, head, OutboxItem { to, content });
    Ok(())
}

/// Adds a row, and stores the head.
fn add(step: &mut Step<'_, '_>, destination: ShardId, mut head: OutboxHead, item: OutboxItem) {
    let key = Key::Outbox(step.home(), destination, head.next_number);
    head.next_number += 1;
    head.rows += 1;
    step.txn.put_new_row(&key, &OutboxRow { item: Some(item) });
    put_head(step, destination, head);
    step.will_pump(destination);
}

fn receipt_in(content: &Content) -> Option<&Receipt> {
    match content {
        Content::Receipt(receipt) => Some(receipt),
        _ => None,
    }
}

/// The bytes that an item counts for in the bound for copies.
fn copy_bytes(item: &OutboxItem) -> u64 {
    match &item.content {
        Some(Content::Copy(copy)) => copy.envelope.as_ref().map_or(0, entry_bytes),
        Some(Content::GroupMessage(message)) => message.envelope.as_ref().map_or(0, entry_bytes),
        _ => 0,
    }
}

/// The newest row with a watermark's receiver, peer and status.
struct WatermarkRow {
    number: u64,
    /// The row's receipt, if the new watermark replaces it. `None` for a receipt of an earlier incarnation: that is
    /// about other messages, so it stays.
    moving: Option<Receipt>,
}

impl WatermarkRow {
    fn find(step: &Step<'_, '_>, to: &str, receipt: &Receipt) -> Result<Option<Self>, Error> {
        let (home, destination) = (step.home(), step.shard_of(to));
        let Some(index) = index(step.secret, home, destination, to, receipt) else {
            return Ok(None);
        };
        let Some(Number { number }) = step.txn.row(&index)? else {
            return Ok(None);
        };
        let key = Key::Outbox(home, destination, number);
        let row: Option<OutboxRow> = step.txn.row(&key)?;
        let moving = row.and_then(|row| match row.item?.content? {
            Content::Receipt(receipt) => Some(receipt),
            _ => None,
        });
        Ok(Some(Self {
            number,
            moving: moving.filter(|old| old.incarnation == receipt.incarnation),
        }))
    }
}

/// The key of the row that holds the number of a watermark's newest row. `None` for other receipts.
fn index(
    secret: &ClusterSecret,
    home: Home,
    destination: ShardId,
    to: &str,
    receipt: &Receipt,
) -> Option<Key<'static>> {
    is_watermark(receipt).then(|| {
        let (to, peer) = (secret.user_hash(to), secret.user_hash(&receipt.peer));
        Key::OutboxIndex(home, destination, to, peer, receipt.status())
    })
}

/// Deletes a row, and its index row if that still points to it.
fn forget(
    step: &mut Step<'_, '_>,
    destination: ShardId,
    number: u64,
    item: &OutboxItem,
) -> Result<(), Error> {
    let home = step.home();
    step.txn.delete_row(&Key::Outbox(home, destination, number));
    if let Some(index) = item
        .content
        .as_ref()
        .and_then(receipt_in)
        .and_then(|receipt| index(step.secret, home, destination, &item.to, receipt))
        && step.txn.row(&index)? == Some(Number { number })
    {
        step.txn.delete_row(&index);
    }
    Ok(())
}

fn head(step: &mut Step<'_, '_>, destination: ShardId) -> Result<OutboxHead, Error> {
    let key = Key::OutboxHead(step.home(), destination);
    let head: Option<OutboxHead> = step.txn.hot(&key)?;
    Ok(head.unwrap_or(OutboxHead {
        next_number: 1,
        ..OutboxHead::default()
    }))
}

fn put_head(step: &mut Step<'_, '_>, destination: ShardId, head: OutboxHead) {
    let key = Key::OutboxHead(step.home(), destination);
    step.txn.put_hot(&key, head);
}
