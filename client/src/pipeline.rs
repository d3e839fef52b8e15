//! All unanswered messages of the client. Conversations take turns.
//!
//! A conversation that is stalled, pauses, or has used up its share of the window is skipped; the others continue.

use std::collections::HashMap;
use std::sync::Arc;

use roost_api::v1;
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::clock::ServerClock;
use crate::conversation::{
    Conversation, Reply, ResponseOutcome, generate_producer_id, too_large_response,
};
use crate::error::Error;
use crate::limits::Permit;
use crate::message::Outgoing;
use crate::round_robin::RoundRobin;
use crate::window::Window;

/// Beyond this number of known conversations the idle ones are forgotten, with their chains.
const IDLE_CONVERSATIONS_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct Pipeline {
    conversations: HashMap<Arc<str>, Conversation>,
    scheduler: RoundRobin,
    /// The chain of new conversations.
    producer_id: u64,
    backoff: Backoff,
    pending: usize,
    /// The largest body that the server accepts; known after the first greeting.
    body_bytes_max: Option<usize>,
}

impl Pipeline {
    pub(crate) fn new(backoff: Backoff) -> Self {
        Self {
            conversations: HashMap::new(),
            scheduler: RoundRobin::default(),
            producer_id: generate_producer_id(),
            backoff,
            pending: 0,
            body_bytes_max: None,
        }
    }

    /// Sets the largest body that the server accepts. A larger body is rejected here and never sent, because a frame
    /// beyond the server's limit would end the stream with everything else on it. A message that was sent before may
    /// have been accepted under another limit, so only the server can answer it.
    pub(crate) fn set_body_limit(&mut self, bytes_max: usize) {
        self.body_bytes_max = Some(bytes_max);
        for conversation in self.conversations.values_mut() {
            self.pending -= conversation.reject_unsent_above(bytes_max);
        }
    }

    /// Queues a message. The permit is given back with the answer. If a message with this id is unanswered already, it
    /// is not sent twice: both callers get the same answer.
    pub(crate) fn push(&mut self, message: Outgoing, reply: Reply, permit: Permit) {
        let to: Arc<str> = message.to.as_str().into();
        self.evict_idle();
        let (producer_id, backoff) = (self.producer_id, self.backoff);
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
            // The message takes no position, so the messages behind it continue.
            let _ = reply.send(Ok(too_large_response(message)));
            return;
        }
        conversation.push(message, reply, permit);
        self.pending += 1;
        self.enqueue(&to);
    }

    /// The next message to send now, if there is one. It counts in `window`.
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

    /// Whether [`next`](Self::next) would find something.
    pub(crate) fn has_next(&mut self, now: Instant, window: &Window) -> bool {
        self.resume_due(now);
        let conversations = &self.conversations;
        let can_send = |to: &str| conversations.get(to).is_some_and(Conversation::has_next);
        self.scheduler.has_next(window, can_send)
    }

    /// When the next pause ends, if there is one.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.scheduler.next_deadline()
    }

    /// Whether this message waits for its answer on this connection.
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
        if outcome == ResponseOutcome::Settled {
            self.pending -= 1;
        }
        if let Some(until) = conversation.resume_at() {
            self.scheduler.pause(&to, until.unwrap_or(now));
        }
        outcome
    }

    /// The window has room again for this recipient.
    pub(crate) fn resume(&mut self, to: &str) {
        if let Some(to) = self.shared_key(to) {
            self.enqueue(&to);
        }
    }

    /// The connection has ended: everything unanswered is sent again on the next one, in order.
    pub(crate) fn on_disconnected(&mut self) {
        self.scheduler.clear();
        for (to, conversation) in &mut self.conversations {
            conversation.rewind();
            if conversation.has_next() {
                self.scheduler.enqueue(to);
            }
        }
    }

    /// Answers every unanswered message with this error.
    pub(crate) fn fail(&mut self, error: &Error) {
        for (_, conversation) in self.conversations.drain() {
            conversation.fail(error);
        }
        self.scheduler.clear();
        self.pending = 0;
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

    /// Ends the pauses whose time is over.
    fn resume_due(&mut self, now: Instant) {
        while let Some(to) = self.scheduler.pop_due(now) {
            if let Some(conversation) = self.conversations.get_mut(&to) {
                conversation.rewind();
            }
            self.enqueue(&to);
        }
    }

    /// Forgets idle conversations. A forgotten conversation starts again under another chain, because its positions are
    /// no longer known.
    fn evict_idle(&mut self) {
        if self.conversations.len() < IDLE_CONVERSATIONS_MAX.max(2 * self.pending) {
            return;
        }
        self.conversations
            .retain(|_, conversation| !conversation.is_idle());
        self.producer_id = generate_producer_id();
    }
}
