//! Queued and in-flight status queries for tracked messages. Conversations are scheduled
//! round-robin, and each backs off independently after a retryable rejection.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::conversation_scheduler::RoundRobin;
use crate::error::ServerError;
use crate::send_window::Window;

#[derive(Debug)]
pub(crate) struct StatusQueries {
    /// Conversations with a queued or in-flight query.
    conversations: HashMap<Arc<str>, Conversation>,
    scheduler: RoundRobin,
    backoff: Backoff,
}

#[derive(Debug)]
struct Conversation {
    /// Ids of the messages to query. The order is irrelevant.
    queued: BTreeSet<String>,
    /// In-flight queries: maps each message id to the watch during which its query was sent.
    in_flight: HashMap<String, u64>,
    is_paused: bool,
    backoff: Backoff,
}

impl Conversation {
    fn has_next(&self) -> bool {
        !self.is_paused && !self.queued.is_empty()
    }
}

impl StatusQueries {
    pub(crate) fn new(backoff: Backoff) -> Self {
        Self {
            conversations: HashMap::new(),
            scheduler: RoundRobin::default(),
            backoff,
        }
    }

    /// Enqueues a query, unless it is already in flight.
    pub(crate) fn push(&mut self, to: &str, id: &str) {
        let to = self.shared_key(to).unwrap_or_else(|| to.into());
        let backoff = self.backoff;
        let conversation = self
            .conversations
            .entry(Arc::clone(&to))
            .or_insert_with(|| Conversation {
                queued: BTreeSet::new(),
                in_flight: HashMap::new(),
                is_paused: false,
                backoff,
            });
        if !conversation.in_flight.contains_key(id) {
            conversation.queued.insert(id.to_owned());
            self.enqueue(&to);
        }
    }

    /// Cancels a queued query. A query in flight still gets its response.
    pub(crate) fn cancel(&mut self, to: &str, id: &str) {
        if let Some(conversation) = self.conversations.get_mut(to) {
            conversation.queued.remove(id);
        }
        self.remove_if_idle(to);
    }

    /// Returns whether a query is ready for [`next`](Self::next).
    pub(crate) fn has_next(&mut self, now: Instant, window: &Window) -> bool {
        self.resume_due(now);
        let conversations = &self.conversations;
        let can_send = |to: &str| conversations.get(to).is_some_and(Conversation::has_next);
        self.scheduler.has_next(window, can_send)
    }

    /// Returns the recipient and message id of the next query, and records it as sent during
    /// `watch`. A query is deferred while `is_being_sent` returns true for its message, because the
    /// responses to the message and the query would be indistinguishable.
    pub(crate) fn next(
        &mut self,
        now: Instant,
        watch: u64,
        window: &mut Window,
        is_being_sent: impl Fn(&str, &str) -> bool,
    ) -> Option<(Arc<str>, String)> {
        while self.has_next(now, window) {
            let to = self.scheduler.pop()?;
            let conversation = self.conversations.get_mut(&to)?;
            let id = conversation.queued.pop_first()?;
            if is_being_sent(&to, &id) {
                conversation.queued.insert(id);
                self.pause(&to, now, None);
                continue;
            }
            conversation.in_flight.insert(id.clone(), watch);
            window.record_send(&to);
            self.enqueue(&to);
            return Some((to, id));
        }
        None
    }

    /// Returns the time at which the next backoff ends, if any.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.scheduler.next_deadline()
    }

    /// Returns whether this query is in flight.
    pub(crate) fn is_in_flight(&self, to: &str, id: &str) -> bool {
        self.conversations
            .get(to)
            .is_some_and(|conversation| conversation.in_flight.contains_key(id))
    }

    /// Removes a completed query from the in-flight set, and returns the watch during which it was
    /// sent. The caller must then call [`retry`](Self::retry) or
    /// [`reset_backoff`](Self::reset_backoff).
    pub(crate) fn take_in_flight(&mut self, to: &str, id: &str) -> Option<u64> {
        self.conversations.get_mut(to)?.in_flight.remove(id)
    }

    /// Requeues a query and backs off the whole conversation.
    pub(crate) fn retry(&mut self, to: &str, id: &str, rejection: &ServerError, now: Instant) {
        self.push(to, id);
        if let Some(to) = self.shared_key(to) {
            self.pause(&to, now, Some(rejection));
        }
    }

    /// Resets the conversation's backoff after a final response.
    pub(crate) fn reset_backoff(&mut self, to: &str) {
        if let Some(conversation) = self.conversations.get_mut(to) {
            conversation.backoff.reset();
        }
        self.remove_if_idle(to);
    }

    /// Reschedules a conversation once the window has capacity for it again.
    pub(crate) fn resume(&mut self, to: &str) {
        if let Some(to) = self.shared_key(to) {
            self.enqueue(&to);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.conversations.clear();
        self.scheduler.clear();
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

    fn pause(&mut self, to: &Arc<str>, now: Instant, rejection: Option<&ServerError>) {
        let Some(conversation) = self.conversations.get_mut(to) else {
            return;
        };
        // Back off only once for a burst of rejections.
        if conversation.is_paused {
            return;
        }
        conversation.is_paused = true;
        let retry_after = rejection.and_then(|rejection| rejection.retry_after);
        let delay = conversation
            .backoff
            .next_delay()
            .max(retry_after.unwrap_or_default());
        self.scheduler.pause(to, now + delay);
    }

    /// Resumes conversations whose backoff has elapsed.
    fn resume_due(&mut self, now: Instant) {
        while let Some(to) = self.scheduler.pop_due(now) {
            if let Some(conversation) = self.conversations.get_mut(&to) {
                conversation.is_paused = false;
            }
            self.enqueue(&to);
            self.remove_if_idle(&to);
        }
    }

    fn remove_if_idle(&mut self, to: &str) {
        let is_idle = |conversation: &Conversation| {
            conversation.queued.is_empty()
                && conversation.in_flight.is_empty()
                && !conversation.is_paused
        };
        if self.conversations.get(to).is_some_and(is_idle) {
            self.conversations.remove(to);
        }
    }
}
