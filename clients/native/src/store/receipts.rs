//! The delivery status of outgoing messages, by the rules in `docs/reference/protocol.md`. A status
//! never moves backward, and never advances beyond what the server has reported.
//!
//! A watermark is a receipt that covers all seqs up to a given one.

use std::ops::RangeInclusive;

use roost_api::v1::{self, Receipt, Receipts, Status};

use super::Transaction;
use super::outbox::{OutboxRow, Payload};
use super::revisions::side;
use crate::{Cursor, DeliveryStatus, Message, Result, clamp};

/// The id and incarnation of the queue or group that a receipt refers to.
type Queue<'a> = (&'a str, i64);

/// Returns the status after a receipt. A delivered message stays so even if the server loses it.
pub(crate) fn next_status(status: DeliveryStatus, receipt: Status) -> DeliveryStatus {
    use DeliveryStatus::{Accepted, Delivered, Expired, Read};
    match (status, receipt) {
        (Accepted, Status::Delivered) => Delivered,
        (Accepted, Status::Expired) => Expired,
        (Accepted | Delivered, Status::Read) => Read,
        _ => status,
    }
}

impl Transaction<'_> {
    pub(crate) fn apply_receipts(&self, frame: &Receipts) -> Result<()> {
        if frame.missed_up_to > 0 {
            self.query_pending_statuses()?;
        }
        frame
            .receipts
            .iter()
            .try_for_each(|receipt| self.apply_receipt(receipt))
    }

    /// Sets the status of an accepted message from the server's response and any earlier receipts.
    pub(crate) fn resolve_status(&self, message: &mut Message, response: Status) -> Result<()> {
        const SQL: &str = "SELECT first <= ?4 FROM receipts
            WHERE chat = ?1 AND incarnation = ?2 AND status = ?3 AND last >= ?4
            ORDER BY last LIMIT 1";
        let Cursor { incarnation, seq } = message.message_ref.unwrap_or_default();
        let known = message
            .status
            .filter(|status| !matches!(status, DeliveryStatus::Queued | DeliveryStatus::Unknown));
        let mut status = next_status(known.unwrap_or(DeliveryStatus::Accepted), response);
        // Expiries come first, because watermarks do not apply to expired messages.
        for receipt in [Status::Expired, Status::Read, Status::Delivered] {
            if self.value(SQL, (&message.chat, incarnation, receipt as i32, seq))? == Some(true) {
                status = next_status(status, receipt);
            }
        }
        (message.status, message.is_status_unknown) = (Some(status), false);
        Ok(())
    }

    pub(crate) fn advance_status(&self, message: Message, receipt: Status) -> Result<()> {
        let status = message.status.map(|status| next_status(status, receipt));
        if status == message.status {
            return Ok(());
        }
        self.put_message(&Message {
            status,
            is_status_unknown: false,
            ..message
        })
    }

    /// Queues a status query, which the server answers only for this device's own messages.
    pub(super) fn enqueue_status_query(&self, message: &Message) -> Result<()> {
        match (message.message_ref, message.queue_position) {
            (Some(message_ref), None) if !message.is_imported => self.put_outbox_row(&OutboxRow {
                payload: Payload::StatusQuery(message_ref),
                ..OutboxRow::of(message)
            }),
            _ => Ok(()),
        }
    }

    fn apply_receipt(&self, receipt: &Receipt) -> Result<()> {
        const PRUNE: &str = "DELETE FROM receipts
            WHERE chat = ? AND incarnation = ? AND status = ? AND last <= ?";
        let status @ (Status::Delivered | Status::Read | Status::Expired) = receipt.status() else {
            return Ok(());
        };
        let queue = (&*receipt.peer, clamp(receipt.incarnation));
        let up_to = clamp(receipt.up_to_seq);
        for range in &receipt.ranges {
            self.apply_range(queue, status, seqs(range))?;
        }
        let delivered = self
            .watermark(queue, Status::Delivered)?
            .max(self.watermark(queue, Status::Read)?);
        for range in &receipt.lost {
            self.apply_range(
                queue,
                Status::Expired,
                clamp(range.first).max(delivered + 1)..=clamp(range.last),
            )?;
        }
        let watermark = self.watermark(queue, status)?;
        if up_to <= watermark {
            return Ok(());
        }
        self.for_each_sent(queue, &(watermark + 1..=up_to), |seq, message| {
            if message.is_status_unknown
                || receipt.lost.iter().any(|lost| seqs(lost).contains(&seq))
            {
                return Ok(());
            }
            self.advance_status(message, status)
        })?;
        // The watermark replaces the ranges below it, so it is always the first range.
        self.execute(PRUNE, (queue.0, queue.1, status as i32, up_to))?;
        self.keep_range(queue, status, &(0..=up_to))
    }

    fn apply_range(
        &self,
        queue: Queue<'_>,
        status: Status,
        range: RangeInclusive<i64>,
    ) -> Result<()> {
        let mut unmatched_count = range.end() - range.start() + 1;
        self.for_each_sent(queue, &range, |_, message| {
            unmatched_count -= 1;
            self.advance_status(message, status)
        })?;
        if unmatched_count > 0 && *range.end() > self.watermark(queue, status)? {
            self.keep_range(queue, status, &range)?;
        }
        Ok(())
    }

    fn keep_range(
        &self,
        (chat, incarnation): Queue<'_>,
        status: Status,
        range: &RangeInclusive<i64>,
    ) -> Result<()> {
        self.execute(
            "REPLACE INTO receipts VALUES (?, ?, ?, ?, ?)",
            (chat, incarnation, status as i32, range.end(), range.start()),
        )
    }

    fn watermark(&self, (chat, incarnation): Queue<'_>, status: Status) -> Result<i64> {
        const SQL: &str = "SELECT iif(first = 0, last, 0) FROM receipts
            WHERE chat = ? AND incarnation = ? AND status = ? ORDER BY last LIMIT 1";
        Ok(self
            .value(SQL, (chat, incarnation, status as i32))?
            .unwrap_or(0))
    }

    /// Visits this user's messages in a range, except those whose refs a restore has invalidated.
    fn for_each_sent(
        &self,
        (chat, incarnation): Queue<'_>,
        range: &RangeInclusive<i64>,
        mut visit: impl FnMut(i64, Message) -> Result<()>,
    ) -> Result<()> {
        const SQL: &str = "SELECT seq, local_id FROM message_refs
            WHERE chat = ? AND side = ? AND incarnation = ? AND seq BETWEEN ? AND ?";
        for (seq, local_id) in self.rows(
            SQL,
            (
                chat,
                side(chat, true),
                incarnation,
                range.start(),
                range.end(),
            ),
        )? {
            if let Some(message) = self.message(chat, local_id)?
                && message.is_own
                && message.message_ref == Some(Cursor { incarnation, seq })
                && !self.is_being_resent(&message)?
            {
                visit(seq, message)?;
            }
        }
        Ok(())
    }

    /// Handles missed receipts, any of which may have reported that a message expired.
    fn query_pending_statuses(&self) -> Result<()> {
        for (chat, local_id) in self.rows::<(String, i64)>(
            "SELECT chat, local_id FROM messages WHERE awaits_receipt",
            [],
        )? {
            if let Some(message) = self.message(&chat, local_id)?
                && !self.is_being_resent(&message)?
            {
                self.enqueue_status_query(&message)?;
                if message.status == Some(DeliveryStatus::Accepted) {
                    self.put_message(&Message {
                        is_status_unknown: true,
                        ..message
                    })?;
                }
            }
        }
        Ok(())
    }
}

fn seqs(range: &v1::Range) -> RangeInclusive<i64> {
    clamp(range.first)..=clamp(range.last)
}
