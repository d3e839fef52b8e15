//! Commands of every kind leave rows and sums that fit together.

use std::collections::BTreeMap;

use proptest::prelude::*;
use roost_base::types::{ShardId, UserHash};
use roost_proto::storage::*;
use roost_proto::v1::Contact;

use crate::command_generator;
use crate::shard::accounts::{media, pubsub};
use crate::shard::queue::entries;
use crate::shard::{Machine as _, Txn};
use crate::storage::keys::{self, Key};
use crate::storage::{Batch as Writes, Column, Read as _, Store as _, value};
use crate::testing::harness::*;

/// What rows hold, or what is counted about them.
#[derive(Debug, Default, PartialEq)]
struct Sums {
    accounts: u64,
    /// Number and bytes of the entries of each user.
    queues: BTreeMap<String, (u64, u64)>,
    /// The same for the counted entries of each user and holder.
    shares: BTreeMap<(String, UserHash), (u64, u64)>,
    read_marks: BTreeMap<String, u64>,
    blocked: BTreeMap<String, u32>,
    contacts: BTreeMap<String, u32>,
    questions: BTreeMap<String, u32>,
    groups: BTreeMap<String, u32>,
    groups_of_strangers: BTreeMap<String, u32>,
    /// To how many groups each inviter has added a user.
    inviters: BTreeMap<(String, UserHash), u64>,
    topics: BTreeMap<String, u32>,
    /// Items of each topic.
    items: BTreeMap<(String, String), u32>,
    published_bytes: BTreeMap<String, u64>,
    media_bytes: BTreeMap<String, u64>,
    outbox: BTreeMap<ShardId, u64>,
}

/// Reads all rows. Returns what they hold, and what is counted.
fn sums(shard: &Shard) -> (Sums, Sums) {
    let (mut held, mut counted) = (Sums::default(), Sums::default());
    for (key, row) in shard.rows() {
        macro_rules! decode {
            ($type:ty) => {
                value::decode::<$type>("row", &key, row.clone()).unwrap()
            };
        }
        match Key::decode(Column::State, &key).unwrap() {
            Key::Applied(_) => counted.accounts = decode!(Applied).accounts,
            Key::User(_, name) => {
                let user = decode!(User);
                held.accounts += u64::from(!user.removed && !user.is_group);
                let queue = (user.entries, user.bytes);
                counted.queues.insert(name.into(), queue);
                counted.read_marks.insert(name.into(), user.read_marks);
                counted.blocked.insert(name.into(), user.blocked);
            }
            Key::AccountRow(_, name) => {
                let row = decode!(AccountRow);
                counted.contacts.insert(name.into(), row.contacts);
                counted
                    .questions
                    .insert(name.into(), row.subscription_requests);
                counted.groups.insert(name.into(), row.groups);
                let of_strangers = row.groups_of_strangers;
                counted
                    .groups_of_strangers
                    .insert(name.into(), of_strangers);
                counted.topics.insert(name.into(), row.topics);
                let bytes = row.published_bytes;
                counted.published_bytes.insert(name.into(), bytes);
                counted.media_bytes.insert(name.into(), row.media_bytes);
            }
            Key::Entry(_, name, _) => {
                let entry = decode!(Entry);
                let bytes = entries::entry_bytes(entry.envelope.as_ref().unwrap());
                let queue = held.queues.entry(name.into()).or_default();
                *queue = (queue.0 + 1, queue.1 + bytes);
                if let Some(holder) = entries::holder(&entry) {
                    let share = held.shares.entry((name.into(), holder)).or_default();
                    *share = (share.0 + 1, share.1 + bytes);
                }
            }
            Key::QueueShare(_, name, from) => {
                let share = decode!(QueueShare);
                let share = (share.entries, share.bytes);
                counted.shares.insert((name.into(), from), share);
            }
            Key::ReadMark(_, name, _) => *held.read_marks.entry(name.into()).or_default() += 1,
            Key::Block(_, name, _) => *held.blocked.entry(name.into()).or_default() += 1,
            Key::Contact(_, name, _) => {
                let of = if decode!(Contact).is_listed {
                    &mut held.contacts
                } else {
                    &mut held.questions
                };
                *of.entry(name.into()).or_default() += 1;
            }
            Key::Membership(_, name, _) => {
                let row = decode!(MembershipRow);
                *held.groups.entry(name.into()).or_default() += 1;
                let of_strangers = held.groups_of_strangers.entry(name.into());
                *of_strangers.or_default() += u32::from(row.is_by_stranger);
                if let Ok(inviter) = <[u8; 16]>::try_from(&row.by[..]) {
                    let inviter = (name.into(), UserHash(inviter));
                    *held.inviters.entry(inviter).or_default() += 1;
                }
            }
            Key::InviterShare(_, name, inviter) => {
                let share = decode!(Number).number;
                counted.inviters.insert((name.into(), inviter), share);
            }
            Key::Topic(_, name, topic) => {
                *held.topics.entry(name.into()).or_default() += 1;
                let items = decode!(TopicRow).items;
                counted.items.insert((name.into(), topic.into()), items);
            }
            Key::Item(_, name, topic, id) => {
                let bytes = pubsub::size(id, &decode!(ItemRow));
                *held.published_bytes.entry(name.into()).or_default() += bytes;
                let topic = (name.into(), topic.into());
                *held.items.entry(topic).or_default() += 1;
            }
            Key::Media(_, name, _) => {
                let bytes = media::counted(&decode!(Media));
                *held.media_bytes.entry(name.into()).or_default() += bytes;
            }
            Key::Outbox(_, destination, _) => *held.outbox.entry(destination).or_default() += 1,
            Key::OutboxHead(_, destination) => {
                counted.outbox.insert(destination, decode!(OutboxHead).rows);
            }
            _ => {}
        }
    }
    (held.without_zeros(), counted.without_zeros())
}

impl Sums {
    fn without_zeros(mut self) -> Self {
        self.queues.retain(|_, queue| *queue != (0, 0));
        for counts in [
            &mut self.read_marks,
            &mut self.published_bytes,
            &mut self.media_bytes,
        ] {
            counts.retain(|_, count| *count > 0);
        }
        for counts in [
            &mut self.blocked,
            &mut self.contacts,
            &mut self.questions,
            &mut self.groups,
            &mut self.groups_of_strangers,
            &mut self.topics,
        ] {
            counts.retain(|_, count| *count > 0);
        }
        self.items.retain(|_, count| *count > 0);
        self.outbox.retain(|_, count| *count > 0);
        self
    }
}

proptest! {
    /// Goal: each sum is that of the rows which exist, and a user without an account has no rows.
    #[test]
    fn commands_of_every_kind_keep_the_sums(bytes in prop::collection::vec(any::<u8>(), 0..4000)) {
        let shard = Shard::empty();
        let log = command_generator::log(&bytes, 150);
        let mut rest = &log[..];
        while let Some(batch) = command_generator::next_batch(&mut rest, 4) {
            let mut txn = Txn::new(&shard.store, HOME);
            shard.machine.apply(&mut txn, &batch).unwrap();
            shard.store.write(Writes(txn.into_ops())).unwrap();
        }
        let (held, counted) = sums(&shard);
        prop_assert_eq!(held, counted);
        for name in command_generator::USERS {
            if shard.read().user(name).unwrap().is_none() {
                let rows = keys::rows_of_user(HOME, name).map(|range| shard.store.scan(Column::State, range));
                prop_assert_eq!(rows.into_iter().flatten().count(), 0, "{}", name);
            }
        }
    }
}
