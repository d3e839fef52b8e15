//! The send pipeline: all pending messages of the client, scheduled round-robin by conversation.
//!
//! A conversation that is stalled, backing off, or has exhausted its share of the window is
//! skipped, so that the others continue.

use std::collections::HashMap;
use std::sync::Arc;

use roost_api::v1;
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::conversation_scheduler::RoundRobin;
use crate::error::Error;
use crate::message::Outgoing;
use crate::pending_limits::Permit;
use crate::send_queue::{
    Conversation, Reply, ResponseOutcome, generate_producer_id, too_large_response,
};
use crate::send_window::Window;
use crate::suspend_aware_clock::ServerClock;

/// Number of tracked conversations at which idle ones are evicted, along with their producer state.
const IDLE_CONVERSATIONS_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct Pipeline {
    conversations: HashMap<Arc<str>, Conversation>,
    scheduler: RoundRobin,
    /// Producer id for new conversations.
    producer_id: u64,
    backoff: Backoff,
    pending_count: usize,
    /// The server's body size limit. Known after the first handshake.
    body_bytes_max: Option<usize>,
}

impl Pipeline {
    pub(crate) fn new(backoff: Backoff) -> Self {
        Self {
            conversations: HashMap::new(),
            scheduler: RoundRobin::default(),
            producer_id: generate_producer_id(),
            backoff,
            pending_count: 0,
            body_bytes_max: None,
        }
    }

    /// Sets the server's body size limit. Larger bodies are rejected locally, because an oversized
    /// frame would close the stream for all other messages too. A message that was already sent may
    /// have been accepted under a different limit, so only the server can decide its result.
    pub(crate) fn set_body_limit(&mut self, bytes_max: usize) {
        self.body_bytes_max = Some(bytes_max);
        for conversation in self.conversations.values_mut() {
            self.pending_count -= conversation.reject_oversized_unsent(bytes_max);
        }
    }

    /// Enqueues a message. The permit is released when the result is available. If a message with
    /// this id is already pending, it is not sent twice: both callers get the same result.
    pub(crate) fn push(&mut self, message: Outgoing, reply: Reply, permit: Permit) {
        let to: Arc<str> = message.to.as_str().into();
        self.evict_idle();
        let producer_id = self.producer_id;
        let backoff = self.backoff;
        let conversation = self
            .conversations
            .entry(Arc::clone(&to))
            .or_insert_with(|| Conversation::new(producer_id, backoff));
        if let Some(duplicate) = conversation.find_duplicate(&message.id) {
            duplicate.add_waiter(reply, permit);
            return;
        }
        if self
            .body_bytes_max
            .is_some_and(|max| message.body.len() > max)
        {
            // The message is not assigned a position, so it does not block later messages.
            let _ = reply.send(Ok(too_large_response(message)));
            return;
        }
        conversation.push(message, reply, permit);
        self.pending_count += 1;
        self.enqueue(&to);
    }

    /// Returns the next message to send, if any, and counts it against `window`.
    pub(crate) fn next(
        &mut self,
        now: Instant,
        clock: ServerClock,
        watch: u64,
        window: &mut Window,
    ) -> Option<v1::Send> {
        if !self.has_next(now, window) {
            return None;
        }
        let to = self.scheduler.pop()?;
        let send = self.conversations.get_mut(&to)?.send(&to, clock, watch)?;
        window.record_send(&to);
        self.enqueue(&to);
        Some(send)
    }

    /// Returns whether [`next`](Self::next) would return a message.
    pub(crate) fn has_next(&mut self, now: Instant, window: &Window) -> bool {
        self.resume_due(now);
        let conversations = &self.conversations;
        let can_send = |to: &str| conversations.get(to).is_some_and(Conversation::has_next);
        self.scheduler.has_next(window, can_send)
    }

    /// Returns the time at which the next backoff ends, if any.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.scheduler.next_deadline()
    }

    /// Returns whether this message is awaiting a response on the current connection.
    pub(crate) fn is_in_flight(&self, to: &str, id: &str) -> bool {
        self.conversations
            .get(to)
            .is_some_and(|conversation| conversation.is_in_flight(id))
    }

    pub(crate) fn handle_response(
        &mut self,
        response: v1::SendResponse,
        now: Instant,
    ) -> ResponseOutcome {
        let Some(to) = self.shared_key(&response.to) else {
            return ResponseOutcome::Stale;
        };
        let Some(conversation) = self.conversations.get_mut(&to) else {
            return ResponseOutcome::Stale;
        };
        let outcome = conversation.handle_response(response, now);
        if outcome == ResponseOutcome::Completed {
            self.pending_count -= 1;
        }
        if let Some(until) = conversation.resume_at() {
            self.scheduler.pause(&to, until.unwrap_or(now));
        }
        outcome
    }

    /// Reschedules a conversation once the window has capacity for it again.
    pub(crate) fn resume(&mut self, to: &str) {
        if let Some(to) = self.shared_key(to) {
            self.enqueue(&to);
        }
    }

    /// Schedules all pending messages to be resent, in order, on the next connection.
    pub(crate) fn on_disconnected(&mut self) {
        self.scheduler.clear();
        for (to, conversation) in &mut self.conversations {
            conversation.rewind();
            if conversation.has_next() {
                self.scheduler.enqueue(to);
            }
        }
    }

    /// Fails every pending message with this error.
    pub(crate) fn fail(&mut self, error: &Error) {
        for (_, conversation) in self.conversations.drain() {
            conversation.fail(error);
        }
        self.scheduler.clear();
        self.pending_count = 0;
    }

    fn shared_key(&self, to: &str) -> Option<Arc<str>> {
        let (to, _) = self.conversations.get_key_value(to)?;
        Some(Arc::clone(to))
    }

    fn enqueue(&mut self, to: &Arc<str>) {
        let conversation = self.conversations.get(to);
        if conversation.is_some_and(Conversation::has_next) {
            self.scheduler.enqueue(to);
        }
    }

    /// Resumes conversations whose backoff has elapsed.
    fn resume_due(&mut self, now: Instant) {
        while let Some(to) = self.scheduler.pop_due(now) {
            if let Some(conversation) = self.conversations.get_mut(&to) {
                conversation.rewind();
            }
            self.enqueue(&to);
        }
    }

    /// Evicts idle conversations. An evicted conversation restarts with a new producer id, because
    /// its positions are lost.
    fn evict_idle(&mut self) {
        if self.conversations.len() < IDLE_CONVERSATIONS_MAX.max(2 * self.pending_count) {
            return;
        }
        self.conversations
            .retain(|_, conversation| !conversation.is_idle());
        self.producer_id = generate_producer_id();
    }
}
