//! The accounts of a run. Users are numbers, and everything about a user is derived from the number.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use roost_client::Credentials;
use roost_proto::admin::AddDeviceRequest;
use roost_proto::admin::admin_client::AdminClient;
use serde::{Deserialize, Serialize};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use crate::progress;

/// Calls in flight while accounts are added: enough for many accounts in one proposal of each shard.
const ADD_CONCURRENCY: usize = 256;
/// Accounts between two progress messages.
const ACCOUNTS_PER_PROGRESS_LINE: u32 = 50_000;
/// The numbers of sending users start here, those of receiving users at 0.
pub(crate) const FIRST_SENDER: u32 = 50_000_000;
/// The number that the first device of an account gets.
pub(crate) const DEVICE: u32 = 1;
/// The prefix that makes a user's number a phone number.
const PREFIX: &str = "+1555";
const KEY_BYTES: usize = 32;

/// A range of users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Users {
    pub(crate) first: u32,
    pub(crate) count: u32,
}

impl Users {
    pub(crate) const fn new(first: u32, count: u32) -> Self {
        Self { first, count }
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = u32> {
        self.first..self.first + self.count
    }

    /// Divides the users into parts of about the same size, none of them empty.
    pub(crate) fn split(self, parts: u32) -> Vec<Self> {
        let parts = parts.clamp(1, self.count.max(1));
        let start = |part: u32| self.first + self.count * part / parts;
        (0..parts)
            .map(|part| Self::new(start(part), start(part + 1) - start(part)))
            .collect()
    }
}

/// The user's phone number.
pub(crate) fn name(user: u32) -> String {
    format!("{PREFIX}{user:08}")
}

/// The user with this phone number; `None` if the number is not from a run.
pub(crate) fn number(name: &str) -> Option<u32> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

/// The key of the user's device. Not a secret: the cluster exists for one run, on the loopback interface.
pub(crate) fn key(user: u32) -> Bytes {
    let mut key = [0x5a; KEY_BYTES];
    key[..4].copy_from_slice(&user.to_be_bytes());
    Bytes::copy_from_slice(&key)
}

/// What the user's device logs in with.
pub(crate) fn credentials(user: u32) -> Credentials {
    Credentials {
        user: name(user),
        device: DEVICE,
        device_name: "bench".to_owned(),
        key: key(user),
    }
}

/// Adds an account with one device for each user.
pub(crate) async fn add(servers: &[String], token: &str, users: Users) -> Result<()> {
    add_with(servers, token, users, |user| (name(user), key(user))).await
}

/// The same with these names and keys. The calls are spread over all nodes.
pub(crate) async fn add_with(
    servers: &[String],
    token: &str,
    users: Users,
    account: impl Fn(u32) -> (String, Bytes),
) -> Result<()> {
    let channels: Vec<Channel> = servers
        .iter()
        .map(|server| Ok(Endpoint::from_shared(server.clone())?.connect_lazy()))
        .collect::<Result<_>>()?;
    // A connection may have only few open calls until its first one has shown the token. Adding a user again changes nothing.
    if let Some(first) = users.iter().next() {
        for channel in &channels {
            add_one(channel, token, account(first)).await?;
        }
    }
    let mut added = stream::iter(users.iter())
        .map(|user| {
            let channel = &channels[user as usize % channels.len()];
            add_one(channel, token, account(user))
        })
        .buffer_unordered(ADD_CONCURRENCY);
    for count in 1_u32.. {
        let Some(result) = added.next().await else {
            break;
        };
        result?;
        if count.is_multiple_of(ACCOUNTS_PER_PROGRESS_LINE) {
            progress::log("accounts", &format!("{count} of {}", users.count));
        }
    }
    Ok(())
}

async fn add_one(channel: &Channel, token: &str, (user, key): (String, Bytes)) -> Result<()> {
    let mut request = Request::new(AddDeviceRequest {
        user: user.clone(),
        name: "bench".to_owned(),
        key,
    });
    let bearer = format!("Bearer {token}").parse()?;
    request.metadata_mut().insert("authorization", bearer);
    let mut admin = AdminClient::new(channel.clone());
    let device = admin
        .add_device(request)
        .await
        .with_context(|| format!("cannot add user {user}"))?
        .into_inner()
        .device;
    ensure!(device == DEVICE, "a new account's first device is {device}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_number_round_trips_through_name() {
        assert_eq!(number(&name(90_000_017)), Some(90_000_017));
        assert_eq!(number("+4915100000001"), None);
    }

    #[test]
    fn split_covers_all_users_evenly() {
        let parts = Users::new(10, 50).split(3);
        let all: Vec<u32> = parts.iter().flat_map(|part| part.iter()).collect();
        assert_eq!(all, (10..60).collect::<Vec<_>>());
        assert!(parts.iter().all(|part| (16..=17).contains(&part.count)));
        assert_eq!(Users::new(0, 2).split(5).len(), 2);
    }
}
