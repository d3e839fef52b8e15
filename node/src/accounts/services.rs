//! Services: accounts that programs use with a token, and whose messages go to a webhook.

use futures::future::join_all;
use roost_proto::admin::ChangeServiceResponse;
use roost_proto::storage::{ChangeService, Read, Right, Service, ServiceChange, command};
use roost_proto::v1::{Code, Error, ReadMark};

use super::limits::too_many;
use super::{Accounts, Credential, Identity};
use crate::auth::Hash;
use crate::listener::Connection;
use crate::router::refusal;
use crate::types::UserId;

/// Advised pause after too many wrong tokens from one network.
const WRONG_TOKENS_PAUSE: std::time::Duration = std::time::Duration::from_secs(10);

impl Accounts {
    /// Checks the token of a service, `SERVICE.SECRET`, and one of its rights. Wrong tokens count like failed logins.
    ///
    /// # Errors
    /// `UNAUTHENTICATED`, `FORBIDDEN` without the right, `SUSPENDED`, `TOO_MANY_REQUESTS` after too many wrong tokens from this network,
    /// `UNAVAILABLE` if the service's shard does not answer.
    pub async fn log_in_service(
        &self,
        connection: &Connection,
        token: &str,
        right: Right,
    ) -> Result<Identity, Error> {
        let (origin, failed_logins) = (self.origin(connection), &self.limits.failed_logins);
        if !failed_logins.allows(origin) {
            let why = "too many logins have failed from this network address";
            return Err(too_many("failed_logins", WRONG_TOKENS_PAUSE, why));
        }
        let wrong = || {
            let _ = failed_logins.count(origin);
            let why = "this needs the header `authorization: Bearer TOKEN`, with a valid token of `roost account token`";
            refusal::last(Code::Unauthenticated, why)
        };
        let name = token.rsplit_once('.').map(|(name, _)| name);
        let name = name.filter(|name| UserId::is_service(name));
        let user = name.and_then(|name| UserId::parse(name).ok());
        let by = self.without_device(user.ok_or_else(wrong)?);
        let account = self.account(&by.user).await?;
        let hash = Some(Hash::of(token.as_bytes()));
        let mut tokens = account.service.iter().flat_map(|service| &service.tokens);
        let known = tokens.find(|known| Hash::stored(&known.hash) == hash);
        let has_right = known.ok_or_else(wrong)?.rights().any(|own| own == right);
        connection.has_logged_in();
        if account.suspended {
            return Err(refusal::last(Code::Suspended, "the service is suspended"));
        }
        let why = "the token lacks the right for this call; see `roost account token --help`";
        has_right
            .then_some(by)
            .ok_or_else(|| refusal::last(Code::Forbidden, why))
    }

    /// The credential of the device as which nodes act for a service.
    #[must_use]
    pub fn service_credential(&self, service: &UserId) -> Credential {
        Credential {
            user: service.to_string(),
            device: 0,
            key: self.secret().service_key(service.as_str()).to_vec().into(),
        }
    }

    /// Marks chats of a service as read.
    ///
    /// # Errors
    /// As [`Accounts::log_in`], and the first refusal of a mark.
    pub async fn mark_read(&self, service: &UserId, marks: Vec<ReadMark>) -> Result<(), Error> {
        let credential = self.service_credential(service);
        let (by, known) = self.log_in(&Connection::default(), credential).await?;
        let marked = marks.into_iter().map(|mark| {
            let read = command::Command::Read(Read {
                user: service.to_string(),
                device: by.device,
                from: mark.from,
                up_to: mark.up_to,
                place: mark.place,
                copies: known.has_other_devices,
            });
            self.change(service, read)
        });
        join_all(marked).await.into_iter().collect()
    }

    /// Changes a service for an administrator.
    ///
    /// # Errors
    /// Refusals of the shard.
    pub async fn change_service(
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
        self.change(service, command).await
    }

    /// The tokens and the webhook of a service.
    ///
    /// # Errors
    /// `NOT_FOUND` for another account, `UNAVAILABLE` if its shard does not answer.
    pub async fn service(&self, user: &UserId) -> Result<ChangeServiceResponse, Error> {
        let service = self.account(user).await?.service;
        let service: Service =
            service.ok_or_else(|| refusal::last(Code::NotFound, "no such service"))?;
        let salt = service.webhook.as_ref().map(|webhook| webhook.salt);
        let secret = salt.map(|salt| self.secret().webhook_secret(user.as_str(), salt));
        Ok(ChangeServiceResponse {
            service: Some(service),
            webhook_secret: secret.unwrap_or_default(),
        })
    }
}
