//! The outbox. A message is stored before it is sent, and its id never changes.

use roost_api::v1::{self, Code, Kind, Relation, SendResponse, Status};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Transaction;
use super::revisions::{RelatesTo, Revision, is_by_former_owner, target_of};
use crate::text::{is_address, is_group};
use crate::{
    Content, Cursor, DeliveryStatus, Error, Message, Quote, Result, base64_bytes, body, clamp,
};

/// A send or status query that has no final response yet.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct OutboxRow {
    pub(crate) chat: String,
    pub(crate) local_id: i64,
    pub(crate) id: String,
    pub(crate) payload: Payload,
    pub(crate) relates_to: Option<RelatesTo>,
    /// Server time of the first attempt. The server uses it to reject a retry that it can no longer
    /// deduplicate.
    pub(crate) sent_at_ms: Option<i64>,
    /// Whether the server has accepted this row before it was restored from a backup.
    pub(crate) is_resend: bool,
    /// See `Send.last_removal`.
    pub(crate) last_removal: Option<Cursor>,
    /// The local id of the send whose response will supply the ref in `relates_to`.
    pub(crate) waits_for: Option<i64>,
    /// If the last attempt was encrypted, identifies the devices that could read it.
    pub(crate) epoch: Option<u64>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) enum Payload {
    /// The current content of the message with the same local id.
    #[default]
    Message,
    /// A reaction, edit or deletion. `original` is its target before the change, for rolling back.
    Revision {
        text: String,
        original: Option<Box<Message>>,
    },
    /// Bytes that are not displayed.
    Data(#[serde(with = "base64_bytes")] Vec<u8>),
    /// A query for the status of the message with this ref.
    StatusQuery(Cursor),
}

impl Transaction<'_> {
    /// Stores an outgoing message. For a file, the caller also stores the content and its upload.
    pub(crate) fn enqueue(
        &self,
        chat: &str,
        text: String,
        content: Content,
        reply_to: Option<&Message>,
    ) -> Result<Message> {
        self.check_can_send(chat)?;
        let quoted = reply_to.map(|message| self.reload(message)).transpose()?;
        if quoted.as_ref().is_some_and(|quoted| quoted.chat != chat) {
            return Err(Error::invalid("the quoted message is in another chat"));
        }
        let relates_to = quoted
            .as_ref()
            .map(|quoted| reference(Relation::Reply, quoted))
            .transpose()?;
        let mut message = Message {
            chat: chat.to_owned(),
            id: Uuid::new_v4().to_string(),
            author: self.me.user.clone(),
            is_own: true,
            timestamp_ms: self.now_ms,
            text,
            content,
            status: Some(DeliveryStatus::Queued),
            reply: quoted.map(|quoted| Quote {
                author: quoted.author,
                local_id: Some(quoted.local_id),
                message_ref: quoted.message_ref,
                ..Quote::default()
            }),
            ..Message::default()
        };
        body::validate(&mut message)?;
        self.mark_read(chat)?;
        let mut chat = self.chat_row(chat)?;
        chat.has_sent_message = true;
        // A kill must not leave the text both in the outbox and in the input field.
        if chat.draft.trim() == message.text.trim() {
            chat.draft.clear();
        }
        self.accept_chat(&mut chat)?;
        self.append(&mut chat, &mut message)?;
        self.put_outbox_row(&OutboxRow {
            relates_to,
            ..OutboxRow::of(&message)
        })?;
        Ok(message)
    }

    /// Queues a reaction, edit or deletion, and applies it until the server rejects it. A message
    /// that the server cannot have is simply changed or removed.
    pub(crate) fn enqueue_revision(
        &self,
        target: &Message,
        relation: Relation,
        text: String,
    ) -> Result<()> {
        let target = self.reload(target)?;
        self.check_can_send(&target.chat)?;
        let revision = Revision {
            relation,
            by: &self.me.user,
            text: &text,
            version: None,
            target: Some(target_of(&target.author, &target.id)),
        };
        let is_inherited = relation != Relation::Reaction
            && target.is_own
            && is_by_former_owner(&target, self.device()?.owner_since_ms);
        if is_inherited {
            return Err(Error::invalid(
                "the message is older than this registration",
            ));
        }
        if !revision.is_allowed(&target) {
            return Err(Error::invalid(match relation {
                _ if target.is_deleted() => "the message has been deleted",
                Relation::Reaction => "a reaction must be an emoji",
                _ => "only its author can change this message",
            }));
        }
        let mut revised = target.clone();
        revision.apply(&mut revised, &self.me.user);
        let is_unsent = target.message_ref.is_none()
            && relation != Relation::Reaction
            && matches!(
                target.status,
                Some(DeliveryStatus::Queued | DeliveryStatus::Rejected)
            );
        let row = match relation {
            _ if !is_unsent => OutboxRow {
                relates_to: Some(reference(relation, &target)?),
                ..OutboxRow::default()
            },
            _ if self.awaits_response(&target)? => OutboxRow::waiting_for(&target, relation),
            Relation::Deletion => return self.delete_locally(&target),
            _ => {
                revised.is_edited = false;
                return self.put_message(&revised);
            }
        };
        // The file of a deleted message is kept, because the server may reject the deletion.
        if revised.is_deleted() {
            self.stop_transfer(&target)?;
        }
        self.put_message(&revised)?;
        let chat = target.chat.clone();
        let original = Some(Box::new(target));
        let payload = Payload::Revision { text, original };
        self.enqueue_hidden(&chat, "", OutboxRow { payload, ..row })
    }

    /// Makes sure that a message that has no ref yet does not stay with its recipients.
    pub(super) fn withdraw(&self, message: &Message) -> Result<()> {
        if !self.awaits_response(message)? {
            return self.delete_outbox_row(&message.chat, message.local_id);
        }
        // Only the response to a retry, which will have no content, tells what to delete.
        if message.is_deleted() {
            return Ok(());
        }
        let row = OutboxRow {
            payload: Payload::Revision {
                text: String::new(),
                original: None,
            },
            ..OutboxRow::waiting_for(message, Relation::Deletion)
        };
        self.enqueue_hidden(&message.chat, "", row)
    }

    /// Whether the server may have accepted a message that has no ref yet.
    fn awaits_response(&self, message: &Message) -> Result<bool> {
        let row = self.outbox_row(&message.chat, message.local_id)?;
        Ok(message.message_ref.is_none() && row.is_some_and(|row| row.sent_at_ms.is_some()))
    }

    /// Passes a message's ref to the rows that wait for it. If the message was rejected, they are
    /// undone. That is a failure of their own only if an earlier attempt may have been accepted.
    pub(super) fn release_waiting(
        &self,
        chat: &str,
        local_id: i64,
        outcome: Result<Cursor, Code>,
    ) -> Result<()> {
        const SQL: &str = "SELECT data FROM outbox INDEXED BY waiting
            WHERE chat = ? AND data ->> 'waits_for' = ? ORDER BY local_id LIMIT 1";
        while let Some(mut row) = self.documents::<OutboxRow>(SQL, (chat, local_id))?.pop() {
            match (&mut row.relates_to, outcome) {
                (Some(relates_to), Ok(message_ref)) => {
                    (relates_to.message_ref, row.waits_for) = (message_ref, None);
                    self.put_outbox_row(&row)?;
                }
                (_, Err(Code::IdTooOld)) => self.reject(row, Code::IdTooOld)?,
                _ => {
                    self.settle_revision(&row, None)?;
                    self.delete_outbox_row(chat, row.local_id)?;
                }
            }
        }
        Ok(())
    }

    /// Queues a send that does not appear as a message, and gives it a local id and an id.
    pub(crate) fn enqueue_hidden(&self, chat: &str, id_prefix: &str, row: OutboxRow) -> Result<()> {
        let mut chat = self.chat_row(chat)?;
        let local_id = chat.next_local_id(self.now_ms);
        let id = format!("{id_prefix}{}", Uuid::new_v4());
        self.put_chat(&chat)?;
        self.put_outbox_row(&OutboxRow {
            chat: chat.id,
            local_id,
            id,
            ..row
        })
    }

    /// Replaces a failed message with a new one. Calling this twice does not send it twice.
    pub(crate) fn resend(&self, message: &Message) -> Result<()> {
        use DeliveryStatus::{Expired, Rejected, Unknown};
        let has_failed = |old: &Message| matches!(old.status, Some(Expired | Rejected | Unknown));
        let Some(old) = self
            .message(&message.chat, message.local_id)?
            .filter(has_failed)
        else {
            return Ok(());
        };
        if !old.has_text() || old.file().is_some_and(|file| !file.is_downloaded) {
            return Err(Error::invalid(
                "the message's content is not on this device",
            ));
        }
        let quoted_key = old.reply.as_ref().and_then(|quote| quote.local_id);
        let quoted = quoted_key
            .map(|key| self.message(&old.chat, key))
            .transpose()?
            .flatten();
        let mut content = old.content.clone();
        if let Content::File { metadata } = &mut content {
            (metadata.id, metadata.key) = Default::default();
        }
        let new = self.enqueue(&old.chat, old.text.clone(), content, quoted.as_ref())?;
        self.move_file(&old, &new)?;
        self.enqueue_upload(&new)?;
        self.delete_locally(&old)
    }

    /// Returns the number of sends that the server has not accepted yet.
    pub(crate) fn pending_count(&self) -> Result<u32> {
        const SQL: &str =
            "SELECT count(*) FROM outbox WHERE data -> '$.payload.StatusQuery' ISNULL";
        Ok(self.value(SQL, [])?.unwrap_or(0))
    }

    /// Whether any send is pending, other than in a chat that waits for the user's approval.
    pub(crate) fn is_sending(&self) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM outbox LEFT JOIN chats ON chat = chats.id
            WHERE outbox.data -> '$.payload.StatusQuery' ISNULL
              AND ifnull(chats.data ->> 'encryption', '') NOT IN ('NewKey', 'Downgraded')";
        self.exists(SQL, [])
    }

    /// Returns the first chat after `previous` that has outbox rows.
    pub(crate) fn next_outbox_chat(&self, previous: &str) -> Result<Option<String>> {
        self.value("SELECT min(chat) FROM outbox WHERE chat > ?", [previous])
    }

    /// Returns those of a chat's first `limit` rows that can be sent now, in order.
    pub(crate) fn sendable_rows(
        &self,
        chat: &str,
        limit: u32,
        is_in_flight: impl Fn(i64) -> bool,
    ) -> Result<Vec<OutboxRow>> {
        const KEYS: &str = "SELECT local_id FROM outbox WHERE chat = ? ORDER BY local_id LIMIT ?";
        let first_upload = self.first_upload(chat)?.unwrap_or(i64::MAX);
        let mut rows = Vec::new();
        for (key,) in self
            .rows(KEYS, (chat, limit))?
            .into_iter()
            .filter(|(key,)| !is_in_flight(*key))
        {
            let row = self.outbox_row(chat, key)?;
            let Some(mut row) = row.filter(|row| row.waits_for.is_none()) else {
                continue;
            };
            if let Some(reference) = &mut row.relates_to
                && let Some(target) =
                    self.find_referenced(chat, &reference.author, reference.message_ref)?
            {
                // A target that is being resent will get a new ref.
                if target.local_id < key && self.is_being_resent(&target)? {
                    break;
                }
                reference.message_ref = target.message_ref.unwrap_or(reference.message_ref);
            }
            // Messages wait for earlier files, so that both sides see the same order.
            if key >= first_upload && row.is_resend {
                break;
            }
            if key < first_upload || !matches!(row.payload, Payload::Message) {
                rows.push(row);
            }
        }
        Ok(rows)
    }

    /// Returns the frame for a row, without a producer id and position.
    pub(crate) fn to_send(&self, row: OutboxRow) -> Result<v1::Send> {
        let mut excluded = Vec::new();
        let mut last_removal = row.last_removal;
        if is_group(&row.chat) {
            let chat = self.chat_row(&row.chat)?;
            last_removal = last_removal.or(chat.intended_group(row.local_id));
            // For text that is resent as it was accepted, `last_removal` is exact.
            if !row.is_resend || self.carries_revised_text(&row)? {
                excluded = chat.excluded_members();
            }
        }
        let (mut status_of, mut after_order, mut original_order) = (None, 0, 0);
        let (kind, body) = match row.payload {
            Payload::Message => {
                let message = self.message(&row.chat, row.local_id)?.unwrap_or_default();
                if !is_group(&row.chat) {
                    after_order = self.newest_order(&row.chat)?.seq as u64;
                }
                original_order = message.order().unwrap_or_default().seq as u64;
                body::encode(&message)
            }
            Payload::Revision { text, .. } => (Kind::Text, text.into_bytes()),
            Payload::Data(bytes) => (Kind::Data, bytes),
            Payload::StatusQuery(message_ref) => {
                status_of = Some(message_ref.into());
                (Kind::Unspecified, Vec::new())
            }
        };
        let relates_to = row.relates_to.map(|target| v1::Reference {
            relation: target.relation,
            author: target.author,
            message_ref: Some(target.message_ref.into()),
        });
        Ok(v1::Send {
            excluded,
            after_order,
            original_order,
            id: row.id,
            to: row.chat,
            kind: kind.into(),
            body: body.into(),
            sent_at_ms: row.sent_at_ms.unwrap_or_default() as u64,
            relates_to: relates_to.map(Box::new),
            status_of,
            last_removal: last_removal.map(|position| Box::new(position.into())),
            ..v1::Send::default()
        })
    }

    /// Stores the server's final response to a row.
    pub(crate) fn apply_response(&self, local_id: i64, response: &SendResponse) -> Result<()> {
        let Some(mut row) = self.outbox_row(&response.to, local_id)? else {
            return Ok(());
        };
        let Some(message_ref) = response
            .message_ref
            .map(Cursor::from)
            .filter(|_| response.status() != Status::Rejected)
        else {
            let error = response.error.as_ref();
            let code = error.map_or(Code::Internal, v1::Error::code);
            // The other codes have a text for developers.
            let reason = error.filter(|_| code == Code::PolicyViolation);
            return self.reject_with_reason(row, code, reason.map(|it| it.message.clone()));
        };
        self.settle_revision(&row, Some(message_ref.seq))?;
        self.delete_outbox_row(&row.chat, local_id)?;
        self.release_waiting(&row.chat, local_id, Ok(message_ref))?;
        if let Some(mut message) = self.message(&row.chat, local_id)? {
            message.message_ref = Some(message_ref);
            if matches!(row.payload, Payload::Message) {
                message.set_order(message_ref, response.order);
            }
            let sent_at_ms = *message
                .sent_at_ms
                .get_or_insert(row.sent_at_ms.unwrap_or(0));
            self.update_chat(&row.chat, |chat| {
                chat.last_sent_ms = chat.last_sent_ms.max(sent_at_ms);
                if chat.has_cleared(&message) {
                    chat.clearing_from = Some(0);
                }
            })?;
            // The device's clock was ahead when the message was written offline.
            if message.timestamp_ms > self.now_ms {
                message.timestamp_ms = self.now_ms;
                self.update_chat(&row.chat, |chat| chat.timestamp_ms = self.now_ms)?;
            }
            self.resolve_status(&mut message, response.status())?;
            self.put_message(&message)?;
            self.index_message(&message, false)?;
        }
        match row.payload {
            Payload::Data(_) | Payload::StatusQuery(_) => return Ok(()),
            Payload::Message => {}
            Payload::Revision { .. } => {
                row.payload = Payload::Revision {
                    text: String::new(),
                    original: None,
                }
            }
        }
        let seq = clamp(response.last_removal_seq);
        row.last_removal = is_group(&row.chat).then_some(Cursor { seq, ..message_ref });
        self.update_chat(&row.chat, |chat| chat.observe_removal(row.last_removal))?;
        self.execute(
            "REPLACE INTO accepted VALUES (?, ?, ?, ?)",
            (
                &row.chat,
                local_id,
                self.now_ms,
                serde_json::to_string(&row)?,
            ),
        )
    }

    /// Removes a row that can never be accepted, and shows the failure.
    pub(crate) fn reject(&self, row: OutboxRow, code: Code) -> Result<()> {
        self.reject_with_reason(row, code, None)
    }

    fn reject_with_reason(&self, row: OutboxRow, code: Code, reason: Option<String>) -> Result<()> {
        self.report_rejected_revision(&row, code, reason.clone())?;
        self.settle_revision(&row, None)?;
        self.delete_outbox_row(&row.chat, row.local_id)?;
        self.release_waiting(&row.chat, row.local_id, Err(code))?;
        let (Payload::Message, Some(message)) =
            (row.payload, self.message(&row.chat, row.local_id)?)
        else {
            return Ok(());
        };
        match code {
            // The restored cluster may still have the message.
            Code::IdTooOld if row.is_resend => self.enqueue_status_query(&message),
            _ if row.is_resend => self.advance_status(message, Status::Expired),
            _ => self.put_message(&Message {
                status: Some(DeliveryStatus::Rejected),
                rejection_code: Some(code.as_str_name().to_owned()),
                rejection_reason: reason,
                ..message
            }),
        }
    }

    pub(crate) fn put_outbox_row(&self, row: &OutboxRow) -> Result<()> {
        self.execute(
            "REPLACE INTO outbox VALUES (?, ?, ?)",
            (&row.chat, row.local_id, serde_json::to_string(row)?),
        )
    }

    pub(super) fn outbox_row(&self, chat: &str, local_id: i64) -> Result<Option<OutboxRow>> {
        const SQL: &str = "SELECT data FROM outbox WHERE chat = ? AND local_id = ?";
        Ok(self.documents(SQL, (chat, local_id))?.pop())
    }

    pub(super) fn delete_outbox_row(&self, chat: &str, local_id: i64) -> Result<()> {
        self.mark_changed(chat);
        self.execute(
            "DELETE FROM outbox WHERE chat = ? AND local_id = ?",
            (chat, local_id),
        )
    }

    pub(super) fn is_being_resent(&self, message: &Message) -> Result<bool> {
        Ok(self
            .outbox_row(&message.chat, message.local_id)?
            .is_some_and(|row| row.is_resend))
    }

    fn check_can_send(&self, chat: &str) -> Result<()> {
        self.check_is_active()?;
        if !is_address(chat) {
            return Err(Error::invalid("the chat is not the id of a user or group"));
        }
        if chat.starts_with(roost_encryption::GROUP_PREFIX) && !self.me.is_encrypted {
            return Err(Error::invalid(
                "only an encrypted account can write to this group",
            ));
        }
        Ok(())
    }
}

impl OutboxRow {
    pub(super) fn of(message: &Message) -> Self {
        Self {
            chat: message.chat.clone(),
            local_id: message.local_id,
            id: message.id.clone(),
            ..Self::default()
        }
    }

    /// Returns the relation of a row that refers to a message without a ref.
    fn waiting_for(target: &Message, relation: Relation) -> Self {
        Self {
            relates_to: Some(RelatesTo {
                relation: relation.into(),
                author: target.author.clone(),
                id: target.id.clone(),
                message_ref: Cursor::default(),
            }),
            waits_for: Some(target.local_id),
            ..Self::default()
        }
    }
}

fn reference(relation: Relation, target: &Message) -> Result<RelatesTo> {
    match target.message_ref {
        Some(message_ref) => Ok(RelatesTo {
            relation: relation.into(),
            author: target.author.clone(),
            id: target.id.clone(),
            message_ref,
        }),
        None if target.is_own => Err(Error::NotSentYet),
        None => Err(Error::invalid("a notice cannot be referred to")),
    }
}
