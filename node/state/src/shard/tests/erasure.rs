//! An erased account leaves a keyed hash of its user id and nothing else.

use roost_proto::storage::command::Command;
use roost_proto::storage::{FormerAccount, Trim};
use roost_proto::v1::Code;

use crate::storage::keys::Key;
use crate::storage::{Column, value};
use crate::testing::erasure::{ANN, fetch_rest, has_ann, remove_ann};
use crate::testing::harness::*;

/// Goal: after the removal, only messages and receipts that Bob has not fetched name Ann. Method: search all keys and values,
/// before and after Bob fetches them.
#[test]
fn only_what_others_have_not_fetched_names_an_erased_user() {
    let mut shard = Shard::empty();
    remove_ann(&mut shard, &mut |_| ());
    let naming = |shard: &Shard| -> Vec<String> {
        let rows = shard.rows().into_iter();
        let naming = rows.filter(|(key, value)| has_ann(key) || has_ann(value));
        naming
            .map(|(key, _)| Key::decode(Column::State, &key).unwrap().what().to_owned())
            .collect()
    };
    assert_eq!(naming(&shard), ["queue entry", "outbox row"]);
    fetch_rest(&mut shard);
    assert_eq!(naming(&shard), [""; 0]);

    let key = Key::FormerAccount(HOME, shard.machine.secret.user_hash(ANN));
    let former = || value::get::<FormerAccount>(&shard.store, &key).unwrap();
    let left = former().unwrap();
    assert_eq!((left.incarnation, left.next_device), (1, 2));
    assert!(left.next_revision > 1);
}

/// Goal: a removal that takes several steps ends in the same way, and the next account continues from the numbers of the last
/// one. Method: the receipts of many messages have no room in the outbox at first.
#[test]
fn a_long_removal_ends_in_an_erasure() {
    let mut shard = Shard::new();
    fill(&mut shard, 1..=3);
    shard.limits.outbox_rows_max = 0;
    assert_eq!(shard.done(remove_account("bob")), Ok(false));
    assert_eq!(shard.done(add("bob", "phone")), Err(Code::Overloaded));
    let trim = || Command::Trim(Trim { user: "bob".into() });
    assert_eq!(shard.done(trim()), Err(Code::Overloaded));
    shard.limits.outbox_rows_max = 10;
    assert_eq!(shard.done(trim()), Ok(false));
    assert_eq!(shard.read().user("bob").unwrap(), None);
    assert_eq!(shard.read().trims(None, 9).unwrap(), []);
    assert_eq!(shard.done(remove_account("bob")), Ok(false));
    assert_eq!(shard.done(remove_account("carol")), Err(Code::NotFound));

    shard.add("bob", "phone");
    let bob = shard.user("bob");
    assert_eq!((bob.incarnation, bob.devices[0].device), (2, 2));
    let key = Key::FormerAccount(HOME, shard.machine.secret.user_hash("bob"));
    assert_eq!(
        value::get::<FormerAccount>(&shard.store, &key).unwrap(),
        None
    );
}
