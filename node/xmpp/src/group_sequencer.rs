//! Tracks a client's groups and orders the group messages that it receives.
//!
//! A group message may be held back, without blocking other traffic, in two cases:
//!
//! - until the client has joined the group's room, because the client would otherwise drop the
//!   message;
//! - until the preceding messages have arrived. Clients display a room's messages in arrival order,
//!   and the client's own messages are echoed back by a different path than other members'
//!   messages.

use std::collections::BTreeMap;
use std::time::Duration;

use roost_base::ids::UserId;
use roost_client::Incoming;
use roost_proto::v1::{Cursor, Envelope};
use tokio::time::Instant;

/// Maximum time that group messages are held while waiting for the client to join their room.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time that a client may wait after learning of a new room before [`JOIN_TIMEOUT`] starts. Gajim
/// joins a room 10 s after its bookmark has appeared.
const AUTOJOIN_DELAY: Duration = Duration::from_secs(10);

/// Maximum time that a message waits for earlier messages. Some never arrive, for example because
/// the user's queue was full.
const REORDER_TIMEOUT: Duration = Duration::from_secs(2);

/// A client's state in a group's room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoomState {
    /// The client has joined the room.
    Joined,
    /// The client did not join the room in time after messages arrived, so it receives them as
    /// direct messages.
    NotJoined,
}

/// A group message that is held until it is next in order.
#[derive(Debug)]
pub(crate) enum GroupMessage {
    /// A queue entry.
    Entry(Box<Incoming>),
    /// A message that the client has sent.
    Own(Box<Envelope>),
}

#[derive(Debug, Default)]
struct GroupState {
    room: Option<RoomState>,
    /// Every message up to this seq has either arrived or will never arrive.
    newest_seq: u64,
    /// Number of the client's messages whose seqs are not known yet.
    pending_sends: usize,
    /// Time at which the client is expected to join, if the user was added during this stream.
    autojoin_at: Option<Instant>,
}

/// The groups that a client has joined or received messages from.
#[derive(Debug, Default)]
pub(crate) struct GroupSequencer {
    groups: BTreeMap<String, GroupState>,
    /// Held messages by group and seq, each with its deadline.
    held_messages: BTreeMap<(String, u64), (Instant, GroupMessage)>,
}

impl GroupSequencer {
    pub(crate) fn room_state(&self, group: &str) -> Option<RoomState> {
        self.groups.get(group)?.room
    }

    fn state_mut(&mut self, group: &str) -> &mut GroupState {
        self.groups.entry(group.to_owned()).or_default()
    }

    /// Records that the client was told that the user has been added to the group.
    pub(crate) fn announce(&mut self, group: &str, now: Instant) {
        self.state_mut(group).autojoin_at = Some(now + AUTOJOIN_DELAY);
    }

    /// Records that the client joined the group's room when the group's last seq was `newest_seq`.
    pub(crate) fn join(&mut self, group: &str, newest_seq: u64) {
        let state = self.state_mut(group);
        state.room = Some(RoomState::Joined);
        state.newest_seq = state.newest_seq.max(newest_seq);
    }

    /// Records that the client left the room, or that the user left the group.
    pub(crate) fn leave(&mut self, group: &str) {
        self.state_mut(group).room = None;
    }

    /// Records that the client is sending a message to the group.
    pub(crate) fn record_send(&mut self, group: &str) {
        self.state_mut(group).pending_sends += 1;
    }

    /// Records that the group accepted or rejected one of the client's messages.
    pub(crate) fn record_response(
        &mut self,
        group: &str,
        accepted_envelope: Option<Envelope>,
        now: Instant,
    ) {
        let state = self.state_mut(group);
        state.pending_sends = state.pending_sends.saturating_sub(1);
        if let Some(own_message) =
            accepted_envelope.filter(|_| state.room == Some(RoomState::Joined))
        {
            let seq = own_message.message_ref.unwrap_or_default().seq;
            let deadline = now + REORDER_TIMEOUT;
            let message = GroupMessage::Own(Box::new(own_message));
            self.held_messages
                .insert((group.to_owned(), seq), (deadline, message));
        }
    }

    /// Adds a queue entry. Returns it immediately if it does not need to be held.
    pub(crate) fn push(&mut self, incoming: Incoming, now: Instant) -> Option<Incoming> {
        let Some((group, position)) = group_ref(&incoming) else {
            return Some(incoming);
        };
        let group = group.to_owned();
        let position = position.seq;
        let state = self.state_mut(&group);
        state.newest_seq = state.newest_seq.max(position);
        if matches!(incoming, Incoming::Notice(_)) {
            // Never hold a notice, because it may be how the client learns that the room exists.
            return Some(incoming);
        }
        let deadline = match state.room {
            Some(_) => now + REORDER_TIMEOUT,
            None => state.autojoin_at.map_or(now, |at| at.max(now)) + JOIN_TIMEOUT,
        };
        let message = GroupMessage::Entry(Box::new(incoming));
        self.held_messages
            .insert((group, position), (deadline, message));
        None
    }

    /// Removes and returns the next message that is ready. `is_behind` is true while some of the
    /// entries that were queued when the stream began have not arrived yet.
    pub(crate) fn pop_ready(&mut self, now: Instant, is_behind: bool) -> Option<GroupMessage> {
        let mut previous_group = None;
        let mut key = None;
        for ((group, seq), (deadline, message)) in &self.held_messages {
            // Only the first message of each group can be ready.
            let is_first = previous_group.replace(group) != Some(group);
            let state = self.groups.get(group);
            let is_ready = state.is_none_or(|state| state.is_ready(*seq, message, is_behind));
            if is_first && (is_ready || *deadline <= now) {
                key = Some((group.clone(), *seq));
                break;
            }
        }
        let key = key?;
        let (_, message) = self.held_messages.remove(&key)?;
        let state = self.state_mut(&key.0);
        state.room.get_or_insert(RoomState::NotJoined);
        state.newest_seq = state.newest_seq.max(key.1);
        Some(message)
    }

    /// Returns the earliest deadline of the held messages.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.held_messages
            .values()
            .map(|(deadline, _)| *deadline)
            .min()
    }
}

impl GroupState {
    /// Whether the group's first held message is ready. Queue entries arrive in group order.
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

/// Returns the group that an entry comes from, and its message ref in that group.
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

    /// Returns the seqs of the ready messages, with a minus sign for the client's own.
    fn drain_ready(groups: &mut GroupSequencer, now: Instant) -> String {
        let next = std::iter::from_fn(|| groups.pop_ready(now, false));
        let seqs = next.map(|message| match message {
            GroupMessage::Entry(entry) => group_ref(&entry)
                .map_or(0, |(_, message_ref)| message_ref.seq)
                .to_string(),
            GroupMessage::Own(own_message) => {
                format!("-{}", own_message.message_ref.unwrap_or_default().seq)
            }
        });
        seqs.collect::<Vec<_>>().join(" ")
    }

    /// A client that does not join any rooms receives direct messages immediately, and the messages
    /// of all groups after a single timeout.
    #[test]
    fn groups_wait_for_join_concurrently() {
        let mut groups = GroupSequencer::default();
        let now = Instant::now();
        for group in ["group.a", "group.b", "group.c"] {
            assert_eq!(groups.push(entry(group, 1), now), None);
            assert_eq!(groups.push(entry(group, 2), now), None);
        }
        assert!(
            groups.push(entry("", 3), now).is_some(),
            "a direct message should not be held"
        );
        assert_eq!(drain_ready(&mut groups, now), "");
        groups.join("group.b", 0);
        assert_eq!(drain_ready(&mut groups, now), "1 2");
        assert_eq!(groups.next_deadline(), Some(now + JOIN_TIMEOUT));
        assert_eq!(drain_ready(&mut groups, now + JOIN_TIMEOUT), "1 2 1 2");
        assert_eq!(groups.room_state("group.a"), Some(RoomState::NotJoined));
        assert_eq!(groups.push(entry("group.a", 3), now), None);
        assert_eq!(drain_ready(&mut groups, now), "3");
    }

    #[test]
    fn new_group_waits_for_a_delayed_autojoin() {
        let mut groups = GroupSequencer::default();
        let now = Instant::now();
        groups.announce("group.a", now);
        groups.push(entry("group.a", 1), now);
        let deadline = now + AUTOJOIN_DELAY + JOIN_TIMEOUT;
        assert_eq!(groups.next_deadline(), Some(deadline));
        assert_eq!(drain_ready(&mut groups, now + JOIN_TIMEOUT), "");
        groups.join("group.a", 1);
        assert_eq!(drain_ready(&mut groups, now + JOIN_TIMEOUT), "1");
    }

    /// All members see a group's messages in the same order, even if the response to a member's own
    /// message arrives before earlier messages from other members, or after later ones.
    #[test]
    fn own_messages_are_ordered_among_others() {
        let mut groups = GroupSequencer::default();
        let now = Instant::now();
        let own_message = |seq| Some(envelope("group.a", seq));
        groups.join("group.a", 4);
        groups.record_send("group.a");
        groups.record_response("group.a", own_message(5), now);
        assert_eq!(drain_ready(&mut groups, now), "-5");
        groups.record_send("group.a");
        groups.record_send("group.a");
        groups.record_response("group.a", own_message(7), now);
        assert_eq!(drain_ready(&mut groups, now), "");
        groups.push(entry("group.a", 6), now);
        groups.push(entry("group.a", 9), now);
        assert_eq!(
            drain_ready(&mut groups, now),
            "",
            "entries should be held while the client's own message, which may precede them, is \
             pending"
        );
        groups.record_response("group.a", own_message(8), now);
        assert_eq!(drain_ready(&mut groups, now), "6 -7 -8 9");
    }

    /// A message that never arrives blocks later messages only briefly.
    #[test]
    fn wait_for_missing_message_times_out() {
        let mut groups = GroupSequencer::default();
        let now = Instant::now();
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
