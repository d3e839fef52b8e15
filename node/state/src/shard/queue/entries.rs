//! The entries of a user's queue, and all that is counted about them: sums, and each sender's share of the queue.
//!
//! In each incarnation of the queue, seqs start at 1 and have no gaps.

use std::collections::BTreeMap;

use bytes::Bytes;
use roost_base::types::UserHash;
use roost_proto::storage::{Entry, QueueShare, User};
use roost_proto::v1::{Cursor, Envelope};

use super::{cleanup_schedule, message_index};
use crate::shard::accounts::{push_pending, webhooks};
use crate::shard::engine::apply_context::{Step, less};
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
    /// Set for a message to a group: the group gets the receipts.
    pub(crate) in_group: Option<InGroup>,
    pub(crate) device: u32,
    pub(crate) id: String,
    pub(crate) sent_at_ms: u64,
    pub(crate) bytes: u64,
    pub(crate) accepted_ms: u64,
    pub(crate) expires_ms: u64,
    /// The user in whose share of the queue the entry counts, if any.
    holder: Option<UserHash>,
    texts: Option<message_index::Places>,
}

/// Where a message is in its group, and who has it.
#[derive(Debug)]
pub(crate) struct InGroup {
    pub(crate) group: String,
    pub(crate) place: Cursor,
    /// The number of the queue's owner among the members.
    pub(crate) member: u64,
}

/// The bytes that an entry counts for in its queue. Only fields that no version will change are counted, so that the
/// same number is added and later subtracted.
pub(crate) fn entry_bytes(envelope: &Envelope) -> u64 {
    (envelope.body.len() + envelope.id.len() + envelope.from.len()) as u64
}

/// Returns the user in whose share of the queue an entry counts, if any.
pub(crate) fn holder(entry: &Entry) -> Option<UserHash> {
    entry.holder[..].try_into().ok().map(UserHash)
}

/// Whether an entry has a sender that gets receipts for it. Notices have none, and for a copy of a message the receipts
/// come from the message's recipient.
pub(crate) fn has_sender(envelope: &Envelope) -> bool {
    !envelope.from.is_empty() && envelope.to.is_empty()
}

/// Adds an entry and returns its seq. It counts in the share of `holder`, the user who has caused
/// it. The caller has made room for it, and stores `user`.
pub(crate) fn append(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    mut envelope: Envelope,
    ttl_ms: u64,
    holder: Option<UserHash>,
) -> Result<u64, Error> {
    let seq = user.next_seq;
    let bytes = entry_bytes(&envelope);
    if let Some(holder) = holder {
        let mut share = share(step, name, holder)?;
        share.entries += 1;
        share.bytes += bytes;
        let key = Key::QueueShare(step.home(), name, holder);
        step.txn.put_hot(&key, share);
    }
    let accepted_ms = step.now();
    let expires_ms = accepted_ms.saturating_add(ttl_ms);
    user.next_seq += 1;
    user.entries += 1;
    user.bytes += bytes;
    step.sums.queued_entries += 1;
    step.sums.queued_bytes += bytes;
    cleanup_schedule::expire_by(step, name, user, expires_ms);
    push_pending::note(step, name, user, seq, &envelope, expires_ms);
    webhooks::note(step, name, user, seq, &mut envelope)?;
    message_index::note(step, name, seq, &envelope);
    let entry = Entry {
        envelope: Some(envelope),
        accepted_ms,
        expires_ms,
        holder: holder.map_or_else(Bytes::new, |it| Bytes::copy_from_slice(&it.0)),
    };
    let home = step.home();
    step.txn.put_new_row(&Key::Entry(home, name, seq), &entry);
    step.wake(name);
    Ok(seq)
}

/// The existing entries from `first` to `last`, at most `max`.
pub(crate) fn headers(
    step: &Step<'_, '_>,
    name: &str,
    first: u64,
    last: u64,
    max: usize,
) -> Result<Vec<EntryHeader>, Error> {
    let home = step.home();
    let seqs = first..last.saturating_add(1);
    let rows = numbered_rows::rows(&*step.txn, seqs, |seq| Key::Entry(home, name, seq));
    let headers = rows.take(max).map(|row| {
        let (seq, entry): (u64, Entry) = row?;
        let holder = holder(&entry);
        let envelope = entry.envelope.unwrap_or_default();
        Ok(EntryHeader {
            seq,
            texts: message_index::Places::of(step.secret, &envelope),
            bytes: entry_bytes(&envelope),
            has_sender: has_sender(&envelope),
            in_group: (!envelope.group.is_empty()).then(|| InGroup {
                group: envelope.group,
                place: envelope.message_ref.unwrap_or_default(),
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

/// Removes the body of an entry, if it exists. With an author, only if that user has sent it to the queue's owner alone. The caller
/// stores `user`.
pub(crate) fn empty(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    seq: u64,
    author: Option<&str>,
) -> Result<(), Error> {
    let key = Key::Entry(step.home(), name, seq);
    let Some(mut entry) = step.txn.row::<Entry>(&key)? else {
        return Ok(());
    };
    let may = |it: &&mut Envelope| {
        author.is_none_or(|author| it.from == author && it.group.is_empty()) && !it.is_redacted
    };
    let Some(envelope) = entry.envelope.as_mut().filter(may) else {
        return Ok(());
    };
    let bytes = std::mem::take(&mut envelope.body).len() as u64;
    envelope.is_redacted = true;
    user.bytes = less(user.bytes, bytes);
    step.sums.queued_bytes = less(step.sums.queued_bytes, bytes);
    if let Some(holder) = holder(&entry) {
        let mut share = share(step, name, holder)?;
        share.bytes = less(share.bytes, bytes);
        let key = Key::QueueShare(step.home(), name, holder);
        step.txn.put_hot(&key, share);
    }
    // The store expects a deletion between two values of an entry.
    step.txn.delete_row(&key);
    step.txn.put_row(&key, &entry);
    Ok(())
}

/// Deletes entries. The caller stores `user`.
pub(crate) fn remove(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    gone: &[EntryHeader],
) -> Result<(), Error> {
    let home = step.home();
    for entry in gone {
        if let Some(places) = &entry.texts {
            message_index::forget(step, name, entry.seq, places)?;
        }
        step.txn.delete_row(&Key::Entry(home, name, entry.seq));
        user.entries = less(user.entries, 1);
        user.bytes = less(user.bytes, entry.bytes);
        step.sums.queued_entries = less(step.sums.queued_entries, 1);
        step.sums.queued_bytes = less(step.sums.queued_bytes, entry.bytes);
    }
    if user.entries == 0 {
        cleanup_schedule::clear_expiry(step, name, user);
    }
    reduce_shares(step, name, gone)
}

/// The part of a queue that the counted entries of a holder take.
pub(crate) fn share(
    step: &mut Step<'_, '_>,
    name: &str,
    holder: UserHash,
) -> Result<QueueShare, Error> {
    let key = Key::QueueShare(step.home(), name, holder);
    Ok(step.txn.hot(&key)?.unwrap_or_default())
}

/// Removes deleted entries from their senders' shares.
fn reduce_shares(step: &mut Step<'_, '_>, name: &str, gone: &[EntryHeader]) -> Result<(), Error> {
    let mut shares: BTreeMap<UserHash, QueueShare> = BTreeMap::new();
    for entry in gone {
        let Some(holder) = entry.holder else { continue };
        let share = shares.entry(holder).or_default();
        share.entries += 1;
        share.bytes += entry.bytes;
    }
    for (holder, freed) in shares {
        let held = share(step, name, holder)?;
        let left = QueueShare {
            entries: less(held.entries, freed.entries),
            bytes: less(held.bytes, freed.bytes),
        };
        let key = Key::QueueShare(step.home(), name, holder);
        match left.entries {
            0 => step.txn.delete_hot::<QueueShare>(&key),
            _ => step.txn.put_hot(&key, left),
        }
    }
    Ok(())
}
