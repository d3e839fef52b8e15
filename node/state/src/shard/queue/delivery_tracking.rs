//! Tracks which entries are delivered, and sends receipts to their senders: *delivered* when the
//! first device acks an entry, and *expired* when an entry is deleted without any ack.
//!
//! A new device starts at the delivered mark (`User.delivered_seq`). Every device therefore acks a
//! range that begins at or below the mark, so this single number is enough to record which entries
//! are delivered. An entry deleted without an ack is reported as expired before the mark passes it,
//! so a watermark never claims that it was delivered.
//!
//! For group messages, the group gets a receipt that lists exactly which messages were delivered
//! ([`group_receipts`](crate::shard::groups::group_receipts)). Expired group messages are not
//! reported. When an account is removed, its undelivered messages are reported as well, so that the
//! group stops waiting for that member.
//!
//! Entries without a sender ([`entries::has_sender`]) do not generate receipts.

use std::collections::BTreeMap;

use roost_base::ids::UserRef;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{GroupReceipt, User};
use roost_proto::v1::{Range, Receipt, Status};

use super::dedup;
use super::entries::{self, EntryHeader};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::outbox;
use crate::shard::engine::outbox::OutgoingReceipt;
use crate::shard::engine::results::Admission;
use crate::storage::Error;

/// Maximum number of entries that one step reads in order to notify their senders.
const REPORT_STEP_ENTRIES_MAX: usize = 4096;

/// Whether any device has acked an entry. Valid only for entries that still exist.
pub(crate) fn is_delivered(user: &User, seq: u64) -> bool {
    seq <= user.delivered_seq
}

/// Advances the delivered mark past the newest entry if all earlier entries are delivered. The
/// newest entry must not have a sender. Afterward, new devices skip the entry, and it can be
/// evicted if the queue is full.
pub(crate) fn mark_newest_delivered(user: &mut User, seq: u64) {
    if user.delivered_seq == seq - 1 {
        if user.receipts_issued_seq == user.delivered_seq {
            user.receipts_issued_seq = seq;
        }
        user.delivered_seq = seq;
    }
}

/// Advances the delivered mark past deleted entries, and sends *delivered* receipts for a bounded
/// number of entries up to the mark. Returns `OutboxFull` if the outbox is full. The caller stores
/// `user`.
pub(crate) fn report_delivered(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
) -> Result<Admission, Error> {
    user.delivered_seq = user.delivered_seq.max(user.trimmed_seq);
    user.receipts_issued_seq = user.receipts_issued_seq.max(user.trimmed_seq);
    if user.receipts_issued_seq == user.delivered_seq {
        return Ok(Admission::Admitted);
    }
    let first = user.receipts_issued_seq + 1;
    let last = user.delivered_seq;
    let entries = entries::load_headers(ctx, user_id, first, last, REPORT_STEP_ENTRIES_MAX)?;
    if outbox::enqueue_receipts(ctx, delivered_receipts(user_id, user, entries.iter()))?
        .is_outbox_full()
    {
        return Ok(Admission::OutboxFull);
    }
    user.receipts_issued_seq = match entries.last() {
        Some(entry) if entries.len() == REPORT_STEP_ENTRIES_MAX => entry.seq,
        _ => user.delivered_seq,
    };
    Ok(Admission::Admitted)
}

/// Notifies the senders of entries that are about to be deleted. `removed` must be in ascending
/// order. Entries that no device has acked are reported as *expired*, and their dedup entries are
/// marked accordingly. Acked entries are reported as *delivered* unless they have already been
/// reported. Returns `OutboxFull` and writes nothing if the outbox is full.
pub(crate) fn report_removed(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &User,
    removed: &[EntryHeader],
) -> Result<Admission, Error> {
    let undelivered = || {
        removed
            .iter()
            .filter(|entry| !is_delivered(user, entry.seq))
    };
    let unreported = removed
        .iter()
        .filter(|header| header.seq > user.receipts_issued_seq && is_delivered(user, header.seq));
    // An *expired* receipt must precede any watermark that covers the same entries.
    let mut receipts = expired_receipts(user_id, user, undelivered());
    receipts.extend(delivered_receipts(user_id, user, unreported));
    if user.removed {
        receipts.extend(group_receipts_for(undelivered(), true));
    }
    if outbox::enqueue_receipts(ctx, receipts)?.is_outbox_full() {
        return Ok(Admission::OutboxFull);
    }
    for entry in undelivered().filter(|entry| entry.has_sender && entry.in_group.is_none()) {
        dedup::mark_expired(ctx, user_id, user.incarnation, entry)?;
    }
    Ok(Admission::Admitted)
}

/// Builds the receipts for a delivered prefix of the queue: a *delivered* watermark at each
/// sender's last entry, plus the group receipts.
fn delivered_receipts<'k>(
    user_id: UserRef<'_>,
    user: &User,
    entries: impl Iterator<Item = &'k EntryHeader> + Clone,
) -> Vec<OutgoingReceipt> {
    let direct_messages = entries.clone().filter(|entry| is_direct_message(entry));
    let last_seqs: BTreeMap<&str, u64> = direct_messages
        .map(|header| (header.from.as_str(), header.seq))
        .collect();
    let receipts = last_seqs.into_iter().map(|(sender, up_to_seq)| {
        let receipt = outbox::watermark(user_id, user, Status::Delivered, up_to_seq);
        (sender.to_owned(), Content::Receipt(receipt))
    });
    receipts.chain(group_receipts_for(entries, false)).collect()
}

/// Builds a receipt for each group, listing the messages that the member has received or will never
/// receive.
fn group_receipts_for<'k>(
    entries: impl Iterator<Item = &'k EntryHeader>,
    are_dropped: bool,
) -> Vec<OutgoingReceipt> {
    let mut receipts: BTreeMap<(&str, u64, u64), Vec<Range>> = BTreeMap::new();
    for entry in entries.filter(|entry| entry.has_sender) {
        if let Some(in_group) = &entry.in_group {
            let key = (
                &in_group.group[..],
                in_group.message_ref.incarnation,
                in_group.member,
            );
            push_seq(receipts.entry(key).or_default(), in_group.message_ref.seq);
        }
    }
    let outgoing = receipts
        .into_iter()
        .map(|((group, incarnation, member), ranges)| {
            let (delivered, dropped) = if are_dropped {
                (Vec::new(), ranges)
            } else {
                (ranges, Vec::new())
            };
            let receipt = GroupReceipt {
                incarnation,
                members: vec![member],
                delivered,
                dropped,
                read: None,
            };
            (group.to_owned(), Content::GroupReceipt(receipt))
        });
    outgoing.collect()
}

fn is_direct_message(entry: &EntryHeader) -> bool {
    entry.has_sender && entry.in_group.is_none()
}

/// Builds an *expired* receipt for each sender, listing exactly these entries.
fn expired_receipts<'k>(
    user_id: UserRef<'_>,
    user: &User,
    entries: impl Iterator<Item = &'k EntryHeader>,
) -> Vec<OutgoingReceipt> {
    let mut ranges: BTreeMap<&str, Vec<Range>> = BTreeMap::new();
    for entry in entries.filter(|entry| is_direct_message(entry)) {
        push_seq(ranges.entry(&entry.from).or_default(), entry.seq);
    }
    let receipts = ranges.into_iter().map(|(sender, seqs)| {
        let receipt = Receipt {
            ranges: seqs,
            ..outbox::receipt(user_id, user, Status::Expired)
        };
        (sender.to_owned(), Content::Receipt(receipt))
    });
    receipts.collect()
}

/// Appends a seq, which must be higher than every seq in `ranges`.
pub(crate) fn push_seq(ranges: &mut Vec<Range>, seq: u64) {
    match ranges.last_mut() {
        Some(range) if range.last + 1 == seq => range.last = seq,
        _ => ranges.push(Range {
            first: seq,
            last: seq,
        }),
    }
}
