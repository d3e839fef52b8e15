//! Service accounts, which backends and bots access with a token. Their incoming messages are
//! delivered to a webhook.

use std::collections::HashSet;

use futures::{StreamExt as _, stream};
use roost_base::admission_policy::Budget;
use roost_base::auth::Hash;
use roost_base::ids::UserId;
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_proto::admin::ChangeServiceResponse;
use roost_proto::storage::{
    ChangeService, MarkRead, Scope, ServiceAccount, ServiceChange, command,
};
use roost_proto::v1::{Code, Error, ReadMark, ephemeral_event};

use super::{Accounts, Credential, Identity, ephemeral};
use crate::limiter::{Caller, too_many_requests};

/// Retry delay suggested after too many invalid tokens from one network.
const INVALID_TOKEN_RETRY_AFTER: std::time::Duration = std::time::Duration::from_secs(10);

/// Maximum number of a service account's read marks that one request proposes concurrently.
const READ_MARKS_IN_FLIGHT_MAX: usize = 256;

/// Number of invalid service tokens that a node remembers, so that repeating one is free. It keeps
/// up to twice as many.
const INVALID_TOKENS_MAX: usize = 4_096;

/// The hashes of the service tokens that this node has seen. An invalid token never becomes valid.
#[derive(Default)]
pub(super) struct KnownTokens {
    valid: HashSet<Vec<u8>>,
    /// The newer and the older generation.
    invalid: [HashSet<Vec<u8>>; 2],
}

impl KnownTokens {
    fn was_valid(&self, hash: &[u8]) -> Option<bool> {
        let is_invalid = self.invalid.iter().any(|it| it.contains(hash));
        (is_invalid || self.valid.contains(hash)).then_some(!is_invalid)
    }

    /// Returns whether the token was not known to be invalid.
    fn add_invalid(&mut self, hash: &[u8]) -> bool {
        self.valid.remove(hash);
        if self.invalid[0].len() == INVALID_TOKENS_MAX {
            self.invalid[1] = std::mem::take(&mut self.invalid[0]);
        }
        self.invalid[0].insert(hash.to_vec())
    }
}

impl Accounts {
    /// Verifies a service account's token (`SERVICE.SECRET`) and checks that it grants `scope`.
    /// Each invalid token counts as one failed login, however often it is repeated.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`; `FORBIDDEN` if the token lacks the scope; `SUSPENDED`;
    /// `TOO_MANY_REQUESTS` after too many calls, or too many invalid tokens from this network;
    /// `UNAVAILABLE` if the account's shard does not respond.
    pub async fn log_in_service_account(
        &self,
        connection: &Connection,
        token: &str,
        scope: Scope,
    ) -> Result<Identity, Error> {
        let network = self.client_network(connection);
        let budget = Budget::FailedLogins;
        let caller = Caller::Network(network);
        let hash = Hash::of(token.as_bytes());
        let cache_key = hash.as_bytes().to_vec();
        let unauthenticated = || {
            let reason = "missing or invalid token; send the header `authorization: Bearer TOKEN` \
                 with a token from `roost account token`";
            Err(client_errors::permanent(Code::Unauthenticated, reason))
        };
        let was_valid = self.known_tokens.lock().was_valid(&cache_key);
        match was_valid {
            // Repeating a revoked token is not guessing, and must not lock out its replacement.
            Some(false) => return unauthenticated(),
            // Others at the backend's address must not be able to lock it out.
            Some(true) => {}
            None if self.limiter.check(&caller, budget).is_ok() => {}
            None => {
                return Err(too_many_requests(
                    &caller,
                    budget,
                    INVALID_TOKEN_RETRY_AFTER,
                ));
            }
        }
        let reject = async || {
            if self.known_tokens.lock().add_invalid(&cache_key) {
                self.record_failed_login(network).await;
            }
            unauthenticated()
        };
        let name = token.rsplit_once('.').map(|(name, _)| name);
        let name = name.filter(|name| UserId::is_service(name));
        let Some(user) = name.and_then(|name| UserId::parse(name).ok()) else {
            return reject().await;
        };
        let identity = self.deviceless_identity(user);
        let account = self.load_account(identity.caller(), &identity.user).await?;
        let hash = Some(hash);
        let tokens = account
            .service
            .as_ref()
            .map_or(&[][..], |item| &item.tokens);
        let Some(stored_token) = tokens
            .iter()
            .find(|item| Hash::from_stored(&item.hash) == hash)
        else {
            return reject().await;
        };
        self.known_tokens.lock().valid.insert(cache_key.clone());
        let has_scope = stored_token.scopes().any(|granted| granted == scope);
        connection.trust();
        if account.suspended {
            return Err(client_errors::permanent(
                Code::Suspended,
                "the service account is suspended",
            ));
        }
        if !has_scope {
            let name = scope
                .as_str_name()
                .trim_start_matches("SCOPE_")
                .to_lowercase();
            let reason = format!("this call requires a token with the `{name}` scope");
            return Err(client_errors::permanent(Code::Forbidden, &reason));
        }
        let payer = Caller::User(identity.user.clone());
        self.limiter.charge(&payer, Budget::ApiCalls, 1).await?;
        Ok(identity)
    }

    /// Returns the identity of the device that nodes use to act on behalf of a service account.
    ///
    /// # Errors
    /// Same as [`Accounts::log_in`].
    pub async fn service_device(&self, service: &UserId) -> Result<Identity, Error> {
        let credential = self.service_credential(service);
        Ok(self.log_in(&Connection::default(), credential).await?.0)
    }

    /// Returns the credential of the device that nodes use to act on behalf of a service account.
    #[must_use]
    pub fn service_credential(&self, service: &UserId) -> Credential {
        Credential {
            user: service.to_string(),
            device: 0,
            key: self.secret().service_key(service.as_str()).to_vec().into(),
        }
    }

    /// Marks a service account's chats as read.
    ///
    /// # Errors
    /// Same as [`Accounts::log_in`]. If the shard rejects any read marks, returns the first
    /// rejection.
    pub async fn mark_read(&self, service: &UserId, marks: Vec<ReadMark>) -> Result<(), Error> {
        let credential = self.service_credential(service);
        let (identity, authenticated) = self.log_in(&Connection::default(), credential).await?;
        let proposals = marks.into_iter().map(|mark| {
            let read = command::Command::MarkRead(MarkRead {
                user: service.to_string(),
                device: identity.device,
                from: mark.from,
                up_to: mark.up_to,
                message_ref: mark.message_ref,
                is_private: mark.is_private,
                has_other_devices: authenticated.has_other_devices,
            });
            self.propose_as(&identity, read)
        });
        let outcomes = stream::iter(proposals).buffer_unordered(READ_MARKS_IN_FLIGHT_MAX);
        outcomes.collect::<Vec<_>>().await.into_iter().collect()
    }

    /// Tells a user, or the members of a small group, whether a service account is typing. Like a
    /// user's typing notification, it may be lost.
    ///
    /// # Errors
    /// `OVERLOADED` while the account exceeds its rate limit for groups; `UNAVAILABLE`.
    pub async fn set_typing(
        &self,
        service: &UserId,
        to: &UserId,
        is_typing: bool,
    ) -> Result<(), Error> {
        let identity = self.service_device(service).await?;
        if to.to_ref().is_group() {
            let send_events = ephemeral::send_group_typing(&self.router, &identity, to, is_typing);
            return self.limiter.broadcast(service, send_events).await;
        }
        let event = Some(ephemeral_event::Event::Typing(is_typing));
        let request = ephemeral::request(&identity, to.to_string(), event, false);
        ephemeral::send(&self.router, request).await;
        Ok(())
    }

    /// Changes a service account on behalf of an administrator.
    ///
    /// # Errors
    /// Fails if the shard rejects the command.
    pub async fn change_service_account(
        &self,
        service: &UserId,
        change: ServiceChange,
    ) -> Result<(), Error> {
        let key = self.secret().service_key(service.as_str());
        let command = command::Command::ChangeService(ChangeService {
            user: service.to_string(),
            key_hash: Hash::of(&key).as_bytes().to_vec().into(),
            change: Some(change),
        });
        self.propose(Caller::Trusted, service, command).await
    }

    /// Returns a service account's tokens and webhook.
    ///
    /// # Errors
    /// `NOT_FOUND` if the account is not a service account; `UNAVAILABLE` if its shard does not
    /// respond.
    pub async fn get_service_account(&self, user: &UserId) -> Result<ChangeServiceResponse, Error> {
        let service = self.load_account(Caller::Trusted, user).await?.service;
        let service: ServiceAccount = service
            .ok_or_else(|| client_errors::permanent(Code::NotFound, "service account not found"))?;
        let salt = service.webhook.as_ref().map(|webhook| webhook.salt);
        let secret = salt.map(|salt| self.secret().webhook_secret(user.as_str(), salt));
        Ok(ChangeServiceResponse {
            service: Some(service),
            webhook_secret: secret.unwrap_or_default(),
        })
    }
}
