//! Lookup of messages by their refs, and revisions: reactions, edits and deletions.

use roost_api::content::{Target, is_emoji};
use roost_api::v1::Relation;
use serde::{Deserialize, Serialize};

use super::Transaction;
use super::device::JUMP_SEQS_MIN;
use crate::text::is_group;
use crate::{Content, Cursor, Message, Result, Version};

/// Maximum number of early revisions per chat. The oldest are dropped.
const EARLY_REVISIONS_MAX: u32 = 4_096;

/// `Revision::by` for a deletion by the app's backend in a direct chat. No user has this id.
pub(super) const MODERATOR: &str = "#moderator";

/// A reference to an earlier message.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct RelatesTo {
    pub(crate) relation: i32,
    pub(crate) author: String,
    pub(crate) id: String,
    pub(crate) message_ref: Cursor,
}

/// A reaction, edit or deletion.
pub(crate) struct Revision<'a> {
    pub(crate) relation: Relation,
    pub(crate) by: &'a str,
    pub(crate) text: &'a str,
    /// Unset until the server has accepted the revision.
    pub(crate) version: Option<Version>,
    /// The [`target_of`] the message that the sender has meant, unless only the server vouches for
    /// the revision.
    pub(crate) target: Option<String>,
}

/// The scope within which a message ref is unique.
enum Side {
    /// The other user's messages, or a group's.
    Incoming = 0,
    /// This user's direct messages.
    Outgoing = 1,
    /// The changes to a group, which cannot be referred to.
    Notice = 2,
}

/// A key of `message_refs`: chat, side, incarnation and seq.
type RefKey<'a> = (&'a str, u8, i64, i64);

impl RelatesTo {
    pub(super) fn relation(&self) -> Relation {
        self.relation.try_into().unwrap_or_default()
    }
}

impl Transaction<'_> {
    pub(crate) fn find_referenced(
        &self,
        chat: &str,
        author: &str,
        position: Cursor,
    ) -> Result<Option<Message>> {
        self.find_by_key(self.resolve(chat, author, position)?)
    }

    /// Returns the stored message that has the same ref and id.
    pub(crate) fn find_copy(&self, message: &Message) -> Result<Option<Message>> {
        let stored = ref_key(message)
            .map(|key| self.find_by_key(key))
            .transpose()?;
        Ok(stored.flatten().filter(|stored| stored.id == message.id))
    }

    /// Returns the local id of a message that may have had another ref before a restore.
    pub(crate) fn find_resent(&self, message: &Message) -> Result<Option<i64>> {
        const SQL: &str = "SELECT local_id FROM dedup
            WHERE sent_at_ms = ? AND chat = ? AND author = ? AND id = ?";
        let Message {
            sent_at_ms,
            chat,
            author,
            id,
            ..
        } = message;
        self.value(SQL, (sent_at_ms, chat, author, id))
    }

    /// Indexes a stored message by its ref, and applies the revisions that arrived before it.
    /// `is_archived` is set for a message from an archive.
    pub(crate) fn index_message(&self, message: &Message, is_archived: bool) -> Result<()> {
        // Incarnation 0 cannot be resolved while the chat is empty.
        const TAKE: &str = "DELETE FROM early_revisions
            WHERE chat = ? AND side = ? AND incarnation IN (0, ?) AND seq = ?
            RETURNING author, relation, text, awaits_response, version, target";
        let Some(key @ (chat, side, incarnation, seq)) = ref_key(message) else {
            return Ok(());
        };
        // After a restore, an archived ref may belong to another message, which keeps it.
        let sql = if is_archived {
            "INSERT OR IGNORE INTO message_refs VALUES (?, ?, ?, ?, ?)"
        } else {
            "REPLACE INTO message_refs VALUES (?, ?, ?, ?, ?)"
        };
        self.execute(sql, (chat, side, incarnation, seq, message.local_id))?;
        for (by, relation, text, awaits_response, version, target) in
            self.rows::<(String, i32, String, bool, String, Option<String>)>(TAKE, key)?
        {
            // Otherwise, a sender could delete a message before it is written.
            if is_archived || awaits_response && message.is_own {
                let relation = relation.try_into().unwrap_or_default();
                self.apply_revision(
                    self.reload(message)?,
                    &Revision {
                        relation,
                        by: &by,
                        text: &text,
                        version: serde_json::from_str(&version)?,
                        target,
                    },
                )?;
            }
        }
        Ok(())
    }

    pub(super) fn unindex_message(&self, message: &Message) -> Result<()> {
        const SQL: &str = "DELETE FROM message_refs
            WHERE chat = ? AND side = ? AND incarnation = ? AND seq = ?";
        let Some(key) = ref_key(message) else {
            return Ok(());
        };
        if message.is_deleted() {
            self.keep_revision(
                key,
                &Revision {
                    relation: Relation::Deletion,
                    by: &message.author,
                    text: "",
                    version: None,
                    target: None,
                },
                false,
            )?;
        }
        self.execute(SQL, key)
    }

    /// Applies an incoming revision, or keeps it if its message may still arrive.
    pub(super) fn handle_revision(
        &self,
        chat: &str,
        target: &Target,
        revision: &Revision<'_>,
        owner_since_ms: i64,
    ) -> Result<()> {
        let key = self.resolve(chat, &target.author, target.message_ref.into())?;
        if let Some(message) = self.find_by_key(key)? {
            if message.author == revision.by && is_by_former_owner(&message, owner_since_ms) {
                return Ok(());
            }
            return self.apply_revision(message, revision);
        }
        let awaits_response = target.author == self.me.user
            && self
                .value::<i64>("SELECT 1 FROM outbox WHERE chat = ?", [chat])?
                .is_some();
        let is_transferring = self
            .value::<i64>("SELECT 1 FROM history_transfers WHERE is_active", [])?
            .is_some();
        // Deletions are always kept, so that an old archive does not bring a message back.
        if awaits_response || is_transferring || revision.relation == Relation::Deletion {
            self.keep_revision(key, revision, awaits_response)?;
        }
        Ok(())
    }

    /// Applies a revision that the server has accepted, if its sender is allowed to make it.
    pub(crate) fn apply_revision(&self, message: Message, revision: &Revision<'_>) -> Result<()> {
        self.rebase(message, None, Some(revision))
    }

    fn keep_revision(
        &self,
        (chat, side, incarnation, seq): RefKey<'_>,
        revision: &Revision<'_>,
        awaits_response: bool,
    ) -> Result<()> {
        const ERASE: &str = "DELETE FROM early_revisions
            WHERE chat = ? AND side = ? AND incarnation = ? AND seq = ? AND author = ?";
        const INSERT: &str = "REPLACE INTO early_revisions VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
        const PRUNE: &str = "DELETE FROM early_revisions WHERE rowid IN (
            SELECT min(rowid) FROM early_revisions WHERE chat = ? HAVING count(*) > ?)";
        let &Revision {
            relation,
            by,
            mut text,
            version,
            ref target,
        } = revision;
        if relation == Relation::Deletion {
            text = "";
            self.execute(ERASE, (chat, side, incarnation, seq, by))?;
        }
        self.execute(
            INSERT,
            (
                chat,
                side,
                incarnation,
                seq,
                by,
                relation as i32,
                text,
                awaits_response,
                serde_json::to_string(&version)?,
                target,
            ),
        )?;
        self.execute(PRUNE, (chat, EARLY_REVISIONS_MAX))
    }

    /// Returns the key for a reference, in which incarnation 0 means the current one.
    fn resolve<'a>(&self, chat: &'a str, author: &str, position: Cursor) -> Result<RefKey<'a>> {
        const SQL: &str = "SELECT max(incarnation) FROM message_refs WHERE chat = ? AND side = ?";
        let side = side(chat, author == self.me.user);
        let incarnation = match position.incarnation {
            0 => self.value(SQL, (chat, side))?.unwrap_or(0),
            incarnation => incarnation,
        };
        Ok((chat, side, incarnation, position.seq))
    }

    fn find_by_key(&self, key: RefKey<'_>) -> Result<Option<Message>> {
        const CLAUSE: &str = "JOIN message_refs USING (chat, local_id)
            WHERE chat = ? AND side = ? AND incarnation = ? AND seq = ?";
        Ok(self.select_messages(CLAUSE, key)?.pop())
    }
}

impl Revision<'_> {
    /// Changes a message, unless the revision is not allowed or is older than the one it would
    /// replace.
    pub(super) fn apply(&self, message: &mut Message, me: &str) {
        let &Self {
            relation,
            by,
            text,
            version,
            ..
        } = self;
        if !self.is_allowed(message) {
            return;
        }
        // A response, an archive and the copies from other devices can overtake each other.
        if let Some(version) = version.filter(|_| relation != Relation::Deletion) {
            let key = if relation == Relation::Reaction {
                by
            } else {
                ""
            };
            if message
                .versions
                .get(key)
                .is_some_and(|last| !is_newer(message, version, *last))
            {
                return;
            }
            message.versions.insert(key.to_owned(), version);
        }
        match relation {
            Relation::Reaction if text.is_empty() => drop(message.reactions.remove(by)),
            Relation::Reaction => drop(message.reactions.insert(by.to_owned(), text.to_owned())),
            Relation::Edit => {
                if message.file().is_none() {
                    message.content = Content::Text;
                }
                (message.text, message.is_edited) = (text.to_owned(), true);
            }
            Relation::Deletion => {
                message.content = Content::Deleted {
                    is_by_self: by == me,
                };
                (message.text, message.reactions, message.reply) = Default::default();
            }
            Relation::Reply | Relation::Unspecified => {}
        }
    }

    pub(super) fn is_allowed(&self, message: &Message) -> bool {
        self.is_authorized(message) && !message.is_deleted()
    }

    fn is_authorized(&self, message: &Message) -> bool {
        let is_meant = match &self.target {
            Some(target) => *target == target_of(&message.author, &message.id),
            None => !message.is_encrypted,
        };
        match self.relation {
            Relation::Reaction => is_meant && is_emoji(self.text),
            Relation::Edit => is_meant && self.by == message.author,
            // In a group, the server checks that the sender is the author or an admin.
            Relation::Deletion => {
                [&message.author, MODERATOR].contains(&self.by) || is_group(&message.chat)
            }
            Relation::Reply | Relation::Unspecified => false,
        }
    }
}

/// Whether a message is older than its author's `Welcome.owner_since_ms`.
pub(super) fn is_by_former_owner(message: &Message, owner_since_ms: i64) -> bool {
    message.sent_at_ms.is_some_and(|time| time < owner_since_ms)
}

/// Identifies a message without its ref, which the server assigns.
pub(crate) fn target_of(author: &str, id: &str) -> String {
    format!("{author} {id}")
}

fn is_newer(message: &Message, version: Version, last: Version) -> bool {
    // A group's seqs on different sides of a restore are not comparable, and only the times of
    // encrypted revisions are authentic.
    let is_comparable = !is_group(&message.chat) || version.seq.abs_diff(last.seq) < JUMP_SEQS_MIN;
    if is_comparable && !message.is_encrypted {
        version.seq > last.seq
    } else {
        (version.sent_at_ms, version.seq) > (last.sent_at_ms, last.seq)
    }
}

pub(super) fn side(chat: &str, is_own: bool) -> u8 {
    (if is_own && !is_group(chat) {
        Side::Outgoing
    } else {
        Side::Incoming
    }) as u8
}

fn ref_key(message: &Message) -> Option<RefKey<'_>> {
    let (side, position) = match message.message_ref {
        Some(position) => (side(&message.chat, message.is_own), position),
        None => (Side::Notice as u8, message.order()?),
    };
    Some((&message.chat, side, position.incarnation, position.seq))
}
