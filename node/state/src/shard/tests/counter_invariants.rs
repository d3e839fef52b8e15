//! Counters stay consistent with the rows under any sequence of commands.

use std::collections::BTreeMap;
use std::fmt::Debug;

use proptest::prelude::*;
use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::*;
use roost_proto::v1::Code;

use crate::command_generator;
use crate::rows::{self, View as _};
use crate::shard::accounts::pubsub;
use crate::shard::delivery::media;
use crate::shard::engine::outbox::entry_bytes;
use crate::shard::queue::{entries, receipt_inbox};
use crate::shard::{Machine as _, Txn};
use crate::storage::{Batch as WriteBatch, Store as _};
use crate::testing::shard_fixture::*;

/// Nonzero totals, by their name and by what they are kept for.
#[derive(Debug, Default, PartialEq)]
struct Totals(BTreeMap<(&'static str, String), u64>);

impl Totals {
    fn add(&mut self, name: &'static str, of: impl Debug, amount: impl Into<u64>) {
        let amount = amount.into();
        if amount > 0 {
            *self.0.entry((name, format!("{of:?}"))).or_default() += amount;
        }
    }

    fn count(&mut self, name: &'static str, of: impl Debug) {
        self.add(name, of, true);
    }
}

/// Asserts that the counters of each user, and their sums, match the rows.
pub(super) fn assert_counters_match_rows(shard: &Shard) {
    let mut actual = Totals::default();
    count_messages(shard, &mut actual);
    count_account_rows(shard, &mut actual);
    assert_eq!(actual, recorded_totals(shard));
}

fn recorded_totals(shard: &Shard) -> Totals {
    let mut totals = Totals::default();
    let applied = shard.reader().applied().unwrap();
    totals.add("accounts", (), applied.accounts);
    totals.add("entries", (), applied.queued_entries);
    totals.add("bytes", (), applied.queued_bytes);
    totals.add("history bytes", (), applied.history_bytes);
    totals.add("receipt bytes", (), applied.receipt_bytes);
    totals.add("outbox rows", (), applied.outbox_rows);
    totals.add("copy bytes", (), applied.outbox_copy_bytes);
    for (id, user) in shard.all(rows::User) {
        totals.add("entries", &id, user.queue.entries);
        totals.add("bytes", &id, user.queue.bytes);
        totals.add("withheld", &id, user.queue.withheld);
        totals.add("history entries", &id, user.history.entries);
        totals.add("history bytes", &id, user.history.bytes);
        totals.add("receipt bytes", &id, user.receipts.bytes);
        totals.add("read marks", &id, user.read_marks);
        totals.add("blocked", &id, user.blocked_count);
    }
    for (id, row) in shard.all(rows::Settings) {
        totals.add("chat states", &id, row.chat_states);
        totals.add("contacts", &id, row.contacts);
        totals.add("subscription requests", &id, row.subscription_requests);
        totals.add("groups", &id, row.groups + row.app_groups);
        totals.add("groups of strangers", &id, row.groups_added_by_strangers);
        totals.add("topics", &id, row.topics);
        totals.add("published bytes", &id, row.published_bytes);
        totals.add("media bytes", &id, row.media_bytes);
        totals.add("history media bytes", &id, row.history_media_bytes);
    }
    for (key, share) in shard.all(rows::QueueShare) {
        totals.add("share entries", &key, share.entries);
        totals.add("share bytes", &key, share.bytes);
    }
    for (key, share) in shard.all(rows::InviterShare) {
        totals.add("groups of inviter", key, share.number);
    }
    for (key, topic) in shard.all(rows::Topic) {
        totals.add("items", key, topic.items);
    }
    for (destination, head) in shard.all(rows::OutboxHead) {
        totals.add("outbox rows", destination, head.rows);
    }
    assert!(
        shard
            .all(rows::QueueShare)
            .iter()
            .all(|it| it.1.entries > 0)
    );
    assert!(
        shard
            .all(rows::InviterShare)
            .iter()
            .all(|it| it.1.number > 0)
    );
    totals
}

fn count_messages(shard: &Shard, totals: &mut Totals) {
    for ((id, seq), entry) in shard.all(rows::Entry) {
        let bytes = entry_bytes(entry.envelope.as_ref().unwrap());
        if seq <= shard.user(&id).history.seq {
            totals.count("history entries", &id);
            totals.add("history bytes", &id, bytes);
            totals.add("history bytes", (), bytes);
            continue;
        }
        totals.count("entries", &id);
        totals.count("entries", ());
        totals.add("bytes", &id, bytes);
        totals.add("bytes", (), bytes);
        if let Some(holder) = entries::holder(&entry) {
            totals.count("share entries", (&id, holder));
            totals.add("share bytes", (&id, holder), bytes);
        }
    }
    for ((id, ..), _) in shard.all(rows::Withheld) {
        let user = shard.user(&id);
        assert!(
            user.removed || user.cleanup.expiry_due_ms > 0,
            "it would never expire"
        );
        totals.count("withheld", id);
    }
    for ((id, _), row) in shard.all(rows::Receipt) {
        let bytes = receipt_inbox::receipt_bytes(&row.receipt.unwrap());
        totals.add("receipt bytes", id, bytes);
        totals.add("receipt bytes", (), bytes);
    }
    for ((id, _), _) in shard.all(rows::ReadMark) {
        totals.count("read marks", id);
    }
    for ((destination, _), _) in shard.all(rows::Outbox) {
        totals.count("outbox rows", destination);
        totals.count("outbox rows", ());
    }
    for (_, head) in shard.all(rows::OutboxHead) {
        totals.add("copy bytes", (), head.copy_bytes);
    }
}

fn count_account_rows(shard: &Shard, totals: &mut Totals) {
    for (_, user) in shard.all(rows::User) {
        totals.add("accounts", (), !user.removed);
    }
    for ((id, _), ()) in shard.all(rows::Block) {
        totals.count("blocked", id);
    }
    for ((id, _), _) in shard.all(rows::ChatState) {
        totals.count("chat states", id);
    }
    for ((id, _), contact) in shard.all(rows::Contact) {
        totals.add("contacts", &id, contact.is_listed);
        totals.add("subscription requests", &id, !contact.is_listed);
    }
    for ((id, _), row) in shard.all(rows::Membership) {
        totals.count("groups", &id);
        totals.add("groups of strangers", &id, row.is_inviter_stranger);
        if let Ok(inviter) = row.inviter_hash[..].try_into() {
            totals.count("groups of inviter", (id, UserHash(inviter)));
        }
    }
    for ((id, _), _) in shard.all(rows::Topic) {
        totals.count("topics", id);
    }
    for ((id, topic, item), row) in shard.all(rows::Item) {
        totals.add("published bytes", &id, pubsub::item_bytes(&item, &row));
        totals.count("items", (id, topic));
    }
    for ((id, _), row) in shard.all(rows::Media) {
        totals.add("media bytes", &id, media::charged_bytes(&row));
        if row.is_history {
            totals.add("history media bytes", &id, media::charged_bytes(&row));
        }
    }
}

fn apply(shard: &Shard, batch: &Batch) -> Vec<Outcome> {
    let mut txn = Txn::new(&shard.store, STATE_PREFIX);
    let outcomes = shard.machine.apply(&mut txn, batch).unwrap().outcomes;
    shard.store.write(WriteBatch(txn.into_ops())).unwrap();
    outcomes
}

proptest! {
    /// Every counter matches the existing rows, and no rows remain for users who do not have an
    /// account.
    #[test]
    fn counters_match_rows_after_random_commands(
        bytes in prop::collection::vec(any::<u8>(), 0..4000),
    ) {
        let mut shard = Shard::empty();
        let log = command_generator::generate_log(&bytes, 150);
        let mut rest = &log[..];
        while let Some(batch) = command_generator::next_batch(&mut rest, 4) {
            apply(&shard, &batch);
        }
        assert_counters_match_rows(&shard);
        // A recovery must keep the invariants of any state.
        shard.renumber();
        let reader = shard.reader();
        for user_id in command_generator::USERS.map(UserRef::new) {
            let is_group = reader.get(rows::Group, user_id).unwrap().is_some();
            if !is_group && reader.user(user_id).unwrap().is_none() {
                let ranges = rows::TABLES.iter().filter_map(|it| it.rows_of(STATE_PREFIX, user_id));
                let rows = ranges.flat_map(|range| reader.scan_raw(range));
                prop_assert_eq!(rows.count(), 0, "{:?}", user_id);
            }
        }
    }

    /// A command that is rejected as a whole has the same effect as an empty batch.
    #[test]
    fn rejected_commands_change_nothing(bytes in prop::collection::vec(any::<u8>(), 0..4000)) {
        let shard = Shard::empty();
        let log = command_generator::generate_log(&bytes, 150);
        let mut rest = &log[..];
        while let Some(batch) = command_generator::next_batch(&mut rest, 1) {
            apply(&shard, &Batch { commands: Vec::new(), ..batch.clone() });
            let before = shard.rows();
            let batch = Batch { cleanup: None, clock_step_ms: 0, ..batch };
            let outcome = apply(&shard, &batch).pop().and_then(|it| it.outcome);
            if let Some(outcome::Outcome::Rejected(error)) = outcome
                && !is_exception(&batch.commands[0], error.code())
            {
                let after = shard.rows();
                let added = after.iter().filter(|it| !before.contains(it));
                let changed = added.chain(before.iter().filter(|it| !after.contains(it)));
                let changed: Vec<_> =
                    changed.map(|(key, _)| rows::table_of(key).unwrap().name()).collect();
                prop_assert!(changed.is_empty(), "{changed:?}: {error:?} for {:?}", batch.commands);
            }
        }
    }
}

/// Whether a rejection is meant to change the state. A wrong PIN or lock code counts as an attempt,
/// a registration waits for the removal of an abandoned account that it has started, and a forced
/// lookup is charged beyond the budget.
fn is_exception(command: &Command, code: Code) -> bool {
    match (&command.command, code) {
        (_, Code::Locked) => true,
        (Some(command::Command::Register(_)), Code::WrongPin | Code::Overloaded) => true,
        (Some(command::Command::ChargeLookups(it)), Code::TooManyRequests) => it.force,
        _ => false,
    }
}
