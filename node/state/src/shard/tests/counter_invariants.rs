//! Counters stay consistent with the rows under any sequence of commands.

use std::collections::BTreeMap;

use proptest::prelude::*;
use roost_base::ids::{OutboxId, UserHash, UserRef};
use roost_proto::storage::*;
use roost_proto::v1::Contact;

use crate::command_generator;
use crate::shard::accounts::{media, pubsub};
use crate::shard::queue::entries;
use crate::shard::{Machine as _, Txn};
use crate::storage::keys::{self, Key};
use crate::storage::{Batch as WriteBatch, Column, Read as _, Store as _, value};
use crate::testing::shard_fixture::*;

/// Totals that are either computed from the rows or read from the counters.
#[derive(Debug, Default, PartialEq)]
struct Totals {
    accounts: u64,
    /// Entry count and bytes per user.
    queues: BTreeMap<String, (u64, u64)>,
    /// The same for entries that are kept as history.
    histories: BTreeMap<String, (u64, u64)>,
    history_media_bytes: BTreeMap<String, u64>,
    /// Entry count and bytes per user and holder, for entries that count toward a share.
    shares: BTreeMap<(String, UserHash), (u64, u64)>,
    read_marks: BTreeMap<String, u64>,
    blocked: BTreeMap<String, u32>,
    chat_states: BTreeMap<String, u32>,
    contacts: BTreeMap<String, u32>,
    subscription_requests: BTreeMap<String, u32>,
    groups: BTreeMap<String, u32>,
    groups_of_strangers: BTreeMap<String, u32>,
    /// Number of groups that each inviter has added a user to.
    inviters: BTreeMap<(String, UserHash), u64>,
    topics: BTreeMap<String, u32>,
    /// Item count per topic.
    items: BTreeMap<(String, String), u32>,
    published_bytes: BTreeMap<String, u64>,
    media_bytes: BTreeMap<String, u64>,
    outbox: BTreeMap<OutboxId, u64>,
    /// Rows and bytes of copies in all outboxes.
    all_outboxes: (u64, u64),
}

/// Scans all rows. Returns the totals computed from the rows and the totals recorded in the
/// counters.
fn compute_totals(shard: &Shard) -> (Totals, Totals) {
    let mut actual = Totals::default();
    let mut recorded = Totals::default();
    for (key, row) in shard.rows() {
        macro_rules! decode {
            ($type:ty) => {
                value::decode::<$type>("row", &key, row.clone()).unwrap()
            };
        }
        match Key::decode(Column::State, &key).unwrap() {
            Key::AppliedState(_) => {
                let applied = decode!(AppliedState);
                recorded.accounts = applied.accounts;
                recorded.all_outboxes = (applied.outbox_rows, applied.outbox_copy_bytes);
            }
            Key::User(_, user_id) => {
                let user = decode!(User);
                actual.accounts += u64::from(!user.removed && !user.is_group);
                let queue = (user.entries, user.bytes);
                recorded.queues.insert(user_id.to_owned(), queue);
                let history = (user.history_entries, user.history_bytes);
                recorded.histories.insert(user_id.to_owned(), history);
                recorded
                    .read_marks
                    .insert(user_id.to_owned(), user.read_marks);
                recorded
                    .blocked
                    .insert(user_id.to_owned(), user.blocked_count);
            }
            Key::AccountSettings(_, user_id) => {
                let row = decode!(AccountSettings);
                recorded
                    .chat_states
                    .insert(user_id.to_owned(), row.chat_states);
                recorded.contacts.insert(user_id.to_owned(), row.contacts);
                recorded
                    .subscription_requests
                    .insert(user_id.to_owned(), row.subscription_requests);
                recorded
                    .groups
                    .insert(user_id.to_owned(), row.groups + row.app_groups);
                let stranger_groups = row.groups_added_by_strangers;
                recorded
                    .groups_of_strangers
                    .insert(user_id.to_owned(), stranger_groups);
                recorded.topics.insert(user_id.to_owned(), row.topics);
                let bytes = row.published_bytes;
                recorded.published_bytes.insert(user_id.to_owned(), bytes);
                recorded
                    .media_bytes
                    .insert(user_id.to_owned(), row.media_bytes);
                recorded
                    .history_media_bytes
                    .insert(user_id.to_owned(), row.history_media_bytes);
            }
            Key::Entry(_, user_id, seq) => {
                let entry = decode!(Entry);
                let bytes = entries::entry_bytes(entry.envelope.as_ref().unwrap());
                let is_history = seq <= shard.user(user_id.as_str()).history_seq;
                let totals = if is_history {
                    &mut actual.histories
                } else {
                    &mut actual.queues
                };
                let queue = totals.entry(user_id.to_owned()).or_default();
                *queue = (queue.0 + 1, queue.1 + bytes);
                if let Some(holder) = entries::holder(&entry).filter(|_| !is_history) {
                    let share = actual
                        .shares
                        .entry((user_id.to_owned(), holder))
                        .or_default();
                    *share = (share.0 + 1, share.1 + bytes);
                }
            }
            Key::QueueShare(_, user_id, from) => {
                let share = decode!(QueueShare);
                let share = (share.entries, share.bytes);
                recorded.shares.insert((user_id.to_owned(), from), share);
            }
            Key::ReadMark(_, user_id, _) => {
                *actual.read_marks.entry(user_id.to_owned()).or_default() += 1
            }
            Key::Block(_, user_id, _) => {
                *actual.blocked.entry(user_id.to_owned()).or_default() += 1
            }
            Key::ChatState(_, user_id, _) => {
                *actual.chat_states.entry(user_id.to_owned()).or_default() += 1
            }
            Key::Contact(_, user_id, _) => {
                let counts = if decode!(Contact).is_listed {
                    &mut actual.contacts
                } else {
                    &mut actual.subscription_requests
                };
                *counts.entry(user_id.to_owned()).or_default() += 1;
            }
            Key::Membership(_, user_id, _) => {
                let row = decode!(MembershipRow);
                *actual.groups.entry(user_id.to_owned()).or_default() += 1;
                let stranger_groups = actual.groups_of_strangers.entry(user_id.to_owned());
                *stranger_groups.or_default() += u32::from(row.is_inviter_stranger);
                if let Ok(inviter) = <[u8; 16]>::try_from(&row.inviter_hash[..]) {
                    let inviter = (user_id.to_owned(), UserHash(inviter));
                    *actual.inviters.entry(inviter).or_default() += 1;
                }
            }
            Key::InviterShare(_, user_id, inviter) => {
                let share = decode!(Number).number;
                recorded
                    .inviters
                    .insert((user_id.to_owned(), inviter), share);
            }
            Key::Topic(_, user_id, topic) => {
                *actual.topics.entry(user_id.to_owned()).or_default() += 1;
                let items = decode!(TopicRow).items;
                recorded
                    .items
                    .insert((user_id.to_owned(), topic.into()), items);
            }
            Key::Item(_, user_id, topic, id) => {
                let bytes = pubsub::item_bytes(id, &decode!(ItemRow));
                *actual
                    .published_bytes
                    .entry(user_id.to_owned())
                    .or_default() += bytes;
                let topic = (user_id.to_owned(), topic.into());
                *actual.items.entry(topic).or_default() += 1;
            }
            Key::Media(_, user_id, _) => {
                let bytes = media::charged_bytes(&decode!(Media));
                *actual.media_bytes.entry(user_id.to_owned()).or_default() += bytes;
                if decode!(Media).is_history {
                    *actual
                        .history_media_bytes
                        .entry(user_id.to_owned())
                        .or_default() += bytes;
                }
            }
            Key::Outbox(_, destination, _) => *actual.outbox.entry(destination).or_default() += 1,
            Key::OutboxHead(_, destination) => {
                let head = decode!(OutboxHead);
                recorded.outbox.insert(destination, head.rows);
                actual.all_outboxes.0 += head.rows;
                actual.all_outboxes.1 += head.copy_bytes;
            }
            _ => {}
        }
    }
    (actual.without_zeros(), recorded.without_zeros())
}

/// Asserts that the counters of each user, and their sums, match the rows.
pub(super) fn assert_counters_match_rows(shard: &Shard) {
    let (actual, recorded) = compute_totals(shard);
    assert_eq!(actual, recorded);
    let applied = shard.reader().applied().unwrap();
    let queues = actual.queues.values();
    let sums = queues.fold((0, 0), |sum, queue| (sum.0 + queue.0, sum.1 + queue.1));
    assert_eq!(sums, (applied.queued_entries, applied.queued_bytes));
    let history_bytes = actual.histories.values().map(|history| history.1);
    assert_eq!(history_bytes.sum::<u64>(), applied.history_bytes);
}

impl Totals {
    fn without_zeros(mut self) -> Self {
        self.queues.retain(|_, queue| *queue != (0, 0));
        self.histories.retain(|_, history| *history != (0, 0));
        for counts in [
            &mut self.read_marks,
            &mut self.published_bytes,
            &mut self.media_bytes,
            &mut self.history_media_bytes,
        ] {
            counts.retain(|_, count| *count > 0);
        }
        for counts in [
            &mut self.blocked,
            &mut self.chat_states,
            &mut self.contacts,
            &mut self.subscription_requests,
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
    /// Every counter matches the existing rows, and no rows remain for users who do not have an
    /// account.
    #[test]
    fn counters_match_rows_after_random_commands(
        bytes in prop::collection::vec(any::<u8>(), 0..4000),
    ) {
        let shard = Shard::empty();
        let log = command_generator::generate_log(&bytes, 150);
        let mut rest = &log[..];
        while let Some(batch) = command_generator::next_batch(&mut rest, 4) {
            let mut txn = Txn::new(&shard.store, STATE_PREFIX);
            shard.machine.apply(&mut txn, &batch).unwrap();
            shard.store.write(WriteBatch(txn.into_ops())).unwrap();
        }
        assert_counters_match_rows(&shard);
        for user_id in command_generator::USERS {
            if shard.reader().user(UserRef::new(user_id)).unwrap().is_none() {
                let rows = keys::rows_of_user(STATE_PREFIX, UserRef::new(user_id)).into_iter()
                    .map(|range| shard.store.scan(Column::State, range));
                prop_assert_eq!(rows.flatten().count(), 0, "{}", user_id);
            }
        }
    }
}
