//! User accounts: sign-up, login, and the changes that a device may make to its account.
//!
//! Each protocol edge only translates requests and calls these functions. The functions validate
//! their input, generate secrets, and compute PINs and hashes, so that no log entry contains a PIN,
//! code or key. The state machine of the user's shard makes the final decision.
//!
//! The functions take and return `roost.accounts.v1` messages and client-facing errors.

mod app_users;
mod backend;
mod chat_states;
mod contacts;
mod devices;
pub mod ephemeral;
mod export;
mod groups;
mod jwks;
mod keys;
mod login;
pub mod phone;
pub mod pubsub;
mod reports;
mod service_accounts;
mod sign_up;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt::Display;
use std::sync::Arc;

pub use backend::{AnyUser, AppGroup, AppUser};
use icu_normalizer::ComposingNormalizerBorrowed;
use jwks::JwksCache;
pub use login::{Credential, Identity};
use roost_base::auth::ClusterSecret;
use roost_base::config::Sms;
use roost_base::ids::UserId;
use roost_cluster::listener::Connection;
use roost_cluster::router::{Router, client_errors};
use roost_proto::peer::{shard_request, shard_response};
use roost_proto::storage::{DeviceOutcome, command, outcome};
use roost_proto::v1::{Code, Error};

use crate::limiter::{Caller, ClientNetwork, Limiter};

/// A node's account service, shared by all users.
pub struct Accounts {
    pub(crate) router: Arc<Router>,
    sms: Sms,
    limiter: Arc<Limiter>,
    app_keys: Arc<JwksCache>,
    known_tokens: parking_lot::Mutex<service_accounts::KnownTokens>,
    failed_lookups: parking_lot::Mutex<keys::FailedLookups>,
}

impl Accounts {
    /// Creates the service, which accesses shards through `limiter`.
    #[must_use]
    pub fn new(limiter: Arc<Limiter>) -> Self {
        let router = Arc::clone(limiter.router());
        Self {
            sms: router.context.config.sms.clone(),
            limiter,
            known_tokens: Default::default(),
            failed_lookups: Default::default(),
            app_keys: JwksCache::new(&router.context.config.app.jwks),
            router,
        }
    }

    fn secret(&self) -> ClusterSecret {
        self.router.placement().secret.clone()
    }

    /// Returns the caller to charge for a client that has not logged in.
    fn anonymous_caller(&self, connection: &Connection) -> Caller {
        Caller::Network(self.client_network(connection))
    }

    fn client_network(&self, connection: &Connection) -> ClientNetwork {
        ClientNetwork::from_connection(connection, &self.router.placement().secret)
    }

    /// Sends a query to the leader of `user`'s shard, charged to `caller`.
    async fn query(
        &self,
        caller: Caller,
        user: &UserId,
        request: shard_request::Request,
    ) -> Result<shard_response::Response, Error> {
        let shard = self.router.shard_of(user);
        self.limiter.query(&caller, shard, request).await
    }

    /// Proposes a command to `user`'s shard and charges `caller` for it. For commands that do not
    /// return a result.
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

    /// Proposes a change to the caller's own account.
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

/// Generates a random string of uppercase letters and the digits 2 to 7 (5 bits each), which is
/// easy to copy by hand.
fn random_code(length: usize) -> String {
    const ALPHABET: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
    let chars = (0..length).map(|_| ALPHABET[rand::random_range(0..ALPHABET.len())]);
    chars.map(char::from).collect()
}

/// Hashes a registration lock code. Returns an empty hash for an empty code.
fn lock_hash(secret: &ClusterSecret, user: &str, code: &str) -> bytes::Bytes {
    if code.is_empty() {
        return bytes::Bytes::new();
    }
    let hash = secret.code_hash(user, &normalize_lock(code));
    hash.to_vec().into()
}

/// Normalizes a registration lock code to NFC (RFC 8265, section 4.2.2), because keyboards encode
/// accented characters in different ways.
fn normalize_lock(code: &str) -> Cow<'_, str> {
    ComposingNormalizerBorrowed::new_nfc().normalize(code)
}

fn invalid(error: impl Display) -> Error {
    client_errors::permanent(Code::Invalid, &error.to_string())
}

fn unexpected_response() -> Error {
    client_errors::permanent(Code::Internal, "unexpected response from the leader")
}
