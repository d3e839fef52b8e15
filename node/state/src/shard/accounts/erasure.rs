//! What remains of an account after its erasure: a hash of the user id, with the numbers that a later account of the same
//! id must not use again.
//!
//! Rows of other users that remember this user (ids, chains, read marks) hold the same hash, and disappear when their time
//! is over. The user's name is left only in what other users have not fetched yet: messages and receipts.

use roost_proto::storage::{AccountRow, FormerAccount, User};

use crate::shard::engine::apply_context::Step;
use crate::storage::Error;
use crate::storage::keys::{self, Key};

/// Deletes everything that is stored under the user's id. Entries and receipts are gone already, because they are counted
/// and their senders must be told.
pub(crate) fn erase(step: &mut Step<'_, '_>, name: &str, user: &User) -> Result<(), Error> {
    let home = step.home();
    let account: Option<AccountRow> = step.txn.row(&Key::AccountRow(home, name))?;
    step.txn.delete_hot::<User>(&Key::User(home, name));
    // Ranges, because the store removes the bytes of deleted ranges from its files within a stated time.
    for range in keys::rows_of_user(home, name) {
        step.txn.delete_range(range);
    }
    let former = FormerAccount {
        incarnation: user.incarnation,
        next_device: user.next_device,
        next_revision: user.next_revision,
        lookups_full_ms: account.map_or(0, |account| account.lookups_full_ms),
    };
    let key = Key::FormerAccount(home, step.hash(name));
    step.txn.put_row(&key, &former);
    Ok(())
}

/// Whether there was an account of this user id, and no account was created since.
pub(crate) fn was_erased(step: &Step<'_, '_>, name: &str) -> Result<bool, Error> {
    Ok(former(step, name)?.is_some())
}

/// The row of a new account, which continues from an erased one. Call [`undo`] when the row is stored. An account that a recovery
/// has lost may have had the numbers after those.
pub(crate) fn new_user(step: &Step<'_, '_>, name: &str) -> Result<User, Error> {
    let before = former(step, name)?.unwrap_or_default();
    let first = step.sums.skipped_numbers;
    Ok(User {
        incarnation: before.incarnation.max(first) + 1,
        next_device: before.next_device.max(step.sums.skipped_devices).max(1),
        next_seq: 1,
        // Revisions do not start at 1 again, because an acknowledgement of receipts names no incarnation.
        next_revision: before.next_revision.max(first).max(1),
        ..User::default()
    })
}

/// Deletes what remained of the account before, because the new account's row holds its numbers.
pub(crate) fn undo(step: &mut Step<'_, '_>, name: &str, user: &User) -> Result<(), Error> {
    if user.incarnation == 1 {
        return Ok(());
    }
    let lookups_full_ms = former(step, name)?.map_or(0, |former| former.lookups_full_ms);
    if lookups_full_ms > step.now() {
        let key = Key::AccountRow(step.home(), name);
        let account = AccountRow {
            lookups_full_ms,
            ..step.txn.row(&key)?.unwrap_or_default()
        };
        step.txn.put_row(&key, &account);
    }
    let key = Key::FormerAccount(step.home(), step.hash(name));
    step.txn.delete_row(&key);
    Ok(())
}

fn former(step: &Step<'_, '_>, name: &str) -> Result<Option<FormerAccount>, Error> {
    step.txn
        .row(&Key::FormerAccount(step.home(), step.hash(name)))
}
