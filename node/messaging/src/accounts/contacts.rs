//! Contact lists, contact discovery and profiles.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use roost_base::ids::{ShardId, UserId};
use roost_client::sanitize_display_name;
use roost_proto::accounts::{
    Avatar, ContactList, FindContactsRequest, FoundContact, FoundContacts, Profile, Profiles,
    SetContactRequest, SubscribeRequest, UpdateProfileRequest,
};
use roost_proto::peer::{FindUsers, ReadContacts, ReadProfile, shard_request, shard_response};
use roost_proto::storage::{Access, SetContact, SetProfile, Subscribe, command};
use roost_proto::v1::{Code, Error, PubsubEvent, Subscription};
use tokio::time::timeout;

use super::pubsub::PROFILE_TOPIC;
use super::{Accounts, Identity, invalid, phone, unexpected_response};
use crate::limiter::AdmittedQuery;

/// Maximum number of phone numbers looked up per call.
const PHONES_MAX: usize = 1000;
/// Number of shards queried concurrently for phone numbers.
const LOOKUP_CONCURRENCY: usize = 64;
/// Maximum number of profiles read per call.
const PROFILES_MAX: usize = 100;
/// Number of profiles queried concurrently.
const PROFILE_CONCURRENCY: usize = 25;
/// Timeout for reading each profile in a batch request.
const PROFILE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of a user's name, in bytes.
pub(super) const NAME_BYTES_MAX: usize = 128;
/// Maximum number of groups per contact.
const GROUPS_MAX: usize = 8;
/// Maximum length of a contact group's name, in bytes.
const GROUP_NAME_BYTES_MAX: usize = 64;
/// Maximum size of an avatar, in bytes.
const AVATAR_BYTES_MAX: usize = 64 * 1024;
/// Maximum length of an avatar's media type, in bytes.
const AVATAR_TYPE_BYTES_MAX: usize = 64;

impl Accounts {
    /// Returns the account's contact list, plus pending subscription requests from users who are
    /// not on the list.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the shard does not respond.
    pub async fn list_contacts(&self, identity: &Identity) -> Result<ContactList, Error> {
        let request = shard_request::Request::ReadContacts(ReadContacts {
            user: identity.user.to_string(),
            device: identity.device,
        });
        match self
            .query(identity.caller(), &identity.user, request)
            .await?
        {
            shard_response::Response::Contacts(response) => Ok(ContactList {
                contacts: response.contacts,
            }),
            _ => Err(unexpected_response()),
        }
    }

    /// Adds, updates or removes an entry in the contact list.
    ///
    /// # Errors
    /// `INVALID`, `QUEUE_FULL` if the list is full, or a rejection by the shard.
    pub async fn set_contact(
        &self,
        identity: &Identity,
        request: SetContactRequest,
    ) -> Result<(), Error> {
        let groups = request
            .groups
            .iter()
            .map(|group| sanitize_display_name(group));
        let request = SetContactRequest {
            name: sanitize_display_name(&request.name),
            groups: groups.collect(),
            ..request
        };
        validate_text_field("a contact's name", &request.name, NAME_BYTES_MAX)?;
        if request.groups.len() > GROUPS_MAX {
            return Err(invalid("a contact can be in at most 8 groups"));
        }
        for group in &request.groups {
            validate_text_field("a group's name", group, GROUP_NAME_BYTES_MAX)?;
        }
        let peer = UserId::parse(&request.user).map_err(invalid)?;
        let command = command::Command::SetContact(SetContact {
            user: identity.user.to_string(),
            by_device: identity.device,
            peer: peer.to_string(),
            name: request.name,
            groups: request.groups,
            removed: request.removed,
        });
        self.propose_as(identity, command).await
    }

    /// Changes the presence subscription between the caller and another user.
    ///
    /// # Errors
    /// `INVALID`, `QUEUE_FULL` if the contact list is full, or a rejection by the shard.
    pub async fn subscribe(
        &self,
        identity: &Identity,
        request: SubscribeRequest,
    ) -> Result<(), Error> {
        let peer = UserId::parse(&request.user).map_err(invalid)?;
        if request.action() == Subscription::Unspecified {
            return Err(invalid("the request does not specify an action"));
        }
        let command = command::Command::Subscribe(Subscribe {
            user: identity.user.to_string(),
            by_device: identity.device,
            peer: peer.to_string(),
            action: request.action,
        });
        self.propose_as(identity, command).await
    }

    /// Returns those of the given phone numbers that have an account. Invalid numbers are ignored.
    ///
    /// # Errors
    /// `INVALID` for too many numbers or an unknown country; `TOO_MANY_REQUESTS` after too many
    /// lookups in recent hours; `UNAVAILABLE` if a shard does not respond.
    pub async fn find_contacts(
        &self,
        identity: &Identity,
        request: FindContactsRequest,
    ) -> Result<FoundContacts, Error> {
        if request.phones.len() > PHONES_MAX {
            return Err(invalid(
                "at most 1,000 phone numbers can be looked up at once",
            ));
        }
        let country =
            phone::parse_country(&request.country)?.or_else(|| phone::country_of(&identity.user));
        let mut phones = Vec::new();
        let mut users_by_shard: BTreeMap<ShardId, BTreeSet<String>> = BTreeMap::new();
        for phone in request.phones {
            if let Some(user) = phone::parse(&phone, country) {
                let users = users_by_shard
                    .entry(self.router.shard_of(&user))
                    .or_default();
                users.insert(user.to_string());
                phones.push((phone, user));
            }
        }
        let queries = users_by_shard.into_iter().map(|(shard, users)| {
            let query = shard_request::Request::FindUsers(FindUsers {
                users: users.into_iter().collect(),
                requester: identity.user.to_string(),
            });
            (shard, query)
        });
        let caller = identity.caller();
        let admitted_queries = self.limiter.admit(&caller, queries.collect()).await?;
        let responses: Vec<_> = admitted_queries
            .into_iter()
            .map(AdmittedQuery::send)
            .collect();
        let mut responses = stream::iter(responses).buffer_unordered(LOOKUP_CONCURRENCY);
        let mut registered_users = BTreeSet::new();
        while let Some(response) = responses.next().await {
            match response? {
                shard_response::Response::FoundUsers(response) => {
                    registered_users.extend(response.users)
                }
                _ => return Err(unexpected_response()),
            }
        }
        let phones = phones.into_iter();
        let contacts = phones.filter(|(_, user)| registered_users.contains(user.as_str()));
        let contacts = contacts.map(|(phone, user)| FoundContact {
            phone,
            user: user.to_string(),
        });
        Ok(FoundContacts {
            contacts: contacts.collect(),
        })
    }

    /// Returns the parts of a user's profile that the caller may see. The profile is empty if the
    /// user does not share anything or does not have an account.
    ///
    /// # Errors
    /// `INVALID`; `TOO_MANY_REQUESTS` after too many profile reads; `UNAVAILABLE` if the user's
    /// shard does not respond.
    pub async fn get_profile(&self, identity: &Identity, user: &str) -> Result<Profile, Error> {
        let user = UserId::parse(user).map_err(invalid)?;
        let query = shard_request::Request::ReadProfile(profile_query(identity, &user));
        extract_profile(self.query(identity.caller(), &user, query).await?)
    }

    /// Returns the profiles of several users, without their avatars. A user whose shard does not
    /// respond within [`PROFILE_TIMEOUT`] is omitted, so that one slow shard does not delay the
    /// whole response. Strangers are omitted while the caller's lookup budget is exhausted.
    ///
    /// # Errors
    /// `INVALID`; `TOO_MANY_REQUESTS` after too many profile reads.
    pub async fn get_profiles(
        &self,
        identity: &Identity,
        users: &[String],
    ) -> Result<Profiles, Error> {
        if users.len() > PROFILES_MAX {
            return Err(invalid("at most 100 profiles can be read at once"));
        }
        let users = users.iter().map(|user| UserId::parse(user));
        let users: Vec<UserId> = users.collect::<Result<_, _>>().map_err(invalid)?;
        let query = |user| {
            let query = shard_request::Request::ReadProfile(ReadProfile {
                omits_avatar: true,
                ..profile_query(identity, user)
            });
            (self.router.shard_of(user), query)
        };
        let caller = identity.caller();
        let queries = users.iter().map(query).collect();
        let admitted_queries = self.limiter.admit(&caller, queries).await?;
        let reads = users
            .iter()
            .zip(admitted_queries)
            .map(
                |(user, query)| async move { (user, timeout(PROFILE_TIMEOUT, query.send()).await) },
            );
        let mut reads =
            stream::iter(reads.collect::<Vec<_>>()).buffer_unordered(PROFILE_CONCURRENCY);
        let mut result = Profiles::default();
        let mut rejection = None;
        while let Some((user, response)) = reads.next().await {
            match response.map(|response| response.and_then(extract_profile)) {
                Ok(Ok(profile)) => drop(result.profiles.insert(user.to_string(), profile)),
                Ok(Err(error)) if error.code() == Code::TooManyRequests => rejection = Some(error),
                Ok(Err(_)) | Err(_) => {}
            }
        }
        match rejection {
            Some(error) if result.profiles.is_empty() => Err(error),
            _ => Ok(result),
        }
    }

    /// Replaces the user's profile and notifies their contacts.
    ///
    /// # Errors
    /// See [`Accounts::update_profile`].
    pub async fn set_profile(&self, identity: &Identity, profile: Profile) -> Result<(), Error> {
        let update = UpdateProfileRequest {
            name: Some(profile.name),
            avatar: Some(Avatar {
                avatar: profile.avatar,
                avatar_type: profile.avatar_type,
            }),
            contacts_only: Some(profile.contacts_only),
            is_unlisted: Some(profile.is_unlisted),
        };
        self.update_profile(identity, update).await
    }

    /// Changes some fields of the user's profile and notifies their contacts.
    ///
    /// # Errors
    /// `INVALID` if a field is too long, or a rejection by the shard.
    pub async fn update_profile(
        &self,
        identity: &Identity,
        update: UpdateProfileRequest,
    ) -> Result<(), Error> {
        self.store_profile(identity, update).await?;
        self.announce_profile(identity);
        Ok(())
    }

    /// Tells a user's devices and contacts that the profile has changed.
    pub(super) fn announce_profile(&self, identity: &Identity) {
        let event = PubsubEvent {
            topic: PROFILE_TOPIC.to_owned(),
            ..PubsubEvent::default()
        };
        self.broadcast_pubsub_event(identity, event, Access::Contacts);
    }

    /// Like [`Accounts::update_profile`], but does not notify contacts. For callers that are about
    /// to make another change.
    pub async fn store_profile(
        &self,
        identity: &Identity,
        mut update: UpdateProfileRequest,
    ) -> Result<(), Error> {
        if let Some(name) = &mut update.name {
            *name = sanitize_display_name(name);
            validate_text_field("a name", name, NAME_BYTES_MAX)?;
        }
        if let Some(avatar) = &update.avatar {
            validate_avatar(&avatar.avatar, &avatar.avatar_type)?;
        }
        let command = command::Command::SetProfile(SetProfile {
            user: identity.user.to_string(),
            by_device: identity.device,
            update: Some(update),
        });
        self.propose_as(identity, command).await
    }
}

fn profile_query(identity: &Identity, user: &UserId) -> ReadProfile {
    ReadProfile {
        user: user.to_string(),
        requester: identity.user.to_string(),
        omits_avatar: false,
    }
}

fn extract_profile(response: shard_response::Response) -> Result<Profile, Error> {
    match response {
        shard_response::Response::Profile(profile) => Ok(profile),
        shard_response::Response::NoAccount(_) => Ok(Profile::default()),
        _ => Err(unexpected_response()),
    }
}

/// Rejects an avatar or media type that is too long.
pub(super) fn validate_avatar(avatar: &[u8], media_type: &str) -> Result<(), Error> {
    validate_text_field("an avatar's media type", media_type, AVATAR_TYPE_BYTES_MAX)?;
    if avatar.len() <= AVATAR_BYTES_MAX {
        Ok(())
    } else {
        Err(invalid("an avatar must be at most 64 KiB"))
    }
}

fn validate_text_field(field: &str, text: &str, bytes_max: usize) -> Result<(), Error> {
    if text.len() <= bytes_max && !text.contains(char::is_control) {
        Ok(())
    } else {
        Err(invalid(format!(
            "{field} must be at most {bytes_max} bytes and must not contain line breaks"
        )))
    }
}
