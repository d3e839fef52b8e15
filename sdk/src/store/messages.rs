//! Incoming entries, and reads of chats and messages.

use prost::Message as _;
use roost_client::{Cursor, Delivery, Envelope, Incoming, Kind, Relation, Status};
use rusqlite::Row;

use super::Transaction;
use crate::{Chat, Error, Message};

impl Transaction<'_> {
    /// Returns the queue position up to which all entries are stored.
    pub(crate) fn cursor(&self) -> Result<Option<Cursor>, Error> {
        Ok(self
            .rows(
                "SELECT * FROM device WHERE seq IS NOT NULL",
                [],
                decode_cursor,
            )?
            .pop())
    }

    /// Stores an item from the queue together with its cursor.
    pub(crate) fn receive(&self, incoming: &Incoming) -> Result<(), Error> {
        let Cursor { incarnation, seq } = incoming.cursor();
        let defer = |envelope: Option<Vec<u8>>| {
            self.execute(
                "INSERT INTO deferred_entries VALUES (?, ?, ?)",
                (incarnation, seq, envelope),
            )
        };
        match incoming {
            Incoming::Delivery(entry) | Incoming::Copy(entry) if is_text(&entry.envelope) => {
                self.insert_text(entry)?
            }
            Incoming::Delivery(entry) | Incoming::Copy(entry) | Incoming::Notice(entry) => {
                defer(Some(entry.envelope.encode_to_vec()))?
            }
            Incoming::Skipped { own: true, .. } => {}
            Incoming::Skipped { own: false, .. } | Incoming::Missing { .. } => defer(None)?,
        }
        self.execute(
            "UPDATE device SET incarnation = ?, seq = ?",
            (incarnation, seq),
        )
    }

    pub(crate) fn chats(&self) -> Result<Vec<Chat>, Error> {
        const SQL: &str = "SELECT * FROM messages
            WHERE sort_key IN (SELECT max(sort_key) FROM messages GROUP BY chat)
            ORDER BY sort_key DESC";
        self.rows(SQL, [], |row| {
            Ok(Chat {
                id: row.get("chat")?,
                last_message: decode_message(row)?,
            })
        })
    }

    pub(crate) fn messages(
        &self,
        chat: &str,
        limit: u32,
        before: i64,
    ) -> Result<Vec<Message>, Error> {
        const SQL: &str = "SELECT * FROM messages WHERE chat = ? AND sort_key < ?
            ORDER BY sort_key DESC LIMIT ?";
        let mut messages = self.rows(SQL, (chat, before, limit), decode_message)?;
        messages.reverse();
        Ok(messages)
    }

    fn insert_text(&self, entry: &Delivery) -> Result<(), Error> {
        const SQL: &str = "INSERT INTO messages
            (chat, author, device, id, sent_at_ms, timestamp_ms, text, incarnation, seq, status)
            VALUES (?1, ?2, ?3, ?4, ?5, ?5, ?6, ?7, ?8, iif(?9, 'queued', NULL))
            ON CONFLICT DO NOTHING RETURNING sort_key";
        let envelope = &entry.envelope;
        let chat = [&envelope.group, &envelope.to]
            .into_iter()
            .find(|chat| !chat.is_empty());
        let message_ref = envelope.message_ref.map_or(entry.cursor(), Cursor::from);
        let is_copy = !envelope.to.is_empty();
        let values = (
            chat.unwrap_or(&envelope.from),
            &envelope.from,
            envelope.device,
            &envelope.id,
            envelope.sent_at_ms,
            String::from_utf8_lossy(&envelope.body),
            message_ref.incarnation,
            message_ref.seq,
            is_copy,
        );
        match self.rows(SQL, values, |row| row.get(0))?.pop() {
            Some(key) if is_copy => self.accept(key, message_ref, Status::Accepted),
            Some(_) | None => Ok(()),
        }
    }
}

pub(super) fn decode_cursor(row: &Row<'_>) -> rusqlite::Result<Cursor> {
    Ok(Cursor {
        incarnation: row.get("incarnation")?,
        seq: row.get("seq")?,
    })
}

fn decode_message(row: &Row<'_>) -> rusqlite::Result<Message> {
    Ok(Message {
        chat: row.get("chat")?,
        sort_key: row.get("sort_key")?,
        author: row.get("author")?,
        timestamp_ms: row.get("timestamp_ms")?,
        text: row.get("text")?,
        status: row.get("status")?,
        rejection_code: row.get("rejection_code")?,
    })
}

fn is_text(envelope: &Envelope) -> bool {
    let is_revision = envelope
        .relates_to
        .as_ref()
        .is_some_and(|target| target.relation() != Relation::Reply);
    envelope.kind() == Kind::Text && !is_revision && !envelope.is_redacted
}
