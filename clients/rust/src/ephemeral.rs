//! Best-effort presence and typing notifications.

use std::collections::VecDeque;

use roost_api::v1::{EphemeralEvent, Presence, ephemeral_event};

/// Maximum number of ephemeral events queued for sending. At the limit, the oldest is dropped.
const QUEUED_EVENTS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct EphemeralQueue {
    queued: VecDeque<EphemeralEvent>,
    presence: Presence,
    /// The presence last sent in this session.
    sent_presence: Presence,
}

impl EphemeralQueue {
    pub(crate) fn push(&mut self, event: EphemeralEvent) {
        match event.event {
            Some(ephemeral_event::Event::Presence(presence)) if event.to.is_empty() => {
                self.presence = presence;
            }
            _ => {
                if self.queued.len() == QUEUED_EVENTS_MAX {
                    self.queued.pop_front();
                }
                self.queued.push_back(event);
            }
        }
    }

    /// Schedules the presence to be resent in the next session, and drops other events, which will
    /// be stale by then.
    pub(crate) fn on_disconnected(&mut self) {
        self.queued.clear();
        self.sent_presence = Presence::default();
    }

    pub(crate) fn has_next(&self) -> bool {
        self.presence != self.sent_presence || !self.queued.is_empty()
    }

    pub(crate) fn next(&mut self) -> Option<EphemeralEvent> {
        if self.presence == self.sent_presence {
            return self.queued.pop_front();
        }
        self.sent_presence = self.presence.clone();
        Some(EphemeralEvent {
            event: Some(ephemeral_event::Event::Presence(self.sent_presence.clone())),
            ..EphemeralEvent::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrap(event: ephemeral_event::Event) -> EphemeralEvent {
        EphemeralEvent {
            event: Some(event),
            ..EphemeralEvent::default()
        }
    }

    #[test]
    fn sends_presence_once_per_session() {
        let mut queue = EphemeralQueue::default();
        let online = wrap(ephemeral_event::Event::Presence(Presence {
            online: true,
            ..Presence::default()
        }));
        let typing = wrap(ephemeral_event::Event::Typing(true));
        queue.push(typing.clone());
        queue.push(online.clone());
        assert_eq!(queue.next(), Some(online.clone()));
        queue.on_disconnected();
        assert!(queue.has_next());
        assert_eq!(queue.next(), Some(online));
        assert_eq!(queue.next(), None);
        assert!(!queue.has_next());

        queue.push(typing.clone());
        assert_eq!(queue.next(), Some(typing));
    }
}
