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
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// So long a message waits for those before it. Some never come, for instance because the user's queue was full.
const REORDER_TIMEOUT: Duration = Duration::from_secs(2);

/// How a client sees a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoomState {
    /// It has entered the room.
    Joined,
    /// It has not, although there are messages. It gets them as messages of single people.
    NotJoined,
}

/// A message whose turn has come.
#[derive(Debug)]
pub(crate) enum GroupMessage {
    /// An entry of the queue.
    Entry(Box<Incoming>),
    /// A message that the client has sent.
    Own(Box<Envelope>),
}

#[derive(Debug, Default)]
struct GroupState {
    room: Option<RoomState>,
    /// Everything up to this place has come, as far as it comes at all.
    newest_seq: u64,
    /// Messages of the client whose places are not known yet.
    pending_sends: usize,
}

/// The groups that a client has entered or got messages from.
#[derive(Debug, Default)]
pub(crate) struct GroupSequencer {
    groups: BTreeMap<String, GroupState>,
    /// By group and place, each with the end of its time.
    held: BTreeMap<(String, u64), (Instant, GroupMessage)>,
}

impl GroupSequencer {
    pub(crate) fn room(&self, group: &str) -> Option<RoomState> {
        self.groups.get(group)?.room
    }

    fn state_mut(&mut self, group: &str) -> &mut GroupState {
        self.groups.entry(group.to_owned()).or_default()
    }

    /// The client has entered the group's room, when `newest` was the last place of the group.
    pub(crate) fn join(&mut self, group: &str, newest_seq: u64) {
        let state = self.state_mut(group);
        state.room = Some(RoomState::Joined);
        state.newest_seq = state.newest_seq.max(newest_seq);
    }

    /// The client has left the room, or the user the group.
    pub(crate) fn leave(&mut self, group: &str) {
        self.state_mut(group).room = None;
    }

    /// The client sends a message to the group.
    pub(crate) fn record_send(&mut self, group: &str) {
        self.state_mut(group).pending_sends += 1;
    }

    /// The group has accepted a message of the client, or rejected it.
    pub(crate) fn record_response(
        &mut self,
        group: &str,
        accepted: Option<Envelope>,
        now: Instant,
    ) {
        let state = self.state_mut(group);
        state.pending_sends = state.pending_sends.saturating_sub(1);
        if let Some(own) = accepted.filter(|_| state.room == Some(RoomState::Joined)) {
            let seq = own.message_ref.unwrap_or_default().seq;
            let deadline = now + REORDER_TIMEOUT;
            let message = GroupMessage::Own(Box::new(own));
            self.held
                .insert((group.to_owned(), seq), (deadline, message));
        }
    }

    /// Takes an entry of the queue. Returns it if it need not wait.
    pub(crate) fn push(&mut self, incoming: Incoming, now: Instant) -> Option<Incoming> {
        let Some((group, position)) = group_ref(&incoming) else {
            return Some(incoming);
        };
        let (group, position) = (group.to_owned(), position.seq);
        let state = self.state_mut(&group);
        state.newest_seq = state.newest_seq.max(position);
        if matches!(incoming, Incoming::Notice(_)) {
            // It may tell the client that there is such a room.
            return Some(incoming);
        }
        let deadline = match state.room {
            Some(_) => now + REORDER_TIMEOUT,
            None => now + JOIN_TIMEOUT,
        };
        let message = GroupMessage::Entry(Box::new(incoming));
        self.held.insert((group, position), (deadline, message));
        None
    }

    /// The next message whose turn has come. `is_behind`: the queue had entries at the begin of the stream that have not come yet.
    pub(crate) fn pop_ready(&mut self, now: Instant, is_behind: bool) -> Option<GroupMessage> {
        let (mut previous_group, mut key) = (None, None);
        for ((group, seq), (deadline, message)) in &self.held {
            // Of each group only the first one can have its turn.
            let is_first = previous_group.replace(group) != Some(group);
            let state = self.groups.get(group);
            let is_ready = state.is_none_or(|state| state.is_ready(*seq, message, is_behind));
            if is_first && (is_ready || *deadline <= now) {
                key = Some((group.clone(), *seq));
                break;
            }
        }
        let key = key?;
        let (_, message) = self.held.remove(&key)?;
        let state = self.state_mut(&key.0);
        state.room.get_or_insert(RoomState::NotJoined);
        state.newest_seq = state.newest_seq.max(key.1);
        Some(message)
    }

    /// When the time of the next waiting message is over.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.held.values().map(|(deadline, _)| *deadline).min()
    }
}

impl GroupState {
    /// Whether it is the turn of the group's first waiting message. Entries of the queue come in the order of the group.
    fn is_ready(&self, seq: u64, message: &GroupMessage, is_behind: bool) -> bool {
        match (self.room, message) {
            (None, _) => false,
            (Some(RoomState::NotJoined), _) => true,
            (Some(RoomState::Joined), GroupMessage::Entry(_)) => self.pending_sends == 0,
            (Some(RoomState::Joined), GroupMessage::Own(_)) => {
                seq <= self.newest_seq + 1 && !is_behind
            }
        }
    }
}

/// The group that an entry comes from, and the entry's place there.
fn group_ref(incoming: &Incoming) -> Option<(&str, Cursor)> {
    let (group, envelope) = match incoming {
        Incoming::Delivery(entry) | Incoming::Notice(entry) => {
            (&entry.envelope.group, &entry.envelope)
        }
        Incoming::Copy(entry) => (&entry.envelope.to, &entry.envelope),
        Incoming::Skipped { .. } | Incoming::Missing { .. } => return None,
    };
    let group_and_ref = (group.as_str(), envelope.message_ref?);
    UserId::is_group(group).then_some(group_and_ref)
}

#[cfg(test)]
mod tests {
    use roost_client::Delivery;

    use super::*;

    fn envelope(group: &str, seq: u64) -> Envelope {
        let message_ref = Cursor {
            incarnation: 1,
            seq,
        };
        Envelope {
            group: group.to_owned(),
            message_ref: Some(message_ref),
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
    fn drain_ready(groups: &mut GroupSequencer, now: Instant) -> String {
        let next = std::iter::from_fn(|| groups.pop_ready(now, false));
        let seqs = next.map(|message| match message {
            GroupMessage::Entry(entry) => group_ref(&entry)
                .map_or(0, |(_, position)| position.seq)
                .to_string(),
            GroupMessage::Own(own) => format!("-{}", own.message_ref.unwrap_or_default().seq),
        });
        seqs.collect::<Vec<_>>().join(" ")
    }

    /// Goal: a client that enters no rooms gets other messages at once, and those of all groups after one time limit.
    #[test]
    fn groups_wait_for_join_concurrently() {
        let (mut groups, now) = (GroupSequencer::default(), Instant::now());
        for group in ["group.a", "group.b", "group.c"] {
            assert_eq!(groups.push(entry(group, 1), now), None);
            assert_eq!(groups.push(entry(group, 2), now), None);
        }
        assert!(groups.push(entry("", 3), now).is_some(), "a friend's");
        assert_eq!(drain_ready(&mut groups, now), "");
        groups.join("group.b", 0);
        assert_eq!(drain_ready(&mut groups, now), "1 2");
        assert_eq!(groups.next_deadline(), Some(now + JOIN_TIMEOUT));
        assert_eq!(drain_ready(&mut groups, now + JOIN_TIMEOUT), "1 2 1 2");
        assert_eq!(groups.room("group.a"), Some(RoomState::NotJoined));
        assert_eq!(groups.push(entry("group.a", 3), now), None);
        assert_eq!(drain_ready(&mut groups, now), "3");
    }

    /// Goal: everybody sees the messages of a group in the same order. Method: own messages are answered before earlier ones of others
    /// come, and after later ones.
    #[test]
    fn own_messages_are_ordered_among_others() {
        let (mut groups, now) = (GroupSequencer::default(), Instant::now());
        let own = |seq| Some(envelope("group.a", seq));
        groups.join("group.a", 4);
        groups.record_send("group.a");
        groups.record_response("group.a", own(5), now);
        assert_eq!(drain_ready(&mut groups, now), "-5");
        groups.record_send("group.a");
        groups.record_send("group.a");
        groups.record_response("group.a", own(7), now);
        assert_eq!(drain_ready(&mut groups, now), "");
        groups.push(entry("group.a", 6), now);
        groups.push(entry("group.a", 9), now);
        assert_eq!(
            drain_ready(&mut groups, now),
            "",
            "an own one may be before them"
        );
        groups.record_response("group.a", own(8), now);
        assert_eq!(drain_ready(&mut groups, now), "6 -7 -8 9");
    }

    /// Goal: a message that never comes holds up nothing for long.
    #[test]
    fn wait_for_missing_message_times_out() {
        let (mut groups, now) = (GroupSequencer::default(), Instant::now());
        groups.join("group.a", 4);
        groups.record_send("group.a");
        groups.record_response("group.a", Some(envelope("group.a", 7)), now);
        assert_eq!(drain_ready(&mut groups, now), "");
        assert_eq!(drain_ready(&mut groups, now + REORDER_TIMEOUT), "-7");
        groups.record_send("group.a");
        groups.push(entry("group.a", 8), now);
        assert_eq!(drain_ready(&mut groups, now), "");
        groups.record_response("group.a", None, now);
        assert_eq!(drain_ready(&mut groups, now), "8");
    }
}
