//! The operations of an app's backend on its users and groups.
//!
//! They act with an administrator's authority, so they take only an [`AppUser`] or [`AppGroup`].
//! A user who signed up by phone number cannot be passed to them. Each change goes through the
//! [`Auditor`], which logs it if it is moderation.

use bytes::Bytes;
use roost_base::app_id_mapping;
use roost_base::audit_log;
use roost_base::ids::{GROUP_PREFIX, UserId};
use roost_cluster::router::client_errors;
use roost_proto::accounts::Group;
use roost_proto::peer::shard_request::Request;
use roost_proto::peer::shard_response::Response;
use roost_proto::peer::{AccessListEntry, AccountState, ReadAccessList, ReadGroup, UserExport};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::command::Command;
use roost_proto::storage::{
    AccessList, AddAppUser, ChangeGroup, DeleteMessage, Moderation, RemoveAccount,
    RemoveAllDevices, RemoveDevice, SetPeer, Suspend, moderation,
};
use roost_proto::v1::{Code, Error};

use super::app_users::sanitize_name;
use super::{Accounts, Identity, invalid, unexpected_response};
use crate::audit::Auditor;
use crate::limiter::Caller;

/// Maximum number of attempts to make the two directions of a pair agree.
const PAIR_ATTEMPTS_MAX: usize = 4;

/// The id of a user who belongs to the app.
#[derive(Clone, Debug)]
pub struct AppUser(UserId);

/// The id of an app group, or of a user's group. The group's shard rejects the latter unless an app
/// user has created it.
#[derive(Clone, Debug)]
pub struct AppGroup(UserId);

impl AppUser {
    /// Maps the app's own id, such as `42`.
    ///
    /// # Errors
    /// `INVALID` if the id is empty or too long.
    pub fn from_app_id(id: &str) -> Result<Self, Error> {
        app_id_mapping::user(id).map(Self).map_err(invalid)
    }

    /// Parses an address, such as `user:42`.
    ///
    /// # Errors
    /// `INVALID` unless it is the address of an app user.
    pub fn from_address(address: &str) -> Result<Self, Error> {
        let user = app_id_mapping::parse(address)
            .ok()
            .filter(|user| UserId::is_app_user(user.as_str()));
        user.map(Self)
            .ok_or_else(|| invalid("expected the address of an app user, user:ID"))
    }

    /// Returns the Roost id.
    #[must_use]
    pub fn id(&self) -> &UserId {
        &self.0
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
            user: user.0.to_string(),
            name: sanitize_name(name),
            device: None,
            removes_avatar,
        };
        let old_name = match name {
            "" => String::new(),
            _ => self.app_user_name(user).await?,
        };
        let replaces_name = !old_name.is_empty() && old_name != add.name;
        let change = self.propose_for(auditor, user, Command::AddAppUser(add));
        if replaces_name {
            let action = audit_log::Action::RenameUser;
            auditor.with_audit(action, &user.0, "", change).await?;
        } else {
            change.await?;
        }
        if removes_avatar || !name.is_empty() {
            self.announce_profile(&self.deviceless_identity(user.0.clone()));
        }
        Ok(())
    }

    /// Deletes a direct message to `recipient` for both users. `seq` is its number in their queue.
    ///
    /// # Errors
    /// `INVALID` if the author signed up by phone number; `NOT_FOUND` if the recipient has never
    /// had this seq; `QUEUE_FULL`, `OVERLOADED`, `UNAVAILABLE`.
    pub async fn delete_direct_message(
        &self,
        auditor: &Auditor,
        recipient: &AppUser,
        author: &UserId,
        seq: u64,
    ) -> Result<(), Error> {
        let delete = DeleteMessage {
            from: author.to_string(),
            to: recipient.0.to_string(),
            seq,
        };
        self.propose_for(auditor, recipient, Command::DeleteMessage(delete))
            .await
    }

    /// Returns a user's devices and status.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has no account; `UNAVAILABLE`.
    pub async fn app_user(&self, user: &AppUser) -> Result<AccountState, Error> {
        let account = self.load_account(Caller::Trusted, &user.0).await?;
        if account.exists {
            Ok(account)
        } else {
            Err(not_found(&user.0))
        }
    }

    /// Returns a user's display name, which is empty if they have none.
    ///
    /// # Errors
    /// `UNAVAILABLE`.
    pub async fn app_user_name(&self, user: &AppUser) -> Result<String, Error> {
        let identity = self.deviceless_identity(user.0.clone());
        Ok(self.get_profile(&identity, user.0.as_str()).await?.name)
    }

    /// Returns the groups that a user belongs to, without their members.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has no account; `UNAVAILABLE`.
    pub async fn app_user_groups(&self, user: &AppUser) -> Result<Vec<Group>, Error> {
        self.app_user(user).await?;
        Ok(self
            .list_groups(&self.deviceless_identity(user.0.clone()))
            .await?
            .groups)
    }

    /// Suspends a user, or lifts the suspension.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has no account; `UNAVAILABLE`.
    pub async fn suspend_app_user(
        &self,
        auditor: &Auditor,
        user: &AppUser,
        suspended: bool,
    ) -> Result<(), Error> {
        let suspend = Suspend {
            user: user.0.to_string(),
            suspended,
        };
        self.propose_for(auditor, user, Command::Suspend(suspend))
            .await
    }

    /// Removes one device, or all of them if `device` is `None`.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has no account; `UNAVAILABLE`.
    pub async fn sign_out_app_user(
        &self,
        auditor: &Auditor,
        user: &AppUser,
        device: Option<u32>,
    ) -> Result<(), Error> {
        let id = user.0.to_string();
        let command = match device {
            Some(device) => Command::RemoveDevice(RemoveDevice {
                user: id,
                device,
                ..RemoveDevice::default()
            }),
            None => Command::RemoveAllDevices(RemoveAllDevices { user: id }),
        };
        self.propose_for(auditor, user, command).await
    }

    /// Erases a user. This is a single command, after which the shard finishes the work on its own.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has never had an account; `UNAVAILABLE`.
    pub async fn erase_app_user(&self, auditor: &Auditor, user: &AppUser) -> Result<(), Error> {
        let remove = RemoveAccount {
            user: user.0.to_string(),
            ..RemoveAccount::default()
        };
        self.propose_for(auditor, user, Command::RemoveAccount(remove))
            .await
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
        let page = self.export(&user.0, page_token).await?;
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
        users.sort_by_key(|user| user.0.as_str());
        let [lower, higher] = users;
        self.set_peer(auditor, lower, higher, is_allowed).await?;
        for _ in 0..PAIR_ATTEMPTS_MAX {
            self.set_peer(auditor, higher, lower, is_allowed).await?;
            let request = ReadAccessList {
                list: AccessList::Peers.into(),
                only_user: higher.0.to_string(),
                ..ReadAccessList::default()
            };
            let is_listed = !self.read_access_list(&lower.0, request).await?.is_empty();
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
            user: user.0.to_string(),
            peer: peer.0.to_string(),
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
        user: &AppUser,
        command: Command,
    ) -> Result<(), Error> {
        let propose = |command| self.propose(Caller::Trusted, &user.0, command);
        auditor
            .with_moderation_audit(&user.0, command, propose)
            .await
    }
}

fn not_found(id: &UserId) -> Error {
    let reason = format!("{} does not exist", app_id_mapping::address(id.as_str()));
    client_errors::permanent(Code::NotFound, &reason)
}
