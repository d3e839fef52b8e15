//! What remains of an account after its erasure: a hash of the user id, with the numbers that a later account of the same
//! id must not use again.
//!
//! Rows of other users that remember this user (ids, chains, read marks) hold the same hash, and disappear when their time
//! is over. The user's name is left only in what other users have not fetched yet: messages and receipts.

use roost_proto::storage::{AccountRow, FormerAccount, User};

use crate::shard::engine::apply_context::ApplyContext;
use crate::storage::Error;
use crate::storage::keys::{self, Key};

/// Deletes everything that is stored under the user's id. Entries and receipts are gone already, because they are counted
/// and their senders must be told.
pub(crate) fn erase(ctx: &mut ApplyContext<'_, '_>, name: &str, user: &User) -> Result<(), Error> {
    let home = ctx.home();
    let account: Option<AccountRow> = ctx.txn.row(&Key::AccountRow(home, name))?;
    ctx.txn.delete_hot::<User>(&Key::User(home, name));
    // Ranges, because the store removes the bytes of deleted ranges from its files within a stated time.
    for range in keys::rows_of_user(home, name) {
        ctx.txn.delete_range(range);
    }
    let tombstone = FormerAccount {
        incarnation: user.incarnation,
        next_device: user.next_device,
        next_revision: user.next_revision,
        lookups_full_ms: account.map_or(0, |account| account.lookups_full_ms),
    };
    let key = Key::FormerAccount(home, ctx.user_hash(name));
    ctx.txn.put_row(&key, &tombstone);
    Ok(())
}

/// Whether there was an account of this user id, and no account was created since.
pub(crate) fn was_erased(ctx: &ApplyContext<'_, '_>, name: &str) -> Result<bool, Error> {
    Ok(load_tombstone(ctx, name)?.is_some())
}

/// The row of a new account, which continues from an erased one. Call [`undo`] when the row is stored. An account that a recovery
/// has lost may have had the numbers after those.
pub(crate) fn new_user(ctx: &ApplyContext<'_, '_>, name: &str) -> Result<User, Error> {
    let tombstone = load_tombstone(ctx, name)?.unwrap_or_default();
    let first = ctx.applied.skipped_numbers;
    Ok(User {
        incarnation: tombstone.incarnation.max(first) + 1,
        next_device: tombstone
            .next_device
            .max(ctx.applied.skipped_devices)
            .max(1),
        next_seq: 1,
        // Revisions do not start at 1 again, because an acknowledgement of receipts names no incarnation.
        next_revision: tombstone.next_revision.max(first).max(1),
        ..User::default()
    })
}

/// Deletes what remained of the account before, because the new account's row holds its numbers.
pub(crate) fn clear_tombstone(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    user: &User,
) -> Result<(), Error> {
    if user.incarnation == 1 {
        return Ok(());
    }
    let lookups_full_ms =
        load_tombstone(ctx, name)?.map_or(0, |tombstone| tombstone.lookups_full_ms);
    if lookups_full_ms > ctx.now() {
        let key = Key::AccountRow(ctx.home(), name);
        let account = AccountRow {
            lookups_full_ms,
            ..ctx.txn.row(&key)?.unwrap_or_default()
        };
        ctx.txn.put_row(&key, &account);
    }
    let key = Key::FormerAccount(ctx.home(), ctx.user_hash(name));
    ctx.txn.delete_row(&key);
    Ok(())
}

fn load_tombstone(ctx: &ApplyContext<'_, '_>, name: &str) -> Result<Option<FormerAccount>, Error> {
    ctx.txn
        .row(&Key::FormerAccount(ctx.home(), ctx.user_hash(name)))
}
