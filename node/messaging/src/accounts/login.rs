//! Protocol-independent login: verifies a credential and returns an identity.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use roost_base::admission_policy::Budget;
use roost_base::auth::SECRET_BYTES;
use roost_base::ids::{ShardId, UserId};
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_proto::peer::{Authenticate, AuthenticateResponse, shard_request, shard_response};
use roost_proto::storage::Device;
use roost_proto::v1::{Code, Error};

use super::{Accounts, invalid, unexpected_response};
use crate::limiter::{Caller, ClientNetwork};

/// The credential with which a client authenticates as a device.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    /// The user id, not yet validated.
    pub user: String,
    /// The device number, or 0 to look up the device by its key.
    pub device: u32,
    /// The device's key.
    pub key: Bytes,
}

/// An authenticated device.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The user.
    pub user: UserId,
    /// The device number.
    pub device: u32,
    /// The user's shard.
    pub shard: ShardId,
    /// Whether the device logs in with a password. Such a device cannot manage the account.
    pub has_password: bool,
}

impl Identity {
    /// Returns the caller whose rate limits this device's requests count against. Device 0 means
    /// that the cluster is acting on the user's behalf.
    #[must_use]
    pub fn caller(&self) -> Caller {
        match self.device {
            0 => Caller::Trusted,
            _ => Caller::User(self.user.clone()),
        }
    }

    /// Returns the identity that the cluster uses to act on this user's behalf. It is exempt from
    /// the user's rate limits.
    #[must_use]
    pub fn as_trusted(&self) -> Self {
        Self {
            device: 0,
            ..self.clone()
        }
    }
}

impl Credential {
    /// Parses an `authorization` header: `Basic` followed by the base64 of `USER/DEVICE:KEY`, where
    /// the key is itself base64.
    #[must_use]
    pub fn from_header(header: &str) -> Option<Self> {
        let (scheme, text) = header.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }
        let text = String::from_utf8(STANDARD.decode(text.trim()).ok()?).ok()?;
        let (device, key) = text.split_once(':')?;
        let (user, device) = device.split_once('/')?;
        Some(Self {
            user: user.to_owned(),
            device: device.parse().ok()?,
            key: STANDARD.decode(key).ok()?.into(),
        })
    }
}

impl Accounts {
    /// Verifies a device's credential. Only failed logins count against the rate limit of the
    /// client's network address.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` for a bad credential, or another code if the device is not allowed to log
    /// in; `TOO_MANY_REQUESTS` for a wrong key after too many failed logins; `UNAVAILABLE` if the
    /// shard does not respond.
    pub async fn log_in(
        &self,
        connection: &Connection,
        credential: Credential,
    ) -> Result<(Identity, AuthenticateResponse), Error> {
        self.log_in_for(connection, credential, false).await
    }

    /// Like [`Accounts::log_in`]. A login for a session cancels the device's pending push.
    pub(crate) async fn log_in_for(
        &self,
        connection: &Connection,
        credential: Credential,
        is_for_session: bool,
    ) -> Result<(Identity, AuthenticateResponse), Error> {
        let network = self.client_network(connection);
        let login = self
            .log_in_from(network, credential, is_for_session)
            .await?;
        connection.record_login();
        Ok(login)
    }

    pub(super) async fn log_in_from(
        &self,
        network: ClientNetwork,
        credential: Credential,
        is_for_session: bool,
    ) -> Result<(Identity, AuthenticateResponse), Error> {
        let user = UserId::parse(&credential.user).map_err(invalid)?;
        if credential.key.len() != SECRET_BYTES {
            self.record_failed_login(network).await;
            return Err(client_errors::permanent(
                Code::Unauthenticated,
                "a device key must be 32 bytes",
            ));
        }
        let caller = Caller::Network(network);
        let request = shard_request::Request::Authenticate(Authenticate {
            user: credential.user,
            device: credential.device,
            key: credential.key,
            is_for_session,
            // Flag the login instead of rejecting it, because other clients behind the same address
            // may have a valid key.
            has_too_many_failed_logins: self.limiter.check(&caller, Budget::FailedLogins).is_err(),
        });
        let shard_response::Response::AuthenticateResponse(authenticated) =
            self.query(caller, &user, request).await?
        else {
            return Err(unexpected_response());
        };
        if let Some(error) = authenticated.error {
            if error.code() == Code::Unauthenticated {
                self.record_failed_login(network).await;
            }
            return Err(error);
        }
        let identity = Identity {
            shard: self.router.shard_of(&user),
            user,
            device: authenticated.device,
            has_password: authenticated.has_password,
        };
        Ok((identity, authenticated))
    }

    pub(super) async fn record_failed_login(&self, network: ClientNetwork) {
        // Ignore the result. If the budget is now exhausted, the next login detects it.
        let caller = Caller::Network(network);
        drop(self.limiter.charge(&caller, Budget::FailedLogins, 1).await);
    }

    /// Returns the user's devices that log in with a password, for challenge-response protocols, in
    /// which the client never sends the password. Empty for an unknown user.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the shard does not respond.
    pub async fn devices_with_password(
        &self,
        connection: &Connection,
        user: &str,
    ) -> Result<Vec<Device>, Error> {
        let Ok(user) = UserId::parse(user) else {
            return Ok(Vec::new());
        };
        let mut devices = self
            .load_account(self.anonymous_caller(connection), &user)
            .await?
            .devices;
        devices.retain(|device| !device.server_key.is_empty());
        Ok(devices)
    }

    /// Like [`Accounts::log_in`], for a request that manages the account.
    ///
    /// # Errors
    /// Same as [`Accounts::log_in`], plus `FORBIDDEN` for a device that logs in with a password.
    pub async fn log_in_for_management(
        &self,
        connection: &Connection,
        credential: Credential,
    ) -> Result<Identity, Error> {
        let (identity, _) = self.log_in(connection, credential).await?;
        if identity.has_password {
            let reason = "a device that logs in with a password cannot manage the account";
            Err(client_errors::permanent(Code::Forbidden, reason))
        } else {
            Ok(identity)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(scheme: &str, text: &str) -> String {
        format!("{scheme} {}", STANDARD.encode(text))
    }

    #[test]
    fn parses_device_and_key_from_header() {
        let key = STANDARD.encode([0xfb; 32]);
        let text = format!("+4915100000001/7:{key}");
        for scheme in ["Basic", "basic"] {
            let credential =
                Credential::from_header(&header(scheme, &text)).expect("the header should parse");
            assert_eq!(credential.user, "+4915100000001");
            assert_eq!(
                (credential.device, &credential.key[..]),
                (7, &[0xfb; 32][..])
            );
        }
    }

    #[test]
    fn rejects_malformed_headers() {
        for invalid_header in [
            header("Bearer", "a/1:AAAA"),
            header("Basic", "a:AAAA"),
            header("Basic", "a/x:AAAA"),
            header("Basic", "a/1"),
            header("Basic", "a/1:?"),
            "Basic ?".to_owned(),
            "Basic".to_owned(),
        ] {
            assert!(
                Credential::from_header(&invalid_header).is_none(),
                "{invalid_header}"
            );
        }
    }
}
