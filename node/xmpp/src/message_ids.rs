//! Maps between XMPP message ids and the message refs that a [`Reference`] uses. Performs no I/O.
//!
//! In a room, most references use the stanza id (XEP-0359), which encodes the message ref. For all
//! other references, a stream tracks the latest messages that its client sent or received. It saves
//! these mappings in a *note* (a private per-device item in the account), which the device's next
//! stream loads.

use std::collections::VecDeque;
use std::time::Duration;

use roost_base::ids::{MESSAGE_ID_BYTES_MAX, UserId};
use roost_client::Cursor;
use roost_proto::content::Content;
use roost_proto::v1::{Envelope, Reference, Relation};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Maximum number of id mappings per device. At the limit, the oldest mapping is evicted.
const MAPPINGS_MAX: usize = 256;

/// Maximum number of id mappings per chat, so that a busy chat cannot evict the mappings of all
/// other chats.
const CHAT_MAPPINGS_MAX: usize = 64;

/// Delay before an open stream saves new mappings. The delay is long because a full note is about
/// 40 KB.
const SAVE_DELAY: Duration = Duration::from_secs(5 * 60);

/// The id mappings of one device, oldest first.
#[derive(Debug, Default)]
pub(crate) struct MessageIdMap {
    mappings: VecDeque<IdMapping>,
    /// Whether the previous stream's note has been loaded. The note is not overwritten until then.
    is_note_loaded: bool,
    /// Time of the first unsaved change to `mappings`.
    changed_at: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct IdMapping {
    message_ref: Cursor,
    id: String,
    /// The other user, or the group.
    chat: String,
    author: String,
    #[serde(rename = "form")]
    kind: ContentKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ContentKind {
    Text,
    /// A file message. Its edits are never translated to XMPP corrections, because a correction
    /// would replace the file's link, whereas an edit changes only the caption.
    File,
    /// An edit. Its id maps to the ref of the edited message, because some apps refer to a message
    /// by its latest correction.
    Edit,
}

/// The target of a reference, as the client identifies it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RelatedMessage {
    pub(crate) id: String,
    /// The author's user id, or empty if unknown.
    pub(crate) author: String,
}

impl MessageIdMap {
    /// Records the id by which the client refers to a message in `chat`.
    pub(crate) fn record(
        &mut self,
        chat: &str,
        envelope: &Envelope,
        message_ref: Cursor,
        id: &str,
    ) {
        let (kind, message_ref) = match Content::of(envelope) {
            Content::Reaction { .. } | Content::Deletion { .. } | Content::Superseded => return,
            Content::Edit { target, .. } => (ContentKind::Edit, target.message_ref.into()),
            post @ Content::Post { .. } if post.file().is_some() => {
                (ContentKind::File, message_ref)
            }
            Content::Post { .. } => (ContentKind::Text, message_ref),
        };
        if (1..=MESSAGE_ID_BYTES_MAX).contains(&id.len()) && !id.contains(char::is_control) {
            self.changed_at.get_or_insert_with(Instant::now);
            self.insert(IdMapping {
                message_ref,
                id: id.to_owned(),
                chat: chat.to_owned(),
                author: envelope.from.clone(),
                kind,
            });
        }
    }

    fn insert(&mut self, mapping: IdMapping) {
        if self.mappings.contains(&mapping) {
            return;
        }
        if self.in_chat(&mapping.chat).count() == CHAT_MAPPINGS_MAX {
            let oldest = self
                .mappings
                .iter()
                .position(|existing| existing.chat == mapping.chat);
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

    /// Resolves an `id` sent by `own_user`'s client to a reference. Returns `None` if the message
    /// ref is unknown.
    pub(crate) fn resolve_reference(
        &self,
        (chat, own_user): (&str, &str),
        relation: Relation,
        id: &str,
    ) -> Option<Reference> {
        let redacts = matches!(relation, Relation::Edit | Relation::Deletion);
        let is_in_room = UserId::is_group(chat) && relation != Relation::Edit;
        let (message_ref, author) = match parse_stanza_id(id).filter(|_| is_in_room) {
            // The group's shard checks that the user may delete the message.
            Some(message_ref) => {
                let existing = self
                    .in_chat(chat)
                    .find(|mapping| mapping.message_ref == message_ref);
                let default_author = if redacts { own_user } else { "" };
                (
                    message_ref,
                    existing.map_or(default_author, |mapping| &mapping.author),
                )
            }
            // Two users may have chosen the same id, so an edit or deletion matches only the user's
            // own messages.
            None => {
                let is_match = |mapping: &&IdMapping| {
                    mapping.id == id && (!redacts || mapping.author == own_user)
                };
                let existing = self.in_chat(chat).rfind(is_match)?;
                (existing.message_ref, &*existing.author)
            }
        };
        Some(Reference {
            relation: relation.into(),
            author: author.to_owned(),
            message_ref: Some(message_ref.into()),
        })
    }

    /// Returns the ref of the direct message from `user` that the client refers to by `id`.
    pub(crate) fn incoming_ref(&self, user: &str, id: &str) -> Option<Cursor> {
        let is_match = |mapping: &&IdMapping| mapping.id == id && mapping.author == user;
        Some(self.in_chat(user).rfind(is_match)?.message_ref)
    }

    /// Returns the message that an envelope in `chat` relates to, or `None` if the client's id for
    /// that message is unknown. The envelope's `group` is set only if the client displays the
    /// envelope in a room.
    pub(crate) fn related_message(
        &self,
        chat: &str,
        envelope: &Envelope,
    ) -> Option<RelatedMessage> {
        let relates_to = envelope.relates_to.as_deref()?;
        let mut message_ref = Cursor::from(relates_to.message_ref?);
        let is_group = UserId::is_group(chat);
        let is_in_room = !envelope.group.is_empty();
        if is_group {
            // Use the envelope's incarnation, because the group checked the sender's permission
            // only for its current incarnation.
            message_ref.incarnation = envelope.message_ref?.incarnation;
        }
        // In a direct chat, message refs are unique only per author. If the client is not in the
        // room, each group member appears as a separate chat.
        let author = if is_group {
            &envelope.from
        } else {
            &relates_to.author
        };
        let existing = self.in_chat(chat).rfind(|mapping| {
            let is_same_ref =
                [0, mapping.message_ref.incarnation].contains(&message_ref.incarnation);
            let is_same_ref = is_same_ref
                && mapping.message_ref.seq == message_ref.seq
                && mapping.kind != ContentKind::Edit;
            is_same_ref && (is_in_room || mapping.author == *author)
        });
        let id = match relates_to.relation() {
            Relation::Edit => existing
                .filter(|mapping| mapping.kind == ContentKind::Text)?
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

    pub(crate) fn is_note_loaded(&self) -> bool {
        self.is_note_loaded
    }

    /// Loads the mappings from a previous stream's note and treats them as older than the current
    /// ones.
    pub(crate) fn load_note(&mut self, note: &str) {
        self.is_note_loaded = true;
        let saved_mappings: Vec<IdMapping> = serde_json::from_str(note).unwrap_or_default();
        for mapping in saved_mappings
            .into_iter()
            .chain(std::mem::take(&mut self.mappings))
        {
            self.insert(mapping);
        }
    }

    /// Returns the time at which an open stream must save the note.
    pub(crate) fn save_deadline(&self) -> Option<Instant> {
        let changed_at = self.changed_at.filter(|_| self.is_note_loaded);
        changed_at.map(|changed_at| changed_at + SAVE_DELAY)
    }

    /// Serializes the note and marks it as saved. Returns `None` if the stored note does not need
    /// to be updated.
    pub(crate) fn take_note(&mut self) -> Option<String> {
        self.changed_at.take_if(|_| self.is_note_loaded)?;
        serde_json::to_string(&self.mappings).ok()
    }
}

/// Formats a cursor in a queue or group as a stanza id.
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
            kind: Kind::Text.into(),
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

    /// Returns the author and seq of the message that Ann's client refers to by `id`.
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

    /// A user can modify only their own messages, and only within the same chat, even if messages
    /// from both users have the same id and the same message ref.
    #[test]
    fn ids_and_refs_are_scoped_by_author_and_chat() {
        let mut ids = MessageIdMap::default();
        ids.record("bob", &envelope_from("ann"), cursor(1), "same");
        ids.record("bob", &envelope_from("bob"), cursor(2), "same");
        ids.record("bob", &envelope_from("bob"), cursor(1), "bobs");
        assert_eq!(resolve(&ids, "bob", Edit, "same").unwrap(), "ann 1");
        assert_eq!(resolve(&ids, "bob", Reply, "bobs").unwrap(), "bob 1");
        assert_eq!(resolve(&ids, "bob", Deletion, "bobs"), None);
        assert_eq!(resolve(&ids, "eve", Reply, "bobs"), None);
        assert_eq!(resolve(&ids, "bob", Reply, "1.1"), None);
        let lookup =
            |chat, author| related(&ids, chat, related_envelope(chat, Reaction, author, 1));
        assert_eq!(lookup("bob", "ann").unwrap(), "ann same");
        assert_eq!(lookup("bob", "bob").unwrap(), "bob bobs");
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
        ids.record(GROUP, &envelope_from("bob"), cursor(7), "bobs");
        assert_eq!(lookup(&ids, Deletion).unwrap(), "bob 1.7");
        assert_eq!(lookup(&ids, Edit).unwrap(), "bob bobs");
        let outside = |from| related(&ids, GROUP, related_envelope(from, Reaction, "bob", 7));
        assert_eq!(outside("bob").unwrap(), "bob bobs");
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
    fn busy_chat_does_not_evict_other_chats_and_mappings_survive_reload() {
        let mut ids = MessageIdMap::default();
        ids.record("bob", &envelope_from("bob"), cursor(1), "bobs");
        for seq in 0..1000 {
            ids.record(
                "eve",
                &envelope_from("eve"),
                cursor(seq),
                &format!("m{seq}"),
            );
        }
        assert_eq!(
            ids.take_note(),
            None,
            "the note should not be saved before the previous one is loaded"
        );
        ids.load_note("");
        let mut next = MessageIdMap::default();
        next.load_note(&ids.take_note().unwrap());
        assert_eq!((ids.take_note(), next.take_note()), (None, None));
        assert_eq!(next.mappings.len(), 1 + CHAT_MAPPINGS_MAX);
        assert_eq!(resolve(&next, "bob", Reply, "bobs").unwrap(), "bob 1");
        assert_eq!(resolve(&next, "eve", Reply, "m999").unwrap(), "eve 999");
        for chat in 0..1000 {
            next.record(&chat.to_string(), &envelope_from("eve"), cursor(1), "m");
        }
        assert_eq!(next.mappings.len(), MAPPINGS_MAX);
    }
}
