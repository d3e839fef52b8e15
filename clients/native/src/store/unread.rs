//! Unread messages, and the read marks that keep them equal on all of the user's devices. Each
//! message has a flag, and all counts are derived from those.

use roost_api::v1::ReadNotice;
use serde::{Deserialize, Serialize};

use super::Transaction;
use super::chats::ChatRow;
use crate::{Cursor, Message, Result, SYSTEM_CHAT};

/// The position of an incoming message, as needed to report it as read.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReadPosition {
    /// Zero for a mark that only accepts a group.
    pub(crate) queue_position: Cursor,
    pub(crate) message_ref: Option<Cursor>,
}

/// A read position to report to the server.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct ReadMark {
    pub(crate) position: ReadPosition,
    /// Whether only the user's other devices may learn of it.
    pub(crate) is_private: bool,
}

impl ReadPosition {
    pub(crate) fn of(message: &Message) -> Option<Self> {
        Some(Self {
            queue_position: message.queue_position?,
            message_ref: message.message_ref,
        })
    }
}

impl ChatRow {
    pub(crate) fn read_mark(&self) -> Option<ReadMark> {
        Some(ReadMark {
            position: self.read_position?,
            is_private: self.is_message_request == Some(true) || self.id == SYSTEM_CHAT,
        })
    }

    /// Whether the user has read up to this position, on any device.
    pub(crate) fn has_read(&self, position: Cursor) -> bool {
        let read_here = self.read_position.unwrap_or_default().queue_position;
        position <= read_here.max(self.read_elsewhere)
    }

    /// Moves the read position to the last incoming message.
    pub(super) fn advance_read_position(&mut self) {
        if self.read_position != self.last_incoming {
            (self.read_position, self.is_read_confirmed) = (self.last_incoming, false);
        }
    }
}

impl Transaction<'_> {
    pub(crate) fn unread_count(&self, chat: &str) -> Result<u32> {
        const SQL: &str =
            "SELECT count(*) FROM messages INDEXED BY unread WHERE chat = ? AND is_unread";
        Ok(self.value(SQL, [chat])?.unwrap_or(0))
    }

    pub(super) fn has_unread(&self, chat: &str) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM messages INDEXED BY unread WHERE chat = ? AND is_unread";
        self.exists(SQL, [chat])
    }

    pub(crate) fn badge_count(&self) -> Result<u32> {
        const SQL: &str = "SELECT count(*) FROM messages INDEXED BY unread
            CROSS JOIN chats ON id = chat WHERE is_unread AND NOT is_muted AND id != ?";
        Ok(self.value(SQL, [SYSTEM_CHAT])?.unwrap_or(0))
    }

    pub(crate) fn mark_read(&self, chat: &str) -> Result<()> {
        if self.clear_unread(chat, None)? {
            self.update_chat(chat, ChatRow::advance_read_position)?;
        }
        Ok(())
    }

    pub(crate) fn pending_read_marks(&self) -> Result<Vec<ChatRow>> {
        self.documents("SELECT data FROM chats WHERE needs_read_mark", [])
    }

    /// Handles a read mark from another of the user's devices.
    pub(super) fn handle_read_elsewhere(&self, notice: &ReadNotice) -> Result<()> {
        let Some(up_to) = notice.up_to.map(Cursor::from) else {
            return Ok(());
        };
        let mut chat = self.chat_row(chat_of_mark(&notice.from))?;
        self.clear_unread(&chat.id, Some(up_to))?;
        chat.read_elsewhere = chat.read_elsewhere.max(up_to);
        if !notice.is_private {
            self.infer_acceptance(&mut chat)?;
        }
        let is_covered = |position: ReadPosition| position.queue_position <= up_to;
        if chat.last_incoming.is_some_and(is_covered) {
            chat.advance_read_position();
        }
        // If the user has accepted the chat in the meantime, its sender is still owed a receipt.
        chat.is_read_confirmed |= chat.read_mark().is_some_and(|mark| {
            is_covered(mark.position)
                && (mark.is_private || !notice.is_private || chat.has_left == Some(true))
        });
        self.put_chat(&chat)
    }

    /// Handles a session that starts after `cursor`. If other devices have consumed entries while
    /// this one was removed, its unread messages may have been read or deleted since. They then
    /// stop being unread here, without a read mark.
    pub(super) fn forget_unread_if_missed(&self, cursor: Option<Cursor>) -> Result<()> {
        let device = self.device()?;
        if device.is_returning() && cursor > device.previous_cursor {
            for chat in self.chat_rows()? {
                self.clear_unread(&chat.id, device.previous_cursor)?;
            }
        }
        Ok(())
    }

    /// Clears the flags of all messages, or of those up to a queue position. Returns whether any
    /// was set.
    pub(super) fn clear_unread(&self, chat: &str, up_to: Option<Cursor>) -> Result<bool> {
        const SQL: &str = "UPDATE messages INDEXED BY unread SET is_unread = 0
            WHERE chat = ?1 AND is_unread AND (?2 ISNULL OR json_valid(data) AND
              (data ->> '$.queue_position.incarnation', data ->> '$.queue_position.seq')
                <= (?2, ?3))
            RETURNING local_id";
        let (incarnation, seq) = up_to.map(|it| (it.incarnation, it.seq)).unzip();
        let cleared = self.rows(SQL, (chat, incarnation, seq))?;
        for (local_id,) in &cleared {
            self.mark_message_changed(chat, *local_id);
        }
        Ok(!cleared.is_empty())
    }
}

/// Returns the chat that the `from` of a read mark stands for.
pub(crate) fn chat_of_mark(from: &str) -> &str {
    if from.is_empty() { SYSTEM_CHAT } else { from }
}
