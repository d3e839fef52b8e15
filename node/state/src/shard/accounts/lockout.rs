//! Suspension, which belongs to the user id rather than the account. It can begin and end while the
//! id has only a tombstone, and the next account inherits it, so no erasure evades it.

use roost_base::ids::{ShardId, UserHash, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{ReplayLockout, Suspend, WithdrawMessages};
use roost_proto::v1::Code;

use super::token_revocation;
use crate::rows::{self, View as _};
use crate::shard::engine::context::Context;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::storage::Error;

/// Suspends a user or lifts the suspension. Messages to a suspended account are still accepted.
pub(crate) fn suspend(ctx: &mut Context<'_>, suspend: &Suspend) -> Handled {
    let user_id = UserRef::new(&suspend.user);
    if let Some(mut user) = ctx.user(user_id)? {
        user.suspended = suspend.suspended;
        for device in user.devices.iter().filter(|_| suspend.suspended) {
            ctx.close_sessions(user_id, device.device, Code::Suspended);
        }
        return Ok(done());
    }
    let tombstone = (ctx.txn).modify(rows::FormerAccount, ctx.user_hash(user_id))?;
    let Some(mut tombstone) = tombstone.filter(|_| !user_id.is_group()) else {
        return reject(Code::NotFound, "no such account");
    };
    tombstone.suspended = suspend.suspended;
    Ok(done())
}

/// Rejects the login of a suspended user, whose row must not be borrowed.
pub(crate) fn check_suspension(ctx: &Context<'_>, user_id: UserRef<'_>) -> Handled<()> {
    match is_suspended(ctx, user_id)? {
        true => reject(Code::Suspended, "the account is suspended"),
        false => Ok(()),
    }
}

/// Tells every shard to withdraw a user's undelivered messages. Only a moderator can cause these
/// rows, so the outbox limit does not apply.
pub(crate) fn withdraw_messages(ctx: &mut Context<'_>, withdraw: &WithdrawMessages) -> Handled {
    let user_id = UserRef::new(&withdraw.user);
    if !is_suspended(ctx, user_id)? {
        return reject(Code::Invalid, "the user is not suspended");
    }
    let sender = Content::WithdrawnSender(ctx.user_hash(user_id).0.to_vec().into());
    for shard in (0..ctx.shards()).map(ShardId) {
        outbox::enqueue_item(ctx, shard, outbox::item("", sender.clone()))?;
    }
    Ok(done())
}

/// Reapplies a suspension or a revocation of tokens after a restore, even if the backup does not
/// have the account.
pub(crate) fn replay(ctx: &mut Context<'_>, replay: &ReplayLockout) -> Handled {
    let Ok(user_hash) = replay.user_hash[..].try_into() else {
        return reject(Code::Invalid, "invalid user hash");
    };
    let user_id = UserRef::new(&replay.user);
    let apply = |suspended: &mut bool, revoked_tokens: &mut _| {
        *suspended = replay.suspended.unwrap_or(*suspended);
        if let Some(tokens) = &replay.tokens {
            token_revocation::merge(revoked_tokens, tokens);
        }
    };
    if ctx.owns(user_id)
        && let Some(mut user) = ctx.user(user_id)?
    {
        apply(
            &mut user.suspended,
            &mut ctx.settings(user_id)?.revoked_tokens,
        );
    } else {
        let mut row = (ctx.txn).modify_or_default(rows::FormerAccount, UserHash(user_hash))?;
        let tombstone = &mut *row;
        apply(&mut tombstone.suspended, &mut tombstone.revoked_tokens);
    }
    Ok(done())
}

fn is_suspended(ctx: &Context<'_>, user_id: UserRef<'_>) -> Result<bool, Error> {
    if let Some(user) = ctx.user(user_id)? {
        return Ok(user.suspended);
    }
    let tombstone = (ctx.txn).get_or_default(rows::FormerAccount, ctx.user_hash(user_id))?;
    Ok(tombstone.suspended)
}
