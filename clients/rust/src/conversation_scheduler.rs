//! Round-robin scheduling of conversations. Conversations that may have something to send take
//! turns, and those that are backing off are paused until a deadline.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::Arc;

use tokio::time::Instant;

use crate::send_window::Window;

#[derive(Debug, Default)]
pub(crate) struct RoundRobin {
    ready: VecDeque<Arc<str>>,
    /// The conversations in `ready`.
    queued: HashSet<Arc<str>>,
    /// Paused conversations, ordered by deadline.
    paused: BTreeSet<(Instant, Arc<str>)>,
}

impl RoundRobin {
    /// Appends the conversation, unless it is already queued.
    pub(crate) fn enqueue(&mut self, conversation: &Arc<str>) {
        if self.queued.insert(Arc::clone(conversation)) {
            self.ready.push_back(Arc::clone(conversation));
        }
    }

    /// Returns whether any queued conversation has something to send and capacity in the window.
    /// Conversations at the front of the queue that cannot send are dequeued. The caller must
    /// enqueue them again once they can send: after a response, after their backoff, or on the next
    /// connection.
    pub(crate) fn has_next(&mut self, window: &Window, can_send: impl Fn(&str) -> bool) -> bool {
        while window.has_capacity()
            && let Some(first) = self.ready.front()
        {
            if can_send(first) && window.has_capacity_for(first) {
                return true;
            }
            self.pop();
        }
        false
    }

    /// Removes and returns the first conversation. The caller enqueues it again if it has more to
    /// send.
    pub(crate) fn pop(&mut self) -> Option<Arc<str>> {
        let conversation = self.ready.pop_front()?;
        self.queued.remove(&conversation);
        Some(conversation)
    }

    /// Pauses the conversation until `until`, after which [`pop_due`](Self::pop_due) returns it.
    pub(crate) fn pause(&mut self, conversation: &Arc<str>, until: Instant) {
        self.paused.insert((until, Arc::clone(conversation)));
    }

    /// Removes and returns a paused conversation whose deadline has passed.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<Arc<str>> {
        self.paused.first().filter(|(until, _)| *until <= now)?;
        self.paused
            .pop_first()
            .map(|(_, conversation)| conversation)
    }

    /// Returns the earliest deadline of a paused conversation, if any.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.paused.first().map(|(until, _)| *until)
    }

    pub(crate) fn clear(&mut self) {
        self.ready.clear();
        self.queued.clear();
        self.paused.clear();
    }
}
