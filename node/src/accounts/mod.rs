//! Accounts of people: sign-up, login, and what a device may change about its account.
//!
//! Every edge uses these functions and only translates its protocol. They check what they are given, draw secrets, and compute
//! PINs and hashes, so that no log entry holds a PIN, code or key. The state machine of the user's shard decides.
//!
//! The functions take and return the messages of `roost.accounts.v1`, and errors as clients see them.

mod app;
pub(crate) mod contacts;
mod devices;
mod groups;
mod key_set;
mod limits;
mod login;
pub mod phone;
pub(crate) mod published;
mod services;
mod sign_up;
pub(crate) mod signals;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::sync::Arc;

use roost_proto::peer::{shard_request, shard_response};
use roost_proto::storage::{DeviceOutcome, command, outcome};
use roost_proto::v1::{Code, Error};

use crate::auth::ClusterSecret;
use crate::config::Sms;
use crate::listener::Connection;
use crate::router::{Router, refusal};
use crate::types::UserId;
use key_set::KeySet;
use limits::{AddressLimits, Origin};

pub(crate) use limits::is_public;

pub use login::{Credential, Identity};

/// The accounts of all users, as one node serves them.
pub struct Accounts {
    /// The way to every shard.
    pub router: Arc<Router>,
    sms: Sms,
    limits: AddressLimits,
    app_keys: Arc<KeySet>,
}

impl Accounts {
    /// The accounts behind this router.
    #[must_use]
    pub fn new(router: Arc<Router>) -> Self {
        Self {
            sms: router.context.config.sms.clone(),
            limits: AddressLimits::new(),
            app_keys: KeySet::new(&router.context.config.app.keys),
            router,
        }
    }

    fn secret(&self) -> ClusterSecret {
        self.router.placement().secret.clone()
    }

    fn origin(&self, connection: &Connection) -> Origin {
        Origin::of(connection, &self.router.placement().secret)
    }

    /// Asks the leader of the user's shard.
    async fn ask(
        &self,
        user: &UserId,
        request: shard_request::Request,
    ) -> Result<shard_response::Response, Error> {
        let shard = self.router.shard_of(user);
        let within = self.router.context.request_timeout;
        let answer = self.router.request(shard, request, within).await;
        answer.map_err(|error| refusal::from_router(&error))
    }

    /// Proposes a command to the user's shard. A refusal is an error.
    async fn propose(
        &self,
        user: &UserId,
        command: command::Command,
    ) -> Result<outcome::Outcome, Error> {
        let shard = self.router.shard_of(user);
        let within = self.router.context.request_timeout;
        let answer = self.router.propose(shard, command, within).await;
        let outcome = answer.map_err(|error| refusal::from_router(&error))?;
        match outcome.outcome.ok_or_else(unexpected)? {
            outcome::Outcome::Refused(error) => Err(error),
            outcome => Ok(outcome),
        }
    }

    /// Proposes a command that only has to be done.
    async fn change(&self, user: &UserId, command: command::Command) -> Result<(), Error> {
        match self.propose(user, command).await? {
            outcome::Outcome::Done(_) => Ok(()),
            _ => Err(unexpected()),
        }
    }

    /// Proposes a command that adds a device.
    async fn add(&self, user: &UserId, command: command::Command) -> Result<DeviceOutcome, Error> {
        match self.propose(user, command).await? {
            outcome::Outcome::Device(device) => Ok(device),
            _ => Err(unexpected()),
        }
    }
}

/// A random text of capital letters and the digits 2 to 7, 5 bits each, which people can copy without mistakes.
fn draw_text(length: usize) -> String {
    const LETTERS: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
    let letters = (0..length).map(|_| LETTERS[rand::random_range(0..LETTERS.len())]);
    letters.map(char::from).collect()
}

fn invalid(error: impl Display) -> Error {
    refusal::last(Code::Invalid, &error.to_string())
}

fn unexpected() -> Error {
    refusal::last(Code::Internal, "unexpected answer from the leader")
}
