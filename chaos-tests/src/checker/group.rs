//! What the members of a group have heard, compared with what they must hear: who is a member when a message is accepted gets it
//! once, and all get the messages in the same order.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use prost::Message as _;
use roost_client::wire::v1::{Envelope, Notice, notice};

/// What a member hears at one place of the group.
#[derive(Clone, Debug, PartialEq)]
enum LogEntry {
    Message {
        from: String,
        id: String,
    },
    /// The guest is a member from here on, or no longer.
    GuestMembership(bool),
    /// Another notice.
    Other,
}

/// A group whose writers are always members, and a guest who comes and goes.
#[derive(Clone, Debug)]
pub struct Group {
    /// The group's address.
    pub address: String,
    /// The users who write.
    pub writers: Vec<String>,
    /// The user who comes and goes.
    pub guest: String,
}

/// What one member has heard, by the places in the group.
#[derive(Clone, Debug, Default)]
pub struct Log(BTreeMap<u64, LogEntry>);

impl Group {
    /// Adds an entry of a member's queue to his log, if it belongs to this group.
    ///
    /// # Errors
    /// When the entry comes twice or out of order, or is not what a group passes on.
    pub fn record(&self, log: &mut Log, envelope: Envelope) -> Result<()> {
        if envelope.group != self.address {
            return Ok(());
        }
        let seq = envelope.message_ref.context("no place in the group")?.seq;
        let last = log.0.last_key_value().map_or(0, |(last, _)| *last);
        ensure!(seq > last, "place {seq} came after {last}");
        log.0.insert(seq, self.parse_entry(envelope)?);
        Ok(())
    }

    fn parse_entry(&self, envelope: Envelope) -> Result<LogEntry> {
        if !envelope.from.is_empty() {
            let (from, id) = (envelope.from, envelope.id);
            return Ok(LogEntry::Message { from, id });
        }
        let Some(notice::Notice::GroupChanged(change)) = Notice::decode(envelope.body)?.notice
        else {
            bail!("a group passes on a notice of something else");
        };
        let contains_guest = |users: &[String]| users.contains(&self.guest);
        Ok(
            match (
                contains_guest(&change.added),
                contains_guest(&change.removed),
            ) {
                (true, _) => LogEntry::GuestMembership(true),
                (_, true) => LogEntry::GuestMembership(false),
                _ => LogEntry::Other,
            },
        )
    }

    /// Compares the logs of the writers, in their order, and of the guest. `sent` has the ids of all accepted messages by their
    /// places. The guest is a member between its own notices; the others hear later that it has joined. Returns how often the guest came
    /// or went.
    ///
    /// # Errors
    /// When a member lacks a message, has one without being a member, or has another order than the others.
    pub fn check(&self, sent: &BTreeMap<u64, String>, logs: &[Log], guest: &Log) -> Result<usize> {
        // Each log lacks only the messages of its owner.
        let mut all = BTreeMap::new();
        for (seq, entry) in logs.iter().flat_map(|log| &log.0) {
            let existing = *all.entry(*seq).or_insert(entry);
            ensure!(
                existing == entry,
                "place {seq} is {existing:?} and {entry:?}"
            );
        }
        for (seq, id) in sent {
            let is_delivered =
                matches!(all.get(seq), Some(LogEntry::Message { id: entry, .. }) if entry == id);
            ensure!(is_delivered, "the message at place {seq} is lost: {id}");
        }
        let seqs: BTreeSet<u64> = all.keys().chain(guest.0.keys()).copied().collect();
        let (mut is_member, mut changes) = (false, 0);
        for seq in seqs {
            let guest_entry = guest.0.get(&seq);
            if let Some(LogEntry::GuestMembership(joined)) = guest_entry {
                (is_member, changes) = (*joined, changes + 1);
            }
            match all.get(&seq) {
                Some(LogEntry::GuestMembership(joined)) => ensure!(
                    is_member == *joined,
                    "place {seq}: the others hear that the guest is a member: {joined}, and it is otherwise"
                ),
                Some(LogEntry::Message { from, id }) => {
                    for (log, writer) in logs.iter().zip(&self.writers) {
                        let received = log.0.contains_key(&seq);
                        ensure!(
                            received != (writer == from),
                            "{id} of {from} at place {seq}: {writer} has it: {received}"
                        );
                    }
                    ensure!(
                        guest_entry.is_some() == is_member,
                        "{id} of {from} at place {seq}: the guest is a member: {is_member}, and it came otherwise"
                    );
                }
                Some(LogEntry::Other) | None => {}
            }
        }
        Ok(changes)
    }
}

#[cfg(test)]
mod tests {
    use roost_client::wire::v1::{Cursor, GroupNotice};

    use super::*;

    fn group() -> Group {
        Group {
            address: "group.1".to_owned(),
            writers: vec!["ann".to_owned(), "bob".to_owned()],
            guest: "eve".to_owned(),
        }
    }

    fn message_at(seq: u64, from: &str) -> Envelope {
        Envelope {
            id: format!("m{seq}"),
            from: from.to_owned(),
            group: "group.1".to_owned(),
            message_ref: Some(Cursor {
                incarnation: 1,
                seq,
            }),
            ..Envelope::default()
        }
    }

    fn change(seq: u64, added: &[&str], removed: &[&str]) -> Envelope {
        let users = |users: &[&str]| users.iter().map(|user| (*user).to_owned()).collect();
        let notice = Notice {
            notice: Some(notice::Notice::GroupChanged(GroupNotice {
                added: users(added),
                removed: users(removed),
                ..GroupNotice::default()
            })),
        };
        Envelope {
            body: notice.encode_to_vec().into(),
            ..message_at(seq, "")
        }
    }

    fn log(entries: Vec<Envelope>) -> Log {
        let mut log = Log::default();
        for envelope in entries {
            group().record(&mut log, envelope).expect("in order");
        }
        log
    }

    /// Ann writes 1, 4 and 6. The guest is a member from 2 to 5, and the others hear at 3 that it has joined.
    fn check_with_guest_messages(guest_seqs: &[u64]) -> Result<usize> {
        let [own_notice, joined, left] = [
            change(2, &["eve"], &[]),
            change(3, &["eve"], &[]),
            change(5, &[], &["eve"]),
        ];
        let sent = BTreeMap::from([1, 4, 6].map(|seq| (seq, format!("m{seq}"))));
        let ann_log = log(vec![joined.clone(), left.clone()]);
        let bob_log = log(vec![
            message_at(1, "ann"),
            joined,
            message_at(4, "ann"),
            left.clone(),
            message_at(6, "ann"),
        ]);
        let mut entries = vec![own_notice, left];
        entries.extend(guest_seqs.iter().map(|seq| message_at(*seq, "ann")));
        entries.sort_by_key(|entry| entry.message_ref.map(|message_ref| message_ref.seq));
        group().check(&sent, &[ann_log, bob_log], &log(entries))
    }

    #[test]
    fn guest_receives_messages_only_while_member() {
        assert_eq!(check_with_guest_messages(&[4]).ok(), Some(2));
        for wrong in [&[][..], &[1, 4], &[4, 6]] {
            assert!(check_with_guest_messages(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn duplicate_message_is_error() {
        let mut log = log(vec![message_at(1, "ann")]);
        assert!(group().record(&mut log, message_at(1, "ann")).is_err());
    }

    #[test]
    fn message_received_by_no_member_is_lost() {
        let sent = BTreeMap::from([(1, "m1".to_owned())]);
        let logs = [Log::default(), Log::default()];
        let checked = group().check(&sent, &logs, &Log::default());
        assert!(checked.is_err_and(|error| error.to_string().contains("lost")));
    }
}
