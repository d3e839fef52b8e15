//! Tracks the in-flight messages of one conversation, and detects which of them are lost. The
//! canary and the sample traffic of `roost dev` use it.

use std::collections::VecDeque;

use tokio::time::Instant;
use uuid::Uuid;

/// Maximum number of in-flight messages. At the limit, the canary stops sending to the unresponsive
/// shard.
const IN_FLIGHT_MAX: usize = 64;

/// The in-flight messages of one conversation, oldest first.
#[derive(Debug, Default)]
pub struct InFlightTracker {
    messages: VecDeque<InFlightMessage>,
}

#[derive(Debug)]
struct InFlightMessage {
    id: String,
    sent_at: Instant,
    state: MessageState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MessageState {
    /// No response has been received yet.
    Pending,
    Accepted,
    /// A later message arrived first. If the response reports this one as accepted, it is lost.
    Overtaken,
}

/// The result of recording a message's arrival.
#[derive(Debug, PartialEq, Eq)]
pub struct Arrival {
    /// Time at which the message was sent.
    pub sent_at: Instant,
    /// Number of earlier accepted messages that have not arrived and are therefore lost.
    pub lost: u64,
}

impl InFlightTracker {
    /// Records a new message and returns its id, or returns `None` if too many are in flight.
    pub fn record_send(&mut self, now: Instant) -> Option<String> {
        let id = (self.messages.len() < IN_FLIGHT_MAX).then(|| Uuid::new_v4().to_string())?;
        self.messages.push_back(InFlightMessage {
            id: id.clone(),
            sent_at: now,
            state: MessageState::Pending,
        });
        Some(id)
    }

    /// Records the final response to a message. Returns 1 if the message is lost, and 0 otherwise.
    pub fn record_response(&mut self, id: &str, accepted: bool) -> u64 {
        let Some(index) = self.messages.iter().position(|message| message.id == id) else {
            return 0;
        };
        let overtaken = self.messages[index].state == MessageState::Overtaken;
        if accepted && !overtaken {
            self.messages[index].state = MessageState::Accepted;
        } else {
            self.messages.remove(index);
        }
        u64::from(accepted && overtaken)
    }

    /// Records an arrival. Returns `None` for a duplicate or for a message from a previous run of
    /// the node.
    pub fn record_arrival(&mut self, id: &str) -> Option<Arrival> {
        let index = self.messages.iter().position(|message| message.id == id)?;
        let sent_at = self.messages[index].sent_at;
        let mut lost = 0;
        let later_messages = self.messages.split_off(index + 1);
        self.messages.pop_back();
        self.messages.retain_mut(|message| match message.state {
            MessageState::Accepted => {
                lost += 1;
                false
            }
            MessageState::Pending | MessageState::Overtaken => {
                message.state = MessageState::Overtaken;
                true
            }
        });
        self.messages.extend(later_messages);
        Some(Arrival { sent_at, lost })
    }

    /// Returns the send time of the oldest message that may still arrive.
    pub fn oldest_sent_at(&self) -> Option<Instant> {
        let mut messages = self.messages.iter();
        let oldest = messages.find(|message| message.state != MessageState::Overtaken)?;
        Some(oldest.sent_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send_messages<const N: usize>(tracker: &mut InFlightTracker) -> [String; N] {
        std::array::from_fn(|_| {
            tracker
                .record_send(Instant::now())
                .expect("the in-flight limit should not be reached")
        })
    }

    #[test]
    fn in_order_messages_are_not_lost() {
        let mut tracker = InFlightTracker::default();
        let [first, second] = send_messages(&mut tracker);
        assert_eq!(tracker.record_response(&first, true), 0);
        assert_eq!(
            tracker.record_arrival(&first).map(|arrival| arrival.lost),
            Some(0)
        );
        // A message may be delivered before its sender receives the response.
        assert_eq!(
            tracker.record_arrival(&second).map(|arrival| arrival.lost),
            Some(0)
        );
        assert_eq!(tracker.record_response(&second, true), 0);
        assert_eq!(tracker.oldest_sent_at(), None);
    }

    #[test]
    fn overtaken_accepted_message_is_lost() {
        let mut tracker = InFlightTracker::default();
        let [first, second] = send_messages(&mut tracker);
        tracker.record_response(&first, true);
        assert_eq!(
            tracker.record_arrival(&second).map(|arrival| arrival.lost),
            Some(1)
        );
        assert_eq!(tracker.record_arrival(&first), None);
    }

    #[test]
    fn overtaken_message_is_lost_only_if_accepted() {
        let mut tracker = InFlightTracker::default();
        let [lost, rejected, arrived] = send_messages(&mut tracker);
        assert_eq!(
            tracker.record_arrival(&arrived).map(|arrival| arrival.lost),
            Some(0)
        );
        assert_eq!(
            tracker.oldest_sent_at(),
            None,
            "neither message can still arrive"
        );
        assert_eq!(tracker.record_response(&lost, true), 1);
        assert_eq!(tracker.record_response(&rejected, false), 0);
    }

    #[test]
    fn limits_in_flight_messages_to_unresponsive_shard() {
        let mut tracker = InFlightTracker::default();
        let ids: [String; IN_FLIGHT_MAX] = send_messages(&mut tracker);
        assert_eq!(tracker.record_send(Instant::now()), None);
        tracker.record_arrival(&ids[0]);
        assert!(tracker.record_send(Instant::now()).is_some());
    }
}
