//! Where the text of a waiting message is in a queue, so that an edit or a deletion finds it.
//!
//! People name a message by its place in the conversation. For a message that the queue's owner has received alone, the place is the
//! entry's seq. A message of a group, and a copy of a sent message, has a place elsewhere, so these entries have a row. The newest edit
//! of a message has one, too, under the place of that message.

use roost_base::auth::ClusterSecret;
use roost_base::types::{UserHash, UserId};
use roost_proto::storage::Number;
use roost_proto::v1::{Envelope, Relation};

use crate::shard::engine::apply_context::ApplyContext;
use crate::storage::Error;
use crate::storage::keys::Key;

/// The places under which the text of an entry is found.
#[derive(Debug)]
pub(crate) struct IndexRefs {
    conversation: UserHash,
    /// The message's own place. `None` if that is the entry's seq.
    own: Option<u64>,
    /// The place of the message that the entry edits.
    edited: Option<u64>,
}

impl IndexRefs {
    /// `None` for most entries: they need no row.
    pub(crate) fn from_envelope(secret: &ClusterSecret, envelope: &Envelope) -> Option<Self> {
        let has_foreign_ref = !(envelope.group.is_empty() && envelope.to.is_empty());
        // Notices of a group cannot be edited or deleted.
        let own = envelope
            .message_ref
            .filter(|_| has_foreign_ref && !envelope.from.is_empty());
        let relates_to = envelope.relates_to.as_deref();
        let edited = relates_to.filter(|relates_to| relates_to.relation() == Relation::Edit);
        let refs = Self {
            conversation: conversation_hash(secret, envelope),
            own: own.map(|message_ref| message_ref.seq),
            edited: edited.map(|relates_to| relates_to.message_ref.unwrap_or_default().seq),
        };
        (refs.own.is_some() || refs.edited.is_some()).then_some(refs)
    }
}

/// Notes the places of a new entry.
pub(crate) fn insert(ctx: &mut ApplyContext<'_, '_>, name: &str, seq: u64, envelope: &Envelope) {
    let Some(refs) = IndexRefs::from_envelope(ctx.secret, envelope) else {
        return;
    };
    let (home, conversation) = (ctx.home(), refs.conversation);
    let row = Number { number: seq };
    if let Some(message_ref) = refs.own {
        let key = Key::MessageIndex(home, name, conversation, message_ref, false);
        ctx.txn.put_row(&key, &row);
    }
    if let Some(message_ref) = refs.edited {
        let key = Key::MessageIndex(home, name, conversation, message_ref, true);
        ctx.txn.put_row(&key, &row);
    }
}

/// Forgets the places of an entry that is deleted. A later edit may have taken the place of an earlier one.
pub(crate) fn remove(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    seq: u64,
    refs: &IndexRefs,
) -> Result<(), Error> {
    let (home, conversation) = (ctx.home(), refs.conversation);
    if let Some(message_ref) = refs.own {
        let key = Key::MessageIndex(home, name, conversation, message_ref, false);
        ctx.txn.delete_row(&key);
    }
    if let Some(message_ref) = refs.edited {
        let key = Key::MessageIndex(home, name, conversation, message_ref, true);
        if ctx.txn.row(&key)? == Some(Number { number: seq }) {
            ctx.txn.delete_row(&key);
        }
    }
    Ok(())
}

/// The entries that have the text of the message with this place, in the conversation of `envelope`: the message itself, if it has a row, and
/// its newest edit. Earlier edits have lost their text.
pub(crate) fn find(
    ctx: &ApplyContext<'_, '_>,
    name: &str,
    envelope: &Envelope,
    message_ref: u64,
) -> Result<Vec<u64>, Error> {
    let conversation = conversation_hash(ctx.secret, envelope);
    let mut seqs = Vec::new();
    for is_edit in [false, true] {
        let key = Key::MessageIndex(ctx.home(), name, conversation, message_ref, is_edit);
        let row: Option<Number> = ctx.txn.row(&key)?;
        seqs.extend(row.map(|row| row.number));
    }
    Ok(seqs)
}

/// Stands for a group, or for the other one of two people.
pub(crate) fn conversation_hash(secret: &ClusterSecret, envelope: &Envelope) -> UserHash {
    let Envelope {
        group, to, from, ..
    } = envelope;
    let name = [group, to].into_iter().find(|name| !name.is_empty());
    let mut hash = secret.user_hash(name.unwrap_or(from));
    if !to.is_empty() && !UserId::is_group(to) {
        // What a user has sent has its place in the queue of the other one, so it is kept apart from what has come.
        hash.0.reverse();
    }
    hash
}
