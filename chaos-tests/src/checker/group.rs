//! What the members of a group have heard, compared with what they must hear: who is a member when a message is accepted gets it
//! once, and all get the messages in the same order.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use prost::Message as _;
use roost_client::wire::v1::{Envelope, Notice, notice};

/// What a member hears at one place of the group.
#[derive(Clone, Debug, PartialEq)]
enum Heard {
    Message {
        from: String,
        id: String,
    },
    /// The guest is a member from here on, or no longer.
    Change(bool),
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
pub struct Log(BTreeMap<u64, Heard>);

impl Group {
    /// Adds an entry of a member's queue to his log, if it belongs to this group.
    ///
    /// # Errors
    /// When the entry comes twice or out of order, or is not what a group passes on.
    pub fn note(&self, log: &mut Log, envelope: Envelope) -> Result<()> {
        if envelope.group != self.address {
            return Ok(());
        }
        let place = envelope.message_ref.context("no place in the group")?.seq;
        let last = log.0.last_key_value().map_or(0, |(last, _)| *last);
        ensure!(place > last, "place {place} came after {last}");
        log.0.insert(place, self.heard(envelope)?);
        Ok(())
    }

    fn heard(&self, envelope: Envelope) -> Result<Heard> {
        if !envelope.from.is_empty() {
            let (from, id) = (envelope.from, envelope.id);
            return Ok(Heard::Message { from, id });
        }
        let Some(notice::Notice::GroupChanged(change)) = Notice::decode(envelope.body)?.notice
        else {
            bail!("a group passes on a notice of something else");
        };
        let has = |users: &[String]| users.contains(&self.guest);
        Ok(match (has(&change.added), has(&change.removed)) {
            (true, _) => Heard::Change(true),
            (_, true) => Heard::Change(false),
            _ => Heard::Other,
        })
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
        for (place, heard) in logs.iter().flat_map(|log| &log.0) {
            let known = *all.entry(*place).or_insert(heard);
            ensure!(known == heard, "place {place} is {known:?} and {heard:?}");
        }
        for (place, id) in sent {
            let is_heard =
                matches!(all.get(place), Some(Heard::Message { id: heard, .. }) if heard == id);
            ensure!(is_heard, "the message at place {place} is lost: {id}");
        }
        let places: BTreeSet<u64> = all.keys().chain(guest.0.keys()).copied().collect();
        let (mut is_member, mut changes) = (false, 0);
        for place in places {
            let guests = guest.0.get(&place);
            if let Some(Heard::Change(now)) = guests {
                (is_member, changes) = (*now, changes + 1);
            }
            match all.get(&place) {
                Some(Heard::Change(now)) => ensure!(
                    is_member == *now,
                    "place {place}: the others hear that the guest is a member: {now}, and it is otherwise"
                ),
                Some(Heard::Message { from, id }) => {
                    for (log, writer) in logs.iter().zip(&self.writers) {
                        let has_it = log.0.contains_key(&place);
                        ensure!(
                            has_it != (writer == from),
                            "{id} of {from} at place {place}: {writer} has it: {has_it}"
                        );
                    }
                    ensure!(
                        guests.is_some() == is_member,
                        "{id} of {from} at place {place}: the guest is a member: {is_member}, and it came otherwise"
                    );
                }
                Some(Heard::Other) | None => {}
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

    fn at(seq: u64, from: &str) -> Envelope {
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
            ..at(seq, "")
        }
    }

    fn log(entries: Vec<Envelope>) -> Log {
        let mut log = Log::default();
        for envelope in entries {
            group().note(&mut log, envelope).expect("in order");
        }
        log
    }

    /// Ann writes 1, 4 and 6. The guest is a member from 2 to 5, and the others hear at 3 that it has joined.
    fn heard(guests: &[u64]) -> Result<usize> {
        let [own, came, left] = [
            change(2, &["eve"], &[]),
            change(3, &["eve"], &[]),
            change(5, &[], &["eve"]),
        ];
        let sent = BTreeMap::from([1, 4, 6].map(|seq| (seq, format!("m{seq}"))));
        let anns = log(vec![came.clone(), left.clone()]);
        let bobs = log(vec![
            at(1, "ann"),
            came,
            at(4, "ann"),
            left.clone(),
            at(6, "ann"),
        ]);
        let mut entries = vec![own, left];
        entries.extend(guests.iter().map(|seq| at(*seq, "ann")));
        entries.sort_by_key(|entry| entry.message_ref.map(|place| place.seq));
        group().check(&sent, &[anns, bobs], &log(entries))
    }

    #[test]
    fn the_guest_hears_what_comes_while_he_is_a_member() {
        assert_eq!(heard(&[4]).ok(), Some(2));
        for wrong in [&[][..], &[1, 4], &[4, 6]] {
            assert!(heard(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_repeated_message_is_an_error() {
        let mut log = log(vec![at(1, "ann")]);
        assert!(group().note(&mut log, at(1, "ann")).is_err());
    }

    #[test]
    fn a_message_that_nobody_heard_is_lost() {
        let sent = BTreeMap::from([(1, "m1".to_owned())]);
        let logs = [Log::default(), Log::default()];
        let checked = group().check(&sent, &logs, &Log::default());
        assert!(checked.is_err_and(|error| error.to_string().contains("lost")));
    }
}
