//! What the caller tells others without a guarantee: that he is there, and that he writes.

use std::collections::VecDeque;

use roost_api::v1::{EphemeralEvent, Presence, ephemeral_event};

/// Signals that wait to be sent. Beyond it, the oldest is dropped.
const WAITING_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Signals {
    waiting: VecDeque<EphemeralEvent>,
    presence: Presence,
    /// What the server knows in this session.
    told: Presence,
}

impl Signals {
    pub(crate) fn push(&mut self, signal: EphemeralEvent) {
        match signal.event {
            Some(ephemeral_event::Event::Presence(presence)) if signal.to.is_empty() => {
                self.presence = presence;
            }
            _ => {
                if self.waiting.len() == WAITING_MAX {
                    self.waiting.pop_front();
                }
                self.waiting.push_back(signal);
            }
        }
    }

    /// The next session is told of the presence again. Other signals are too old by then.
    pub(crate) fn disconnected(&mut self) {
        self.waiting.clear();
        self.told = Presence::default();
    }

    pub(crate) fn has_next(&self) -> bool {
        self.presence != self.told || !self.waiting.is_empty()
    }

    pub(crate) fn next(&mut self) -> Option<EphemeralEvent> {
        if self.presence == self.told {
            return self.waiting.pop_front();
        }
        self.told = self.presence.clone();
        Some(EphemeralEvent {
            event: Some(ephemeral_event::Event::Presence(self.told.clone())),
            ..EphemeralEvent::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(signal: ephemeral_event::Event) -> EphemeralEvent {
        EphemeralEvent {
            event: Some(signal),
            ..EphemeralEvent::default()
        }
    }

    #[test]
    fn each_session_is_told_of_the_presence_once() {
        let mut signals = Signals::default();
        let online = of(ephemeral_event::Event::Presence(Presence {
            online: true,
            ..Presence::default()
        }));
        let typing = of(ephemeral_event::Event::Typing(true));
        signals.push(typing.clone());
        signals.push(online.clone());
        assert_eq!(signals.next(), Some(online.clone()));
        signals.disconnected();
        assert!(signals.has_next());
        assert_eq!(signals.next(), Some(online));
        assert_eq!(signals.next(), None);
        assert!(!signals.has_next());

        signals.push(typing.clone());
        assert_eq!(signals.next(), Some(typing));
    }
}
