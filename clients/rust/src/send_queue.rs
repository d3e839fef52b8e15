//! A single conversation: its ordered, numbered pending messages, and the logic for sending and
//! resending them.
//!
//! Messages are never reordered. After a retryable rejection, the conversation stalls until all
//! in-flight messages have a response, backs off, and then resumes from its first pending message
//! with the same ids. It switches to a new producer id if the server has no record of the current
//! one, or if the server expects a position before the first pending message. A new producer id is
//! always safe, because the server deduplicates by message id.

use std::collections::{HashSet, VecDeque};

use roost_api::v1::{self, Code, Status};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::{Error, ServerError};
use crate::message::{Outgoing, SendResult};
use crate::pending_limits::Permit;
use crate::suspend_aware_clock::ServerClock;

pub(crate) type Reply = oneshot::Sender<Result<SendResult, Error>>;

/// The action that the rest of the client must take after a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ResponseOutcome {
    /// The message is not in flight: an earlier response already completed it.
    Stale,
    /// The response is final and has been passed to the caller.
    Completed,
    /// The message must be resent after a backoff because of this error.
    Retry(ServerError),
    /// The server's clock or the client's estimate of it is wrong: connect to another server, then
    /// resend.
    ResyncClock(ServerError),
}

#[derive(Debug)]
pub(crate) struct Conversation {
    producer_id: u64,
    next_position: u64,
    pending: VecDeque<PendingMessage>,
    /// The ids of the messages in `pending`. Without this set, checking each new id for duplicates
    /// would scan `pending`, which takes quadratic time overall.
    ids: HashSet<String>,
    /// Messages before this index have been sent on the current connection.
    next_index: usize,
    in_flight: usize,
    /// Set while the conversation is stalled.
    stall: Option<Stall>,
    backoff: Backoff,
}

#[derive(Debug, Default)]
struct Stall {
    until: Option<Instant>,
    needs_new_producer: bool,
    expected_position: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct PendingMessage {
    message: Outgoing,
    position: u64,
    in_flight: bool,
    watch: u64,
    /// Creation time of the message on the server's clock, as estimated when the message was first
    /// sent.
    sent_at_ms: Option<u64>,
    /// Upper limit for `sent_at_ms`: the value that the server rejected as ahead of its clock.
    sent_at_ms_max: Option<u64>,
    replies: Vec<Reply>,
    permits: Vec<Permit>,
}

impl Conversation {
    pub(crate) fn new(producer_id: u64, backoff: Backoff) -> Self {
        Self {
            producer_id,
            next_position: 1,
            pending: VecDeque::new(),
            ids: HashSet::new(),
            next_index: 0,
            in_flight: 0,
            stall: None,
            backoff,
        }
    }

    /// Returns the pending message with this id, if any.
    pub(crate) fn find_duplicate(&mut self, id: &str) -> Option<&mut PendingMessage> {
        if !self.ids.contains(id) {
            return None;
        }
        self.pending
            .iter_mut()
            .find(|pending| pending.message.id == id)
    }

    pub(crate) fn push(&mut self, message: Outgoing, reply: Reply, mut permit: Permit) {
        if self.stall.is_some() {
            permit.mark_stalled();
        }
        self.ids.insert(message.id.clone());
        self.pending.push_back(PendingMessage {
            message,
            position: self.next_position,
            in_flight: false,
            watch: 0,
            sent_at_ms: None,
            sent_at_ms_max: None,
            replies: vec![reply],
            permits: vec![permit],
        });
        self.next_position += 1;
    }

    /// Whether no messages are pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether [`send`](Self::send) would return a message.
    pub(crate) fn has_next(&self) -> bool {
        self.stall.is_none() && self.next_index < self.pending.len()
    }

    /// Whether this message is awaiting a response on the current connection.
    pub(crate) fn is_in_flight(&self, id: &str) -> bool {
        self.find_in_flight(id).is_some()
    }

    /// Returns the time to resume, if the conversation is stalled with nothing in flight.
    /// `Some(None)` means immediately.
    pub(crate) fn resume_at(&self) -> Option<Option<Instant>> {
        let stall = self.stall.as_ref().filter(|_| self.in_flight == 0)?;
        Some(stall.until)
    }

    fn find_in_flight(&self, id: &str) -> Option<usize> {
        self.pending
            .iter()
            .take(self.next_index)
            .position(|pending| pending.in_flight && pending.message.id == id)
    }

    /// Returns the next message to send and marks it as in flight.
    pub(crate) fn send(&mut self, to: &str, clock: ServerClock, watch: u64) -> Option<v1::Send> {
        if !self.has_next() {
            return None;
        }
        let pending = self.pending.get_mut(self.next_index)?;
        self.next_index += 1;
        self.in_flight += 1;
        let message = &pending.message;
        pending.in_flight = true;
        pending.watch = watch;
        let sent_at_ms = pending
            .sent_at_ms
            .or(message.sent_at_ms)
            .unwrap_or_else(|| clock.at(message.created_at));
        let sent_at_ms = sent_at_ms.min(pending.sent_at_ms_max.unwrap_or(u64::MAX));
        pending.sent_at_ms = Some(sent_at_ms);
        Some(v1::Send {
            content_hash: 0,
            file_id: String::new(),
            id: message.id.clone(),
            to: to.to_owned(),
            producer_id: self.producer_id,
            position: pending.position,
            kind: message.kind as i32,
            body: message.body.clone(),
            sent_at_ms,
            ttl_ms: message.ttl_ms,
            urgent: message.urgent,
            relates_to: message.relates_to.clone(),
            status_of: None,
            last_removal: None,
            excluded: Vec::new(),
            after_order: 0,
            original_order: 0,
            is_hidden: false,
            keys_digest: None,
            wrapped_keys: Default::default(),
        })
    }

    pub(crate) fn handle_response(
        &mut self,
        response: v1::SendResponse,
        now: Instant,
    ) -> ResponseOutcome {
        let Some(index) = self.find_in_flight(&response.id) else {
            return ResponseOutcome::Stale;
        };
        self.in_flight -= 1;
        let status = response.status();
        let expected_position = response.error.as_ref().map(|error| error.expected_position);
        let rejection = response.error.map(ServerError::from);
        let pending = &mut self.pending[index];
        pending.in_flight = false;
        let rejection = match (status, rejection) {
            (Status::Rejected, rejection) => rejection.unwrap_or_else(|| {
                ServerError::new(
                    Code::Internal,
                    "the server rejected the message without a reason",
                )
            }),
            (Status::Unspecified, _) => {
                ServerError::new(Code::Internal, "missing status in the server's response")
            }
            (status, _) => {
                self.backoff.reset();
                self.complete(index, status, response.message_ref, None);
                return ResponseOutcome::Completed;
            }
        };
        if rejection.retryable {
            return self.handle_retryable_rejection(rejection, expected_position, now);
        }
        if rejection.code == Code::Internal {
            // The server may or may not have consumed this position, so later messages need a new
            // producer id.
            self.stall.get_or_insert_default().needs_new_producer = true;
        }
        self.backoff.reset();
        self.complete(index, Status::Rejected, None, Some(rejection));
        ResponseOutcome::Completed
    }

    fn complete(
        &mut self,
        index: usize,
        status: Status,
        message_ref: Option<v1::Cursor>,
        error: Option<ServerError>,
    ) {
        let Some(pending) = self.pending.remove(index) else {
            return;
        };
        self.next_index -= 1;
        self.ids.remove(&pending.message.id);
        let response = SendResult {
            id: pending.message.id,
            to: pending.message.to,
            status,
            message_ref: message_ref.map(Into::into),
            error,
            watch: pending.watch,
        };
        for reply in pending.replies {
            let _ = reply.send(Ok(response.clone()));
        }
    }

    fn handle_retryable_rejection(
        &mut self,
        rejection: ServerError,
        expected_position: Option<u64>,
        now: Instant,
    ) -> ResponseOutcome {
        // Back off only once per burst of rejections: later messages get POSITION_GAP only because
        // the first message was rejected.
        let is_new_stall = self.stall.is_none();
        if is_new_stall {
            let pending = self.pending.iter_mut();
            let permits = pending.flat_map(|pending| &mut pending.permits);
            permits.for_each(Permit::mark_stalled);
        }
        let stall = self.stall.get_or_insert_default();
        let is_position_error = matches!(rejection.code, Code::PositionGap | Code::UnknownProducer);
        match rejection.code {
            Code::PositionGap => stall.expected_position = expected_position,
            Code::UnknownProducer => stall.needs_new_producer = true,
            _ => {}
        }
        if is_new_stall || (!is_position_error && stall.until.is_none()) {
            // A position error needs no backoff unless it repeats.
            let delay = self.backoff.next_delay();
            let delay = delay.max(rejection.retry_after.unwrap_or_default());
            stall.until = (!is_position_error || self.backoff.failures() != 1).then(|| now + delay);
        }
        if rejection.code == Code::ClockAhead {
            for pending in &mut self.pending {
                // The timestamp may only decrease: if it increased, the message could still be
                // resent after the server's dedup entry for it has expired.
                pending.sent_at_ms_max = pending.sent_at_ms.take().or(pending.sent_at_ms_max);
            }
            ResponseOutcome::ResyncClock(rejection)
        } else {
            ResponseOutcome::Retry(rejection)
        }
    }

    /// Restarts from the first pending message. Must not be called while responses can still arrive
    /// for in-flight messages.
    pub(crate) fn rewind(&mut self) {
        (self.next_index, self.in_flight) = (0, 0);
        for pending in &mut self.pending {
            pending.in_flight = false;
        }
        let Some(stall) = self.stall.take() else {
            return;
        };
        let first_position = self.pending.front().map(|pending| pending.position);
        let expects_earlier_position = matches!(
            (first_position, stall.expected_position),
            (Some(first_position), Some(expected_position)) if expected_position < first_position
        );
        if stall.needs_new_producer || expects_earlier_position {
            self.renumber();
        }
    }

    /// Rejects oversized messages that were never sent, and returns their count. Must not be called
    /// while messages are in flight.
    pub(crate) fn reject_oversized_unsent(&mut self, bytes_max: usize) -> usize {
        let initial_count = self.pending.len();
        for pending in std::mem::take(&mut self.pending) {
            let is_unsent = pending.sent_at_ms.is_none() && pending.sent_at_ms_max.is_none();
            if !is_unsent || pending.message.body.len() <= bytes_max {
                self.pending.push_back(pending);
                continue;
            }
            self.ids.remove(&pending.message.id);
            let response = too_large_response(pending.message);
            for reply in pending.replies {
                let _ = reply.send(Ok(response.clone()));
            }
        }
        let rejected_count = initial_count - self.pending.len();
        if rejected_count > 0 {
            // Renumber, because the rejected messages would leave gaps in the positions.
            self.renumber();
        }
        rejected_count
    }

    /// Fails all pending messages with this error.
    pub(crate) fn fail(self, error: &Error) {
        for reply in self.pending.into_iter().flat_map(|pending| pending.replies) {
            let _ = reply.send(Err(error.clone()));
        }
    }

    fn renumber(&mut self) {
        self.producer_id = generate_producer_id();
        self.next_position = 1;
        for pending in &mut self.pending {
            pending.position = self.next_position;
            self.next_position += 1;
        }
    }
}

impl PendingMessage {
    /// Adds another caller waiting for the same response.
    pub(crate) fn add_waiter(&mut self, reply: Reply, permit: Permit) {
        self.replies.push(reply);
        self.permits.push(permit);
    }
}

/// Returns the response for a message that is too large to send.
pub(crate) fn too_large_response(message: Outgoing) -> SendResult {
    let reason = "the body is larger than the server accepts";
    SendResult {
        id: message.id,
        to: message.to,
        status: Status::Rejected,
        message_ref: None,
        error: Some(ServerError::new(Code::TooLarge, reason)),
        watch: 0,
    }
}

/// Generates a random, nonzero producer id.
pub(crate) fn generate_producer_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}
