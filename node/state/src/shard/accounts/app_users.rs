//! Accounts of an app's own users, and the devices that the app's tokens add.
//!
//! A node has already verified the token's signature. The shard checks that the token is still
//! valid, and records it as used for as long as it could remain valid. A token therefore adds only
//! one device, no matter how many nodes it is presented to.

use roost_base::ids::UserRef;
use roost_proto::accounts::Avatar;
use roost_proto::storage::{AddAppUser, AddDevice, Outcome, TokenDevice, UsedToken};
use roost_proto::v1::{Code, Error as Rejection};

use super::{devices, lifecycle, lockout, profiles, token_revocation};
use crate::rows;
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, done, reject, rejection, retry_later};
use crate::shard::engine::results::Update;

/// Maximum age of an app token, or its maximum remaining lifetime if it does not have an `iat`
/// claim. Logins beyond this limit fail with `UNAUTHENTICATED`.
pub const TOKEN_LIFE_MAX_MS: u64 = 10 * 60 * 1000;

/// Tolerated clock skew of the app's backend.
const BACKEND_CLOCK_SKEW_MS: u64 = 60 * 1000;

/// Maximum number of tokens that one user can log in with during a token lifetime. Further logins
/// fail with `TOO_MANY_REQUESTS`.
const USED_TOKENS_MAX: usize = 32;

/// Creates the account if needed, adds the device if one is given, and changes the profile.
pub(crate) fn add(ctx: &mut Context<'_>, add: &AddAppUser) -> Handled {
    let user_id = UserRef::new(&add.user);
    if !user_id.is_app_user() {
        return reject(Code::Invalid, "not an app user");
    }
    if add.removes_avatar && add.name.is_empty() && ctx.account(user_id)?.is_none() {
        return reject(Code::NotFound, "no such account");
    }
    let outcome = match &add.device {
        Some(device) => match log_in(ctx, user_id, device)? {
            (outcome, Update::Applied) => outcome,
            (outcome, Update::Skipped) => return Ok(outcome),
        },
        None => lifecycle::find_or_create(ctx, user_id).map(|_| done())?,
    };
    let mut profile = ctx.txn.modify_or_default(rows::Profile, user_id)?;
    if !add.name.is_empty() {
        profile.name.clone_from(&add.name);
    }
    if add.removes_avatar {
        profiles::set_avatar(&mut profile, Avatar::default());
    }
    Ok(outcome)
}

/// Validates a token's expiry time. Both times are in milliseconds since the Unix epoch.
///
/// # Errors
/// `UNAUTHENTICATED` if the token has expired or its lifetime is too long.
pub fn check_expiry(expires_ms: u64, now_ms: u64) -> Result<(), Rejection> {
    let reason = match expires_ms.saturating_sub(now_ms) {
        0 => "the token has expired",
        remaining_ms if remaining_ms <= TOKEN_LIFE_MAX_MS + BACKEND_CLOCK_SKEW_MS => return Ok(()),
        _ => "a token valid for more than 10 minutes requires the `iat` claim",
    };
    Err(rejection(Code::Unauthenticated, reason))
}

/// Adds the token's device. Returns `Skipped` with the outcome of a retry.
fn log_in(
    ctx: &mut Context<'_>,
    user_id: UserRef<'_>,
    token: &TokenDevice,
) -> Handled<(Outcome, Update)> {
    lockout::check_suspension(ctx, user_id)?;
    check_expiry(token.expires_ms, ctx.client_now())?;
    if token_revocation::is_revoked(ctx, user_id, token)? {
        let reason = "the user was signed out or erased; log in with a new token that has `iat`";
        return reject(Code::Unauthenticated, reason);
    }
    // The remaining checks cannot fail for a new account.
    let mut user = lifecycle::find_or_create(ctx, user_id)?;
    let mut used_tokens = ctx.settings(user_id)?.used_tokens.clone();
    used_tokens.retain(|it| {
        ctx.now().saturating_sub(it.used_ms) <= TOKEN_LIFE_MAX_MS + BACKEND_CLOCK_SKEW_MS
    });
    let existing = user.devices.iter().find(|it| it.key_hash == token.key_hash);
    let existing = existing.map(|device| devices::device_outcome(&user, device));
    if let Some(used) = used_tokens
        .iter()
        .find(|it| it.token_hash == token.token_hash)
    {
        let reason = "the token was already used for another device; each login needs a new token";
        return match existing.filter(|_| used.key_hash == token.key_hash) {
            Some(outcome) => Ok((outcome, Update::Skipped)),
            None => reject(Code::Forbidden, reason),
        };
    }
    if used_tokens.len() >= USED_TOKENS_MAX {
        let reason = "too many recent logins for this user";
        return Err(retry_later(Code::TooManyRequests, reason).into());
    }
    let add = AddDevice {
        user: user_id.to_owned(),
        name: token.name.clone(),
        key_hash: token.key_hash.clone(),
        record: token.record.clone(),
        ..AddDevice::default()
    };
    let outcome =
        existing.map_or_else(|| devices::add_to_account(ctx, &mut user, &add, true), Ok)?;
    used_tokens.push(UsedToken {
        token_hash: token.token_hash.clone(),
        key_hash: add.key_hash,
        used_ms: ctx.now(),
    });
    ctx.settings(user_id)?.used_tokens = used_tokens;
    Ok((outcome, Update::Applied))
}
