//! The groups of a client, and their messages on the way to it.
//!
//! A message of a group may have to wait, and holds up nothing else meanwhile:
//!
//! - until the client has entered the group's room, because it would drop the message otherwise;
//! - until the messages before it have come. Apps show a room in the order in which its messages come, and the client's own messages come
//!   back another way than those of others.

use std::collections::BTreeMap;
use std::time::Duration;

use roost_base::types::UserId;
use roost_client::Incoming;
use roost_proto::v1::{Cursor, Envelope};
use tokio::time::Instant;

/// So long messages wait for a client that has not entered their room.
const ENTER_WITHIN: Duration = Duration::from_secs(10);

/// So long a message waits for those before it. Some never come, for instance because the user's queue was full.
const ORDER_WITHIN: Duration = Duration::from_secs(2);

/// How a client sees a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    /// It has entered the room.
    Entered,
    /// It has not, although there are messages. It gets them as messages of single people.
    Unknown,
}

/// A message whose turn has come.
#[derive(Debug)]
pub(crate) enum Due {
    /// An entry of the queue.
    Entry(Box<Incoming>),
    /// A message that the client has sent.
    Own(Box<Envelope>),
}

#[derive(Debug, Default)]
struct Order {
    room: Option<Room>,
    /// Everything up to this place has come, as far as it comes at all.
    newest: u64,
    /// Messages of the client whose places are not known yet.
    unanswered: usize,
}

/// The groups that a client has entered or got messages from.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    groups: BTreeMap<String, Order>,
    /// By group and place, each with the end of its time.
    waiting: BTreeMap<(String, u64), (Instant, Due)>,
}

impl Groups {
    pub(crate) fn room(&self, group: &str) -> Option<Room> {
        self.groups.get(group)?.room
    }

    fn of(&mut self, group: &str) -> &mut Order {
        self.groups.entry(group.to_owned()).or_default()
    }

    /// The client has entered the group's room, when `newest` was the last place of the group.
    pub(crate) fn enter(&mut self, group: &str, newest: u64) {
        let known = self.of(group);
        known.room = Some(Room::Entered);
        known.newest = known.newest.max(newest);
    }

    /// The client has left the room, or the user the group.
    pub(crate) fn leave(&mut self, group: &str) {
        self.of(group).room = None;
    }

    /// The client sends a message to the group.
    pub(crate) fn send(&mut self, group: &str) {
        self.of(group).unanswered += 1;
    }

    /// The group has accepted a message of the client, or rejected it.
    pub(crate) fn answer(&mut self, group: &str, accepted: Option<Envelope>, now: Instant) {
        let known = self.of(group);
        known.unanswered = known.unanswered.saturating_sub(1);
        if let Some(own) = accepted.filter(|_| known.room == Some(Room::Entered)) {
            let place = own.message_ref.unwrap_or_default().seq;
            let until = now + ORDER_WITHIN;
            let due = Due::Own(Box::new(own));
            self.waiting.insert((group.to_owned(), place), (until, due));
        }
    }

    /// Takes an entry of the queue. Returns it if it need not wait.
    pub(crate) fn take(&mut self, incoming: Incoming, now: Instant) -> Option<Incoming> {
        let Some((group, place)) = place(&incoming) else {
            return Some(incoming);
        };
        let (group, place) = (group.to_owned(), place.seq);
        let known = self.of(&group);
        known.newest = known.newest.max(place);
        if matches!(incoming, Incoming::Notice(_)) {
            // It may tell the client that there is such a room.
            return Some(incoming);
        }
        let until = match known.room {
            Some(_) => now + ORDER_WITHIN,
            None => now + ENTER_WITHIN,
        };
        let due = Due::Entry(Box::new(incoming));
        self.waiting.insert((group, place), (until, due));
        None
    }

    /// The next message whose turn has come. `is_behind`: the queue had entries at the begin of the stream that have not come yet.
    pub(crate) fn next(&mut self, now: Instant, is_behind: bool) -> Option<Due> {
        let (mut before, mut key) = (None, None);
        for ((group, place), (until, due)) in &self.waiting {
            // Of each group only the first one can have its turn.
            let is_first = before.replace(group) != Some(group);
            let known = self.groups.get(group);
            let is_turn = known.is_none_or(|known| known.is_turn(*place, due, is_behind));
            if is_first && (is_turn || *until <= now) {
                key = Some((group.clone(), *place));
                break;
            }
        }
        let key = key?;
        let (_, due) = self.waiting.remove(&key)?;
        let known = self.of(&key.0);
        known.room.get_or_insert(Room::Unknown);
        known.newest = known.newest.max(key.1);
        Some(due)
    }

    /// When the time of the next waiting message is over.
    pub(crate) fn until(&self) -> Option<Instant> {
        self.waiting.values().map(|(until, _)| *until).min()
    }
}

impl Order {
    /// Whether it is the turn of the group's first waiting message. Entries of the queue come in the order of the group.
    fn is_turn(&self, place: u64, due: &Due, is_behind: bool) -> bool {
        match (self.room, due) {
            (None, _) => false,
            (Some(Room::Unknown), _) => true,
            (Some(Room::Entered), Due::Entry(_)) => self.unanswered == 0,
            (Some(Room::Entered), Due::Own(_)) => place <= self.newest + 1 && !is_behind,
        }
    }
}

/// The group that an entry comes from, and the entry's place there.
fn place(incoming: &Incoming) -> Option<(&str, Cursor)> {
    let (group, envelope) = match incoming {
        Incoming::Delivery(entry) | Incoming::Notice(entry) => {
            (&entry.envelope.group, &entry.envelope)
        }
        Incoming::Copy(entry) => (&entry.envelope.to, &entry.envelope),
        Incoming::Skipped { .. } | Incoming::Missing { .. } => return None,
    };
    let place = (group.as_str(), envelope.message_ref?);
    UserId::is_group(group).then_some(place)
}

#[cfg(test)]
mod tests {
    use roost_client::Delivery;

    use super::*;

    fn envelope(group: &str, seq: u64) -> Envelope {
        let place = Cursor {
            incarnation: 1,
            seq,
        };
        Envelope {
            group: group.to_owned(),
            message_ref: Some(place),
            ..Envelope::default()
        }
    }

    fn entry(group: &str, seq: u64) -> Incoming {
        Incoming::Delivery(Delivery {
            incarnation: 1,
            seq: 1,
            envelope: envelope(group, seq),
        })
    }

    /// The places of the messages whose turn has come, with a minus for own ones.
    fn due(groups: &mut Groups, now: Instant) -> String {
        let next = std::iter::from_fn(|| groups.next(now, false));
        let places = next.map(|due| match due {
            Due::Entry(entry) => place(&entry).map_or(0, |(_, place)| place.seq).to_string(),
            Due::Own(own) => format!("-{}", own.message_ref.unwrap_or_default().seq),
        });
        places.collect::<Vec<_>>().join(" ")
    }

    /// Goal: a client that enters no rooms gets other messages at once, and those of all groups after one time limit.
    #[test]
    fn groups_wait_for_their_rooms_beside_each_other() {
        let (mut groups, now) = (Groups::default(), Instant::now());
        for group in ["group.a", "group.b", "group.c"] {
            assert_eq!(groups.take(entry(group, 1), now), None);
            assert_eq!(groups.take(entry(group, 2), now), None);
        }
        assert!(groups.take(entry("", 3), now).is_some(), "a friend's");
        assert_eq!(due(&mut groups, now), "");
        groups.enter("group.b", 0);
        assert_eq!(due(&mut groups, now), "1 2");
        assert_eq!(groups.until(), Some(now + ENTER_WITHIN));
        assert_eq!(due(&mut groups, now + ENTER_WITHIN), "1 2 1 2");
        assert_eq!(groups.room("group.a"), Some(Room::Unknown));
        assert_eq!(groups.take(entry("group.a", 3), now), None);
        assert_eq!(due(&mut groups, now), "3");
    }

    /// Goal: everybody sees the messages of a group in the same order. Method: own messages are answered before earlier ones of others
    /// come, and after later ones.
    #[test]
    fn own_messages_have_their_places_among_others() {
        let (mut groups, now) = (Groups::default(), Instant::now());
        let own = |place| Some(envelope("group.a", place));
        groups.enter("group.a", 4);
        groups.send("group.a");
        groups.answer("group.a", own(5), now);
        assert_eq!(due(&mut groups, now), "-5");
        groups.send("group.a");
        groups.send("group.a");
        groups.answer("group.a", own(7), now);
        assert_eq!(due(&mut groups, now), "");
        groups.take(entry("group.a", 6), now);
        groups.take(entry("group.a", 9), now);
        assert_eq!(due(&mut groups, now), "", "an own one may be before them");
        groups.answer("group.a", own(8), now);
        assert_eq!(due(&mut groups, now), "6 -7 -8 9");
    }

    /// Goal: a message that never comes holds up nothing for long.
    #[test]
    fn a_missing_message_is_not_waited_for_long() {
        let (mut groups, now) = (Groups::default(), Instant::now());
        groups.enter("group.a", 4);
        groups.send("group.a");
        groups.answer("group.a", Some(envelope("group.a", 7)), now);
        assert_eq!(due(&mut groups, now), "");
        assert_eq!(due(&mut groups, now + ORDER_WITHIN), "-7");
        groups.send("group.a");
        groups.take(entry("group.a", 8), now);
        assert_eq!(due(&mut groups, now), "");
        groups.answer("group.a", None, now);
        assert_eq!(due(&mut groups, now), "8");
    }
}
