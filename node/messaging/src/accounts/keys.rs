//! The key directory for end-to-end encryption. See `docs/reference/encryption.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use roost_base::ids::{ShardId, UserId};
use roost_cluster::router::client_errors;
use roost_proto::accounts::{ChatKeys, GetKeysRequest};
use roost_proto::encryption::RECORD_BYTES_MAX;
use roost_proto::peer::{ReadKeys, ReadMemberKeys, shard_request, shard_response};
use roost_proto::storage::{FanOut, PublishKeys, command};
use roost_proto::v1::{Code, Error};
use tokio::time::{Instant, timeout};

use super::{Accounts, Identity, invalid, unexpected_response};

/// Time that one lookup waits for the members on a shard.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which all lookups on a shard must have failed before it counts as stopped.
const STOPPED_AFTER: Duration = Duration::from_secs(20);
/// Time after which a failed lookup says nothing about its shard.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(120);

/// The first and the last of each shard's consecutive failed lookups.
///
/// A device that gets no key for a message can never read it, so a sender waits for a shard that is
/// slow or electing a leader. A stopped shard must not block its users' groups, though.
#[derive(Default)]
pub(super) struct FailedLookups(BTreeMap<ShardId, (Instant, Instant)>);

impl FailedLookups {
    /// Records the outcome of a lookup, and returns whether it is worth repeating.
    fn record(&mut self, shard: ShardId, has_failed: bool, now: Instant) -> bool {
        let recent = (self.0.remove(&shard)).filter(|(_, last)| now - *last < FAILURE_AGE_MAX);
        let first = recent.map_or(now, |(first, _)| first);
        self.0.extend(has_failed.then_some((shard, (first, now))));
        has_failed && now - first < STOPPED_AFTER
    }
}

impl Accounts {
    /// Replaces the calling device's record.
    ///
    /// # Errors
    /// `INVALID` for an oversized record; `FORBIDDEN` unless the account is encrypted.
    pub async fn publish_keys(&self, identity: &Identity, record: Bytes) -> Result<(), Error> {
        let command = command::Command::PublishKeys(PublishKeys {
            user: identity.user.to_string(),
            by_device: identity.device,
            record: validate_record(record)?,
        });
        self.propose_as(identity, command).await
    }

    /// Returns the keys of a user or of an encrypted group's members.
    ///
    /// # Errors
    /// `INVALID` for a group that is not encrypted; `NOT_FOUND` unless the caller can write to the
    /// user or is a member; `TOO_MANY_REQUESTS` or `OVERLOADED` if a budget is exhausted;
    /// `UNAVAILABLE` if a member's shard has just stopped responding.
    pub async fn get_keys(
        &self,
        identity: &Identity,
        request: GetKeysRequest,
    ) -> Result<ChatKeys, Error> {
        let chat = UserId::parse(&request.chat).map_err(invalid)?;
        if chat.to_ref().is_encrypted_group() {
            self.get_member_keys(identity, request).await
        } else if chat.to_ref().is_group() {
            Err(invalid("this group is not encrypted"))
        } else {
            self.get_user_keys(identity, &chat).await
        }
    }

    /// Rejects a caller whom `group` would decline because their account is not encrypted.
    pub(super) async fn check_can_join(
        &self,
        identity: &Identity,
        group: &UserId,
    ) -> Result<(), Error> {
        if group.to_ref().is_encrypted_group()
            && self.get_user_keys(identity, &identity.user).await?.digest == 0
        {
            let reason = "only accounts with end-to-end encryption can be in this group";
            return Err(client_errors::permanent(Code::Forbidden, reason));
        }
        Ok(())
    }

    async fn get_user_keys(&self, identity: &Identity, user: &UserId) -> Result<ChatKeys, Error> {
        let query = shard_request::Request::ReadKeys(ReadKeys {
            user: user.to_string(),
            requester: identity.user.to_string(),
        });
        let keys = match self.query(identity.caller(), user, query).await? {
            shard_response::Response::Keys(keys) => keys,
            shard_response::Response::NoAccount(_) => ChatKeys::default(),
            _ => return Err(unexpected_response()),
        };
        let digest = keys.users.get(user.as_str()).map(|it| it.digest);
        let missing = || client_errors::permanent(Code::NotFound, "no such user");
        Ok(ChatKeys {
            digest: digest.ok_or_else(missing)?,
            ..keys
        })
    }

    async fn get_member_keys(
        &self,
        identity: &Identity,
        request: GetKeysRequest,
    ) -> Result<ChatKeys, Error> {
        // The digest is read first, so the keys are at least as new.
        let group = self.get_group(identity, &request.chat).await?;
        let members = Vec::from_iter(group.members.into_iter().map(|member| member.user));
        let mut by_shard: BTreeMap<ShardId, ReadMemberKeys> = BTreeMap::new();
        for member in &members {
            let shard = self
                .router
                .shard_of(&UserId::parse(member).map_err(invalid)?);
            by_shard
                .entry(shard)
                .or_default()
                .users
                .push(member.clone());
        }
        // Charge first, so that a client cannot avoid the charge by disconnecting.
        let fan_out = FanOut {
            entries: members.len() as u64,
            bytes: 0,
        };
        (self.limiter.broadcast(&identity.user, async { fan_out })).await?;
        let shards = Vec::from_iter(by_shard.keys().copied());
        let queries = by_shard.into_iter();
        let queries =
            queries.map(|(shard, it)| (shard, shard_request::Request::ReadMemberKeys(it)));
        let caller = identity.caller();
        let queries = self.limiter.admit(&caller, queries.collect()).await?;
        let reads = queries
            .into_iter()
            .map(|it| timeout(MEMBERS_TIMEOUT, it.send()));
        let (mut users, mut should_repeat) = (BTreeMap::new(), false);
        for (shard, response) in shards.into_iter().zip(join_all(reads).await) {
            let keys = match response {
                Ok(Ok(shard_response::Response::Keys(keys))) => Some(keys.users),
                _ => None,
            };
            let mut failed_lookups = self.failed_lookups.lock();
            should_repeat |= failed_lookups.record(shard, keys.is_none(), Instant::now());
            users.extend(keys.into_iter().flatten());
        }
        // With the current digest, the caller has already looked up every device.
        if should_repeat && request.known.get(&request.chat) != Some(&group.keys_digest) {
            let reason = "the keys of some members are temporarily unavailable";
            return Err(client_errors::retryable(Code::Unavailable, reason, 0));
        }
        users.retain(|user, keys| request.known.get(user) != Some(&keys.digest));
        Ok(ChatKeys {
            digest: group.keys_digest,
            members,
            users,
        })
    }
}

/// Rejects an oversized device record.
pub(super) fn validate_record(record: Bytes) -> Result<Bytes, Error> {
    if record.len() > RECORD_BYTES_MAX {
        return Err(invalid("a device record must be at most 256 bytes"));
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_is_stopped_only_after_consecutive_recent_failures() {
        let (mut lookups, start) = (FailedLookups::default(), Instant::now());
        // The shard, the second, whether the lookup fails, and whether it is worth repeating.
        for case @ (shard, second, has_failed, expected) in [
            (0, 0, true, true),
            (0, 19, true, true),
            (0, 20, true, false),
            (1, 20, true, true),
            (0, 130, true, false),
            (0, 131, false, false),
            (0, 132, true, true),
            (0, 300, true, true),
        ] {
            let now = start + Duration::from_secs(second);
            let actual = lookups.record(ShardId(shard), has_failed, now);
            assert_eq!(actual, expected, "{case:?}");
        }
    }
}
