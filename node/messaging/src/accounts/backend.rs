//! The operations of an app's backend on its users and groups.
//!
//! They act with an administrator's authority, so their parameter types say whom they reach. Only
//! those that take an [`AnyUser`] reach users who signed up by phone number, and none of them
//! returns content. Each change goes through the [`Auditor`], which logs it if it is moderation.

use std::ops::Deref;

use bytes::Bytes;
use roost_base::app_id_mapping;
use roost_base::audit_log;
use roost_base::ids::{CANARY_PREFIX, GROUP_PREFIX, UserId};
use roost_cluster::blobs::BlobId;
use roost_cluster::router::client_errors;
use roost_proto::accounts::Group;
use roost_proto::peer::shard_request::Request;
use roost_proto::peer::shard_response::Response;
use roost_proto::peer::{AccessListEntry, AccountState, ReadAccessList, ReadGroup, UserExport};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::command::Command;
use roost_proto::storage::{
    AccessList, AddAppUser, ChangeGroup, ChangeMedia, DeleteMessage, Device, Moderation,
    RemoveAccount, RemoveAllDevices, RemoveDevice, ReportedMessage, SetPeer, Suspend,
    WithdrawMessages, change_media, moderation,
};
use roost_proto::v1::{Code, Error};

use super::app_users::sanitize_name;
use super::{Accounts, Identity, invalid, unexpected_response};
use crate::audit::Auditor;
use crate::limiter::Caller;

/// Maximum number of attempts to make the two directions of a pair agree.
const PAIR_ATTEMPTS_MAX: usize = 4;

/// The id of a user of any kind, or of a service account.
#[derive(Clone, Debug)]
pub struct AnyUser(UserId);

/// The id of a user who belongs to the app.
#[derive(Clone, Debug)]
pub struct AppUser(AnyUser);

/// The id of an app group, or of a user's group. The group's shard rejects the latter unless an app
/// user has created it.
#[derive(Clone, Debug)]
pub struct AppGroup(UserId);

impl AnyUser {
    /// Parses an address, such as `user:42` or a phone number.
    ///
    /// # Errors
    /// `INVALID` unless it is the address of a user or service account.
    pub fn from_address(address: &str) -> Result<Self, Error> {
        let user = app_id_mapping::parse(address).map_err(invalid)?;
        if user.to_ref().is_group() || user.as_str().starts_with(CANARY_PREFIX) {
            return Err(invalid("expected the address of a user"));
        }
        Ok(Self(user))
    }

    /// Returns the Roost id.
    #[must_use]
    pub fn id(&self) -> &UserId {
        &self.0
    }
}

impl Deref for AppUser {
    type Target = AnyUser;

    fn deref(&self) -> &AnyUser {
        &self.0
    }
}

impl AppUser {
    /// Maps the app's own id, such as `42`.
    ///
    /// # Errors
    /// `INVALID` if the id is empty or too long.
    pub fn from_app_id(id: &str) -> Result<Self, Error> {
        Ok(Self(AnyUser(app_id_mapping::user(id).map_err(invalid)?)))
    }

    /// Parses an address, such as `user:42`.
    ///
    /// # Errors
    /// `INVALID` unless it is the address of an app user.
    pub fn from_address(address: &str) -> Result<Self, Error> {
        let user = app_id_mapping::parse(address)
            .ok()
            .filter(|user| UserId::is_app_user(user.as_str()));
        user.map(|user| Self(AnyUser(user)))
            .ok_or_else(|| invalid("expected the address of an app user, user:ID"))
    }
}

impl AppGroup {
    /// Maps the app's own id, such as `team`. An id that starts with `group.` is a Roost id.
    ///
    /// # Errors
    /// `INVALID` if the id is empty, too long, or a malformed Roost id.
    pub fn from_app_id(id: &str) -> Result<Self, Error> {
        if id.starts_with(GROUP_PREFIX) {
            return UserId::parse(id).map(Self).map_err(invalid);
        }
        app_id_mapping::group(id).map(Self).map_err(invalid)
    }

    /// Returns the Roost id.
    #[must_use]
    pub fn id(&self) -> &UserId {
        &self.0
    }
}

impl Accounts {
    /// Creates an account, so that messages can be queued before its first login, or changes its
    /// profile. An empty `name` leaves the name unchanged.
    ///
    /// # Errors
    /// `NOT_FOUND` if the call only removes the avatar of a missing account; `OVERLOADED` while an
    /// earlier account with this id is being erased; `UNAVAILABLE`.
    pub async fn put_app_user(
        &self,
        auditor: &Auditor,
        user: &AppUser,
        name: &str,
        removes_avatar: bool,
    ) -> Result<(), Error> {
        let add = AddAppUser {
            user: user.id().to_string(),
            name: sanitize_name(name),
            device: None,
            removes_avatar,
        };
        let old_name = match name {
            "" => String::new(),
            _ => self.display_name(user).await?,
        };
        let replaces_name = !old_name.is_empty() && old_name != add.name;
        let change = self.propose_for(auditor, user, Command::AddAppUser(add));
        if replaces_name {
            let action = audit_log::Action::RenameUser;
            auditor.with_audit(action, user.id(), "", change).await?;
        } else {
            change.await?;
        }
        if removes_avatar || !name.is_empty() {
            self.announce_profile(&self.deviceless_identity(user.id().clone()));
        }
        Ok(())
    }

    /// Deletes a direct message to `recipient` for both users. `seq` is its number in their queue.
    ///
    /// # Errors
    /// `NOT_FOUND` if the author has never had an account, or the recipient has never had this seq;
    /// `QUEUE_FULL`, `OVERLOADED`, `UNAVAILABLE`.
    pub async fn delete_direct_message(
        &self,
        auditor: &Auditor,
        recipient: &AnyUser,
        author: &AnyUser,
        seq: u64,
    ) -> Result<(), Error> {
        self.known_user(author).await?;
        let delete = DeleteMessage {
            from: author.id().to_string(),
            to: recipient.id().to_string(),
            seq,
        };
        self.propose_for(auditor, recipient, Command::DeleteMessage(delete))
            .await
    }

    /// Deletes a message in any group, in the name of a service account.
    ///
    /// # Errors
    /// `NOT_FOUND` if there is no such group, author or message, or another member has sent it;
    /// `OVERLOADED`, `UNAVAILABLE`.
    pub async fn delete_reported_message(
        &self,
        auditor: &Auditor,
        service: &Identity,
        group: &UserId,
        (author, seq): (&AnyUser, u64),
    ) -> Result<(), Error> {
        self.known_user(author).await?;
        let author = author.id().to_string();
        let action = moderation::Action::DeleteReported(ReportedMessage { author, seq });
        (self.moderate(auditor, service, &AppGroup(group.clone()), action)).await
    }

    /// Deletes a user's file. The nodes remove its content on their own.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has no account; `UNAVAILABLE`.
    pub async fn delete_users_file(
        &self,
        auditor: &Auditor,
        owner: &AnyUser,
        id: BlobId,
    ) -> Result<(), Error> {
        let delete = ChangeMedia {
            user: owner.id().to_string(),
            by_device: 0,
            id: id.to_string(),
            step: Some(change_media::Step::Delete(true)),
        };
        (self.propose_for(auditor, owner, Command::ChangeMedia(delete))).await
    }

    /// Makes all shards withdraw the undelivered messages of a suspended user.
    ///
    /// # Errors
    /// `INVALID` unless the user is suspended; `UNAVAILABLE`.
    pub async fn withdraw_messages(&self, auditor: &Auditor, user: &AnyUser) -> Result<(), Error> {
        let withdraw = WithdrawMessages {
            user: user.id().to_string(),
        };
        (self.propose_for(auditor, user, Command::WithdrawMessages(withdraw))).await
    }

    /// Returns a user's devices and status, even if the account has been erased.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has never had an account, as with a mistyped id; `UNAVAILABLE`.
    pub async fn known_user(&self, user: &AnyUser) -> Result<AccountState, Error> {
        let account = self.load_account(Caller::Trusted, user.id()).await?;
        let is_known = account.exists || account.is_erased;
        is_known
            .then_some(account)
            .ok_or_else(|| not_found(user.id()))
    }

    /// Returns a user's devices and status.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has no account; `UNAVAILABLE`.
    pub async fn app_user(&self, user: &AppUser) -> Result<AccountState, Error> {
        let account = self.load_account(Caller::Trusted, user.id()).await?;
        if account.exists {
            Ok(account)
        } else {
            Err(not_found(user.id()))
        }
    }

    /// Returns a user's display name, which is empty if they have none.
    ///
    /// # Errors
    /// `UNAVAILABLE`.
    pub async fn display_name(&self, user: &AnyUser) -> Result<String, Error> {
        let identity = self.deviceless_identity(user.id().clone());
        Ok(self.get_profile(&identity, user.id().as_str()).await?.name)
    }

    /// Returns the groups that a user belongs to, without their members.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has no account; `UNAVAILABLE`.
    pub async fn app_user_groups(&self, user: &AppUser) -> Result<Vec<Group>, Error> {
        self.app_user(user).await?;
        Ok(self
            .list_groups(&self.deviceless_identity(user.id().clone()))
            .await?
            .groups)
    }

    /// Suspends a user, or lifts the suspension.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has never had an account; `UNAVAILABLE`.
    pub async fn suspend_user(
        &self,
        auditor: &Auditor,
        user: &AnyUser,
        suspended: bool,
    ) -> Result<(), Error> {
        let suspend = Suspend {
            user: user.id().to_string(),
            suspended,
        };
        let action = match suspended {
            true => audit_log::Action::Suspend,
            false => audit_log::Action::Resume,
        };
        let change = self.propose_for(auditor, user, Command::Suspend(suspend));
        auditor.with_audit(action, user.id(), "", change).await
    }

    /// Removes one device, or all of them if `device` is `None`.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has no account; `UNAVAILABLE`.
    pub async fn sign_out_user(
        &self,
        auditor: &Auditor,
        user: &AnyUser,
        device: Option<&Device>,
    ) -> Result<(), Error> {
        let id = user.id().to_string();
        let (action, name, command) = match device {
            Some(device) => {
                let remove = RemoveDevice {
                    user: id,
                    device: device.device,
                    ..RemoveDevice::default()
                };
                let action = audit_log::Action::RemoveDevice;
                (action, &device.name[..], Command::RemoveDevice(remove))
            }
            None => {
                let remove = Command::RemoveAllDevices(RemoveAllDevices { user: id });
                (audit_log::Action::RemoveAllDevices, "", remove)
            }
        };
        let change = self.propose_for(auditor, user, command);
        auditor.with_audit(action, user.id(), name, change).await
    }

    /// Erases a user. This is a single command, after which the shard finishes the work on its own.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has never had an account; `UNAVAILABLE`.
    pub async fn erase_user(&self, auditor: &Auditor, user: &AnyUser) -> Result<(), Error> {
        let remove = RemoveAccount {
            user: user.id().to_string(),
            ..RemoveAccount::default()
        };
        let change = self.propose_for(auditor, user, Command::RemoveAccount(remove));
        (auditor.with_audit(audit_log::Action::RemoveAccount, user.id(), "", change)).await
    }

    /// Returns a page of a user's data. `page_token` is empty for the first page.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has no account; `UNAVAILABLE`.
    pub async fn export_app_user(
        &self,
        user: &AppUser,
        page_token: Bytes,
    ) -> Result<UserExport, Error> {
        let page = self.export(user.id(), page_token).await?;
        // Check afterward, so that an erasure cannot pass for the end of the export.
        self.app_user(user).await.map(|_| page)
    }

    /// Allows two users to contact each other. After a failure, only one direction may be allowed
    /// until the call is repeated.
    ///
    /// # Errors
    /// `NOT_FOUND` if either user has no account; `INVALID` if they are the same; `UNAVAILABLE`.
    pub async fn allow_pair(
        &self,
        auditor: &Auditor,
        first: &AppUser,
        second: &AppUser,
    ) -> Result<(), Error> {
        match self.set_pair(auditor, [first, second], true).await {
            // A user may have been erased after one direction was stored.
            Err(error) if error.code() == Code::NotFound => self
                .forbid_pair(auditor, first, second)
                .await
                .and(Err(error)),
            result => result,
        }
    }

    /// Ends a pair, if it exists.
    ///
    /// # Errors
    /// `INVALID` if the users are the same; `UNAVAILABLE`.
    pub async fn forbid_pair(
        &self,
        auditor: &Auditor,
        first: &AppUser,
        second: &AppUser,
    ) -> Result<(), Error> {
        self.set_pair(auditor, [first, second], false).await
    }

    /// Returns a group, without the members who signed up by phone number.
    ///
    /// # Errors
    /// `NOT_FOUND` if the group does not exist; `UNAVAILABLE`.
    pub async fn app_group(&self, group: &AppGroup) -> Result<Group, Error> {
        let request = Request::ReadGroup(ReadGroup {
            group: group.0.to_string(),
            requester: String::new(),
            is_for_backend: true,
        });
        match self.query(Caller::Trusted, &group.0, request).await? {
            Response::Group(found) if found.group.is_empty() => Err(not_found(&group.0)),
            Response::Group(found) => Ok(found),
            _ => Err(unexpected_response()),
        }
    }

    /// Moderates or deletes a group in the name of a service account.
    ///
    /// # Errors
    /// `NOT_FOUND` if the group or message does not exist; `OVERLOADED`, `UNAVAILABLE`.
    pub async fn moderate(
        &self,
        auditor: &Auditor,
        service: &Identity,
        group: &AppGroup,
        action: moderation::Action,
    ) -> Result<(), Error> {
        let action = Action::Moderate(Moderation {
            action: Some(action),
        });
        self.change_app_group(auditor, service, group, action).await
    }

    /// Returns up to `limit` users of an access list who sort after `after`, which may be empty.
    ///
    /// # Errors
    /// `INVALID` if `after` is not a user id; `UNAVAILABLE`.
    pub async fn access_list(
        &self,
        owner: &UserId,
        list: AccessList,
        after: &str,
        limit: u32,
    ) -> Result<Vec<AccessListEntry>, Error> {
        if !after.is_empty() && !UserId::is_valid(after) {
            return Err(invalid("invalid cursor"));
        }
        let request = ReadAccessList {
            list: list.into(),
            after: after.to_owned(),
            limit,
            ..ReadAccessList::default()
        };
        self.read_access_list(owner, request).await
    }

    async fn read_access_list(
        &self,
        owner: &UserId,
        mut request: ReadAccessList,
    ) -> Result<Vec<AccessListEntry>, Error> {
        request.owner = owner.to_string();
        match self
            .query(Caller::Trusted, owner, Request::ReadAccessList(request))
            .await?
        {
            Response::AccessList(page) => Ok(page.entries),
            _ => Err(unexpected_response()),
        }
    }

    /// Stores both directions of a pair. The row of the user with the lower id decides, and is read
    /// again after each write of the other row, so that concurrent calls leave the two equal.
    async fn set_pair(
        &self,
        auditor: &Auditor,
        mut users: [&AppUser; 2],
        mut is_allowed: bool,
    ) -> Result<(), Error> {
        users.sort_by_key(|user| user.id().as_str());
        let [lower, higher] = users;
        self.set_peer(auditor, lower, higher, is_allowed).await?;
        for _ in 0..PAIR_ATTEMPTS_MAX {
            self.set_peer(auditor, higher, lower, is_allowed).await?;
            let request = ReadAccessList {
                list: AccessList::Peers.into(),
                only_user: higher.id().to_string(),
                ..ReadAccessList::default()
            };
            let is_listed = !self.read_access_list(lower.id(), request).await?.is_empty();
            if is_listed == is_allowed {
                return Ok(());
            }
            is_allowed = is_listed;
        }
        Err(client_errors::throttled(
            Code::Overloaded,
            "other calls keep changing this pair",
            0,
        ))
    }

    async fn set_peer(
        &self,
        auditor: &Auditor,
        user: &AppUser,
        peer: &AppUser,
        is_allowed: bool,
    ) -> Result<(), Error> {
        let peer_incarnation = if is_allowed {
            self.app_user(peer).await?.incarnation
        } else {
            0
        };
        let set = SetPeer {
            user: user.id().to_string(),
            peer: peer.id().to_string(),
            peer_incarnation,
        };
        self.propose_for(auditor, user, Command::SetPeer(set)).await
    }

    pub(super) async fn change_app_group(
        &self,
        auditor: &Auditor,
        service: &Identity,
        group: &AppGroup,
        action: Action,
    ) -> Result<(), Error> {
        let change = Command::ChangeGroup(ChangeGroup {
            group: group.0.to_string(),
            requester: service.user.to_string(),
            action: Some(action),
        });
        let propose = |command| self.propose(service.caller(), &group.0, command);
        auditor
            .with_moderation_audit(&group.0, change, propose)
            .await
    }

    async fn propose_for(
        &self,
        auditor: &Auditor,
        user: &AnyUser,
        command: Command,
    ) -> Result<(), Error> {
        let propose = |command| self.propose(Caller::Trusted, user.id(), command);
        auditor
            .with_moderation_audit(user.id(), command, propose)
            .await
    }
}

fn not_found(id: &UserId) -> Error {
    let reason = format!("{} does not exist", app_id_mapping::address(id.as_str()));
    client_errors::permanent(Code::NotFound, &reason)
}
