//! Tracks which members of a group have received and read each message.
//!
//! Each member's shard reports the messages that the member has acked
//! ([`delivery_tracking`]) or read
//! ([`read_marks`](crate::shard::queue::read_marks)). The sender gets a *delivered* receipt once
//! all recipients have the message, and a *read* receipt once all have read it. A message therefore
//! causes at most two receipts, regardless of group size. Per-member status is available on
//! request. The group does not wait for users who turn out not to be members or whose accounts were
//! removed.
//!
//! A member set is a bitmap with one bit per member slot. The low bits of a member number hold the
//! member's slot. To keep the sets small, a new member reuses a former member's slot under a
//! different member number. In the sets of earlier messages, that slot still refers to the former
//! member, because a member is reported only for messages after their
//! `MemberRow.added_at_seq`.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use roost_base::ids::{UserId, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{GroupReceipt, GroupReceipts, Recipient};
use roost_proto::v1::{self, Envelope, Receipt, Status};

use super::group_state::{self, Group};
use crate::rows::{self, View as _};
use crate::shard::engine::context::Context;
use crate::shard::engine::outbox;
use crate::shard::engine::results::Disposition;
use crate::shard::queue::{delivery_tracking, seq_gaps};
use crate::storage::Error;
use crate::time::DAY_MS;

/// Retention period for per-member receipts.
pub(super) const RETENTION_MS: u64 = 30 * DAY_MS;

/// Maximum number of messages per group whose receipts are tracked. Older messages stay in the
/// *accepted* status.
pub const TRACKED_MESSAGES_MAX: u64 = 100_000;

/// Number of old rows deleted for each new row beyond [`TRACKED_MESSAGES_MAX`].
const PRUNE_BATCH_ROWS: usize = 4;

/// Maximum number of messages that one read mark marks as read, counting back from its last seq.
const READ_BACK_MAX: u64 = 1024;

/// Seqs of the messages that have reached a new status, by sender and status.
type StatusChanges = BTreeMap<(String, Status), Vec<v1::Range>>;

/// The status that a receipt reports for one member and message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mark {
    Delivered,
    Read,
    /// The member will never receive the message.
    Dropped,
}

/// Starts tracking receipts for a new message.
pub(crate) fn start_tracking(
    ctx: &mut Context<'_>,
    group: &mut Group<'_>,
    sender: u64,
    recipients: &[Recipient],
    envelope: &Envelope,
) -> Result<(), Error> {
    let (seq, relates_to) = (group.row.next_seq, envelope.relates_to.as_deref());
    let mut recipient_set = Vec::new();
    for recipient in recipients {
        add(&mut recipient_set, recipient.member_number);
    }
    let receipts = GroupReceipts {
        sender,
        is_by_phone_user: group.row.is_by_app_user && UserId::is_phone_user(&envelope.from),
        recipients: recipient_set.into(),
        relation: relates_to.map_or(0, |target| target.relation),
        target_seq: relates_to
            .and_then(|target| target.message_ref)
            .unwrap_or_default()
            .seq,
        accepted_ms: ctx.now(),
        ..GroupReceipts::default()
    };
    ctx.txn
        .put_new(rows::GroupReceipts, (group.id, seq), receipts);
    group.schedule_maintenance(ctx, ctx.now().saturating_add(RETENTION_MS));
    let rank = |seq| seq_gaps::rank(&group.row.lost_seqs, seq);
    if rank(seq) - rank(group.row.pruned_seq) > TRACKED_MESSAGES_MAX {
        prune(ctx, group, PRUNE_BATCH_ROWS)?;
    }
    Ok(())
}

/// Deletes up to `max` of the oldest rows that have expired or exceed [`TRACKED_MESSAGES_MAX`].
/// Returns the time at which the next row expires.
pub(crate) fn prune(
    ctx: &Context<'_>,
    group: &mut Group<'_>,
    max: usize,
) -> Result<Option<u64>, Error> {
    let (id, row) = (group.id, &mut *group.row);
    let oldest = ctx.txn.numbered(
        rows::GroupReceipts,
        row.pruned_seq + 1..row.next_seq,
        |seq| (id, seq),
    );
    for (index, receipts) in oldest.enumerate() {
        let (seq, receipts) = receipts?;
        let due_ms = receipts.accepted_ms.saturating_add(RETENTION_MS);
        let rank = |seq| seq_gaps::rank(&row.lost_seqs, seq);
        if index == max
            || due_ms > ctx.now() && rank(row.next_seq) - rank(seq) <= TRACKED_MESSAGES_MAX
        {
            return Ok(Some(due_ms));
        }
        ctx.txn.delete(rows::GroupReceipts, (id, seq));
        row.pruned_seq = seq;
    }
    row.pruned_seq = row.next_seq - 1;
    Ok(None)
}

/// Applies a receipt from a member's shard, and notifies senders whose messages have reached all
/// recipients. Returns `Dropped` if the group does not exist.
pub(crate) fn handle_receipt(
    ctx: &mut Context<'_>,
    group: UserRef<'_>,
    receipt: &GroupReceipt,
) -> Result<Disposition, Error> {
    let row = ctx.txn.modify(rows::Group, group)?;
    let Some(row) = row.filter(|row| row.incarnation == receipt.incarnation) else {
        return Ok(Disposition::Dropped);
    };
    let mut changes = StatusChanges::new();
    let delivered = receipt
        .delivered
        .iter()
        .map(|range| (Mark::Delivered, range));
    let dropped = receipt.dropped.iter().map(|range| (Mark::Dropped, range));
    let read = receipt.read.iter().map(|range| (Mark::Read, range));
    for (mark, range) in delivered.chain(dropped).chain(read) {
        let end = row.next_seq.min(range.last.saturating_add(1));
        let first = match mark {
            Mark::Read => {
                let oldest_rank = seq_gaps::rank(&row.lost_seqs, end).saturating_sub(READ_BACK_MAX);
                range
                    .first
                    .max(seq_gaps::seq_at_rank(&row.lost_seqs, oldest_rank))
            }
            Mark::Delivered | Mark::Dropped => range.first,
        };
        let seqs = first.max(row.pruned_seq + 1)..end;
        apply_mark(ctx, group, seqs, &receipt.members, mark, &mut changes)?;
    }
    notify_senders(ctx, group, row.incarnation, changes)?;
    Ok(Disposition::Applied)
}

/// Records that the given members will not receive a message.
pub(crate) fn drop_recipients(
    ctx: &mut Context<'_>,
    group: UserRef<'_>,
    incarnation: u64,
    seq: u64,
    members: &[u64],
) -> Result<(), Error> {
    let mut changes = StatusChanges::new();
    apply_mark(
        ctx,
        group,
        seq..seq.saturating_add(1),
        members,
        Mark::Dropped,
        &mut changes,
    )?;
    notify_senders(ctx, group, incarnation, changes)
}

/// Returns the status of a group message.
pub(crate) fn status(ctx: &Context<'_>, group: UserRef<'_>, seq: u64) -> Result<Status, Error> {
    let receipts = ctx.txn.get(rows::GroupReceipts, (group, seq))?;
    Ok(receipts.as_ref().map_or(Status::Accepted, aggregate_status))
}

/// Whether a member set of [`GroupReceipts`] contains the given member number. Meaningful only if
/// the user was a member when the message was accepted.
#[must_use]
pub fn contains(members: &[u8], number: u64) -> bool {
    let (byte, bit) = bit_position(number);
    members.get(byte).is_some_and(|byte| byte & bit != 0)
}

/// Returns the size of a member set of [`GroupReceipts`].
#[must_use]
pub fn count(members: &[u8]) -> u32 {
    members.iter().map(|byte| byte.count_ones()).sum()
}

/// Applies a mark to the given members for a range of messages.
fn apply_mark(
    ctx: &mut Context<'_>,
    group: UserRef<'_>,
    seqs: Range<u64>,
    members: &[u64],
    mark: Mark,
    changes: &mut StatusChanges,
) -> Result<(), Error> {
    for row in ctx
        .txn
        .numbered(rows::GroupReceipts, seqs, |seq| (group, seq))
    {
        let (seq, mut receipts) = row?;
        let old_status = aggregate_status(&receipts);
        let mut has_changed = false;
        for member in members {
            has_changed |= mark_member(&mut receipts, *member, mark);
        }
        if !has_changed {
            continue;
        }
        let status = aggregate_status(&receipts);
        if status > old_status
            && let Some(sender) = ctx.txn.get(rows::Member, (group, receipts.sender))?
            && group_state::is_author((receipts.sender, &sender), &receipts)
        {
            delivery_tracking::push_seq(changes.entry((sender.user, status)).or_default(), seq);
        }
        ctx.txn.put(rows::GroupReceipts, (group, seq), receipts);
    }
    Ok(())
}

/// Applies a mark to one member. Returns false if nothing changes.
fn mark_member(receipts: &mut GroupReceipts, member: u64, mark: Mark) -> bool {
    let change = |members: &mut Bytes, change: fn(&mut Vec<u8>, u64)| {
        let mut set = members.to_vec();
        change(&mut set, member);
        *members = set.into();
    };
    let is_delivered = contains(&receipts.delivered, member);
    match mark {
        Mark::Delivered if contains(&receipts.recipients, member) && !is_delivered => {
            change(&mut receipts.delivered, add);
        }
        Mark::Read if is_delivered && !contains(&receipts.read, member) => {
            change(&mut receipts.read, add)
        }
        Mark::Dropped if contains(&receipts.recipients, member) && !is_delivered => {
            change(&mut receipts.recipients, |set, member| remove(set, member));
        }
        _ => return false,
    }
    true
}

/// Enqueues receipts for the senders. If the outbox is full, the receipt is dropped; the sender's
/// device can still query the status.
fn notify_senders(
    ctx: &mut Context<'_>,
    group: UserRef<'_>,
    incarnation: u64,
    changes: StatusChanges,
) -> Result<(), Error> {
    for ((sender, status), ranges) in changes {
        let receipt = Receipt {
            ranges,
            peer: group.to_owned(),
            status: status.into(),
            incarnation,
            ..Receipt::default()
        };
        if outbox::enqueue_receipts(ctx, vec![outbox::item(&sender, Content::Receipt(receipt))])?
            .is_outbox_full()
        {
            ctx.effects.dropped_receipts += 1;
        }
    }
    Ok(())
}

/// Computes a message's overall status. A message without recipients stays in the *accepted*
/// status. If all its recipients were dropped, it counts as delivered but never as read.
fn aggregate_status(receipts: &GroupReceipts) -> Status {
    let covers_all = |members: &[u8]| {
        let mut expected = receipts.recipients.iter().enumerate();
        expected.all(|(index, byte)| byte & !members.get(index).copied().unwrap_or(0) == 0)
    };
    if receipts.recipients.is_empty() || !covers_all(&receipts.delivered) {
        Status::Accepted
    } else if count(&receipts.recipients) > 0 && covers_all(&receipts.read) {
        Status::Read
    } else {
        Status::Delivered
    }
}

fn add(members: &mut Vec<u8>, number: u64) {
    let (byte, bit) = bit_position(number);
    if members.len() <= byte {
        members.resize(byte + 1, 0);
    }
    members[byte] |= bit;
}

fn remove(members: &mut [u8], number: u64) {
    let (byte, bit) = bit_position(number);
    if let Some(byte) = members.get_mut(byte) {
        *byte &= !bit;
    }
}

fn bit_position(number: u64) -> (usize, u8) {
    let slot = group_state::slot_of(number);
    (slot / 8, 1 << (slot % 8))
}
