//! After an account is erased, only a keyed hash of its user id remains.

use proptest::prelude::*;
use roost_proto::peer::ExportUser;
use roost_proto::storage::change_group::Action;
use roost_proto::storage::command::Command;
use roost_proto::storage::{GroupEdit, SetBlocked, Trim, job};
use roost_proto::v1::Code;

use super::sign_up::{register, request_pin, with_correct_pin};
use crate::rows::{self, View as _};
use crate::shard::accounts::departures::STEP_ROWS_MAX;
use crate::shard::read;

use crate::testing::erasure_fixture::{ANN, contains_ann, fetch_remaining, remove_ann};
use crate::testing::shard_fixture::*;

/// Returns the type of each row that has Ann's id in its key or value.
fn rows_with_ann(shard: &Shard) -> Vec<&'static str> {
    let rows = shard.rows().into_iter();
    rows.filter(|(key, value)| contains_ann(key) || contains_ann(value))
        .map(|(key, _)| rows::table_of(&key).unwrap().name())
        .collect()
}

/// After Ann's account is removed, her id appears only in the messages and receipts that Bob has
/// not fetched yet. The test searches all keys and values before and after Bob fetches them.
#[test]
fn erased_user_appears_only_in_undelivered_items() {
    let mut shard = Shard::empty();
    remove_ann(&mut shard, &mut |_| ());
    assert_eq!(rows_with_ann(&shard), ["Entry row", "Outbox row"]);
    fetch_remaining(&mut shard);
    assert_eq!(rows_with_ann(&shard), [""; 0]);

    let key = shard.machine.secret.user_hash(ANN);
    let load_former_account = || shard.reader().get(rows::FormerAccount, key).unwrap();
    let former_account = load_former_account().unwrap();
    assert_eq!(
        (former_account.incarnation, former_account.next_device),
        (1, 2)
    );
    assert!(former_account.next_revision > 1);
}

/// A removal that takes several steps also ends in erasure, and a recreated account continues the
/// previous account's numbering. A full outbox delays the removal's receipts.
#[test]
fn multi_step_removal_ends_in_erasure() {
    let mut shard = Shard::new();
    fill_queue(&mut shard, 1..=3);
    shard.limits.outbox_rows_max = 0;
    assert_eq!(shard.execute(remove_account("bob")), Ok(false));
    assert_eq!(shard.execute(add("bob", "phone")), Err(Code::Overloaded));
    let trim = || Command::Trim(Trim { user: "bob".into() });
    assert_eq!(shard.execute(trim()), Err(Code::Overloaded));
    shard.limits.outbox_rows_max = 10;
    assert_eq!(shard.execute(trim()), Ok(false));
    assert_eq!(shard.reader().user("bob".into()).unwrap(), None);
    assert_eq!(shard.reader().pending_trims(None, 9).unwrap(), []);
    assert_eq!(shard.execute(remove_account("bob")), Ok(false));
    assert_eq!(shard.execute(remove_account("carol")), Err(Code::NotFound));

    shard.add("bob", "phone");
    let bob = shard.user("bob");
    assert_eq!((bob.incarnation, bob.devices[0].device), (2, 2));
    let key = shard.machine.secret.user_hash("bob");
    assert_eq!(shard.reader().get(rows::FormerAccount, key).unwrap(), None);
}

fn edit_group(by: &str, add: &[&str], remove: &[&str]) -> Command {
    let edit = GroupEdit {
        add: add.iter().map(ToString::to_string).collect(),
        remove: remove.iter().map(ToString::to_string).collect(),
        ..GroupEdit::default()
    };
    in_group(GROUP, by, Action::Edit(edit))
}

proptest! {
    /// Ann's memberships overlap with the responses between the shards, with changes of her account
    /// and with time. Alice then fetches the notices that name Ann.
    #[test]
    fn no_group_keeps_the_id_of_an_erased_account(
        steps in prop::collection::vec(0..13, 0..24),
    ) {
        let mut shard = Shard::new();
        shard.add(ANN, "phone");
        shard.execute(create_group(GROUP, "alice", &[ANN])).unwrap();
        for (number, step) in (0..).zip(steps) {
            match step {
                0..3 => drop(shard.apply_one(edit_group("alice", &[ANN], &[]))),
                3 | 4 => drop(shard.apply_one(edit_group("alice", &[], &[ANN]))),
                5 => drop(shard.apply_one(edit_group(ANN, &[], &[ANN]))),
                6 => drop(shard.apply_one(remove_account(ANN))),
                7 => drop(shard.apply_one(Command::SetBlocked(SetBlocked {
                    user: ANN.into(),
                    by_device: 1,
                    peer: "alice".into(),
                    blocked: true,
                }))),
                // The number has a new owner, or its account is created again.
                8 if request_pin(&mut shard, number, number.into()).is_ok() => {
                    register(&mut shard, with_correct_pin(number, number)).unwrap();
                }
                9 => {
                    shard.drain_outbox();
                    shard.advance_days(20);
                    shard.run_jobs();
                }
                _ => shard.relay_outbox(),
            }
        }
        shard.execute(remove_account(ANN)).unwrap();
        shard.drain_outbox();
        shard.ack("alice", 1, shard.user("alice").queue.last_seq()).unwrap();
        shard.drain_outbox();
        // A PIN that waits to be sent names its number.
        let jobs = shard.all(rows::Job).into_iter();
        let pins = jobs.filter(|(_, it)| matches!(it.job, Some(job::Job::SendPin(_))));
        prop_assert_eq!(rows_with_ann(&shard), vec!["Job row"; pins.count()]);
    }
}

#[test]
fn erasure_reaches_more_departures_than_fit_in_one_step() {
    let mut shard = Shard::new();
    shard.add(ANN, "phone");
    shard.execute(create_group(GROUP, "alice", &[])).unwrap();
    let leave = |shard: &mut Shard, group: &str| {
        let edit = GroupEdit {
            add: vec![ANN.into()],
            ..GroupEdit::default()
        };
        let removal = GroupEdit {
            remove: vec![ANN.into()],
            ..GroupEdit::default()
        };
        for edit in [edit, removal] {
            shard
                .execute(in_group(group, "alice", Action::Edit(edit)))
                .unwrap();
            shard.drain_outbox();
        }
        shard
            .ack("alice", 1, shard.user("alice").queue.last_seq())
            .unwrap();
        shard.now_ms += 1;
    };
    (0..STEP_ROWS_MAX).for_each(|_| leave(&mut shard, GROUP));
    // Only the second step reaches this group.
    shard
        .execute(create_group("group.last", "alice", &[]))
        .unwrap();
    leave(&mut shard, "group.last");
    shard.execute(remove_account(ANN)).unwrap();
    assert_eq!(shard.all(rows::Departure).len(), 1);
    shard
        .execute(Command::Trim(Trim { user: ANN.into() }))
        .unwrap();
    shard.drain_outbox();
    assert_eq!(rows_with_ann(&shard), [""; 0]);
}

#[test]
fn export_lists_only_the_recent_departures_of_the_current_owner() {
    let mut shard = Shard::new();
    shard.add(ANN, "phone");
    shard.execute(create_group(GROUP, "alice", &[])).unwrap();
    let exported = |shard: &Shard| {
        let request = ExportUser {
            user: ANN.into(),
            ..ExportUser::default()
        };
        let rows = read::export(&shard.reader(), &request).unwrap().rows;
        rows.iter()
            .filter(|it| it.kind == "former_membership")
            .count()
    };
    for (days, expected) in [(1, 1), (40, 2), (40, 2)] {
        shard.advance_days(days);
        shard.execute(edit_group("alice", &[ANN], &[])).unwrap();
        shard.execute(edit_group(ANN, &[], &[ANN])).unwrap();
        shard.drain_outbox();
        assert_eq!(exported(&shard), expected);
    }
    // A device that was recently added keeps the account from counting as abandoned.
    shard.add(ANN, "tablet");
    request_pin(&mut shard, 1, 1).unwrap();
    register(&mut shard, with_correct_pin(1, 1)).unwrap();
    assert_eq!((exported(&shard), shard.all(rows::Departure).len()), (0, 2));
}
