//! Accounts of an app's own users, and the devices that the app's tokens add.
//!
//! A node has already verified the token's signature. The shard checks that the token is still
//! valid, and records it as used for as long as it could remain valid. A token therefore adds only
//! one device, no matter how many nodes it is presented to.

use std::ops::ControlFlow;

use roost_base::ids::{APP_USER_PREFIX, UserRef};
use roost_proto::accounts::Profile;
use roost_proto::storage::{AddAppUser, AddDevice, Outcome, TokenDevice, UsedToken, User, outcome};
use roost_proto::v1::{Code, Error as Rejection};

use super::{devices, lifecycle, settings, token_revocation};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::{done, rejected, rejected_with, rejection, retry_later};
use crate::storage::Error;
use crate::storage::keys::Key;

/// Maximum age of an app token, or its maximum remaining lifetime if it does not have an `iat`
/// claim. Logins beyond this limit fail with `UNAUTHENTICATED`.
pub const TOKEN_LIFE_MAX_MS: u64 = 10 * 60 * 1000;

/// Tolerated clock skew of the app's backend.
const BACKEND_CLOCK_SKEW_MS: u64 = 60 * 1000;

/// Maximum number of tokens that one user can log in with during a token lifetime. Further logins
/// fail with `TOO_MANY_REQUESTS`.
const USED_TOKENS_MAX: usize = 32;

/// Creates the account if needed, adds the device if one is given, and changes the profile.
pub(crate) fn add(ctx: &mut ApplyContext<'_, '_>, add: &AddAppUser) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&add.user);
    if !add.user.starts_with(APP_USER_PREFIX) {
        return Ok(rejected(Code::Invalid, "not an app user"));
    }
    if add.removes_avatar && add.name.is_empty() && ctx.account(user_id)?.is_none() {
        return Ok(rejected(Code::NotFound, "no such account"));
    }
    let user = match lifecycle::get_or_create(ctx, user_id)? {
        ControlFlow::Continue(user) => user,
        ControlFlow::Break(rejection) => return Ok(rejection),
    };
    let outcome = match &add.device {
        Some(device) => match log_in(ctx, user_id, user, device)? {
            ControlFlow::Continue(added_outcome) => added_outcome,
            ControlFlow::Break(early_outcome) => return Ok(early_outcome),
        },
        None => devices::store(ctx, user_id, user).map(|()| done())?,
    };
    if !add.name.is_empty() || add.removes_avatar {
        let key = Key::Profile(ctx.prefix(), user_id);
        let mut profile: Profile = ctx.txn.row(&key)?.unwrap_or_default();
        if !add.name.is_empty() {
            profile.name.clone_from(&add.name);
        }
        if add.removes_avatar {
            (profile.avatar, profile.avatar_type) = Default::default();
        }
        ctx.txn.put_row(&key, &profile);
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

/// Adds the token's device. Breaks with the outcome to return if the login does not change
/// anything.
fn log_in(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: User,
    token_device: &TokenDevice,
) -> Result<ControlFlow<Outcome, Outcome>, Error> {
    if user.suspended {
        return Ok(ControlFlow::Break(rejected(
            Code::Suspended,
            "the account is suspended",
        )));
    }
    if let Err(rejection) = check_expiry(token_device.expires_ms, ctx.client_now()) {
        return Ok(ControlFlow::Break(rejected_with(rejection)));
    }
    if token_revocation::is_revoked(ctx, user_id, token_device)? {
        let reason = "the user was signed out or erased; log in with a new token that has `iat`";
        return Ok(ControlFlow::Break(rejected(Code::Unauthenticated, reason)));
    }
    let now_ms = ctx.now();
    let mut used_tokens = settings::load(ctx, user_id)?.used_tokens;
    used_tokens.retain(|item| {
        now_ms.saturating_sub(item.used_ms) <= TOKEN_LIFE_MAX_MS + BACKEND_CLOCK_SKEW_MS
    });
    let existing_outcome = user
        .devices
        .iter()
        .find(|item| item.key_hash == token_device.key_hash);
    let existing_outcome = existing_outcome.map(|device| devices::device_outcome(&user, device));
    if let Some(used_token) = used_tokens
        .iter()
        .find(|item| item.token_hash == token_device.token_hash)
    {
        let reason = "the token was already used for another device; each login needs a new token";
        let duplicate = existing_outcome.filter(|_| used_token.key_hash == token_device.key_hash);
        return Ok(ControlFlow::Break(
            duplicate.unwrap_or_else(|| rejected(Code::Forbidden, reason)),
        ));
    }
    if used_tokens.len() >= USED_TOKENS_MAX {
        let reason = "too many recent logins for this user";
        return Ok(ControlFlow::Break(rejected_with(retry_later(
            Code::TooManyRequests,
            reason,
        ))));
    }
    let add = AddDevice {
        user: user_id.to_owned(),
        name: token_device.name.clone(),
        key_hash: token_device.key_hash.clone(),
        ..AddDevice::default()
    };
    let outcome =
        existing_outcome.map_or_else(|| devices::add_to_account(ctx, user, &add, true), Ok)?;
    if let Some(outcome::Outcome::Rejected(_)) = outcome.outcome {
        return Ok(ControlFlow::Break(outcome));
    }
    used_tokens.push(UsedToken {
        token_hash: token_device.token_hash.clone(),
        key_hash: add.key_hash,
        used_ms: now_ms,
    });
    let mut row = settings::load(ctx, user_id)?;
    row.used_tokens = used_tokens;
    settings::put(ctx, user_id, &row);
    Ok(ControlFlow::Continue(outcome))
}
