//! Questions for the status of open messages, waiting or in flight. Conversations take turns, and each pauses alone
//! after a retryable rejection.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::ServerError;
use crate::round_robin::Turns;
use crate::window::Window;

#[derive(Debug)]
pub(crate) struct Questions {
    /// Conversations with a question, waiting or in flight.
    conversations: HashMap<Arc<str>, Conversation>,
    turns: Turns,
    backoff: Backoff,
}

#[derive(Debug)]
struct Conversation {
    /// Message ids. Their order does not matter.
    waiting: BTreeSet<String>,
    /// Message ids, each with the watch during which its question was sent.
    on_their_way: HashMap<String, u64>,
    paused: bool,
    backoff: Backoff,
}

impl Conversation {
    fn has_next(&self) -> bool {
        !self.paused && !self.waiting.is_empty()
    }
}

impl Questions {
    pub(crate) fn new(backoff: Backoff) -> Self {
        Self {
            conversations: HashMap::new(),
            turns: Turns::default(),
            backoff,
        }
    }

    /// Adds a question, unless it is in flight already.
    pub(crate) fn push(&mut self, to: &str, id: &str) {
        let to = self.name(to).unwrap_or_else(|| to.into());
        let backoff = self.backoff;
        let conversation = self
            .conversations
            .entry(Arc::clone(&to))
            .or_insert_with(|| Conversation {
                waiting: BTreeSet::new(),
                on_their_way: HashMap::new(),
                paused: false,
                backoff,
            });
        if !conversation.on_their_way.contains_key(id) {
            conversation.waiting.insert(id.to_owned());
            self.enqueue(&to);
        }
    }

    /// The answer is no longer needed. A question in flight is still answered.
    pub(crate) fn forget(&mut self, to: &str, id: &str) {
        if let Some(conversation) = self.conversations.get_mut(to) {
            conversation.waiting.remove(id);
        }
        self.drop_idle(to);
    }

    /// Whether [`next`](Self::next) would find something.
    pub(crate) fn has_next(&mut self, now: Instant, window: &Window) -> bool {
        self.wake(now);
        let conversations = &self.conversations;
        let speaks = |to: &str| conversations.get(to).is_some_and(Conversation::has_next);
        self.turns.has_next(window, speaks)
    }

    /// Recipient and id of the next question, which is sent during `watch`. While a message `is_being_sent`, its
    /// question waits: the answer to the message would be mistaken for the answer to the question.
    pub(crate) fn next(
        &mut self,
        now: Instant,
        watch: u64,
        window: &mut Window,
        is_being_sent: impl Fn(&str, &str) -> bool,
    ) -> Option<(Arc<str>, String)> {
        while self.has_next(now, window) {
            let to = self.turns.pop()?;
            let conversation = self.conversations.get_mut(&to)?;
            let id = conversation.waiting.pop_first()?;
            if is_being_sent(&to, &id) {
                conversation.waiting.insert(id);
                self.pause(&to, now, None);
                continue;
            }
            conversation.on_their_way.insert(id.clone(), watch);
            window.sent(&to);
            self.enqueue(&to);
            return Some((to, id));
        }
        None
    }

    /// When the next pause ends, if there is one.
    pub(crate) fn wakes_at(&self) -> Option<Instant> {
        self.turns.wakes_at()
    }

    /// Whether this question is in flight.
    pub(crate) fn is_asked(&self, to: &str, id: &str) -> bool {
        self.conversations
            .get(to)
            .is_some_and(|conversation| conversation.on_their_way.contains_key(id))
    }

    /// Removes an answered question from those in flight, and returns the watch during which it was sent. The caller
    /// must then call [`again`](Self::again) or [`progress`](Self::progress).
    pub(crate) fn answered(&mut self, to: &str, id: &str) -> Option<u64> {
        self.conversations.get_mut(to)?.on_their_way.remove(id)
    }

    /// Asks again after a pause of the whole conversation.
    pub(crate) fn again(&mut self, to: &str, id: &str, rejection: &ServerError, now: Instant) {
        self.push(to, id);
        if let Some(to) = self.name(to) {
            self.pause(&to, now, Some(rejection));
        }
    }

    /// The conversation gets answers, so its back-off starts anew.
    pub(crate) fn progress(&mut self, to: &str) {
        if let Some(conversation) = self.conversations.get_mut(to) {
            conversation.backoff.reset();
        }
        self.drop_idle(to);
    }

    /// The window has room again for this recipient.
    pub(crate) fn resume(&mut self, to: &str) {
        if let Some(to) = self.name(to) {
            self.enqueue(&to);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.conversations.clear();
        self.turns.clear();
    }

    fn name(&self, to: &str) -> Option<Arc<str>> {
        let (to, _) = self.conversations.get_key_value(to)?;
        Some(Arc::clone(to))
    }

    fn enqueue(&mut self, to: &Arc<str>) {
        let conversation = self.conversations.get(to);
        if conversation.is_some_and(Conversation::has_next) {
            self.turns.enqueue(to);
        }
    }

    fn pause(&mut self, to: &Arc<str>, now: Instant, rejection: Option<&ServerError>) {
        let Some(conversation) = self.conversations.get_mut(to) else {
            return;
        };
        // One pause for a burst of rejections.
        if conversation.paused {
            return;
        }
        conversation.paused = true;
        let hint = rejection.and_then(|rejection| rejection.retry_after);
        let pause = conversation.backoff.pause().max(hint.unwrap_or_default());
        self.turns.pause(to, now + pause);
    }

    /// Ends the pauses whose time is over.
    fn wake(&mut self, now: Instant) {
        while let Some(to) = self.turns.wake(now) {
            if let Some(conversation) = self.conversations.get_mut(&to) {
                conversation.paused = false;
            }
            self.enqueue(&to);
            self.drop_idle(&to);
        }
    }

    fn drop_idle(&mut self, to: &str) {
        let idle = |conversation: &Conversation| {
            conversation.waiting.is_empty()
                && conversation.on_their_way.is_empty()
                && !conversation.paused
        };
        if self.conversations.get(to).is_some_and(idle) {
            self.conversations.remove(to);
        }
    }
}
