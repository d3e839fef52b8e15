//! The entries of a user's queue and their accounting: totals, and each sender's share of the
//! queue.
//!
//! Within each incarnation of the queue, seqs start at 1 and have no gaps.

use std::collections::BTreeMap;

use bytes::Bytes;
use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::{Entry, QueueShare, User};
use roost_proto::v1::{Cursor, Envelope};

use super::{cleanup_schedule, history, message_index};
use crate::shard::accounts::{push_eligibility, webhooks};
use crate::shard::engine::apply_context::{ApplyContext, subtract};
use crate::shard::engine::numbered_rows;
use crate::storage::Error;
use crate::storage::keys::Key;

/// The fields of an entry that commands need, without its body.
#[derive(Debug)]
pub(crate) struct EntryHeader {
    pub(crate) seq: u64,
    pub(crate) from: String,
    /// See [`has_sender`].
    pub(crate) has_sender: bool,
    /// Set for a group message, whose receipts go to the group.
    pub(crate) in_group: Option<GroupRef>,
    pub(crate) device: u32,
    pub(crate) id: String,
    pub(crate) sent_at_ms: u64,
    pub(crate) bytes: u64,
    pub(crate) accepted_ms: u64,
    pub(crate) expires_ms: u64,
    /// The user whose queue share the entry is charged to, if any.
    holder: Option<UserHash>,
    index_refs: Option<message_index::IndexRefs>,
}

/// Identifies a message within its group, and the member that received it.
#[derive(Debug)]
pub(crate) struct GroupRef {
    pub(crate) group: String,
    pub(crate) message_ref: Cursor,
    /// Member number of the queue's owner.
    pub(crate) member: u64,
}

/// Returns the number of bytes that an entry counts against its queue's limit. The result depends
/// only on fields that will not change in future versions, so that deleting an entry subtracts
/// exactly the amount that appending it added.
pub(crate) fn entry_bytes(envelope: &Envelope) -> u64 {
    (envelope.body.len() + envelope.id.len() + envelope.from.len()) as u64
}

/// Returns the user whose queue share an entry is charged to, if any.
pub(crate) fn holder(entry: &Entry) -> Option<UserHash> {
    entry.charged_user_hash[..].try_into().ok().map(UserHash)
}

/// Whether an entry has a sender that gets receipts for it. Notices do not have a sender. Sent
/// copies do not generate receipts either, because those come from the recipient of the original
/// message.
pub(crate) fn has_sender(envelope: &Envelope) -> bool {
    !envelope.from.is_empty() && envelope.to.is_empty()
}

/// Appends an entry and returns its seq. It is charged to the share of `holder`, the user who
/// caused it. The caller must have ensured capacity, and stores `user`.
pub(crate) fn append(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    mut envelope: Envelope,
    ttl_ms: u64,
    holder: Option<UserHash>,
) -> Result<u64, Error> {
    history::retain_next(ctx, user_id, user);
    let seq = user.next_seq;
    let bytes = entry_bytes(&envelope);
    if let Some(holder) = holder {
        let mut share = load_share(ctx, user_id, holder)?;
        share.entries += 1;
        share.bytes += bytes;
        let key = Key::QueueShare(ctx.prefix(), user_id, holder);
        ctx.txn.put_hot(&key, share);
    }
    let accepted_ms = ctx.now();
    let expires_ms = accepted_ms.saturating_add(ttl_ms);
    user.next_seq += 1;
    user.entries += 1;
    user.bytes += bytes;
    ctx.applied.queued_entries += 1;
    ctx.applied.queued_bytes += bytes;
    cleanup_schedule::schedule_expiry(ctx, user_id, user, expires_ms);
    push_eligibility::on_append(ctx, user_id, user, seq, &envelope, expires_ms)?;
    webhooks::on_append(ctx, user_id, user, seq, &mut envelope)?;
    message_index::insert(ctx, user_id, seq, &envelope)?;
    let entry = Entry {
        envelope: Some(envelope),
        accepted_ms,
        expires_ms,
        charged_user_hash: holder.map_or_else(Bytes::new, |hash| Bytes::copy_from_slice(&hash.0)),
    };
    let prefix = ctx.prefix();
    ctx.txn
        .put_new_row(&Key::Entry(prefix, user_id, seq), &entry);
    ctx.wake(user_id);
    Ok(seq)
}

/// Loads the headers of up to `max` existing entries with seqs from `first` to `last`, inclusive.
pub(crate) fn load_headers(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    first: u64,
    last: u64,
    max: usize,
) -> Result<Vec<EntryHeader>, Error> {
    let prefix = ctx.prefix();
    let seqs = first..last.saturating_add(1);
    let rows = numbered_rows::rows(&*ctx.txn, seqs, |seq| Key::Entry(prefix, user_id, seq));
    let headers = rows.take(max).map(|row| {
        let (seq, entry): (u64, Entry) = row?;
        let holder = holder(&entry);
        let envelope = entry.envelope.unwrap_or_default();
        Ok(EntryHeader {
            seq,
            index_refs: message_index::IndexRefs::from_envelope(ctx.secret, &envelope),
            bytes: entry_bytes(&envelope),
            has_sender: has_sender(&envelope),
            in_group: (!envelope.group.is_empty()).then(|| GroupRef {
                group: envelope.group,
                message_ref: envelope.message_ref.unwrap_or_default(),
                member: envelope.member,
            }),
            from: envelope.from,
            device: envelope.device,
            id: envelope.id,
            sent_at_ms: envelope.sent_at_ms,
            accepted_ms: entry.accepted_ms,
            expires_ms: entry.expires_ms,
            holder,
        })
    });
    headers.collect()
}

/// Shortens the body of an entry with `redact`, if the entry exists. If `author` is set, it must be
/// a direct message from that user. The caller stores `user`.
pub(crate) fn redact_body(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    seq: u64,
    author: Option<UserRef<'_>>,
    redact: impl FnOnce(&mut Envelope),
) -> Result<(), Error> {
    let key = Key::Entry(ctx.prefix(), user_id, seq);
    let Some(mut entry) = ctx.txn.row::<Entry>(&key)? else {
        return Ok(());
    };
    let is_redactable = |message: &&mut Envelope| {
        let is_direct = message.group.is_empty() && message.to.is_empty();
        author.is_none_or(|author| author == message.from && is_direct) && !message.is_redacted
    };
    let Some(envelope) = entry.envelope.as_mut().filter(is_redactable) else {
        return Ok(());
    };
    let old_length = envelope.body.len();
    redact(envelope);
    let bytes = (old_length - envelope.body.len()) as u64;
    subtract_usage(ctx, user, seq, 0, bytes);
    if let Some(holder) = holder(&entry).filter(|_| seq > user.history_seq) {
        let mut share = load_share(ctx, user_id, holder)?;
        share.bytes = subtract(share.bytes, bytes);
        let key = Key::QueueShare(ctx.prefix(), user_id, holder);
        ctx.txn.put_hot(&key, share);
    }
    // The store requires a delete between two puts of an entry.
    ctx.txn.delete_row(&key);
    ctx.txn.put_row(&key, &entry);
    Ok(())
}

/// Deletes entries. The caller stores `user`.
pub(crate) fn remove(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    removed: &[EntryHeader],
) -> Result<(), Error> {
    let prefix = ctx.prefix();
    for entry in removed {
        if let Some(refs) = &entry.index_refs {
            message_index::remove(ctx, user_id, entry.seq, refs)?;
        }
        ctx.txn.delete_row(&Key::Entry(prefix, user_id, entry.seq));
    }
    release_quota(ctx, user_id, user, removed)?;
    // An open history window may still hold receipts.
    if user.entries + user.history_entries == 0 && user.history_window.is_none() {
        cleanup_schedule::clear_expiry(ctx, user_id, user);
    }
    Ok(())
}

/// Returns the usage of a queue that is charged to `holder`.
pub(crate) fn load_share(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    holder: UserHash,
) -> Result<QueueShare, Error> {
    let key = Key::QueueShare(ctx.prefix(), user_id, holder);
    Ok(ctx.txn.hot(&key)?.unwrap_or_default())
}

/// Subtracts from the totals that the entry `seq` counts toward.
fn subtract_usage(
    ctx: &mut ApplyContext<'_, '_>,
    user: &mut User,
    seq: u64,
    entries: u64,
    bytes: u64,
) {
    if seq <= user.history_seq {
        user.history_entries = subtract(user.history_entries, entries);
        user.history_bytes = subtract(user.history_bytes, bytes);
        ctx.applied.history_bytes = subtract(ctx.applied.history_bytes, bytes);
    } else {
        user.entries = subtract(user.entries, entries);
        user.bytes = subtract(user.bytes, bytes);
        ctx.applied.queued_entries = subtract(ctx.applied.queued_entries, entries);
        ctx.applied.queued_bytes = subtract(ctx.applied.queued_bytes, bytes);
    }
}

/// Subtracts entries from the totals and from their senders' shares. The caller stores `user`.
pub(crate) fn release_quota(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    released: &[EntryHeader],
) -> Result<(), Error> {
    let mut shares: BTreeMap<UserHash, QueueShare> = BTreeMap::new();
    for entry in released {
        subtract_usage(ctx, user, entry.seq, 1, entry.bytes);
        let Some(holder) = entry.holder.filter(|_| entry.seq > user.history_seq) else {
            continue;
        };
        let share = shares.entry(holder).or_default();
        share.entries += 1;
        share.bytes += entry.bytes;
    }
    for (holder, freed_share) in shares {
        let current_share = load_share(ctx, user_id, holder)?;
        let new_share = QueueShare {
            entries: subtract(current_share.entries, freed_share.entries),
            bytes: subtract(current_share.bytes, freed_share.bytes),
        };
        let key = Key::QueueShare(ctx.prefix(), user_id, holder);
        match new_share.entries {
            0 => ctx.txn.delete_hot::<QueueShare>(&key),
            _ => ctx.txn.put_hot(&key, new_share),
        }
    }
    Ok(())
}
