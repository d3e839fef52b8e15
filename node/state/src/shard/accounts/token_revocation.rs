//! Revocation of app tokens. After a sign-out of all devices or an erasure, an open page must not
//! be able to log in again with a token that it still has.
//!
//! That covers every token that was issued earlier. Because the backend's clock may be ahead, it
//! also covers every token that has been used, whatever its `iat`.

use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::{
    AccountSettings, FormerAccount, Outcome, RevokeTokens, RevokedTokens, TokenDevice,
};
use roost_proto::v1::Code;

use super::{erasure_tombstone, settings};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::{done, rejected};
use crate::storage::Error;
use crate::storage::keys::Key;

/// Maximum number of revoked tokens that are remembered by their hash: twice as many as a user can
/// log in with during a token's lifetime.
const HASHES_MAX: usize = 64;

/// Revokes the tokens that exist now. The caller stores `account`.
pub(crate) fn revoke_all(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    account: &mut AccountSettings,
) {
    if !user_id.is_app_user() {
        return;
    }
    let used_tokens = account.used_tokens.iter();
    let tokens = RevokedTokens {
        issued_before_ms: ctx.client_now(),
        hashes: used_tokens.map(|it| hash(ctx, &it.token_hash)).collect(),
    };
    merge(&mut account.revoked_tokens, &tokens);
}

/// Revokes the tokens that exist now for an account that is erased or being erased, which they
/// could create again. Rejects the command if there has never been such an account.
pub(crate) fn revoke_after_erasure(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<Outcome, Error> {
    let mut account = settings::load(ctx, user_id)?;
    if ctx.txn.user(user_id)?.is_some_and(|user| user.removed) {
        revoke_all(ctx, user_id, &mut account);
        settings::put(ctx, user_id, &account);
        return Ok(done());
    }
    let Some(mut tombstone) = erasure_tombstone::load_tombstone(ctx, user_id)? else {
        return Ok(rejected(Code::NotFound, "no such account"));
    };
    account.revoked_tokens = tombstone.revoked_tokens;
    revoke_all(ctx, user_id, &mut account);
    tombstone.revoked_tokens = account.revoked_tokens;
    let key = Key::FormerAccount(ctx.prefix(), ctx.user_hash(user_id));
    ctx.txn.put_row(&key, &tombstone);
    Ok(done())
}

/// Whether a token is revoked. Times are compared in seconds, the resolution of `iat`.
pub(crate) fn is_revoked(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    token: &TokenDevice,
) -> Result<bool, Error> {
    let revoked = match erasure_tombstone::load_tombstone(ctx, user_id)? {
        Some(tombstone) => tombstone.revoked_tokens,
        None => settings::load(ctx, user_id)?.revoked_tokens,
    };
    Ok(revoked.is_some_and(|revoked| {
        token.issued_ms / 1000 < revoked.issued_before_ms / 1000
            || revoked.hashes.contains(&hash(ctx, &token.token_hash))
    }))
}

/// Reapplies a revocation after a restore, even if the backup does not have the account.
pub(crate) fn replay(
    ctx: &mut ApplyContext<'_, '_>,
    command: &RevokeTokens,
) -> Result<Outcome, Error> {
    let (Ok(user_hash), Some(tokens)) = (command.user_hash[..].try_into(), &command.tokens) else {
        return Ok(rejected(Code::Invalid, "invalid token revocation"));
    };
    let user_id = UserRef::new(&command.user);
    if user_id.is_app_user() && ctx.owns(user_id) && ctx.txn.user(user_id)?.is_some() {
        let mut account = settings::load(ctx, user_id)?;
        merge(&mut account.revoked_tokens, tokens);
        settings::put(ctx, user_id, &account);
    } else {
        let key = Key::FormerAccount(ctx.prefix(), UserHash(user_hash));
        let mut tombstone: FormerAccount = ctx.txn.row(&key)?.unwrap_or_default();
        merge(&mut tombstone.revoked_tokens, tokens);
        ctx.txn.put_row(&key, &tombstone);
    }
    Ok(done())
}

/// Adds `new` to the revoked tokens.
pub(crate) fn merge(revoked: &mut Option<RevokedTokens>, new: &RevokedTokens) {
    let revoked = revoked.get_or_insert_default();
    revoked.issued_before_ms = revoked.issued_before_ms.max(new.issued_before_ms);
    revoked.hashes.retain(|hash| !new.hashes.contains(hash));
    revoked.hashes.extend(&new.hashes);
    let excess = revoked.hashes.len().saturating_sub(HASHES_MAX);
    revoked.hashes.drain(..excess);
}

/// The hash is keyed, because it outlives the account, and a token's claims may be guessable.
fn hash(ctx: &ApplyContext<'_, '_>, token_hash: &[u8]) -> u64 {
    ctx.secret.hash_u64("revoked token", &[token_hash])
}
