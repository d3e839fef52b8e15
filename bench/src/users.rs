//! Benchmark accounts. Each user is a number, from which all of the user's attributes are derived.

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

/// Number of concurrent calls while adding accounts. It is high enough that each shard batches many
/// accounts into one proposal.
const ADD_CONCURRENCY: usize = 768;
/// Number of connections that share those calls. A node allows 128 open calls per connection.
const ADD_CONNECTIONS: usize = 24;
/// Accounts added between progress messages.
const ACCOUNTS_PER_PROGRESS_LINE: u32 = 50_000;
/// First user number for senders. Receivers start at 0.
pub(crate) const FIRST_SENDER: u32 = 50_000_000;
/// Number assigned to an account's first device.
pub(crate) const DEVICE: u32 = 1;
/// Prefix that turns a user number into a phone number.
const PHONE_PREFIX: &str = "+1555";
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

    /// Splits the users into non-empty parts of roughly equal size.
    pub(crate) fn split(self, parts: u32) -> Vec<Self> {
        let parts = parts.clamp(1, self.count.max(1));
        let start = |part: u32| {
            self.first + (u64::from(self.count) * u64::from(part) / u64::from(parts)) as u32
        };
        (0..parts)
            .map(|part| Self::new(start(part), start(part + 1) - start(part)))
            .collect()
    }
}

/// Returns the user's phone number.
pub(crate) fn name(user: u32) -> String {
    format!("{PHONE_PREFIX}{user:08}")
}

/// Returns the user with this phone number, or `None` if it is not a benchmark user.
pub(crate) fn number(name: &str) -> Option<u32> {
    name.strip_prefix(PHONE_PREFIX)?.parse().ok()
}

/// Returns the user's device key. Not a secret: the cluster lives for one run and listens only on
/// loopback.
pub(crate) fn key(user: u32) -> Bytes {
    device_key(user, DEVICE)
}

/// Like [`key`], for any of the user's devices.
pub(crate) fn device_key(user: u32, device: u32) -> Bytes {
    let mut key = [device as u8; KEY_BYTES];
    key[..4].copy_from_slice(&user.to_be_bytes());
    Bytes::copy_from_slice(&key)
}

/// Returns the login credentials of the user's device.
pub(crate) fn credentials(user: u32) -> Credentials {
    Credentials {
        user: name(user),
        device: DEVICE,
        device_name: format!("bench{DEVICE}"),
        key: key(user),
    }
}

/// Adds an account with one device for each user. Calls are spread across all nodes.
pub(crate) async fn add(servers: &[String], token: &str, users: Users) -> Result<()> {
    let account = |user| (name(user), key(user));
    add_devices(servers, token, users, DEVICE, account).await
}

/// Adds a second device to each of the existing accounts.
pub(crate) async fn add_second_devices(
    servers: &[String],
    token: &str,
    users: &[u32],
) -> Result<()> {
    let indexes = Users::new(0, users.len().try_into()?);
    let device = DEVICE + 1;
    let account = |index: u32| {
        let user = users[index as usize];
        (name(user), device_key(user, device))
    };
    add_devices(servers, token, indexes, device, account).await
}

async fn add_devices(
    servers: &[String],
    token: &str,
    users: Users,
    device: u32,
    account: impl Fn(u32) -> (String, Bytes),
) -> Result<()> {
    let channels: Vec<Channel> = servers
        .iter()
        .cycle()
        .take(ADD_CONNECTIONS)
        .map(|server| Ok(Endpoint::from_shared(server.clone())?.connect_lazy()))
        .collect::<Result<_>>()?;
    // The server allows only a few concurrent calls on a connection until its first call has
    // presented the token, so make one call on each connection first. Adding the same user
    // repeatedly is safe, because the call is idempotent.
    if let Some(first) = users.iter().next() {
        for channel in &channels {
            add_one(channel, token, device, account(first)).await?;
        }
    }
    let mut results = stream::iter(users.iter())
        .map(|user| {
            let channel = &channels[user as usize % channels.len()];
            add_one(channel, token, device, account(user))
        })
        .buffer_unordered(ADD_CONCURRENCY);
    for count in 1_u32.. {
        let Some(result) = results.next().await else {
            break;
        };
        result?;
        if count.is_multiple_of(ACCOUNTS_PER_PROGRESS_LINE) {
            progress::log("accounts", &format!("{count} of {}", users.count));
        }
    }
    Ok(())
}

async fn add_one(
    channel: &Channel,
    token: &str,
    expected_device: u32,
    (user, key): (String, Bytes),
) -> Result<()> {
    let mut request = Request::new(AddDeviceRequest {
        user: user.clone(),
        name: format!("bench{expected_device}"),
        key,
    });
    let bearer = format!("Bearer {token}").parse()?;
    request.metadata_mut().insert("authorization", bearer);
    let mut admin = AdminClient::new(channel.clone());
    let device = admin
        .add_device(request)
        .await
        .with_context(|| format!("failed to add user {user}"))?
        .into_inner()
        .device;
    ensure!(
        device == expected_device,
        "the new device of {user} has ID {device}, expected {expected_device}"
    );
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
