//! Where the text of a waiting message is in a queue, so that an edit or a deletion finds it.
//!
//! People name a message by its place in the conversation. For a message that the queue's owner has received alone, the place is the
//! entry's seq. A message of a group, and a copy of a sent message, has a place elsewhere, so these entries have a row. The newest edit
//! of a message has one, too, under the place of that message.

use roost_base::auth::ClusterSecret;
use roost_base::types::{UserHash, UserId};
use roost_proto::storage::Number;
use roost_proto::v1::{Envelope, Relation};

use crate::shard::engine::apply_context::Step;
use crate::storage::Error;
use crate::storage::keys::Key;

/// The places under which the text of an entry is found.
#[derive(Debug)]
pub(crate) struct Places {
    conversation: UserHash,
    /// The message's own place. `None` if that is the entry's seq.
    own: Option<u64>,
    /// The place of the message that the entry edits.
    edited: Option<u64>,
}

impl Places {
    /// `None` for most entries: they need no row.
    pub(crate) fn of(secret: &ClusterSecret, envelope: &Envelope) -> Option<Self> {
        let is_elsewhere = !(envelope.group.is_empty() && envelope.to.is_empty());
        // Notices of a group cannot be edited or deleted.
        let own = envelope
            .message_ref
            .filter(|_| is_elsewhere && !envelope.from.is_empty());
        let about = envelope.relates_to.as_deref();
        let edited = about.filter(|about| about.relation() == Relation::Edit);
        let places = Self {
            conversation: conversation(secret, envelope),
            own: own.map(|place| place.seq),
            edited: edited.map(|about| about.message_ref.unwrap_or_default().seq),
        };
        (places.own.is_some() || places.edited.is_some()).then_some(places)
    }
}

/// Notes the places of a new entry.
pub(crate) fn note(step: &mut Step<'_, '_>, name: &str, seq: u64, envelope: &Envelope) {
    let Some(places) = Places::of(step.secret, envelope) else {
        return;
    };
    let (home, conversation) = (step.home(), places.conversation);
    let row = Number { number: seq };
    if let Some(place) = places.own {
        let key = Key::Text(home, name, conversation, place, false);
        step.txn.put_row(&key, &row);
    }
    if let Some(place) = places.edited {
        let key = Key::Text(home, name, conversation, place, true);
        step.txn.put_row(&key, &row);
    }
}

/// Forgets the places of an entry that is deleted. A later edit may have taken the place of an earlier one.
pub(crate) fn forget(
    step: &mut Step<'_, '_>,
    name: &str,
    seq: u64,
    places: &Places,
) -> Result<(), Error> {
    let (home, conversation) = (step.home(), places.conversation);
    if let Some(place) = places.own {
        let key = Key::Text(home, name, conversation, place, false);
        step.txn.delete_row(&key);
    }
    if let Some(place) = places.edited {
        let key = Key::Text(home, name, conversation, place, true);
        if step.txn.row(&key)? == Some(Number { number: seq }) {
            step.txn.delete_row(&key);
        }
    }
    Ok(())
}

/// The entries that have the text of the message with this place, in the conversation of `envelope`: the message itself, if it has a row, and
/// its newest edit. Earlier edits have lost their text.
pub(crate) fn find(
    step: &Step<'_, '_>,
    name: &str,
    envelope: &Envelope,
    place: u64,
) -> Result<Vec<u64>, Error> {
    let conversation = conversation(step.secret, envelope);
    let mut seqs = Vec::new();
    for is_edit in [false, true] {
        let key = Key::Text(step.home(), name, conversation, place, is_edit);
        let row: Option<Number> = step.txn.row(&key)?;
        seqs.extend(row.map(|row| row.number));
    }
    Ok(seqs)
}

/// Stands for a group, or for the other one of two people.
pub(crate) fn conversation(secret: &ClusterSecret, envelope: &Envelope) -> UserHash {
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
