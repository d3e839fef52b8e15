//! Index from message refs to queue entries, so that an edit or deletion can find the text of a
//! queued message.
//!
//! A direct message to the queue's owner needs no index row if its ref is the time at which it was
//! accepted, because the queue is ordered by that time. Other messages need one. The latest edit of
//! a message also has an index row, keyed by the ref of the edited message.

use roost_base::auth::ClusterSecret;
use roost_base::ids::{UserHash, UserId, UserRef};
use roost_proto::storage::Entry;
use roost_proto::v1::{Cursor, Envelope, Relation};

use crate::rows::{self, View as _};
use crate::shard::engine::context::{Account, Context};
use crate::storage::Error;
use crate::time::REFS_PER_MS;

/// The scope and seq of the refs under which an entry is indexed: its own, and the one that it
/// edits. Most entries have neither.
pub(crate) type IndexKeys = [Option<(UserHash, u64)>; 2];

/// Returns the refs under which an entry is indexed.
pub(crate) fn keys(secret: &ClusterSecret, entry: &Entry) -> IndexKeys {
    // Notices cannot be edited or deleted.
    let Some(message) = entry.envelope.as_ref().filter(|it| !it.from.is_empty()) else {
        return [None, None];
    };
    let is_direct = message.group.is_empty() && message.to.is_empty();
    let own_ref = message
        .message_ref
        .filter(|it| !is_direct || it.seq / REFS_PER_MS != entry.accepted_ms);
    [
        own_ref.map(|it| (own_scope(secret, message), it.seq)),
        edited_ref(message).map(|it| (target_scope(secret, message), it.seq)),
    ]
}

/// Returns the ref of the message that `message` edits, if it is an edit.
pub(crate) fn edited_ref(message: &Envelope) -> Option<Cursor> {
    let edit = message
        .relates_to
        .as_ref()
        .filter(|it| it.relation() == Relation::Edit);
    edit.map(|edit| edit.message_ref.unwrap_or_default())
}

/// Indexes a new entry.
pub(crate) fn insert(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    seq: u64,
    entry: &Entry,
) -> Result<(), Error> {
    for (key, is_edit) in keys(ctx.secret, entry).into_iter().zip([false, true]) {
        if let Some((scope, ref_seq)) = key {
            let key = (user_id, scope, ref_seq, is_edit);
            ctx.txn.modify_or_default(rows::MessageIndex, key)?.number = seq;
        }
    }
    Ok(())
}

/// Removes a deleted entry from the index. An edit's row may already have been overwritten by a
/// later edit.
pub(crate) fn remove(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    seq: u64,
    [own, edited]: IndexKeys,
) -> Result<(), Error> {
    if let Some((scope, ref_seq)) = own {
        ctx.txn
            .delete(rows::MessageIndex, (user_id, scope, ref_seq, false));
    }
    if let Some((scope, ref_seq)) = edited
        && let Some(row) = ctx
            .txn
            .modify(rows::MessageIndex, (user_id, scope, ref_seq, true))?
        && row.number == seq
    {
        row.delete();
    }
    Ok(())
}

/// Returns the entries that hold the text of the given message in the conversation of `envelope`:
/// the message itself, if it is indexed, and its latest edit. Earlier edits have already been
/// redacted.
pub(crate) fn find(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    envelope: &Envelope,
    message_ref: u64,
) -> Result<Vec<u64>, Error> {
    let conversation = target_scope(ctx.secret, envelope);
    let mut seqs = Vec::new();
    for is_edit in [false, true] {
        let row = ctx.txn.get(
            rows::MessageIndex,
            (user_id, conversation, message_ref, is_edit),
        )?;
        seqs.extend(row.map(|row| row.number));
    }
    Ok(seqs)
}

/// Returns the latest queued edit of the message with `ref_seq` that the sender of the direct
/// message `envelope` has sent.
pub(crate) fn last_edit(
    ctx: &Context<'_>,
    user: &Account<'_>,
    envelope: &Envelope,
    ref_seq: u64,
) -> Result<Option<Envelope>, Error> {
    let key = (
        user.id,
        scope(ctx.secret, envelope, user.incarnation),
        ref_seq,
        true,
    );
    let Some(index) = ctx.txn.get(rows::MessageIndex, key)? else {
        return Ok(None);
    };
    let entry = ctx.txn.get(rows::Entry, (user.id, index.number))?;
    Ok(entry.and_then(|entry| entry.envelope))
}

/// Returns the hash that identifies a conversation: the group, or the peer in a direct chat.
pub(crate) fn conversation_hash(secret: &ClusterSecret, envelope: &Envelope) -> UserHash {
    let Envelope {
        group, to, from, ..
    } = envelope;
    let name = [group, to].into_iter().find(|name| !name.is_empty());
    let mut hash = secret.user_hash(name.unwrap_or(from));
    if !to.is_empty() && !UserId::is_group(to) {
        // The refs of sent messages come from the peer's shard, so they must be kept separate from
        // the refs of received messages.
        hash.0.reverse();
    }
    hash
}

/// Returns the hash within which the seq of a message's ref is unique. It covers the ref's
/// incarnation, because a group's seqs restart when it is created again.
pub(crate) fn own_scope(secret: &ClusterSecret, envelope: &Envelope) -> UserHash {
    scope(
        secret,
        envelope,
        envelope.message_ref.unwrap_or_default().incarnation,
    )
}

/// Returns the [`own_scope`] of the message that `envelope` edits or deletes. Only the author's
/// copy of a direct message can refer to an earlier incarnation.
pub(crate) fn target_scope(secret: &ClusterSecret, envelope: &Envelope) -> UserHash {
    let is_direct_copy = !envelope.to.is_empty() && !UserId::is_group(&envelope.to);
    match envelope
        .relates_to
        .as_ref()
        .and_then(|target| target.message_ref)
    {
        Some(target) if is_direct_copy && target.incarnation != 0 => {
            scope(secret, envelope, target.incarnation)
        }
        _ => own_scope(secret, envelope),
    }
}

fn scope(secret: &ClusterSecret, envelope: &Envelope, incarnation: u64) -> UserHash {
    let conversation = u128::from_be_bytes(conversation_hash(secret, envelope).0);
    UserHash((conversation ^ u128::from(incarnation)).to_be_bytes())
}
