//! The tombstone of an erased account: a hash of the user id, the numbers that a later account with
//! the same id must not reuse, and what locks its user out.
//!
//! Other users' rows that refer to this user (dedup entries, producers, read marks) hold the same
//! hash and are deleted when they expire. The user id itself remains only in messages and receipts
//! that other users have not fetched yet.

use roost_base::ids::UserRef;
use roost_proto::storage::FormerAccount;

use super::token_revocation;
use crate::rows::{self, View as _};
use crate::shard::engine::context::Context;
use crate::storage::Error;

/// Deletes everything stored under the id of an account or group, whose rows must not be borrowed.
/// Entries and receipts have already been deleted separately, because they are counted and their
/// senders must be notified. `numbers` has those that a successor continues from.
pub(crate) fn erase(
    ctx: &Context<'_>,
    id: UserRef<'_>,
    numbers: FormerAccount,
) -> Result<(), Error> {
    let account = ctx.txn.get_or_default(rows::Settings, id)?;
    let mut revoked_tokens = account.revoked_tokens;
    let mut tombstone = ctx
        .txn
        .modify_or_default(rows::FormerAccount, ctx.user_hash(id))?;
    // A replay may have revoked tokens while the account was being removed.
    if let Some(tokens) = &tombstone.revoked_tokens {
        token_revocation::merge(&mut revoked_tokens, tokens);
    }
    *tombstone = FormerAccount {
        erased_ms: ctx.client_now(),
        revoked_tokens,
        lookup_budget_refilled_ms: account.lookup_budget_refilled_ms,
        ..numbers
    };
    rows::TABLES
        .iter()
        .for_each(|table| table.erase(ctx.txn, id));
    Ok(())
}

/// Returns the numbers that a new account or group starts with, which continue those of an erased
/// one with the same id. Numbers skipped by recoveries are also avoided, because an account lost in
/// a recovery may have used the numbers that follow those in the tombstone.
pub(crate) fn successor(ctx: &Context<'_>, id: UserRef<'_>) -> Result<FormerAccount, Error> {
    let tombstone = ctx
        .txn
        .get_or_default(rows::FormerAccount, ctx.user_hash(id))?;
    let skipped_numbers = ctx.applied.skipped_seq_count;
    Ok(FormerAccount {
        incarnation: tombstone.incarnation.max(skipped_numbers) + 1,
        next_device: tombstone
            .next_device
            .max(ctx.applied.skipped_device_count)
            .max(1),
        // Revisions do not restart at 1, because receipt acks do not include the incarnation.
        next_revision: tombstone.next_revision.max(skipped_numbers).max(1),
        ..tombstone
    })
}

/// Deletes a tombstone, now that its successor's row holds its numbers.
pub(crate) fn clear(ctx: &Context<'_>, id: UserRef<'_>) -> Result<(), Error> {
    ctx.txn
        .modify_or_default(rows::FormerAccount, ctx.user_hash(id))?
        .delete();
    Ok(())
}
