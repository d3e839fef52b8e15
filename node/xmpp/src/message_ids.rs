//! The two names of a message: XMPP apps name it by its id, and a [`Reference`] by its place. Pure.
//!
//! In a room most references use the stanza id (XEP-0359), which is the place. For all others a stream remembers the newest messages
//! that its client has sent or got, and leaves them as a note in the account for the device's next stream.

use std::collections::VecDeque;
use std::time::Duration;

use roost_base::types::{MESSAGE_ID_BYTES_MAX, UserId};
use roost_client::{Cursor, file_of};
use roost_proto::v1::{Envelope, Reference, Relation};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Messages whose id and place a device remembers. The oldest one is forgotten.
const NAMES_MAX: usize = 256;

/// Remembered messages of one chat, so that a busy chat leaves room for the others.
const OF_CHAT_MAX: usize = 64;

/// Delay before new names are noted while the stream goes on. It is long because a full note has about 40 KB.
const NOTE_AFTER: Duration = Duration::from_secs(5 * 60);

/// The remembered messages of one device, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Names {
    known: VecDeque<Name>,
    /// Whether the note of the earlier stream was read. Until then it is not replaced.
    is_restored: bool,
    /// Since when the note differs from `known`.
    changed_at: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Name {
    place: Cursor,
    id: String,
    /// The other user, or the group.
    chat: String,
    author: String,
    form: Form,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Form {
    Text,
    /// A correction would replace the link to the file, although an edit changes only the text beside it.
    File,
    /// Its place is that of the edited message, because some apps name a message by its last correction.
    Edit,
}

/// An earlier message, as the client knows it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Earlier {
    pub(crate) id: String,
    /// A user; empty if unknown.
    pub(crate) author: String,
}

impl Names {
    /// Remembers that the client knows a message of `chat` by this id.
    pub(crate) fn remember(&mut self, chat: &str, envelope: &Envelope, place: Cursor, id: &str) {
        let about = envelope.relates_to.as_deref();
        let (form, place) = match about.map(|about| (about.relation(), about.message_ref)) {
            Some((Relation::Reaction | Relation::Deletion, _)) => return,
            Some((Relation::Edit, edited)) => (Form::Edit, edited.unwrap_or_default().into()),
            _ if file_of(envelope).is_some() => (Form::File, place),
            _ => (Form::Text, place),
        };
        if (1..=MESSAGE_ID_BYTES_MAX).contains(&id.len()) && !id.contains(char::is_control) {
            self.changed_at.get_or_insert_with(Instant::now);
            self.add(Name {
                place,
                id: id.to_owned(),
                chat: chat.to_owned(),
                author: envelope.from.clone(),
                form,
            });
        }
    }

    fn add(&mut self, name: Name) {
        if self.known.contains(&name) {
            return;
        }
        if self.of(&name.chat).count() == OF_CHAT_MAX {
            let oldest = self.known.iter().position(|it| it.chat == name.chat);
            self.known.remove(oldest.unwrap_or_default());
        } else if self.known.len() == NAMES_MAX {
            self.known.pop_front();
        }
        self.known.push_back(name);
    }

    fn of(&self, chat: &str) -> impl DoubleEndedIterator<Item = &Name> {
        self.known.iter().filter(move |name| name.chat == chat)
    }

    /// The reference to the message that the client of the user `own` names by `id`. `None` if its place is unknown.
    pub(crate) fn reference(
        &self,
        (chat, own): (&str, &str),
        relation: Relation,
        id: &str,
    ) -> Option<Reference> {
        let withdraws = matches!(relation, Relation::Edit | Relation::Deletion);
        let is_in_room = UserId::is_group(chat) && relation != Relation::Edit;
        let (place, author) = match place_of(id).filter(|_| is_in_room) {
            // The group checks the user's right to delete the message.
            Some(place) => {
                let known = self.of(chat).find(|name| name.place == place);
                let likely = if withdraws { own } else { "" };
                (place, known.map_or(likely, |name| &name.author))
            }
            // Two people may have chosen the same id.
            None => {
                let is_meant = |name: &&Name| name.id == id && (!withdraws || name.author == own);
                let known = self.of(chat).rfind(is_meant)?;
                (known.place, &*known.author)
            }
        };
        Some(Reference {
            relation: relation.into(),
            author: author.to_owned(),
            message_ref: Some(place.into()),
        })
    }

    /// The message that an envelope of `chat` is about. `None` if the client's id for it is unknown. The envelope has a `group` only if
    /// the client shows it in a room.
    pub(crate) fn earlier(&self, chat: &str, envelope: &Envelope) -> Option<Earlier> {
        let about = envelope.relates_to.as_deref()?;
        let mut place = Cursor::from(about.message_ref?);
        let (is_group, is_in_room) = (UserId::is_group(chat), !envelope.group.is_empty());
        if is_group {
            // The group has checked the sender's right for its present incarnation only.
            place.incarnation = envelope.message_ref?.incarnation;
        }
        // Each of two people has places of its own. Outside its room, each member of a group has a chat of its own.
        let author = if is_group {
            &envelope.from
        } else {
            &about.author
        };
        let known = self.of(chat).rfind(|name| {
            let is_there = [0, name.place.incarnation].contains(&place.incarnation);
            let is_there = is_there && name.place.seq == place.seq && name.form != Form::Edit;
            is_there && (is_in_room || name.author == *author)
        });
        let id = match about.relation() {
            Relation::Edit => known.filter(|name| name.form == Form::Text)?.id.clone(),
            _ if is_in_room => place_id(place),
            _ => known?.id.clone(),
        };
        let author = known.map_or(&about.author, |name| &name.author).clone();
        Some(Earlier { id, author })
    }

    pub(crate) fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// Adds the messages of an earlier stream's note, as the older ones.
    pub(crate) fn restore(&mut self, note: &str) {
        self.is_restored = true;
        let older: Vec<Name> = serde_json::from_str(note).unwrap_or_default();
        for name in older.into_iter().chain(std::mem::take(&mut self.known)) {
            self.add(name);
        }
    }

    /// When the note must be written although the stream goes on.
    pub(crate) fn note_at(&self) -> Option<Instant> {
        let changed_at = self.changed_at.filter(|_| self.is_restored);
        changed_at.map(|changed_at| changed_at + NOTE_AFTER)
    }

    /// The note as it should be. `None` if it is so already.
    pub(crate) fn note(&mut self) -> Option<String> {
        self.changed_at.take_if(|_| self.is_restored)?;
        serde_json::to_string(&self.known).ok()
    }
}

/// A place in a queue or a group as a stanza id.
pub(crate) fn place_id(place: Cursor) -> String {
    format!("{}.{}", place.incarnation, place.seq)
}

fn place_of(id: &str) -> Option<Cursor> {
    let (incarnation, seq) = id.split_once('.')?;
    Some(Cursor {
        incarnation: incarnation.parse().ok()?,
        seq: seq.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use Relation::{Deletion, Edit, Reaction, Reply};
    use roost_proto::v1::Kind;

    use super::*;

    const GROUP: &str = "group.a";

    fn at(seq: u64) -> Cursor {
        Cursor {
            incarnation: 1,
            seq,
        }
    }

    fn by(from: &str) -> Envelope {
        Envelope {
            from: from.to_owned(),
            message_ref: Some(at(99).into()),
            ..Envelope::default()
        }
    }

    fn about(from: &str, relation: Relation, author: &str, seq: u64) -> Envelope {
        let about = Reference {
            relation: relation.into(),
            author: author.to_owned(),
            message_ref: Some(at(seq).into()),
        };
        Envelope {
            relates_to: Some(Box::new(about)),
            ..by(from)
        }
    }

    fn in_room(envelope: Envelope) -> Envelope {
        Envelope {
            group: GROUP.to_owned(),
            ..envelope
        }
    }

    /// The author and place of the message that Ann's client names.
    fn named(names: &Names, chat: &str, relation: Relation, id: &str) -> Option<String> {
        let about = names.reference((chat, "ann"), relation, id)?;
        Some(format!("{} {}", about.author, about.message_ref?.seq))
    }

    fn earlier(names: &Names, chat: &str, envelope: Envelope) -> Option<String> {
        let Earlier { id, author } = names.earlier(chat, &envelope)?;
        Some(format!("{author} {id}"))
    }

    /// Goal: a user changes only own messages, and only in their chat. Method: Ann and Bob use the same id, and the same place.
    #[test]
    fn ids_and_places_of_two_people_are_kept_apart() {
        let mut names = Names::default();
        names.remember("bob", &by("ann"), at(1), "same");
        names.remember("bob", &by("bob"), at(2), "same");
        names.remember("bob", &by("bob"), at(1), "his");
        assert_eq!(named(&names, "bob", Edit, "same").unwrap(), "ann 1");
        assert_eq!(named(&names, "bob", Reply, "his").unwrap(), "bob 1");
        assert_eq!(named(&names, "bob", Deletion, "his"), None);
        assert_eq!(named(&names, "eve", Reply, "his"), None);
        assert_eq!(named(&names, "bob", Reply, "1.1"), None);
        let of = |chat, author| earlier(&names, chat, about(chat, Reaction, author, 1));
        assert_eq!(of("bob", "ann").unwrap(), "ann same");
        assert_eq!(of("bob", "bob").unwrap(), "bob his");
        assert_eq!(of("eve", "bob"), None);
    }

    #[test]
    fn in_a_room_only_an_edit_needs_a_remembered_message() {
        let mut names = Names::default();
        assert_eq!(named(&names, GROUP, Reaction, "1.7").unwrap(), " 7");
        assert_eq!(named(&names, GROUP, Deletion, "1.7").unwrap(), "ann 7");
        assert_eq!(named(&names, GROUP, Edit, "1.7"), None);
        let of =
            |names: &Names, relation| earlier(names, GROUP, in_room(about("bob", relation, "", 7)));
        assert_eq!(of(&names, Deletion).unwrap(), " 1.7");
        assert_eq!(of(&names, Edit), None);
        names.remember(GROUP, &by("bob"), at(7), "his");
        assert_eq!(of(&names, Deletion).unwrap(), "bob 1.7");
        assert_eq!(of(&names, Edit).unwrap(), "bob his");
        let outside = |from| earlier(&names, GROUP, about(from, Reaction, "bob", 7));
        assert_eq!(outside("bob").unwrap(), "bob his");
        assert_eq!(outside("eve"), None);
    }

    #[test]
    fn a_correction_stands_for_its_message_and_a_file_is_not_corrected() {
        let mut names = Names::default();
        names.remember("bob", &by("ann"), at(1), "first");
        names.remember("bob", &about("ann", Edit, "ann", 1), at(2), "second");
        assert_eq!(named(&names, "bob", Edit, "second").unwrap(), "ann 1");
        let reaction = about("bob", Reaction, "ann", 1);
        assert_eq!(earlier(&names, "bob", reaction).unwrap(), "ann first");
        let file = Envelope {
            kind: Kind::File.into(),
            ..by("bob")
        };
        names.remember("bob", &file, at(3), "file");
        let of = |relation| earlier(&names, "bob", about("bob", relation, "bob", 3));
        assert_eq!((of(Edit), of(Deletion).unwrap()), (None, "bob file".into()));
    }

    #[test]
    fn a_busy_chat_leaves_room_and_the_next_stream_knows_the_rest() {
        let mut names = Names::default();
        names.remember("bob", &by("bob"), at(1), "his");
        for seq in 0..1000 {
            names.remember("eve", &by("eve"), at(seq), &format!("m{seq}"));
        }
        assert_eq!(names.note(), None, "the earlier note is not read yet");
        names.restore("");
        let mut next = Names::default();
        next.restore(&names.note().unwrap());
        assert_eq!((names.note(), next.note()), (None, None));
        assert_eq!(next.known.len(), 1 + OF_CHAT_MAX);
        assert_eq!(named(&next, "bob", Reply, "his").unwrap(), "bob 1");
        assert_eq!(named(&next, "eve", Reply, "m999").unwrap(), "eve 999");
        for chat in 0..1000 {
            next.remember(&chat.to_string(), &by("eve"), at(1), "m");
        }
        assert_eq!(next.known.len(), NAMES_MAX);
    }
}
