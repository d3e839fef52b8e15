//! Revocation of app tokens. After a sign-out of all devices or an erasure, an open page must not
//! be able to log in again with a token that it still has.
//!
//! That covers every token that was issued earlier. Because the backend's clock may be ahead, it
//! also covers every token that has been used, whatever its `iat`.

use roost_base::ids::UserRef;
use roost_proto::storage::{AccountSettings, RevokedTokens, TokenDevice};
use roost_proto::v1::Code;

use crate::rows::{self, View as _};
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::storage::Error;

/// Maximum number of revoked tokens that are remembered by their hash: twice as many as a user can
/// log in with during a token's lifetime.
const HASHES_MAX: usize = 64;

/// Revokes the tokens that exist now.
pub(crate) fn revoke_all(ctx: &Context<'_>, user_id: UserRef<'_>, account: &mut AccountSettings) {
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
pub(crate) fn revoke_after_erasure(ctx: &Context<'_>, user_id: UserRef<'_>) -> Handled {
    if ctx.user(user_id)?.is_some() {
        revoke_all(ctx, user_id, &mut *ctx.settings(user_id)?);
        return Ok(done());
    }
    let Some(mut tombstone) = ctx
        .txn
        .modify(rows::FormerAccount, ctx.user_hash(user_id))?
    else {
        return reject(Code::NotFound, "no such account");
    };
    if user_id.is_app_user() {
        let tokens = RevokedTokens {
            issued_before_ms: ctx.client_now(),
            hashes: Vec::new(),
        };
        merge(&mut tombstone.revoked_tokens, &tokens);
    }
    Ok(done())
}

/// Whether a token is revoked. Times are compared in seconds, the resolution of `iat`.
pub(crate) fn is_revoked(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    token: &TokenDevice,
) -> Result<bool, Error> {
    let revoked = match ctx.txn.get(rows::FormerAccount, ctx.user_hash(user_id))? {
        Some(tombstone) => tombstone.revoked_tokens,
        None => {
            ctx.txn
                .get_or_default(rows::Settings, user_id)?
                .revoked_tokens
        }
    };
    Ok(revoked.is_some_and(|revoked| {
        token.issued_ms / 1000 < revoked.issued_before_ms / 1000
            || revoked.hashes.contains(&hash(ctx, &token.token_hash))
    }))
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
fn hash(ctx: &Context<'_>, token_hash: &[u8]) -> u64 {
    ctx.secret.hash_u64("revoked token", &[token_hash])
}
