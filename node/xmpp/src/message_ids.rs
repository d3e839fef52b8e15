//! The two names of a message: XMPP apps name it by its id, and a [`Reference`] by its place. Pure.
//!
//! In a room most references use the stanza id (XEP-0359), which is the place. For all others a stream remembers the newest messages
//! that its client has sent or got, and leaves them as a note in the account for the device's next stream.

use std::collections::VecDeque;
use std::time::Duration;

use roost_base::types::{MESSAGE_ID_BYTES_MAX, UserId};
use roost_client::{Cursor, message_file};
use roost_proto::v1::{Envelope, Reference, Relation};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Messages whose id and place a device remembers. The oldest one is forgotten.
const MAPPINGS_MAX: usize = 256;

/// Remembered messages of one chat, so that a busy chat leaves room for the others.
const CHAT_MAPPINGS_MAX: usize = 64;

/// Delay before new names are noted while the stream goes on. It is long because a full note has about 40 KB.
const SAVE_DELAY: Duration = Duration::from_secs(5 * 60);

/// The remembered messages of one device, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct MessageIdMap {
    mappings: VecDeque<IdMapping>,
    /// Whether the note of the earlier stream was read. Until then it is not replaced.
    is_restored: bool,
    /// Since when the note differs from `known`.
    changed_at: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct IdMapping {
    place: Cursor,
    id: String,
    /// The other user, or the group.
    chat: String,
    author: String,
    form: ContentKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ContentKind {
    Text,
    /// A correction would replace the link to the file, although an edit changes only the text beside it.
    File,
    /// Its place is that of the edited message, because some apps name a message by its last correction.
    Edit,
}

/// An earlier message, as the client knows it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RelatedMessage {
    pub(crate) id: String,
    /// A user; empty if unknown.
    pub(crate) author: String,
}

impl MessageIdMap {
    /// Remembers that the client knows a message of `chat` by this id.
    pub(crate) fn record(
        &mut self,
        chat: &str,
        envelope: &Envelope,
        message_ref: Cursor,
        id: &str,
    ) {
        let relates_to = envelope.relates_to.as_deref();
        let (kind, message_ref) =
            match relates_to.map(|relates_to| (relates_to.relation(), relates_to.message_ref)) {
                Some((Relation::Reaction | Relation::Deletion, _)) => return,
                Some((Relation::Edit, edited)) => {
                    (ContentKind::Edit, edited.unwrap_or_default().into())
                }
                _ if message_file(envelope).is_some() => (ContentKind::File, message_ref),
                _ => (ContentKind::Text, message_ref),
            };
        if (1..=MESSAGE_ID_BYTES_MAX).contains(&id.len()) && !id.contains(char::is_control) {
            self.changed_at.get_or_insert_with(Instant::now);
            self.insert(IdMapping {
                place: message_ref,
                id: id.to_owned(),
                chat: chat.to_owned(),
                author: envelope.from.clone(),
                form: kind,
            });
        }
    }

    fn insert(&mut self, mapping: IdMapping) {
        if self.mappings.contains(&mapping) {
            return;
        }
        if self.in_chat(&mapping.chat).count() == CHAT_MAPPINGS_MAX {
            let oldest = self.mappings.iter().position(|it| it.chat == mapping.chat);
            self.mappings.remove(oldest.unwrap_or_default());
        } else if self.mappings.len() == MAPPINGS_MAX {
            self.mappings.pop_front();
        }
        self.mappings.push_back(mapping);
    }

    fn in_chat(&self, chat: &str) -> impl DoubleEndedIterator<Item = &IdMapping> {
        self.mappings
            .iter()
            .filter(move |mapping| mapping.chat == chat)
    }

    /// The reference to the message that the client of the user `own` names by `id`. `None` if its place is unknown.
    pub(crate) fn resolve_reference(
        &self,
        (chat, own_user): (&str, &str),
        relation: Relation,
        id: &str,
    ) -> Option<Reference> {
        let redacts = matches!(relation, Relation::Edit | Relation::Deletion);
        let is_in_room = UserId::is_group(chat) && relation != Relation::Edit;
        let (message_ref, author) = match parse_stanza_id(id).filter(|_| is_in_room) {
            // The group checks the user's right to delete the message.
            Some(message_ref) => {
                let existing = self
                    .in_chat(chat)
                    .find(|mapping| mapping.place == message_ref);
                let default_author = if redacts { own_user } else { "" };
                (
                    message_ref,
                    existing.map_or(default_author, |mapping| &mapping.author),
                )
            }
            // Two people may have chosen the same id.
            None => {
                let is_match = |mapping: &&IdMapping| {
                    mapping.id == id && (!redacts || mapping.author == own_user)
                };
                let existing = self.in_chat(chat).rfind(is_match)?;
                (existing.place, &*existing.author)
            }
        };
        Some(Reference {
            relation: relation.into(),
            author: author.to_owned(),
            message_ref: Some(message_ref.into()),
        })
    }

    /// The message that an envelope of `chat` is about. `None` if the client's id for it is unknown. The envelope has a `group` only if
    /// the client shows it in a room.
    pub(crate) fn related_message(
        &self,
        chat: &str,
        envelope: &Envelope,
    ) -> Option<RelatedMessage> {
        let relates_to = envelope.relates_to.as_deref()?;
        let mut message_ref = Cursor::from(relates_to.message_ref?);
        let (is_group, is_in_room) = (UserId::is_group(chat), !envelope.group.is_empty());
        if is_group {
            // The group has checked the sender's right for its present incarnation only.
            message_ref.incarnation = envelope.message_ref?.incarnation;
        }
        // Each of two people has places of its own. Outside its room, each member of a group has a chat of its own.
        let author = if is_group {
            &envelope.from
        } else {
            &relates_to.author
        };
        let existing = self.in_chat(chat).rfind(|mapping| {
            let is_same_ref = [0, mapping.place.incarnation].contains(&message_ref.incarnation);
            let is_same_ref = is_same_ref
                && mapping.place.seq == message_ref.seq
                && mapping.form != ContentKind::Edit;
            is_same_ref && (is_in_room || mapping.author == *author)
        });
        let id = match relates_to.relation() {
            Relation::Edit => existing
                .filter(|mapping| mapping.form == ContentKind::Text)?
                .id
                .clone(),
            _ if is_in_room => format_stanza_id(message_ref),
            _ => existing?.id.clone(),
        };
        let author = existing
            .map_or(&relates_to.author, |mapping| &mapping.author)
            .clone();
        Some(RelatedMessage { id, author })
    }

    pub(crate) fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// Adds the messages of an earlier stream's note, as the older ones.
    pub(crate) fn restore(&mut self, note: &str) {
        self.is_restored = true;
        let older: Vec<IdMapping> = serde_json::from_str(note).unwrap_or_default();
        for mapping in older.into_iter().chain(std::mem::take(&mut self.mappings)) {
            self.insert(mapping);
        }
    }

    /// When the note must be written although the stream goes on.
    pub(crate) fn save_deadline(&self) -> Option<Instant> {
        let changed_at = self.changed_at.filter(|_| self.is_restored);
        changed_at.map(|changed_at| changed_at + SAVE_DELAY)
    }

    /// The note as it should be. `None` if it is so already.
    pub(crate) fn take_note(&mut self) -> Option<String> {
        self.changed_at.take_if(|_| self.is_restored)?;
        serde_json::to_string(&self.mappings).ok()
    }
}

/// A place in a queue or a group as a stanza id.
pub(crate) fn format_stanza_id(message_ref: Cursor) -> String {
    format!("{}.{}", message_ref.incarnation, message_ref.seq)
}

fn parse_stanza_id(id: &str) -> Option<Cursor> {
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

    fn cursor(seq: u64) -> Cursor {
        Cursor {
            incarnation: 1,
            seq,
        }
    }

    fn envelope_from(from: &str) -> Envelope {
        Envelope {
            from: from.to_owned(),
            message_ref: Some(cursor(99).into()),
            ..Envelope::default()
        }
    }

    fn related_envelope(from: &str, relation: Relation, author: &str, seq: u64) -> Envelope {
        let relates_to = Reference {
            relation: relation.into(),
            author: author.to_owned(),
            message_ref: Some(cursor(seq).into()),
        };
        Envelope {
            relates_to: Some(Box::new(relates_to)),
            ..envelope_from(from)
        }
    }

    fn in_room(envelope: Envelope) -> Envelope {
        Envelope {
            group: GROUP.to_owned(),
            ..envelope
        }
    }

    /// The author and place of the message that Ann's client names.
    fn resolve(ids: &MessageIdMap, chat: &str, relation: Relation, id: &str) -> Option<String> {
        let relates_to = ids.resolve_reference((chat, "ann"), relation, id)?;
        Some(format!(
            "{} {}",
            relates_to.author, relates_to.message_ref?.seq
        ))
    }

    fn related(ids: &MessageIdMap, chat: &str, envelope: Envelope) -> Option<String> {
        let RelatedMessage { id, author } = ids.related_message(chat, &envelope)?;
        Some(format!("{author} {id}"))
    }

    /// Goal: a user changes only own messages, and only in their chat. Method: Ann and Bob use the same id, and the same place.
    #[test]
    fn ids_and_refs_are_scoped_by_author_and_chat() {
        let mut ids = MessageIdMap::default();
        ids.record("bob", &envelope_from("ann"), cursor(1), "same");
        ids.record("bob", &envelope_from("bob"), cursor(2), "same");
        ids.record("bob", &envelope_from("bob"), cursor(1), "his");
        assert_eq!(resolve(&ids, "bob", Edit, "same").unwrap(), "ann 1");
        assert_eq!(resolve(&ids, "bob", Reply, "his").unwrap(), "bob 1");
        assert_eq!(resolve(&ids, "bob", Deletion, "his"), None);
        assert_eq!(resolve(&ids, "eve", Reply, "his"), None);
        assert_eq!(resolve(&ids, "bob", Reply, "1.1"), None);
        let lookup =
            |chat, author| related(&ids, chat, related_envelope(chat, Reaction, author, 1));
        assert_eq!(lookup("bob", "ann").unwrap(), "ann same");
        assert_eq!(lookup("bob", "bob").unwrap(), "bob his");
        assert_eq!(lookup("eve", "bob"), None);
    }

    #[test]
    fn only_edits_need_mapping_in_rooms() {
        let mut ids = MessageIdMap::default();
        assert_eq!(resolve(&ids, GROUP, Reaction, "1.7").unwrap(), " 7");
        assert_eq!(resolve(&ids, GROUP, Deletion, "1.7").unwrap(), "ann 7");
        assert_eq!(resolve(&ids, GROUP, Edit, "1.7"), None);
        let lookup = |ids: &MessageIdMap, relation| {
            related(
                ids,
                GROUP,
                in_room(related_envelope("bob", relation, "", 7)),
            )
        };
        assert_eq!(lookup(&ids, Deletion).unwrap(), " 1.7");
        assert_eq!(lookup(&ids, Edit), None);
        ids.record(GROUP, &envelope_from("bob"), cursor(7), "his");
        assert_eq!(lookup(&ids, Deletion).unwrap(), "bob 1.7");
        assert_eq!(lookup(&ids, Edit).unwrap(), "bob his");
        let outside = |from| related(&ids, GROUP, related_envelope(from, Reaction, "bob", 7));
        assert_eq!(outside("bob").unwrap(), "bob his");
        assert_eq!(outside("eve"), None);
    }

    #[test]
    fn correction_id_resolves_to_original_and_files_are_not_corrected() {
        let mut ids = MessageIdMap::default();
        ids.record("bob", &envelope_from("ann"), cursor(1), "first");
        ids.record(
            "bob",
            &related_envelope("ann", Edit, "ann", 1),
            cursor(2),
            "second",
        );
        assert_eq!(resolve(&ids, "bob", Edit, "second").unwrap(), "ann 1");
        let reaction = related_envelope("bob", Reaction, "ann", 1);
        assert_eq!(related(&ids, "bob", reaction).unwrap(), "ann first");
        let file = Envelope {
            kind: Kind::File.into(),
            ..envelope_from("bob")
        };
        ids.record("bob", &file, cursor(3), "file");
        let lookup = |relation| related(&ids, "bob", related_envelope("bob", relation, "bob", 3));
        assert_eq!(
            (lookup(Edit), lookup(Deletion).unwrap()),
            (None, "bob file".into())
        );
    }

    #[test]
    fn busy_chat_does_not_evict_others_and_mappings_survive_restore() {
        let mut ids = MessageIdMap::default();
        ids.record("bob", &envelope_from("bob"), cursor(1), "his");
        for seq in 0..1000 {
            ids.record(
                "eve",
                &envelope_from("eve"),
                cursor(seq),
                &format!("m{seq}"),
            );
        }
        assert_eq!(ids.take_note(), None, "the earlier note is not read yet");
        ids.restore("");
        let mut next = MessageIdMap::default();
        next.restore(&ids.take_note().unwrap());
        assert_eq!((ids.take_note(), next.take_note()), (None, None));
        assert_eq!(next.mappings.len(), 1 + CHAT_MAPPINGS_MAX);
        assert_eq!(resolve(&next, "bob", Reply, "his").unwrap(), "bob 1");
        assert_eq!(resolve(&next, "eve", Reply, "m999").unwrap(), "eve 999");
        for chat in 0..1000 {
            next.record(&chat.to_string(), &envelope_from("eve"), cursor(1), "m");
        }
        assert_eq!(next.mappings.len(), MAPPINGS_MAX);
    }
}
