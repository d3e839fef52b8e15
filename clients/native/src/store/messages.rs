//! Stored messages: paging, search and local deletion.

use rusqlite::Params;

use super::chats::ChatRow;
use super::{Transaction, decode, order};
use crate::text::{fold, preview};
use crate::{Content, DeliveryStatus, Error, Message, Result};

impl Transaction<'_> {
    /// Runs a query on the messages. A row that cannot be decoded becomes an unsupported message,
    /// which the user can see and delete.
    pub(super) fn select_messages(
        &self,
        clause: &str,
        params: impl Params,
    ) -> Result<Vec<Message>> {
        let sql = format!(
            "SELECT data, chat, local_id, sort_key, is_unread, timestamp_ms FROM messages {clause}"
        );
        self.map_rows(&sql, params, |row| {
            Ok(Message {
                chat: row.get(1)?,
                local_id: row.get(2)?,
                sort_key: row.get(3)?,
                is_unread: row.get(4)?,
                timestamp_ms: row.get(5)?,
                ..decode(row).unwrap_or_else(|| Message {
                    content: Content::Unsupported,
                    ..Message::default()
                })
            })
        })
    }

    pub(crate) fn message(&self, chat: &str, local_id: i64) -> Result<Option<Message>> {
        const CLAUSE: &str = "WHERE chat = ? AND local_id = ?";
        Ok(self.select_messages(CLAUSE, (chat, local_id))?.pop())
    }

    /// Returns a message with its quote.
    pub(crate) fn message_view(&self, chat: &str, local_id: i64) -> Result<Option<Message>> {
        let message = self.message(chat, local_id)?;
        Ok(self.with_quotes(Vec::from_iter(message))?.pop())
    }

    pub(crate) fn last_message(&self, chat: &str) -> Result<Option<Message>> {
        Ok(self.messages_before(chat, order::END, 1)?.pop())
    }

    /// Returns the current state of a message that the app has passed in.
    pub(crate) fn reload(&self, message: &Message) -> Result<Message> {
        let stored = self.message(&message.chat, message.local_id)?;
        stored.ok_or_else(|| Error::invalid("the message is not on this device"))
    }

    pub(crate) fn put_message(&self, message: &Message) -> Result<()> {
        const SQL: &str = "INSERT INTO messages VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)
            ON CONFLICT DO UPDATE
            SET (sort_key, is_unread, timestamp_ms, awaits_receipt, folded_text, data)
              = (?3, ?4, ?5, ?6, ?7, ?8)";
        let Message {
            chat,
            local_id,
            timestamp_ms,
            status,
            text,
            ..
        } = message;
        let awaits_receipt = matches!(
            status,
            Some(DeliveryStatus::Accepted | DeliveryStatus::Delivered)
        );
        let file = message.file().filter(|file| !file.is_voice());
        let text = file.map_or_else(|| fold(text), |file| fold(&format!("{text} {}", file.name)));
        self.mark_message_changed(chat, *local_id);
        self.execute(
            SQL,
            (
                chat,
                local_id,
                self.sort_key(message)?,
                message.is_unread,
                timestamp_ms,
                awaits_receipt,
                text,
                serde_json::to_string(message)?,
            ),
        )
    }

    /// Stores a new message and its chat.
    pub(super) fn append(&self, chat: &mut ChatRow, message: &mut Message) -> Result<()> {
        message.local_id = chat.next_local_id(self.now_ms);
        // The sender controls the timestamp and must not be able to move the chat down the list.
        chat.timestamp_ms = chat.timestamp_ms.max(message.timestamp_ms);
        message.sort_key = self.sort_key(message)?;
        self.put_message(message)?;
        self.put_chat(chat)
    }

    /// Returns the messages whose sort keys are below `before`, newest first.
    pub(crate) fn messages_before(
        &self,
        chat: &str,
        before: &str,
        limit: u32,
    ) -> Result<Vec<Message>> {
        const CLAUSE: &str = "WHERE chat = ? AND sort_key < ? ORDER BY sort_key DESC LIMIT ?";
        self.select_messages(CLAUSE, (chat, before, limit))
    }

    /// Returns the messages from a sort key on, oldest first.
    pub(crate) fn messages_from(
        &self,
        chat: &str,
        first: &str,
        limit: u32,
    ) -> Result<Vec<Message>> {
        const CLAUSE: &str = "WHERE chat = ? AND sort_key >= ? ORDER BY sort_key LIMIT ?";
        self.select_messages(CLAUSE, (chat, first, limit))
    }

    /// Returns the newest messages that contain every word of `query`.
    pub(crate) fn search(
        &self,
        query: &str,
        limit: u32,
        chat: Option<&str>,
    ) -> Result<Vec<Message>> {
        const CLAUSE: &str = "INDEXED BY search
            WHERE (?1 IS NULL OR chat = ?1) AND instr(folded_text, ?2)
              AND NOT EXISTS (SELECT 1 FROM json_each(?3) WHERE instr(folded_text, value) = 0)
            ORDER BY timestamp_ms DESC, sort_key DESC LIMIT ?4";
        let query = fold(query);
        let words: Vec<_> = query.split_whitespace().collect();
        let Some(longest) = words.iter().max_by_key(|word| word.len()) else {
            return Ok(Vec::new());
        };
        self.select_messages(
            CLAUSE,
            (chat, longest, serde_json::to_string(&words)?, limit),
        )
    }

    /// Fills in the quotes, whose content is not stored with the replies.
    pub(crate) fn with_quotes(&self, mut messages: Vec<Message>) -> Result<Vec<Message>> {
        for Message {
            chat,
            sort_key,
            reply,
            is_encrypted,
            ..
        } in &mut messages
        {
            let Some(quote) = reply else { continue };
            let quoted = match (quote.local_id, quote.message_ref) {
                (Some(key), _) => self.message(chat, key)?,
                (None, Some(position)) => (self.find_referenced(chat, &quote.author, position)?)
                    .filter(|quoted| quote.matches(quoted, *is_encrypted)),
                (None, None) => None,
            };
            quote.is_deleted = quote.local_id.is_some() && quoted.is_none();
            // A sender must not be able to quote a message that had not been written yet.
            if let Some(quoted) = quoted.filter(|quoted| quoted.sort_key < *sort_key) {
                (quote.is_deleted, quote.file) = (quoted.is_deleted(), quoted.file().cloned());
                (quote.local_id, quote.message_ref) = (Some(quoted.local_id), quoted.message_ref);
                (quote.author, quote.text) = (quoted.author, preview(&quoted.text));
            }
        }
        Ok(messages)
    }

    /// Deletes a message that the user has chosen. Unless it is read first, the other devices would
    /// keep it unread, with no way for this one to tell them.
    pub(crate) fn read_and_delete(&self, message: &Message) -> Result<()> {
        if message.is_unread {
            self.mark_read(&message.chat)?;
        }
        self.delete_locally(message)
    }

    /// Deletes a message on this device only. A queued message is withdrawn.
    pub(crate) fn delete_locally(&self, message: &Message) -> Result<()> {
        let Message { chat, local_id, .. } = message;
        self.forget_originals(message)?;
        self.withdraw(message)?;
        self.unindex_message(message)?;
        self.mark_message_changed(chat, *local_id);
        self.execute(
            "DELETE FROM messages WHERE chat = ? AND local_id = ?",
            (chat, local_id),
        )?;
        // An empty chat may leave the list.
        if self.is_chat_empty(chat)? {
            self.update_chat(chat, |_| {})?;
        }
        Ok(())
    }
}
