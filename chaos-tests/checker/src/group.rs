//! Checks group delivery: every user who is a member when a message is accepted receives it exactly
//! once, and all members receive messages in the same order.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use prost::Message as _;
use roost_client::wire::v1::{Envelope, Notice, notice};

/// An entry that a member receives at a given seq in the group's log.
#[derive(Clone, Debug, PartialEq)]
enum LogEntry {
    Message {
        from: String,
        id: String,
    },
    /// The guest joined (`true`) or left (`false`).
    GuestMembership(bool),
    /// Any other notice.
    Other,
}

/// A group with permanent members who send messages, and a guest who repeatedly joins and leaves.
#[derive(Clone, Debug)]
pub struct Group {
    /// The group's address.
    pub address: String,
    /// The users who send messages.
    pub writers: Vec<String>,
    /// The user who joins and leaves.
    pub guest: String,
}

/// The entries that one member has received, by group seq.
#[derive(Clone, Debug, Default)]
pub struct Log(BTreeMap<u64, LogEntry>);

impl Group {
    /// Appends an entry from a member's queue to that member's log, if the entry belongs to this
    /// group.
    ///
    /// # Errors
    /// Fails if the entry is a duplicate, is out of order, or is of a kind that groups never
    /// forward.
    pub fn record(&self, log: &mut Log, envelope: Envelope) -> Result<()> {
        if envelope.group != self.address {
            return Ok(());
        }
        let seq = envelope
            .message_ref
            .context("group entry has no message ref")?
            .seq;
        let last = log.0.last_key_value().map_or(0, |(last, _)| *last);
        ensure!(seq > last, "seq {seq} arrived after seq {last}");
        log.0.insert(seq, self.parse_entry(envelope)?);
        Ok(())
    }

    fn parse_entry(&self, envelope: Envelope) -> Result<LogEntry> {
        if !envelope.from.is_empty() {
            let from = envelope.from;
            let id = envelope.id;
            return Ok(LogEntry::Message { from, id });
        }
        let Some(notice::Notice::GroupChanged(change)) = Notice::decode(envelope.body)?.notice
        else {
            bail!("the group forwarded an unexpected kind of notice");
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

    /// Compares the logs of the writers (in the order of `writers`) and the guest, and returns how
    /// many times the guest joined or left. `accepted_ids` maps the seq of each accepted message to
    /// its id. The guest counts as a member between the join and leave notices in the guest's own
    /// log, because the other members are notified of a join later.
    ///
    /// # Errors
    /// Fails if a member misses a message, a non-member receives one, or members disagree on the
    /// order.
    pub fn check(
        &self,
        accepted_ids: &BTreeMap<u64, String>,
        logs: &[Log],
        guest: &Log,
    ) -> Result<usize> {
        // Each writer's log contains everything except that writer's own messages.
        let mut merged_log = BTreeMap::new();
        for (seq, entry) in logs.iter().flat_map(|log| &log.0) {
            let existing = *merged_log.entry(*seq).or_insert(entry);
            ensure!(
                existing == entry,
                "members disagree about seq {seq}: {existing:?} vs. {entry:?}"
            );
        }
        for (seq, id) in accepted_ids {
            let is_delivered = matches!(
                merged_log.get(seq),
                Some(LogEntry::Message { id: entry, .. }) if entry == id
            );
            ensure!(is_delivered, "the message at seq {seq} was lost: {id}");
        }
        let seqs: BTreeSet<u64> = merged_log.keys().chain(guest.0.keys()).copied().collect();
        let mut is_member = false;
        let mut membership_changes = 0;
        for seq in seqs {
            let guest_entry = guest.0.get(&seq);
            if let Some(LogEntry::GuestMembership(joined)) = guest_entry {
                (is_member, membership_changes) = (*joined, membership_changes + 1);
            }
            match merged_log.get(&seq) {
                Some(LogEntry::GuestMembership(joined)) => ensure!(
                    is_member == *joined,
                    "seq {seq}: the guest's log contradicts the notice sent to the other members \
                     (joined: {joined})"
                ),
                Some(LogEntry::Message { from, id }) => {
                    for (log, writer) in logs.iter().zip(&self.writers) {
                        let received = log.0.contains_key(&seq);
                        ensure!(
                            received != (writer == from),
                            "{id} from {from} at seq {seq}: incorrect delivery to {writer} \
                             (received: {received})"
                        );
                    }
                    ensure!(
                        guest_entry.is_some() == is_member,
                        "{id} from {from} at seq {seq}: incorrect delivery to the guest (is a \
                         member: {is_member})"
                    );
                }
                Some(LogEntry::Other) | None => {}
            }
        }
        Ok(membership_changes)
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

    fn membership_notice(seq: u64, added: &[&str], removed: &[&str]) -> Envelope {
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
            group()
                .record(&mut log, envelope)
                .expect("entries should be in order");
        }
        log
    }

    /// Ann sends the messages at seqs 1, 4 and 6. The guest is a member from seq 2 to 5, and the
    /// other members are notified of the join at seq 3.
    fn check_with_guest_messages(guest_seqs: &[u64]) -> Result<usize> {
        let [own_notice, join_notice, leave_notice] = [
            membership_notice(2, &["eve"], &[]),
            membership_notice(3, &["eve"], &[]),
            membership_notice(5, &[], &["eve"]),
        ];
        let sent = BTreeMap::from([1, 4, 6].map(|seq| (seq, format!("m{seq}"))));
        let ann_log = log(vec![join_notice.clone(), leave_notice.clone()]);
        let bob_log = log(vec![
            message_at(1, "ann"),
            join_notice,
            message_at(4, "ann"),
            leave_notice.clone(),
            message_at(6, "ann"),
        ]);
        let mut entries = vec![own_notice, leave_notice];
        entries.extend(guest_seqs.iter().map(|seq| message_at(*seq, "ann")));
        entries.sort_by_key(|entry| entry.message_ref.map(|message_ref| message_ref.seq));
        group().check(&sent, &[ann_log, bob_log], &log(entries))
    }

    #[test]
    fn guest_receives_messages_only_while_member() {
        assert_eq!(check_with_guest_messages(&[4]).ok(), Some(2));
        for wrong_seqs in [&[][..], &[1, 4], &[4, 6]] {
            assert!(
                check_with_guest_messages(wrong_seqs).is_err(),
                "{wrong_seqs:?}"
            );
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
        let result = group().check(&sent, &logs, &Log::default());
        assert!(result.is_err_and(|error| error.to_string().contains("lost")));
    }
}
