//! The cumulative acknowledgement. One is in flight at a time; the newest requested cursor follows, until it is committed.

use roost_api::v1;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::{Error, ServerError};
use crate::inbox::Rewind;
use crate::message::Cursor;

/// What the caller wants acknowledged.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wanted {
    pub(crate) cursor: Option<Cursor>,
    pub(crate) receipts: Option<u64>,
    /// The last rewind. The caller may still acknowledge entries from before it.
    pub(crate) rewind: Rewind,
}

pub(crate) type Reply = oneshot::Sender<Result<Cursor, Error>>;

#[derive(Debug)]
pub(crate) struct Acks {
    wanted: watch::Receiver<Wanted>,
    committed: Option<Cursor>,
    /// How far this session has delivered entries. The server rejects an acknowledgement beyond that.
    handed: Option<Cursor>,
    /// How far any session has delivered entries.
    received: Option<Cursor>,
    /// How far this session has acknowledged. The server frees window room only for acknowledgements of this session,
    /// so it also gets those that were committed through another session.
    said: Option<Cursor>,
    in_flight: Option<Cursor>,
    /// Rejected permanently; never sent again.
    rejected: Option<(Cursor, ServerError)>,
    receipts_sent: Option<u64>,
    not_before: Option<Instant>,
    backoff: Backoff,
    /// Bounded by the permits.
    waiting: Vec<(Cursor, Reply, OwnedSemaphorePermit)>,
}

impl Acks {
    pub(crate) fn new(wanted: watch::Receiver<Wanted>, backoff: Backoff) -> Self {
        Self {
            wanted,
            committed: None,
            handed: None,
            received: None,
            said: None,
            in_flight: None,
            rejected: None,
            receipts_sent: None,
            not_before: None,
            backoff,
            waiting: Vec::new(),
        }
    }

    /// `committed` is the device's cursor, from the server's welcome.
    pub(crate) fn connected(&mut self, committed: Option<Cursor>) {
        if let Some(committed) = committed {
            self.handed(committed);
            self.said = Some(committed);
            self.commit(committed);
        }
    }

    /// Forgets all positions, because a restore has discarded their history. The welcome follows.
    pub(crate) fn rewind(&mut self, rewind: &Rewind) {
        (self.committed, self.rejected) = (None, None);
        self.received = Some(rewind.to);
        for (cursor, ..) in &mut self.waiting {
            *cursor = rewind.map(*cursor);
        }
    }

    /// This session has delivered everything up to `up_to`.
    pub(crate) fn handed(&mut self, up_to: Cursor) {
        self.handed = self.handed.max(Some(up_to));
        self.received = self.received.max(self.handed);
    }

    pub(crate) fn disconnected(&mut self) {
        self.handed = None;
        self.said = None;
        self.in_flight = None;
        self.receipts_sent = None;
        self.not_before = None;
    }

    /// The caller has stored everything up to this cursor.
    pub(crate) fn wanted(&self) -> Option<Cursor> {
        self.wanted.borrow().cursor
    }

    pub(crate) fn committed(&self) -> Option<Cursor> {
        self.committed
    }

    /// Whether every requested acknowledgement is committed or rejected.
    pub(crate) fn is_done(&self) -> bool {
        self.open().is_none()
    }

    /// Answers once everything up to `cursor` is committed.
    pub(crate) fn wait(&mut self, cursor: Cursor, reply: Reply, permit: OwnedSemaphorePermit) {
        self.waiting.push((cursor, reply, permit));
        self.settle();
    }

    pub(crate) fn next(&mut self, now: Instant) -> Option<v1::Ack> {
        if !self.has_next(now) {
            return None;
        }
        let cursor = self.due()?;
        self.in_flight = Some(cursor);
        Some(v1::Ack {
            cursor: Some(cursor.into()),
        })
    }

    pub(crate) fn has_next(&self, now: Instant) -> bool {
        self.in_flight.is_none()
            && self.due().is_some()
            && self.not_before.is_none_or(|until| until <= now)
    }

    pub(crate) fn wakes_at(&self) -> Option<Instant> {
        self.not_before.filter(|_| self.due().is_some())
    }

    pub(crate) fn has_receipts(&self) -> bool {
        self.wanted.borrow().receipts > self.receipts_sent
    }

    pub(crate) fn next_receipts(&mut self) -> Option<v1::ReceiptAck> {
        let revision = self.wanted.borrow().receipts;
        if revision <= self.receipts_sent {
            return None;
        }
        self.receipts_sent = revision;
        revision.map(|revision| v1::ReceiptAck { revision })
    }

    /// Returns the rejection if the acknowledgement was rejected permanently.
    pub(crate) fn answer(
        &mut self,
        response: v1::AckResponse,
        now: Instant,
    ) -> Option<ServerError> {
        let asked = self.in_flight.take();
        let before = self.committed;
        let Some(rejection) = response.error.map(ServerError::from) else {
            if let Some(committed) = response.cursor {
                self.commit(committed.into());
            }
            if self.committed >= asked {
                self.said = self.said.max(asked);
            }
            if self.committed > before {
                self.backoff.reset();
                self.not_before = None;
            } else if self.committed < asked {
                self.not_before = Some(now + self.backoff.pause());
            }
            return None;
        };
        if rejection.retryable {
            let pause = self.backoff.pause();
            self.not_before = Some(now + pause.max(rejection.retry_after.unwrap_or_default()));
            return None;
        }
        // A later cursor would be rejected for the same reason, so it counts as rejected, too.
        let asked = asked.max(self.wanted())?;
        self.rejected = Some((asked, rejection.clone()));
        self.settle();
        Some(rejection)
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        for (_, reply, _) in self.waiting.drain(..) {
            let _ = reply.send(Err(error.clone()));
        }
    }

    /// The requested cursor, if it is neither committed nor rejected.
    fn open(&self) -> Option<Cursor> {
        self.unrefused()
            .filter(|wanted| Some(*wanted) > self.committed)
    }

    fn unrefused(&self) -> Option<Cursor> {
        let rejected = self.rejected.as_ref().map(|(cursor, _)| *cursor);
        self.wanted().filter(|wanted| Some(*wanted) > rejected)
    }

    /// The cursor to send in this session. Entries that only an earlier session delivered are delivered again first.
    fn due(&self) -> Option<Cursor> {
        let wanted = self.unrefused()?;
        // No session has delivered entries up to this cursor. It is sent anyway, so that the server rejects it.
        let due = if Some(wanted) <= self.received {
            self.handed.map_or(wanted, |handed| wanted.min(handed))
        } else {
            wanted
        };
        (Some(due) > self.said).then_some(due)
    }

    fn commit(&mut self, committed: Cursor) {
        self.committed = self.committed.max(Some(committed));
        self.settle();
    }

    fn settle(&mut self) {
        for (cursor, reply, permit) in std::mem::take(&mut self.waiting) {
            match (&self.committed, &self.rejected) {
                (Some(committed), _) if *committed >= cursor => {
                    let _ = reply.send(Ok(*committed));
                }
                (_, Some((rejected, rejection))) if *rejected >= cursor => {
                    let _ = reply.send(Err(Error::Rejected(rejection.clone())));
                }
                _ => self.waiting.push((cursor, reply, permit)),
            }
        }
    }
}
