//! The delivery status of outgoing messages, by the rules in `docs/PROTOCOL.md`. A status never
//! moves backward, and never advances beyond what the server has reported.

use roost_client::{AcceptedMessage, Cursor, Receipt, Status};
use rusqlite::types::{FromSql, FromSqlError, FromSqlResult, ValueRef};

use super::Transaction;
use super::messages::decode_cursor;
use crate::{DeliveryStatus, Error};

/// Maximum number of messages whose status is queried at a time.
const QUERIES_MAX: u32 = 1_024;

/// The start of a statement that advances messages to the status `?1`, if that is allowed.
const ADVANCE: &str = "UPDATE messages SET status = ?1
    WHERE status IN ('accepted', iif(?1 = 'read', 'delivered', 'accepted'))";

impl Transaction<'_> {
    /// Records that the server has accepted a message, and applies the receipts that came first.
    pub(crate) fn accept(
        &self,
        key: i64,
        message_ref: Cursor,
        status: Status,
    ) -> Result<(), Error> {
        const ACCEPT: &str = "UPDATE messages SET status = ?, incarnation = ?, seq = ?
            WHERE sort_key = ? AND status = 'queued'";
        // Explicit ranges come first, because a watermark does not apply to expired messages.
        const RECEIPTS: &str = "SELECT receipts.status FROM messages
            JOIN receipts USING (chat, incarnation)
            WHERE sort_key = ? AND seq BETWEEN first AND last
              AND (first > 0 OR status_query IS NULL)
            ORDER BY first DESC";
        self.execute(
            ACCEPT,
            (name(status), message_ref.incarnation, message_ref.seq, key),
        )?;
        for status in self.rows(RECEIPTS, [key], |row| row.get::<_, String>(0))? {
            self.advance(key, &status)?;
        }
        Ok(())
    }

    pub(crate) fn apply_receipt(&self, receipt: &Receipt) -> Result<(), Error> {
        if !matches!(
            receipt.status,
            Status::Delivered | Status::Read | Status::Expired
        ) {
            return Ok(());
        }
        for range in &receipt.lost {
            self.apply_range(receipt, Status::Expired, *range)?;
        }
        let watermark = (receipt.up_to_seq > 0).then_some((0, receipt.up_to_seq));
        for range in receipt.ranges.iter().copied().chain(watermark) {
            self.apply_range(receipt, receipt.status, range)?;
        }
        Ok(())
    }

    /// Handles missed receipts. Any of them may have reported an expiry, so watermarks stop
    /// applying to the messages that were sent before.
    pub(crate) fn mark_statuses_unknown(&self) -> Result<(), Error> {
        const SQL: &str = "UPDATE messages SET status_query = 'pending'
            WHERE status IN ('queued', 'accepted', 'delivered') AND sent_at_ms IS NOT NULL
              AND status_query IS NULL";
        self.execute(SQL, [])
    }

    /// Returns the messages to query, each with its sort key and the status to wait for.
    pub(crate) fn unknown_statuses(&self) -> Result<Vec<(i64, AcceptedMessage, Status)>, Error> {
        const SQL: &str = "SELECT * FROM messages INDEXED BY status_queries
            WHERE status_query = 'pending' AND status IN ('accepted', 'delivered')
            ORDER BY sort_key DESC LIMIT ?";
        self.rows(SQL, [QUERIES_MAX], |row| {
            let message = AcceptedMessage {
                id: row.get("id")?,
                to: row.get("chat")?,
                message_ref: decode_cursor(row)?,
            };
            let is_delivered = DeliveryStatus::Delivered == row.get("status")?;
            Ok((
                row.get("sort_key")?,
                message,
                if is_delivered {
                    Status::Read
                } else {
                    Status::Delivered
                },
            ))
        })
    }

    /// Records the result of a query. `status` is `None` if the server no longer knows the message.
    pub(crate) fn resolve_status(&self, key: i64, status: Option<Status>) -> Result<(), Error> {
        let query = match status {
            None => Some("failed"),
            // A read receipt may have been ignored in the meantime.
            Some(Status::Delivered) => Some("pending"),
            Some(_) => None,
        };
        self.execute(
            "UPDATE messages SET status_query = ? WHERE sort_key = ?",
            (query, key),
        )?;
        status.map_or(Ok(()), |status| self.advance(key, name(status)))
    }

    fn advance(&self, key: i64, status: &str) -> Result<(), Error> {
        self.execute(&format!("{ADVANCE} AND sort_key = ?2"), (status, key))
    }

    fn apply_range(
        &self,
        receipt: &Receipt,
        status: Status,
        (first, last): (u64, u64),
    ) -> Result<(), Error> {
        const KEEP: &str = "INSERT INTO receipts (status, chat, incarnation, first, last)
            VALUES (?1, ?2, ?3, ?4, ?5) ON CONFLICT DO UPDATE SET last = max(last, ?5)";
        const IS_COVERED: &str = "chat = ?2 AND incarnation = ?3 AND seq BETWEEN ?4 AND ?5
            AND (?4 > 0 OR (status_query IS NULL OR status = 'delivered') AND NOT EXISTS (
              SELECT 1 FROM receipts
              WHERE chat = ?2 AND incarnation = ?3 AND status = 'expired'
                AND seq BETWEEN first AND last))";
        let values = (
            name(status),
            &receipt.peer,
            receipt.incarnation,
            first,
            last,
        );
        self.execute(KEEP, values)?;
        self.execute(&format!("{ADVANCE} AND {IS_COVERED}"), values)
    }
}

impl FromSql for DeliveryStatus {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        Ok(match value.as_str()? {
            "queued" => Self::Queued,
            "accepted" => Self::Accepted,
            "delivered" => Self::Delivered,
            "read" => Self::Read,
            "expired" => Self::Expired,
            "rejected" => Self::Rejected,
            _ => return Err(FromSqlError::InvalidType),
        })
    }
}

fn name(status: Status) -> &'static str {
    match status {
        Status::Unspecified | Status::Accepted => "accepted",
        Status::Delivered => "delivered",
        Status::Read => "read",
        Status::Expired => "expired",
        Status::Rejected => "rejected",
    }
}
