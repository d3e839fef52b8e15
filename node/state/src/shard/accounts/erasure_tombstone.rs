//! The tombstone of an erased account: a hash of the user id, and the numbers that a later account
//! with the same id must not reuse.
//!
//! Other users' rows that refer to this user (dedup entries, producers, read marks) hold the same
//! hash and are deleted when they expire. The user id itself remains only in messages and receipts
//! that other users have not fetched yet.

use roost_base::ids::UserRef;
use roost_proto::storage::{AccountSettings, FormerAccount, User};

use super::{settings, token_revocation};
use crate::shard::engine::apply_context::ApplyContext;
use crate::storage::Error;
use crate::storage::keys::{self, Key};

/// Deletes everything stored under the user's id. Entries and receipts have already been deleted
/// separately, because they are counted and their senders must be notified.
pub(crate) fn erase(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &User,
) -> Result<(), Error> {
    let prefix = ctx.prefix();
    let mut account = settings::load(ctx, user_id)?;
    // A replay may have revoked tokens while the account was being removed.
    if let Some(tokens) = load_tombstone(ctx, user_id)?.and_then(|it| it.revoked_tokens) {
        token_revocation::merge(&mut account.revoked_tokens, &tokens);
    }
    ctx.txn.delete_hot::<User>(&Key::User(prefix, user_id));
    // Use range deletes, because the store purges deleted ranges from its files within a guaranteed
    // deadline.
    for range in keys::rows_of_user(prefix, user_id) {
        ctx.txn.delete_range(range);
    }
    let tombstone = FormerAccount {
        incarnation: user.incarnation,
        erased_ms: ctx.client_now(),
        next_device: user.next_device,
        next_revision: user.next_revision,
        revoked_tokens: account.revoked_tokens,
        lookup_budget_refilled_ms: account.lookup_budget_refilled_ms,
    };
    let key = Key::FormerAccount(prefix, ctx.user_hash(user_id));
    ctx.txn.put_row(&key, &tombstone);
    Ok(())
}

/// Whether an account with this user id was erased and has not been recreated.
pub(crate) fn was_erased(ctx: &ApplyContext<'_, '_>, user_id: UserRef<'_>) -> Result<bool, Error> {
    Ok(load_tombstone(ctx, user_id)?.is_some())
}

/// Returns the row for a new account, continuing the numbering of any erased account with the same
/// id. Call [`clear_tombstone`] when storing the row. Numbers skipped by recoveries are also
/// avoided, because an account lost in a recovery may have used the numbers that follow those in
/// the tombstone.
pub(crate) fn new_user(ctx: &ApplyContext<'_, '_>, user_id: UserRef<'_>) -> Result<User, Error> {
    let tombstone = load_tombstone(ctx, user_id)?.unwrap_or_default();
    let skipped_numbers = ctx.applied.skipped_seq_count;
    Ok(User {
        incarnation: tombstone.incarnation.max(skipped_numbers) + 1,
        next_device: tombstone
            .next_device
            .max(ctx.applied.skipped_device_count)
            .max(1),
        next_seq: 1,
        owner_since_ms: tombstone.erased_ms,
        // Revisions do not restart at 1, because receipt acks do not include the incarnation.
        next_revision: tombstone.next_revision.max(skipped_numbers).max(1),
        ..User::default()
    })
}

/// Deletes the previous account's tombstone, now that the new account's row holds its numbers.
pub(crate) fn clear_tombstone(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &User,
) -> Result<(), Error> {
    // A replayed revocation leaves a tombstone even for an app user who had no account.
    if user.incarnation == 1 && !user_id.is_app_user() {
        return Ok(());
    }
    if let Some(tombstone) = load_tombstone(ctx, user_id)? {
        let key = Key::AccountSettings(ctx.prefix(), user_id);
        let account = AccountSettings {
            lookup_budget_refilled_ms: tombstone.lookup_budget_refilled_ms,
            revoked_tokens: tombstone.revoked_tokens,
            predecessor_erased_ms: tombstone.erased_ms,
            ..ctx.txn.row(&key)?.unwrap_or_default()
        };
        ctx.txn.put_row(&key, &account);
    }
    let key = Key::FormerAccount(ctx.prefix(), ctx.user_hash(user_id));
    ctx.txn.delete_row(&key);
    Ok(())
}

pub(crate) fn load_tombstone(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<Option<FormerAccount>, Error> {
    ctx.txn
        .row(&Key::FormerAccount(ctx.prefix(), ctx.user_hash(user_id)))
}
