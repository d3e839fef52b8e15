//! Accounts of people: sign-up, login, and what a device may change about its account.
//!
//! Every edge uses these functions and only translates its protocol. They check what they are given, draw secrets, and compute
//! PINs and hashes, so that no log entry holds a PIN, code or key. The state machine of the user's shard decides.
//!
//! The functions take and return the messages of `roost.accounts.v1`, and errors as clients see them.

mod app_users;
mod contacts;
mod devices;
pub mod ephemeral;
mod groups;
mod jwks;
mod login;
pub mod phone;
pub mod pubsub;
mod service_accounts;
mod sign_up;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::sync::Arc;

use jwks::JwksCache;
pub use login::{Credential, Identity};
use roost_base::auth::ClusterSecret;
use roost_base::config::Sms;
use roost_base::types::UserId;
use roost_cluster::listener::Connection;
use roost_cluster::router::{Router, client_errors};
use roost_proto::peer::{shard_request, shard_response};
use roost_proto::storage::{DeviceOutcome, command, outcome};
use roost_proto::v1::{Code, Error};

use crate::limiter::{Caller, Limiter, Origin};

/// The accounts of all users, as one node serves them.
pub struct Accounts {
    pub(crate) router: Arc<Router>,
    sms: Sms,
    limiter: Arc<Limiter>,
    app_keys: Arc<JwksCache>,
}

impl Accounts {
    /// The accounts behind this limiter.
    #[must_use]
    pub fn new(limiter: Arc<Limiter>) -> Self {
        let router = Arc::clone(limiter.router());
        Self {
            sms: router.context.config.sms.clone(),
            limiter,
            app_keys: JwksCache::new(&router.context.config.app.jwks),
            router,
        }
    }

    fn secret(&self) -> ClusterSecret {
        self.router.placement().secret.clone()
    }

    /// Returns the payer for a client that has not logged in.
    fn anonymous_caller(&self, connection: &Connection) -> Caller {
        Caller::Network(self.origin(connection))
    }

    fn origin(&self, connection: &Connection) -> Origin {
        Origin::from_connection(connection, &self.router.placement().secret)
    }

    /// Sends a query to the leader of the shard of `user`, at the expense of `caller`.
    async fn query(
        &self,
        caller: Caller,
        user: &UserId,
        request: shard_request::Request,
    ) -> Result<shard_response::Response, Error> {
        let shard = self.router.shard_of(user);
        self.limiter.query(&caller, shard, request).await
    }

    /// Proposes a command that has no result to the shard of `user`, at the expense of `caller`.
    async fn propose(
        &self,
        caller: Caller,
        user: &UserId,
        command: command::Command,
    ) -> Result<(), Error> {
        let shard = self.router.shard_of(user);
        match self.limiter.propose(caller, shard, command).await? {
            outcome::Outcome::Done(_) => Ok(()),
            _ => Err(unexpected_response()),
        }
    }

    /// Proposes a change of the caller's own account.
    async fn propose_as(
        &self,
        identity: &Identity,
        command: command::Command,
    ) -> Result<(), Error> {
        self.propose(identity.caller(), &identity.user, command)
            .await
    }

    /// Proposes a command that adds a device.
    async fn propose_add_device(
        &self,
        caller: Caller,
        user: &UserId,
        command: command::Command,
    ) -> Result<DeviceOutcome, Error> {
        let shard = self.router.shard_of(user);
        match self.limiter.propose(caller, shard, command).await? {
            outcome::Outcome::Device(device) => Ok(device),
            _ => Err(unexpected_response()),
        }
    }
}

/// A random text of capital letters and the digits 2 to 7, 5 bits each, which people can copy without mistakes.
fn random_code(length: usize) -> String {
    const ALPHABET: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
    let chars = (0..length).map(|_| ALPHABET[rand::random_range(0..ALPHABET.len())]);
    chars.map(char::from).collect()
}

fn invalid(error: impl Display) -> Error {
    client_errors::permanent(Code::Invalid, &error.to_string())
}

fn unexpected_response() -> Error {
    client_errors::permanent(Code::Internal, "unexpected answer from the leader")
}
