//! Tracks which entries are delivered, and sends receipts to their senders: *delivered* when the
//! first device acks an entry, and *expired* when an entry is deleted without any ack.
//!
//! A new device starts at the delivered mark (`Queue.delivered_seq`). Every device therefore acks a
//! range that begins at or below the mark, so this single number is enough to record which entries
//! are delivered. An entry deleted without an ack is reported as expired before the mark passes it,
//! so a watermark never claims that it was delivered.
//!
//! For group messages, the group gets a receipt that lists exactly which messages were delivered
//! to this member. Expired group messages are not
//! reported. When an account is removed, its undelivered messages are reported as well, so that the
//! group stops waiting for that member.
//!
//! An encrypted message counts as delivered only if the first device that acks it can read it (C6).
//! Otherwise, its sender gets an *expired* receipt, or an `UndeliveredNotice` in a group.
//!
//! Entries without a sender ([`entries::has_sender`]) do not generate receipts, and
//! [`withheld`] ones are reported as if the user were offline.

use std::collections::BTreeMap;

use roost_base::ids::UserRef;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{GroupReceipt, OutboxItem, User};
use roost_proto::v1::{Range, Receipt, Status, UndeliveredNotice};

use super::entries::{self, EntryHeader};
use super::{consent, dedup, refs, withheld};
use crate::rows;
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::outbox;
use crate::shard::engine::results::Admission;
use crate::storage::Error;

/// Maximum number of entries that one step reads in order to notify their senders.
const REPORT_STEP_ENTRIES_MAX: usize = 4096;

/// Marks the encrypted messages in `ranges` that a device is the first to ack, up to `last`.
pub(crate) fn mark_unreadable(
    ctx: &Context<'_>,
    user: &Account<'_>,
    ranges: &[Range],
    last: u64,
) -> Result<(), Error> {
    for header in entries::headers(ctx, user.id, user.queue.delivered_seq + 1, last) {
        let EntryHeader {
            seq, is_encrypted, ..
        } = header?;
        if is_encrypted && ranges.iter().any(|it| (it.first..=it.last).contains(&seq)) {
            (ctx.txn.modify_or_default(rows::Entry, (user.id, seq))?).is_unreadable = true;
        }
    }
    Ok(())
}

/// Advances the delivered mark past deleted entries, and sends *delivered* receipts for a bounded
/// number of entries up to the mark. Returns `OutboxFull` if the outbox is full.
pub(crate) fn report_delivered(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
) -> Result<Admission, Error> {
    user.queue.delivered_seq = user.queue.delivered_seq.max(user.queue.trimmed_seq);
    user.queue.receipts_issued_seq = user.queue.receipts_issued_seq.max(user.queue.trimmed_seq);
    if user.queue.receipts_issued_seq == user.queue.delivered_seq {
        return Ok(Admission::Admitted);
    }
    let first = user.queue.receipts_issued_seq + 1;
    let last = user.queue.delivered_seq;
    let entries = entries::load_headers(ctx, user.id, first, last, REPORT_STEP_ENTRIES_MAX)?;
    let report = Report::of_acked(user, entries.iter());
    if send(ctx, user, report, Vec::new())?.is_outbox_full() {
        return Ok(Admission::OutboxFull);
    }
    user.queue.receipts_issued_seq = match entries.last() {
        Some(entry) if entries.len() == REPORT_STEP_ENTRIES_MAX => entry.seq,
        _ => user.queue.delivered_seq,
    };
    Ok(Admission::Admitted)
}

/// Notifies the senders of entries that are about to be deleted, and of `withheld` messages that
/// have expired. `removed` must be in ascending order. Entries that no device has acked are
/// reported as *expired*. Acked entries are reported as *delivered* unless they have already been
/// reported. Returns `OutboxFull` and writes nothing if the outbox is full.
pub(crate) fn report_removed(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    removed: &[EntryHeader],
    withheld: Vec<EntryHeader>,
) -> Result<Admission, Error> {
    let (delivered, undelivered) =
        removed.split_at(removed.partition_point(|it| user.queue.is_delivered(it.seq)));
    let unreported = delivered
        .iter()
        .filter(|it| it.seq > user.queue.receipts_issued_seq);
    let mut report = Report::of_acked(user, unreported);
    report
        .expired
        .extend(undelivered.iter().filter(|it| is_reported(it)));
    if user.removed {
        report
            .group_receipts
            .extend(group_receipts_for(undelivered.iter(), true));
    }
    send(ctx, user, report, withheld)
}

/// Sends a *read* watermark. Returns `OutboxFull` and writes nothing if the outbox is full.
pub(crate) fn report_read(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    sender: &str,
    ref_seq: u64,
) -> Result<Admission, Error> {
    let watermarks = [(sender, (Status::Read, ref_seq, 0))].into();
    send(
        ctx,
        user,
        Report {
            watermarks,
            ..Report::default()
        },
        Vec::new(),
    )
}

/// Receipts that are sent together or not at all.
#[derive(Default)]
struct Report<'a> {
    expired: Vec<&'a EntryHeader>,
    /// The group messages that this member could not read.
    undelivered: Vec<&'a EntryHeader>,
    /// By sender: the status, the last ref, and the device that sent that message.
    watermarks: BTreeMap<&'a str, (Status, u64, u32)>,
    group_receipts: Vec<OutboxItem>,
}

impl<'a> Report<'a> {
    /// Reports an acked prefix of the queue. An unencrypted account has no device that could say
    /// which messages it cannot read.
    fn of_acked(user: &User, entries: impl Iterator<Item = &'a EntryHeader> + Clone) -> Self {
        let has_keys = user.is_encrypted();
        let is_lost = move |it: &&EntryHeader| it.is_encrypted && (it.is_unreadable || !has_keys);
        let (lost, delivered) = (
            entries.clone().filter(is_lost),
            entries.filter(move |it| !is_lost(it)),
        );
        let direct = delivered.clone().filter(|it| is_reported(it));
        let watermark = |it: &EntryHeader| (Status::Delivered, it.message_ref.seq, it.device);
        Self {
            expired: lost.clone().filter(|it| is_reported(it)).collect(),
            undelivered: lost.filter(|it| it.has_sender && it.member != 0).collect(),
            watermarks: direct.map(|it| (&it.from[..], watermark(it))).collect(),
            group_receipts: group_receipts_for(delivered, false),
        }
    }
}

fn is_reported(entry: &EntryHeader) -> bool {
    entry.is_direct() && !entry.is_withheld
}

/// Sends a report, and settles the `withheld` messages and those that its watermarks cover. The
/// dedup entries of expired messages are marked accordingly.
fn send(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    report: Report<'_>,
    withheld: Vec<EntryHeader>,
) -> Result<Admission, Error> {
    let mut settled = withheld;
    for (sender, (_, ref_seq, _)) in &report.watermarks {
        settled.retain(|it| it.from != *sender || it.message_ref.seq > *ref_seq);
        let own = withheld::load(ctx, user, Some(sender))?.into_iter();
        settled.extend(own.filter(|it| it.message_ref.seq <= *ref_seq));
    }
    let (mut expired, mut disclosed) = (report.expired, Vec::new());
    for message in &settled {
        // A delivery is disclosed once the sender has a chat that the user sees, or is accepted.
        let watermark = report.watermarks.get(&message.from[..]);
        let is_disclosed = message.seq != 0
            && user.queue.is_delivered(message.seq)
            && (watermark.is_some_and(|it| message.message_ref.seq <= it.1)
                || !consent::is_stranger(ctx, user.id, UserRef::new(&message.from))?);
        match is_disclosed {
            true => disclosed.push(message),
            false => expired.push(message),
        }
    }
    expired.sort_by_key(|it| it.message_ref.seq);
    let mut expired_refs: BTreeMap<(&str, u32), Vec<Range>> = BTreeMap::new();
    for message in &expired {
        let ranges = expired_refs
            .entry((&message.from, message.device))
            .or_default();
        push_seq(ranges, message.message_ref.seq);
    }
    let item = |to, sender_device, status: Status, content| {
        let receipt = Receipt {
            peer: user.id.to_owned(),
            status: status.into(),
            incarnation: user.incarnation,
            ..content
        };
        OutboxItem {
            sender_device,
            ..outbox::item(to, Content::Receipt(receipt))
        }
    };
    // An *expired* receipt must precede any watermark that covers the same messages.
    let mut items = Vec::new();
    for ((to, device), ranges) in expired_refs {
        items.push(item(
            to,
            device,
            Status::Expired,
            Receipt {
                ranges,
                ..Receipt::default()
            },
        ));
    }
    for (to, (status, up_to_seq, device)) in report.watermarks {
        let mut lost = refs::lost(ctx, user, UserRef::new(to));
        lost.retain(|range| range.first <= up_to_seq);
        items.push(item(
            to,
            device,
            status,
            Receipt {
                up_to_seq,
                lost,
                ..Receipt::default()
            },
        ));
    }
    items.extend(report.group_receipts);
    items.extend(report.undelivered.iter().map(|message| {
        let notice = UndeliveredNotice {
            group: message.group.clone(),
            id: message.id.clone(),
            members: vec![user.id.to_owned()],
        };
        OutboxItem {
            sender_device: message.device,
            ..outbox::item(&message.from, Content::Undelivered(notice))
        }
    }));
    if outbox::enqueue_receipts(ctx, items)?.is_outbox_full() {
        return Ok(Admission::OutboxFull);
    }
    for message in expired {
        dedup::mark_expired(ctx, user.id, message)?;
    }
    for message in disclosed {
        dedup::mark_disclosed(ctx, user.id, message)?;
    }
    withheld::remove(ctx, user, &settled);
    Ok(Admission::Admitted)
}

/// Builds a receipt for each group, listing the messages that the member has received or will never
/// receive.
fn group_receipts_for<'k>(
    entries: impl Iterator<Item = &'k EntryHeader>,
    are_dropped: bool,
) -> Vec<OutboxItem> {
    let mut receipts: BTreeMap<(&str, u64, u64), Vec<Range>> = BTreeMap::new();
    // Only a group's entries have a member number, except for a deletion sent to a former member.
    for entry in entries.filter(|entry| entry.has_sender && entry.member != 0) {
        let key = (
            &entry.group[..],
            entry.message_ref.incarnation,
            entry.member,
        );
        push_seq(receipts.entry(key).or_default(), entry.message_ref.seq);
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
            outbox::item(group, Content::GroupReceipt(receipt))
        });
    outgoing.collect()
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
