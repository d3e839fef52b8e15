//! Tracks the canary's messages in one shard that have not arrived, and decides which of them are lost.

use std::collections::VecDeque;

use tokio::time::Instant;
use uuid::Uuid;

/// Maximum number of open messages. A shard that does not answer gets no more than these.
const OPEN_MAX: usize = 64;

/// Messages of one conversation, oldest first.
#[derive(Debug, Default)]
pub(super) struct Flights {
    open: VecDeque<Flight>,
}

#[derive(Debug)]
struct Flight {
    id: String,
    sent: Instant,
    fate: Fate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// Not answered yet.
    Unknown,
    Accepted,
    /// A later message arrived before this one. If this one is answered as accepted, it is lost.
    Overtaken,
}

/// The result of an arrival.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Arrival {
    pub(super) sent: Instant,
    /// Number of accepted messages that were sent earlier and have not arrived: they are lost.
    pub(super) lost: u64,
}

impl Flights {
    /// Notes a new message and returns its id, or `None` while too many are open.
    pub(super) fn begin(&mut self, now: Instant) -> Option<String> {
        let id = (self.open.len() < OPEN_MAX).then(|| Uuid::new_v4().to_string())?;
        self.open.push_back(Flight {
            id: id.clone(),
            sent: now,
            fate: Fate::Unknown,
        });
        Some(id)
    }

    /// Notes the final answer to a message. Returns 1 if the message is lost, 0 otherwise.
    pub(super) fn answered(&mut self, id: &str, accepted: bool) -> u64 {
        let Some(at) = self.open.iter().position(|flight| flight.id == id) else {
            return 0;
        };
        let overtaken = self.open[at].fate == Fate::Overtaken;
        if accepted && !overtaken {
            self.open[at].fate = Fate::Accepted;
        } else {
            self.open.remove(at);
        }
        u64::from(accepted && overtaken)
    }

    /// Notes an arrival; `None` for a message of an earlier run of the node, or one that arrived before.
    pub(super) fn arrived(&mut self, id: &str) -> Option<Arrival> {
        let at = self.open.iter().position(|flight| flight.id == id)?;
        let sent = self.open[at].sent;
        let mut lost = 0;
        let later = self.open.split_off(at + 1);
        self.open.pop_back();
        self.open.retain_mut(|flight| match flight.fate {
            Fate::Accepted => {
                lost += 1;
                false
            }
            Fate::Unknown | Fate::Overtaken => {
                flight.fate = Fate::Overtaken;
                true
            }
        });
        self.open.extend(later);
        Some(Arrival { sent, lost })
    }

    /// The time at which the oldest message that may still arrive was sent.
    pub(super) fn oldest(&self) -> Option<Instant> {
        let mut waiting = self.open.iter();
        let oldest = waiting.find(|flight| flight.fate != Fate::Overtaken)?;
        Some(oldest.sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin<const N: usize>(flights: &mut Flights) -> [String; N] {
        std::array::from_fn(|_| flights.begin(Instant::now()).expect("there is room"))
    }

    #[test]
    fn messages_that_arrive_in_order_are_not_lost() {
        let mut flights = Flights::default();
        let [first, second] = begin(&mut flights);
        assert_eq!(flights.answered(&first, true), 0);
        assert_eq!(flights.arrived(&first).map(|arrival| arrival.lost), Some(0));
        // A delivery may come before the answer to its sender.
        assert_eq!(
            flights.arrived(&second).map(|arrival| arrival.lost),
            Some(0)
        );
        assert_eq!(flights.answered(&second, true), 0);
        assert_eq!(flights.oldest(), None);
    }

    #[test]
    fn an_accepted_message_that_is_overtaken_is_lost() {
        let mut flights = Flights::default();
        let [first, second] = begin(&mut flights);
        flights.answered(&first, true);
        assert_eq!(
            flights.arrived(&second).map(|arrival| arrival.lost),
            Some(1)
        );
        assert_eq!(flights.arrived(&first), None);
    }

    #[test]
    fn the_answer_decides_over_a_message_that_is_overtaken() {
        let mut flights = Flights::default();
        let [lost, rejected, arrived] = begin(&mut flights);
        assert_eq!(
            flights.arrived(&arrived).map(|arrival| arrival.lost),
            Some(0)
        );
        assert_eq!(flights.oldest(), None, "neither may still arrive");
        assert_eq!(flights.answered(&lost, true), 1);
        assert_eq!(flights.answered(&rejected, false), 0);
    }

    #[test]
    fn a_silent_shard_gets_a_bounded_number_of_messages() {
        let mut flights = Flights::default();
        let ids: [String; OPEN_MAX] = begin(&mut flights);
        assert_eq!(flights.begin(Instant::now()), None);
        flights.arrived(&ids[0]);
        assert!(flights.begin(Instant::now()).is_some());
    }
}
