//! Stored messages: paging, search and local deletion.

use rusqlite::Params;

use super::Transaction;
use super::chats::ChatRow;
use crate::text::{fold, preview};
use crate::{Content, DeliveryStatus, Error, Message, Result};

impl Transaction<'_> {
    /// Runs a query for `data, chat, sort_key, timestamp_ms`. A row that cannot be decoded becomes
    /// an unsupported message, which the user can see and delete.
    pub(super) fn decode_messages(&self, sql: &str, params: impl Params) -> Result<Vec<Message>> {
        self.documents_or(sql, params, |row| {
            Ok(Message {
                chat: row.get(1)?,
                sort_key: row.get(2)?,
                timestamp_ms: row.get(3)?,
                content: Content::Unsupported,
                ..Message::default()
            })
        })
    }

    pub(crate) fn message(&self, chat: &str, sort_key: i64) -> Result<Option<Message>> {
        const SQL: &str = "SELECT data, chat, sort_key, timestamp_ms FROM messages
            WHERE chat = ? AND sort_key = ?";
        Ok(self.decode_messages(SQL, (chat, sort_key))?.pop())
    }

    /// Returns the current state of a message that the app has passed in.
    pub(crate) fn reload(&self, message: &Message) -> Result<Message> {
        let stored = self.message(&message.chat, message.sort_key)?;
        stored.ok_or_else(|| Error::invalid("the message is not on this device"))
    }

    pub(crate) fn put_message(&self, message: &Message) -> Result<()> {
        const SQL: &str = "INSERT INTO messages VALUES (?1, ?2, ?3, ?4, ?5, ?6) ON CONFLICT
            DO UPDATE SET timestamp_ms = ?3, awaits_receipt = ?4, folded_text = ?5, data = ?6";
        let Message {
            chat,
            sort_key,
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
        self.mark_changed(chat);
        self.execute(
            SQL,
            (
                chat,
                sort_key,
                timestamp_ms,
                awaits_receipt,
                text,
                serde_json::to_string(message)?,
            ),
        )
    }

    /// Stores a message as the newest in its chat, and stores the chat.
    pub(super) fn append(&self, chat: &mut ChatRow, message: &mut Message) -> Result<()> {
        message.sort_key = chat.next_sort_key(self.now_ms);
        // The sender controls the timestamp and must not be able to move the chat down the list.
        chat.timestamp_ms = chat.timestamp_ms.max(message.timestamp_ms);
        self.put_message(message)?;
        self.put_chat(chat)
    }

    /// Returns the messages whose sort keys are below `before`, newest first.
    pub(crate) fn messages_before(
        &self,
        chat: &str,
        before: i64,
        limit: u32,
    ) -> Result<Vec<Message>> {
        const SQL: &str = "SELECT data, chat, sort_key, timestamp_ms FROM messages
            WHERE chat = ? AND sort_key < ? ORDER BY sort_key DESC LIMIT ?";
        self.decode_messages(SQL, (chat, before, limit))
    }

    /// Returns the messages from a sort key on, oldest first.
    pub(crate) fn messages_from(&self, chat: &str, first: i64, limit: u32) -> Result<Vec<Message>> {
        const SQL: &str = "SELECT data, chat, sort_key, timestamp_ms FROM messages
            WHERE chat = ? AND sort_key >= ? ORDER BY sort_key LIMIT ?";
        self.decode_messages(SQL, (chat, first, limit))
    }

    /// Returns the newest messages that contain every word of `query`.
    pub(crate) fn search(
        &self,
        query: &str,
        limit: u32,
        chat: Option<&str>,
    ) -> Result<Vec<Message>> {
        const SQL: &str =
            "SELECT data, chat, sort_key, timestamp_ms FROM messages INDEXED BY search
            WHERE (?1 IS NULL OR chat = ?1) AND instr(folded_text, ?2)
              AND NOT EXISTS (SELECT 1 FROM json_each(?3) WHERE instr(folded_text, value) = 0)
            ORDER BY timestamp_ms DESC, sort_key DESC LIMIT ?4";
        let query = fold(query);
        let words: Vec<_> = query.split_whitespace().collect();
        let Some(longest) = words.iter().max_by_key(|word| word.len()) else {
            return Ok(Vec::new());
        };
        self.decode_messages(SQL, (chat, longest, serde_json::to_string(&words)?, limit))
    }

    /// Fills in the quotes, whose content is not stored with the replies.
    pub(crate) fn with_quotes(&self, mut messages: Vec<Message>) -> Result<Vec<Message>> {
        for Message {
            chat,
            sort_key,
            reply,
            ..
        } in &mut messages
        {
            let Some(quote) = reply else { continue };
            let quoted = match (quote.sort_key, quote.message_ref) {
                (Some(key), _) => self.message(chat, key)?,
                (None, Some(position)) => self.find_referenced(chat, &quote.author, position)?,
                (None, None) => None,
            };
            quote.is_deleted = quote.sort_key.is_some();
            // A sender must not be able to quote a message that had not been written yet.
            if let Some(quoted) = quoted.filter(|quoted| quoted.sort_key < *sort_key) {
                (quote.is_deleted, quote.file) = (quoted.is_deleted(), quoted.file().cloned());
                (quote.sort_key, quote.message_ref) = (Some(quoted.sort_key), quoted.message_ref);
                (quote.author, quote.text) = (quoted.author, preview(&quoted.text));
            }
        }
        Ok(messages)
    }

    /// Deletes a message on this device only. A queued message is withdrawn.
    pub(crate) fn delete_locally(&self, message: &Message) -> Result<()> {
        let Message { chat, sort_key, .. } = message;
        self.forget_originals(message)?;
        self.withdraw(message)?;
        self.unindex_message(message)?;
        self.mark_changed(chat);
        self.execute(
            "DELETE FROM messages WHERE chat = ? AND sort_key = ?",
            (chat, sort_key),
        )
    }
}
