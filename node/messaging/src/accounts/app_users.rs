//! Login of app users, with tokens signed by the app's backend.

use std::time::Duration;

use roost_base::app_id_mapping;
use roost_base::auth::jwt::Claims;
use roost_base::auth::{DeviceKey, jwt};
use roost_base::ids::{UserId, validate_device_name};
use roost_client::sanitize_display_name;
use roost_cluster::router::client_errors;
use roost_proto::accounts::{TokenLoginRequest, TokenLoginResponse};
use roost_proto::storage::{AddAppUser, TokenDevice, command};
use roost_proto::v1::{Code, Error};
use roost_state::shard::{TOKEN_LIFE_MAX_MS, check_expiry};

use super::contacts::NAME_BYTES_MAX;
use super::keys::validate_record;
use super::{Accounts, Identity, invalid};
use crate::limiter::Caller;

/// Maximum age of the cached JWKS. A key that the app has revoked is still accepted for up to this
/// long.
const KEYS_AGE_MAX: Duration = Duration::from_secs(60);

/// Clock skew tolerance. A token is accepted this long before it becomes valid, because the
/// backend's clock may be ahead.
const CLOCK_LEEWAY_MS: u64 = 60 * 1000;

impl Accounts {
    /// Adds a device for the token's subject, and creates the account on first login.
    ///
    /// # Errors
    /// `SIGN_UP_DISABLED` if `app.jwks` is not set; `UNAUTHENTICATED` if the token is expired, not
    /// issued for this app, or unsigned; `FORBIDDEN` if the token was already used to add another
    /// device; `ALREADY_EXISTS` if the device name is taken; `INVALID`, `SUSPENDED`,
    /// `TOO_MANY_REQUESTS`, `UNAVAILABLE`.
    pub async fn token_login(
        &self,
        request: TokenLoginRequest,
    ) -> Result<TokenLoginResponse, Error> {
        validate_device_name(&request.device_name).map_err(invalid)?;
        let key = DeviceKey::parse(&request.key).map_err(invalid)?;
        let claims = self.verify_token(&request.token).await?;
        let expires_ms = login_deadline(&claims, (self.router.context.wall_clock)())?;
        let user = app_id_mapping::user(&claims.subject).map_err(invalid)?;
        let command = command::Command::AddAppUser(AddAppUser {
            user: user.to_string(),
            name: sanitize_name(&claims.name),
            removes_avatar: false,
            device: Some(TokenDevice {
                name: request.device_name,
                key_hash: key.hash().as_bytes().to_vec().into(),
                token_hash: claims.hash.as_bytes().to_vec().into(),
                record: validate_record(request.record)?,
                expires_ms,
                issued_ms: claims
                    .issued_ms
                    .unwrap_or(expires_ms.saturating_sub(TOKEN_LIFE_MAX_MS)),
            }),
        });
        let outcome = self
            .propose_add_device(Caller::User(user.clone()), &user, command)
            .await?;
        Ok(TokenLoginResponse {
            user: user.to_string(),
            device: outcome.device,
            incarnation: outcome.incarnation,
            is_encrypted: outcome.is_encrypted,
        })
    }

    /// Returns an identity without a device, for when the cluster itself acts on behalf of a user.
    pub(super) fn deviceless_identity(&self, user: UserId) -> Identity {
        Identity {
            shard: self.router.shard_of(&user),
            user,
            device: 0,
            has_password: false,
        }
    }

    async fn verify_token(&self, token: &str) -> Result<Claims, Error> {
        let app = &self.router.context.config.app;
        if app.jwks.is_empty() {
            let reason =
                "token login is disabled on this server; an administrator must set app.jwks";
            return Err(client_errors::permanent(Code::SignUpDisabled, reason));
        }
        let validate = async |age_max| {
            let key_set = self.app_keys.get(age_max).await;
            let claims = key_set.keys.validate(token, &app.audience, &app.issuer);
            (claims, key_set.has_failed)
        };
        let result = match validate(KEYS_AGE_MAX).await {
            // The app may have rotated its keys.
            (Err(jwt::Error::Signature), _) => validate(Duration::ZERO).await,
            result => result,
        };
        match result {
            (Err(jwt::Error::Signature), true) => {
                let reason = "this node failed to load the app's signing keys; see the server log";
                Err(client_errors::retryable(Code::Unavailable, reason, 0))
            }
            (claims, _) => claims.map_err(|error| unauthenticated(&error.to_string())),
        }
    }
}

/// Returns the deadline until which a token may be used to add a device: at most 10 minutes after
/// it was issued. The shard checks the deadline again against its own clock, and keeps a record of
/// the token until then.
fn login_deadline(claims: &Claims, now_ms: u64) -> Result<u64, Error> {
    let issued_ms = claims.issued_ms;
    if claims.not_before_ms.max(issued_ms.unwrap_or(0)) > now_ms + CLOCK_LEEWAY_MS {
        return Err(unauthenticated("the token is not valid yet"));
    }
    let fresh_until_ms = issued_ms.map_or(u64::MAX, |ms| ms + TOKEN_LIFE_MAX_MS);
    if fresh_until_ms <= now_ms && now_ms < claims.expires_ms {
        let reason = "the token was issued more than 10 minutes ago; refresh it";
        return Err(unauthenticated(reason));
    }
    let deadline_ms = claims.expires_ms.min(fresh_until_ms);
    check_expiry(deadline_ms, now_ms)?;
    Ok(deadline_ms)
}

/// Converts a name supplied by the app into a valid profile name. An overlong name is truncated
/// instead of rejected, so that the user can still log in.
pub(super) fn sanitize_name(name: &str) -> String {
    let mut name = sanitize_display_name(name).replace(char::is_control, " ");
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
    name
}

fn unauthenticated(reason: &str) -> Error {
    client_errors::permanent(Code::Unauthenticated, reason)
}

#[cfg(test)]
mod tests {
    use roost_base::auth::Hash;

    use super::*;

    #[test]
    fn token_allows_login_for_at_most_ten_minutes() {
        let is_valid = |issued: Option<u64>, not_before: u64, expires: u64| {
            let claims = Claims {
                subject: "42".to_owned(),
                name: String::new(),
                issued_ms: issued.map(|seconds| seconds * 1000),
                not_before_ms: not_before * 1000,
                expires_ms: expires * 1000,
                hash: Hash::of(b""),
            };
            login_deadline(&claims, 10_000 * 1000).is_ok()
        };
        assert!(is_valid(Some(9_500), 9_500, 10_100));
        assert!(
            is_valid(Some(10_030), 10_030, 10_630),
            "a token should be accepted if the issuer's clock is slightly ahead"
        );
        assert!(
            !is_valid(Some(9_400), 0, 10_000),
            "an expired token should be rejected"
        );
        assert!(
            !is_valid(Some(7_000), 0, 10_100),
            "a long-lived token issued long ago should be rejected"
        );
        assert!(
            is_valid(Some(9_401), 0, 99_000),
            "a long-lived token issued recently should be accepted"
        );
        assert!(!is_valid(Some(9_400), 0, 99_000));
        assert!(
            !is_valid(Some(10_100), 0, 99_000),
            "a token issued in the future should be rejected"
        );
        assert!(!is_valid(None, 0, 11_000));
        assert!(!is_valid(None, 10_100, 10_200));
    }
}
