//! The outbox: the messages whose status is `queued`.

use roost_client::{Code, Envelope};
use uuid::Uuid;

use super::Transaction;
use crate::Error;

/// Maximum number of messages that are handed to the client. Like the next limit, it is below the
/// client's own, so that handing them over does not wait.
const IN_FLIGHT_MAX: u32 = 512;
/// Maximum number of one chat's messages that are handed to the client, so that a stalled chat does
/// not block the others.
const CHAT_IN_FLIGHT_MAX: u32 = 32;

impl Transaction<'_> {
    /// Stores an outgoing text, and returns its sort key.
    pub(crate) fn enqueue(&self, chat: &str, text: &str, now_ms: i64) -> Result<i64, Error> {
        const SQL: &str = "INSERT INTO messages
            (chat, author, device, id, timestamp_ms, text, status)
            VALUES (?, ?, ?, ?, ?, ?, 'queued')";
        let account = self.account()?.ok_or(Error::NotSignedIn)?;
        let id = Uuid::new_v4().to_string();
        self.execute(SQL, (chat, account.user, account.device, id, now_ms, text))?;
        Ok(self.sql.last_insert_rowid())
    }

    /// Returns the next messages to send, in order, with their sort keys. A message gets its send
    /// time here, once: the server uses it to reject a retry that it can no longer deduplicate.
    pub(crate) fn prepare_sends(&self, server_time_ms: u64) -> Result<Vec<(i64, Envelope)>, Error> {
        const SELECT: &str = "SELECT * FROM messages WHERE sort_key IN (
              SELECT sort_key FROM (
                SELECT sort_key, row_number() OVER (PARTITION BY chat ORDER BY sort_key) AS rank
                FROM messages WHERE status = 'queued'
              ) WHERE rank <= ?
            ) ORDER BY sort_key LIMIT ?";
        const UPDATE: &str =
            "UPDATE messages SET sent_at_ms = ? WHERE sort_key = ? AND sent_at_ms IS NULL";
        let messages = self.rows(SELECT, (CHAT_IN_FLIGHT_MAX, IN_FLIGHT_MAX), |row| {
            let envelope = Envelope {
                id: row.get("id")?,
                to: row.get("chat")?,
                body: row.get::<_, String>("text")?.into(),
                sent_at_ms: row
                    .get::<_, Option<u64>>("sent_at_ms")?
                    .unwrap_or(server_time_ms),
                ..Envelope::default()
            };
            Ok((row.get("sort_key")?, envelope))
        })?;
        for (key, _) in &messages {
            self.execute(UPDATE, (server_time_ms, key))?;
        }
        Ok(messages)
    }

    /// Records that the server has permanently rejected a message.
    pub(crate) fn reject(&self, key: i64, code: Code) -> Result<(), Error> {
        const SQL: &str = "UPDATE messages SET status = 'rejected', rejection_code = ?
            WHERE sort_key = ? AND status = 'queued'";
        self.execute(SQL, (code.as_str_name(), key))
    }
}
