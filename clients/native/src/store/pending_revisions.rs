//! The user's own reactions, edits and deletions that the server has not answered yet.
//!
//! A stored message is its *confirmed* state with these revisions on top. Every change to the
//! confirmed state goes through [`Transaction::rebase`], so a rejected revision leaves no trace.

use roost_api::v1::{Code, Relation};

use super::Transaction;
use super::outbox::{OutboxRow, Payload};
use super::revisions::{Revision, target_of};
use crate::{FailedAction, Message, Result, Version};

impl Transaction<'_> {
    /// Returns a message without the pending revisions.
    pub(crate) fn confirmed(&self, message: Message) -> Result<Message> {
        let rows = self.pending_revisions(&message)?;
        Ok(match rows.first().and_then(OutboxRow::original) {
            Some(original) => revert(message, original.clone()),
            None => message,
        })
    }

    /// Changes the confirmed state of a message, and applies the pending revisions again.
    /// `answered` is the local id of a row that is no longer pending, and that the caller deletes.
    pub(super) fn rebase(
        &self,
        message: Message,
        answered: Option<i64>,
        revision: Option<&Revision<'_>>,
    ) -> Result<()> {
        let was_deleted = message.is_deleted();
        let rows = self.pending_revisions(&message)?;
        let mut message = self.confirmed(message)?;
        if let Some(revision) = revision {
            let before = message.clone();
            revision.apply(&mut message, &self.me.user);
            if message.is_deleted() && !before.is_deleted() {
                message.is_unread = false;
                self.delete_file(&before)?;
            }
        }
        for mut row in rows
            .into_iter()
            .filter(|row| Some(row.local_id) != answered)
        {
            if let Payload::Revision { original, .. } = &mut row.payload {
                *original = Some(Box::new(message.clone()));
            }
            if let Some(pending) = row.revision(&self.me.user, None) {
                pending.apply(&mut message, &self.me.user);
            }
            self.put_outbox_row(&row)?;
        }
        if was_deleted && !message.is_deleted() {
            self.maybe_download(&self.chat_row(&message.chat)?, &message)?;
        }
        self.put_message(&message)
    }

    /// Handles the server's answer to a row, before the row is deleted. `seq` is the position that
    /// the server has given a revision, or `None` if it has rejected it.
    pub(super) fn settle_revision(&self, row: &OutboxRow, seq: Option<i64>) -> Result<()> {
        let Some(revision) = row.revision(&self.me.user, seq) else {
            return Ok(());
        };
        let revision = seq.is_some().then_some(&revision);
        let target = self.revised_message(row)?;
        target.map_or(Ok(()), |it| self.rebase(it, Some(row.local_id), revision))
    }

    /// Records a failure if a rejected row is a revision.
    pub(super) fn report_rejected_revision(
        &self,
        row: &OutboxRow,
        code: Code,
        reason: Option<String>,
    ) -> Result<()> {
        let action = match row.revision(&self.me.user, None).map(|it| it.relation) {
            Some(Relation::Reaction) => FailedAction::Reaction,
            Some(Relation::Edit) => FailedAction::Edit,
            Some(Relation::Deletion) => FailedAction::Deletion,
            Some(Relation::Reply | Relation::Unspecified) | None => return Ok(()),
        };
        let local_id = self.revised_message(row)?.map(|message| message.local_id);
        self.record_failure(&row.chat, action, local_id, code, reason)
    }

    /// Rejects the edits that exceed the server's limit. Otherwise, a retry of the edited message
    /// would carry the edit's text, and would be rejected too.
    pub(super) fn reject_oversized_edits(&self, bytes_max: u32) -> Result<()> {
        const SQL: &str = "SELECT data FROM outbox
            WHERE octet_length(data ->> '$.payload.Revision.text') > ? LIMIT 1";
        while let Some(row) = self.documents(SQL, [bytes_max])?.pop() {
            self.reject(row, Code::TooLarge)?;
        }
        Ok(())
    }

    /// Deletes the file and the text that the pending revisions of a message keep for a rollback.
    pub(super) fn forget_originals(&self, message: &Message) -> Result<()> {
        let confirmed = self.confirmed(message.clone())?;
        for mut row in self.pending_revisions(message)? {
            if let Payload::Revision { original, .. } = &mut row.payload {
                *original = None;
            }
            self.put_outbox_row(&row)?;
        }
        self.delete_file(&confirmed)
    }

    fn revised_message(&self, row: &OutboxRow) -> Result<Option<Message>> {
        match (row.original(), &row.relates_to) {
            (Some(original), _) => self.message(&row.chat, original.local_id),
            (None, Some(it)) => self.find_referenced(&row.chat, &it.author, it.message_ref),
            (None, None) => Ok(None),
        }
    }

    fn pending_revisions(&self, message: &Message) -> Result<Vec<OutboxRow>> {
        const SQL: &str = "SELECT data FROM outbox INDEXED BY revisions
            WHERE chat = ? AND data ->> '$.payload.Revision.original.local_id' = ?
            ORDER BY local_id";
        self.documents(SQL, (&message.chat, message.local_id))
    }
}

impl OutboxRow {
    fn original(&self) -> Option<&Message> {
        match &self.payload {
            Payload::Revision { original, .. } => original.as_deref(),
            Payload::Message | Payload::Data(_) | Payload::StatusQuery(_) => None,
        }
    }

    fn revision<'a>(&'a self, by: &'a str, seq: Option<i64>) -> Option<Revision<'a>> {
        let Payload::Revision { text, .. } = &self.payload else {
            return None;
        };
        let target = self.relates_to.as_ref()?;
        Some(Revision {
            relation: target.relation(),
            target: Some(target_of(&target.author, &target.id)),
            by,
            text,
            version: seq.map(|seq| Version {
                seq,
                sent_at_ms: self.sent_at_ms.unwrap_or(0),
            }),
        })
    }
}

/// Returns `message` with the fields that revisions change taken from `original`.
fn revert(message: Message, original: Message) -> Message {
    Message {
        // The state of a file's download is not part of a revision.
        content: match message.file() {
            Some(_) => message.content.clone(),
            None => original.content,
        },
        text: original.text,
        is_edited: original.is_edited,
        reply: original.reply,
        reactions: original.reactions,
        ..message
    }
}
