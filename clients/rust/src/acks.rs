//! Cumulative acknowledgments. Only one is in flight at a time. After each response, the client
//! sends the latest requested cursor, and repeats this until that cursor is committed.

use roost_api::v1;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::{Error, ServerError};
use crate::inbox::Rewind;
use crate::message::Cursor;

/// The queue cursor and receipt revision that the caller wants acknowledged.
#[derive(Clone, Debug, Default)]
pub(crate) struct AckTarget {
    pub(crate) cursor: Option<Cursor>,
    pub(crate) receipt_revision: Option<u64>,
    /// The most recent rewind. The caller may still acknowledge entries that predate it.
    pub(crate) rewind: Rewind,
}

pub(crate) type Reply = oneshot::Sender<Result<Cursor, Error>>;

#[derive(Debug)]
pub(crate) struct Acks {
    requested: watch::Receiver<AckTarget>,
    committed: Option<Cursor>,
    /// Highest cursor delivered in this session. The server rejects acknowledgments beyond it.
    delivered: Option<Cursor>,
    /// Highest cursor delivered in any session.
    received: Option<Cursor>,
    /// Highest cursor acknowledged in this session. The server frees window capacity only for this
    /// session's acknowledgments, so cursors committed through another session are sent again.
    acked: Option<Cursor>,
    in_flight: Option<Cursor>,
    /// The permanently rejected cursor, which is never resent.
    rejected: Option<(Cursor, ServerError)>,
    sent_receipt_revision: Option<u64>,
    not_before: Option<Instant>,
    backoff: Backoff,
    /// Callers waiting for a cursor to be committed. Each holds a permit, which bounds their
    /// number.
    waiters: Vec<(Cursor, Reply, OwnedSemaphorePermit)>,
}

impl Acks {
    pub(crate) fn new(requested: watch::Receiver<AckTarget>, backoff: Backoff) -> Self {
        Self {
            requested,
            committed: None,
            delivered: None,
            received: None,
            acked: None,
            in_flight: None,
            rejected: None,
            sent_receipt_revision: None,
            not_before: None,
            backoff,
            waiters: Vec::new(),
        }
    }

    /// Handles a new session. `committed` is the device's cursor from the server's welcome.
    pub(crate) fn on_connected(&mut self, committed: Option<Cursor>) {
        if let Some(committed) = committed {
            self.delivered(committed);
            self.acked = Some(committed);
            self.commit(committed);
        }
    }

    /// Resets all positions after a restore has discarded the entries that they refer to. Called
    /// before the welcome is handled.
    pub(crate) fn rewind(&mut self, rewind: &Rewind) {
        (self.committed, self.rejected) = (None, None);
        self.received = Some(rewind.to);
        for (cursor, ..) in &mut self.waiters {
            *cursor = rewind.map(*cursor);
        }
    }

    /// Records that this session has delivered everything up to `up_to`.
    pub(crate) fn delivered(&mut self, up_to: Cursor) {
        self.delivered = self.delivered.max(Some(up_to));
        self.received = self.received.max(self.delivered);
    }

    pub(crate) fn on_disconnected(&mut self) {
        self.delivered = None;
        self.acked = None;
        self.in_flight = None;
        self.sent_receipt_revision = None;
        self.not_before = None;
    }

    /// Returns the cursor up to which the caller has stored all entries.
    pub(crate) fn requested(&self) -> Option<Cursor> {
        self.requested.borrow().cursor
    }

    pub(crate) fn committed(&self) -> Option<Cursor> {
        self.committed
    }

    /// Returns the highest cursor that is committed or in flight.
    pub(crate) fn sent(&self) -> Option<Cursor> {
        self.committed.max(self.in_flight)
    }

    /// Whether every requested acknowledgment is committed or rejected.
    pub(crate) fn is_settled(&self) -> bool {
        self.outstanding().is_none()
    }

    /// Registers `reply` to be notified once everything up to `cursor` is committed.
    pub(crate) fn add_waiter(
        &mut self,
        cursor: Cursor,
        reply: Reply,
        permit: OwnedSemaphorePermit,
    ) {
        self.waiters.push((cursor, reply, permit));
        self.notify_waiters();
    }

    pub(crate) fn next(&mut self, now: Instant) -> Option<v1::Ack> {
        if !self.has_next(now) {
            return None;
        }
        let cursor = self.next_cursor()?;
        self.in_flight = Some(cursor);
        Some(v1::Ack {
            cursor: Some(cursor.into()),
            unreadable: Vec::new(),
        })
    }

    pub(crate) fn has_next(&self, now: Instant) -> bool {
        self.in_flight.is_none()
            && self.next_cursor().is_some()
            && self.not_before.is_none_or(|until| until <= now)
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.not_before.filter(|_| self.next_cursor().is_some())
    }

    pub(crate) fn has_receipt_ack(&self) -> bool {
        self.requested.borrow().receipt_revision > self.sent_receipt_revision
    }

    pub(crate) fn next_receipt_ack(&mut self) -> Option<v1::ReceiptAck> {
        let revision = self.requested.borrow().receipt_revision;
        if revision <= self.sent_receipt_revision {
            return None;
        }
        self.sent_receipt_revision = revision;
        revision.map(|revision| v1::ReceiptAck { revision })
    }

    /// Handles an ack response. Returns the rejection if it is permanent.
    pub(crate) fn handle_response(
        &mut self,
        response: v1::AckResponse,
        now: Instant,
    ) -> Option<ServerError> {
        let sent_cursor = self.in_flight.take();
        let previous_committed = self.committed;
        let Some(rejection) = response.error.map(ServerError::from) else {
            if let Some(committed) = response.cursor {
                self.commit(committed.into());
            }
            if self.committed >= sent_cursor {
                self.acked = self.acked.max(sent_cursor);
            }
            if self.committed > previous_committed {
                self.backoff.reset();
                self.not_before = None;
            } else if self.committed < sent_cursor {
                self.not_before = Some(now + self.backoff.next_delay());
            }
            return None;
        };
        if rejection.retryable {
            let delay = self.backoff.next_delay();
            self.not_before = Some(now + delay.max(rejection.retry_after.unwrap_or_default()));
            return None;
        }
        // A later cursor would be rejected for the same reason, so treat it as rejected too.
        let sent_cursor = sent_cursor.max(self.requested())?;
        self.rejected = Some((sent_cursor, rejection.clone()));
        self.notify_waiters();
        Some(rejection)
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        for (_, reply, _) in self.waiters.drain(..) {
            let _ = reply.send(Err(error.clone()));
        }
    }

    /// Returns the requested cursor, unless it is committed or rejected.
    fn outstanding(&self) -> Option<Cursor> {
        self.requested_unless_rejected()
            .filter(|requested| Some(*requested) > self.committed)
    }

    fn requested_unless_rejected(&self) -> Option<Cursor> {
        let rejected = self.rejected.as_ref().map(|(cursor, _)| *cursor);
        self.requested()
            .filter(|requested| Some(*requested) > rejected)
    }

    /// Returns the cursor to send in this session. Entries delivered only by an earlier session
    /// must be redelivered first.
    fn next_cursor(&self) -> Option<Cursor> {
        let requested = self.requested_unless_rejected()?;
        // If no session has delivered entries up to this cursor, send it anyway so that the server
        // rejects it.
        let cursor = if Some(requested) <= self.received {
            self.delivered
                .map_or(requested, |delivered| requested.min(delivered))
        } else {
            requested
        };
        (Some(cursor) > self.acked).then_some(cursor)
    }

    fn commit(&mut self, committed: Cursor) {
        self.committed = self.committed.max(Some(committed));
        self.notify_waiters();
    }

    fn notify_waiters(&mut self) {
        for (cursor, reply, permit) in std::mem::take(&mut self.waiters) {
            match (&self.committed, &self.rejected) {
                (Some(committed), _) if *committed >= cursor => {
                    let _ = reply.send(Ok(*committed));
                }
                (_, Some((rejected, rejection))) if *rejected >= cursor => {
                    let _ = reply.send(Err(Error::Rejected(rejection.clone())));
                }
                _ => self.waiters.push((cursor, reply, permit)),
            }
        }
    }
}
