//! Index from message refs to queue entries, so that an edit or deletion can find the text of a
//! queued message.
//!
//! Users identify a message by its message ref within the conversation. For a direct message to the
//! queue's owner, the ref is the entry's seq. Group messages and sent copies get their refs from
//! the group or the recipient, so their entries need an index row. The latest edit of a message
//! also has an index row, keyed by the ref of the edited message.

use roost_base::auth::ClusterSecret;
use roost_base::ids::{UserHash, UserId, UserRef};
use roost_proto::storage::Number;
use roost_proto::v1::{Envelope, Relation};

use crate::shard::engine::apply_context::ApplyContext;
use crate::storage::Error;
use crate::storage::keys::Key;

/// The message refs under which an entry is indexed, each as a scope and a seq.
#[derive(Debug)]
pub(crate) struct IndexRefs {
    /// The message's own ref, or `None` if that is the entry's seq.
    own_ref: Option<(UserHash, u64)>,
    /// The ref of the message that the entry edits.
    edited_ref: Option<(UserHash, u64)>,
}

impl IndexRefs {
    /// Returns `None` if the entry does not need an index row, which is the common case.
    pub(crate) fn from_envelope(secret: &ClusterSecret, envelope: &Envelope) -> Option<Self> {
        let has_foreign_ref = !(envelope.group.is_empty() && envelope.to.is_empty());
        // Group notices cannot be edited or deleted.
        let own_ref = envelope
            .message_ref
            .filter(|_| has_foreign_ref && !envelope.from.is_empty());
        let relates_to = envelope.relates_to.as_deref();
        let edit_target = relates_to.filter(|relates_to| relates_to.relation() == Relation::Edit);
        let refs = Self {
            own_ref: own_ref.map(|message_ref| (own_scope(secret, envelope), message_ref.seq)),
            edited_ref: edit_target.map(|relates_to| {
                (
                    target_scope(secret, envelope),
                    relates_to.message_ref.unwrap_or_default().seq,
                )
            }),
        };
        (refs.own_ref.is_some() || refs.edited_ref.is_some()).then_some(refs)
    }
}

/// Indexes a new entry.
pub(crate) fn insert(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    seq: u64,
    envelope: &Envelope,
) -> Result<(), Error> {
    let Some(refs) = IndexRefs::from_envelope(ctx.secret, envelope) else {
        return Ok(());
    };
    let prefix = ctx.prefix();
    let row = Number { number: seq };
    if let Some((conversation, message_ref)) = refs.own_ref {
        let key = Key::MessageIndex(prefix, user_id, conversation, message_ref, false);
        ctx.txn.put_short_lived_row(&key, &row)?;
    }
    if let Some((conversation, message_ref)) = refs.edited_ref {
        let key = Key::MessageIndex(prefix, user_id, conversation, message_ref, true);
        ctx.txn.put_row(&key, &row);
    }
    Ok(())
}

/// Removes a deleted entry from the index. An edit's row may already have been overwritten by a
/// later edit.
pub(crate) fn remove(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    seq: u64,
    refs: &IndexRefs,
) -> Result<(), Error> {
    let prefix = ctx.prefix();
    if let Some((conversation, message_ref)) = refs.own_ref {
        let key = Key::MessageIndex(prefix, user_id, conversation, message_ref, false);
        ctx.txn.delete_row(&key);
    }
    if let Some((conversation, message_ref)) = refs.edited_ref {
        let key = Key::MessageIndex(prefix, user_id, conversation, message_ref, true);
        if ctx.txn.row(&key)? == Some(Number { number: seq }) {
            ctx.txn.delete_row(&key);
        }
    }
    Ok(())
}

/// Returns the entries that hold the text of the given message in the conversation of `envelope`:
/// the message itself, if it is indexed, and its latest edit. Earlier edits have already been
/// redacted.
pub(crate) fn find(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    envelope: &Envelope,
    message_ref: u64,
) -> Result<Vec<u64>, Error> {
    let conversation = target_scope(ctx.secret, envelope);
    let mut seqs = Vec::new();
    for is_edit in [false, true] {
        let key = Key::MessageIndex(ctx.prefix(), user_id, conversation, message_ref, is_edit);
        let row: Option<Number> = ctx.txn.row(&key)?;
        seqs.extend(row.map(|row| row.number));
    }
    Ok(seqs)
}

/// Returns the hash that identifies a conversation: the group, or the peer in a direct chat.
pub(crate) fn conversation_hash(secret: &ClusterSecret, envelope: &Envelope) -> UserHash {
    let Envelope {
        group, to, from, ..
    } = envelope;
    let name = [group, to].into_iter().find(|name| !name.is_empty());
    let mut hash = secret.user_hash(name.unwrap_or(from));
    if !to.is_empty() && !UserId::is_group(to) {
        // The refs of sent messages come from the peer's queue, so they must be kept separate from
        // the refs of received messages.
        hash.0.reverse();
    }
    hash
}

/// Returns the hash within which the seq of a message's ref is unique. Seqs restart when the
/// recipient's account is recreated, so it covers the ref's incarnation.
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
