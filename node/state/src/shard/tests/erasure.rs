//! After an account is erased, only a keyed hash of its user id remains.

use roost_proto::storage::Trim;
use roost_proto::storage::command::Command;
use roost_proto::v1::Code;

use crate::rows::{self, View as _};

use crate::testing::erasure_fixture::{ANN, contains_ann, fetch_remaining, remove_ann};
use crate::testing::shard_fixture::*;

/// After Ann's account is removed, her id appears only in the messages and receipts that Bob has
/// not fetched yet. The test searches all keys and values before and after Bob fetches them.
#[test]
fn erased_user_appears_only_in_undelivered_items() {
    let mut shard = Shard::empty();
    remove_ann(&mut shard, &mut |_| ());
    let rows_with_ann = |shard: &Shard| -> Vec<String> {
        let rows = shard.rows().into_iter();
        let rows_with_ann = rows.filter(|(key, value)| contains_ann(key) || contains_ann(value));
        rows_with_ann
            .map(|(key, _)| rows::table_of(&key).unwrap().name().to_owned())
            .collect()
    };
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
