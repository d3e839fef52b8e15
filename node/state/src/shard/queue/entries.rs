//! The entries of a user's queue and their accounting: totals, and each sender's share of the
//! queue.
//!
//! Within each incarnation of the queue, seqs start at 1 and have no gaps.

use bytes::Bytes;
use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::Entry;
use roost_proto::v1::{Cursor, Envelope, Kind};

use super::{cleanup_schedule, history, message_index};
use crate::rows::{self, View as _};
use crate::shard::engine::context::{Account, Context, subtract};
use crate::shard::engine::outbox::entry_bytes;
use crate::storage::Error;

/// The fields of an entry that commands need, without its body.
#[derive(Debug)]
pub(crate) struct EntryHeader {
    pub(crate) seq: u64,
    pub(crate) from: String,
    /// See [`has_sender`].
    pub(crate) has_sender: bool,
    /// See `Entry.is_withheld`.
    pub(crate) is_withheld: bool,
    /// Whether the entry has an encrypted body.
    pub(crate) is_encrypted: bool,
    /// See `Entry.is_unreadable`.
    pub(crate) is_unreadable: bool,
    /// Empty for a direct message.
    pub(crate) group: String,
    /// In a group, the member number of the queue's owner.
    pub(crate) member: u64,
    pub(crate) message_ref: Cursor,
    pub(crate) device: u32,
    pub(crate) id: String,
    pub(crate) sent_at_ms: u64,
    pub(crate) bytes: u64,
    pub(crate) accepted_ms: u64,
    pub(crate) expires_ms: u64,
    /// The user whose queue share the entry is charged to, if any.
    holder: Option<UserHash>,
    index_keys: message_index::IndexKeys,
}

impl EntryHeader {
    pub(crate) fn new(ctx: &Context<'_>, seq: u64, entry: Entry) -> Self {
        let (holder, index_keys) = (holder(&entry), message_index::keys(ctx.secret, &entry));
        let envelope = entry.envelope.unwrap_or_default();
        Self {
            seq,
            bytes: entry_bytes(&envelope),
            has_sender: has_sender(&envelope),
            is_withheld: entry.is_withheld,
            is_encrypted: envelope.kind == Kind::Encrypted as i32 && !envelope.is_redacted,
            is_unreadable: entry.is_unreadable,
            group: envelope.group,
            member: envelope.member,
            message_ref: envelope.message_ref.unwrap_or_default(),
            from: envelope.from,
            device: envelope.device,
            id: envelope.id,
            sent_at_ms: envelope.sent_at_ms,
            accepted_ms: entry.accepted_ms,
            expires_ms: entry.expires_ms,
            holder,
            index_keys,
        }
    }

    /// Whether this is another user's direct message, or one that the user has sent to themselves.
    pub(crate) fn is_direct(&self) -> bool {
        self.has_sender && self.group.is_empty()
    }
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

/// Builds an entry that is accepted now. It is charged to the share of `holder`, the user who
/// caused it.
pub(crate) fn new(
    ctx: &Context<'_>,
    envelope: Envelope,
    ttl_ms: u64,
    holder: Option<UserHash>,
) -> Entry {
    Entry {
        envelope: Some(envelope),
        accepted_ms: ctx.now(),
        expires_ms: ctx.now().saturating_add(ttl_ms),
        charged_user_hash: holder.map_or_else(Bytes::new, |hash| Bytes::copy_from_slice(&hash.0)),
        is_withheld: false,
        is_unreadable: false,
    }
}

/// Appends an entry. The caller must have ensured capacity.
pub(crate) fn append(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    entry: Entry,
) -> Result<(), Error> {
    history::retain_next(ctx, user);
    let bytes = entry.envelope.as_ref().map_or(0, entry_bytes);
    if let Some(holder) = holder(&entry) {
        let mut share = ctx
            .txn
            .modify_or_default(rows::QueueShare, (user.id, holder))?;
        share.entries += 1;
        share.bytes += bytes;
    }
    let seq = user.queue.push(bytes);
    ctx.applied.queued_entries += 1;
    ctx.applied.queued_bytes += bytes;
    cleanup_schedule::schedule_expiry(ctx, user, entry.expires_ms);
    message_index::insert(ctx, user.id, seq, &entry)?;
    ctx.txn.put(rows::Entry, (user.id, seq), entry);
    ctx.wake(user.id);
    Ok(())
}

/// Loads the headers of up to `max` existing entries with seqs from `first` to `last`, inclusive.
pub(crate) fn load_headers(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    first: u64,
    last: u64,
    max: usize,
) -> Result<Vec<EntryHeader>, Error> {
    headers(ctx, user_id, first, last).take(max).collect()
}

/// Like [`load_headers`], but reads each entry only when it is needed.
pub(crate) fn headers<'a>(
    ctx: &'a Context<'_>,
    user_id: UserRef<'a>,
    first: u64,
    last: u64,
) -> impl Iterator<Item = Result<EntryHeader, Error>> + 'a {
    let rows = ctx
        .txn
        .numbered(rows::Entry, first..last.saturating_add(1), move |seq| {
            (user_id, seq)
        });
    rows.map(|row| row.map(|(seq, entry)| EntryHeader::new(ctx, seq, entry)))
}

/// Returns the seq, from `low` to `high`, that separates the entries that were accepted before
/// `time_ms` from the later ones. Acceptance times never decrease along a queue.
pub(crate) fn last_before(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    (mut low, mut high): (u64, u64),
    time_ms: u64,
) -> Result<u64, Error> {
    while low < high {
        let middle = low + (high - low) / 2;
        match headers(ctx, user_id, middle + 1, high).next().transpose()? {
            Some(entry) if entry.accepted_ms < time_ms => low = entry.seq,
            _ => high = middle,
        }
    }
    Ok(low)
}

/// Shortens the body of an entry with `redact`, if the entry exists.
pub(crate) fn redact_body(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    seq: u64,
    redact: impl FnOnce(&mut Envelope),
) -> Result<(), Error> {
    let mut entry = ctx.txn.modify_or_default(rows::Entry, (user.id, seq))?;
    let Some(envelope) = entry.envelope.as_mut().filter(|it| !it.is_redacted) else {
        return Ok(());
    };
    let old_length = envelope.content_bytes();
    redact(envelope);
    let bytes = (old_length - envelope.content_bytes()) as u64;
    subtract_usage(ctx, user, seq, holder(&entry), (0, bytes))
}

/// Turns an entry into a placeholder that no client shows, and makes it expire. Its time to live
/// becomes so short that devices do not report it as missed.
pub(crate) fn withdraw(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    seq: u64,
) -> Result<(), Error> {
    redact_body(ctx, user, seq, redact_all)?;
    if let Some(mut entry) = ctx.txn.modify(rows::Entry, (user.id, seq))? {
        entry.expires_ms = entry.accepted_ms;
        entry.envelope.get_or_insert_default().is_hidden = true;
        // A pass that is under way may already have passed the entry.
        user.cleanup.expiry_scan_seq = 0;
        cleanup_schedule::schedule_expiry(ctx, user, ctx.now());
    }
    Ok(())
}

/// Removes all of a message's content.
pub(crate) fn redact_all(message: &mut Envelope) {
    (message.body, message.wrapped_keys) = Default::default();
    message.file_id.clear();
    message.is_redacted = true;
}

/// Deletes entries.
pub(crate) fn remove(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    removed: &[EntryHeader],
) -> Result<(), Error> {
    for entry in removed {
        message_index::remove(ctx, user.id, entry.seq, entry.index_keys)?;
        ctx.txn.delete(rows::Entry, (user.id, entry.seq));
    }
    release_quota(ctx, user, removed)?;
    // An open history window may still hold receipts.
    let is_empty = user.queue.entries + user.history.entries == 0 && user.queue.withheld == 0;
    if is_empty && user.history.window.is_none() {
        cleanup_schedule::clear_expiry(ctx, user);
    }
    Ok(())
}

/// Subtracts from the totals and the share that the entry `seq` counts toward.
fn subtract_usage(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    seq: u64,
    holder: Option<UserHash>,
    (entries, bytes): (u64, u64),
) -> Result<(), Error> {
    if seq <= user.history.seq {
        user.history.entries = subtract(user.history.entries, entries);
        user.history.bytes = subtract(user.history.bytes, bytes);
        ctx.applied.history_bytes = subtract(ctx.applied.history_bytes, bytes);
        return Ok(());
    }
    user.queue.entries = subtract(user.queue.entries, entries);
    user.queue.bytes = subtract(user.queue.bytes, bytes);
    ctx.applied.queued_entries = subtract(ctx.applied.queued_entries, entries);
    ctx.applied.queued_bytes = subtract(ctx.applied.queued_bytes, bytes);
    if let Some(holder) = holder {
        let mut share = ctx
            .txn
            .modify_or_default(rows::QueueShare, (user.id, holder))?;
        share.entries = subtract(share.entries, entries);
        share.bytes = subtract(share.bytes, bytes);
    }
    Ok(())
}

/// Subtracts entries from the totals and from their senders' shares.
pub(crate) fn release_quota(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    released: &[EntryHeader],
) -> Result<(), Error> {
    (released.iter()).try_for_each(|it| subtract_usage(ctx, user, it.seq, it.holder, (1, it.bytes)))
}
