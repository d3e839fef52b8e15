//! Flow control for messages in flight, with the total and per-recipient limits from the server's
//! `Welcome`.
//!
//! The per-recipient limit keeps a conversation that is not getting responses (because its shard
//! has lost quorum) from exhausting the window.

use std::collections::HashMap;

#[derive(Debug)]
pub(crate) struct Window {
    max: usize,
    conversation_max: usize,
    total: usize,
    conversations: HashMap<Box<str>, usize>,
}

impl Window {
    /// Creates a window of one message, which applies until the `Welcome` sets the limits.
    pub(crate) fn new() -> Self {
        Self {
            max: 1,
            conversation_max: 1,
            total: 0,
            conversations: HashMap::new(),
        }
    }

    /// Sets the limits from the `Welcome`. A `conversation_max` of 0 means no per-conversation
    /// limit.
    pub(crate) fn set_limits(&mut self, max: u32, conversation_max: u32) {
        self.max = (max as usize).max(1);
        self.conversation_max = match conversation_max as usize {
            0 => self.max,
            share => share,
        };
    }

    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.total < self.max
    }

    pub(crate) fn has_capacity_for(&self, to: &str) -> bool {
        let in_flight = self.conversations.get(to).copied().unwrap_or(0);
        self.has_capacity() && in_flight < self.conversation_max
    }

    pub(crate) fn record_send(&mut self, to: &str) {
        self.total += 1;
        match self.conversations.get_mut(to) {
            Some(in_flight) => *in_flight += 1,
            None => {
                self.conversations.insert(to.into(), 1);
            }
        }
    }

    pub(crate) fn record_response(&mut self, to: &str) {
        let Some(in_flight) = self.conversations.get_mut(to) else {
            return;
        };
        self.total -= 1;
        *in_flight -= 1;
        if *in_flight == 0 {
            self.conversations.remove(to);
        }
    }

    /// Resets the window after a disconnect, since nothing in flight will get a response.
    pub(crate) fn clear(&mut self) {
        self.total = 0;
        self.conversations.clear();
    }
}
