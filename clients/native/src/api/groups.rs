//! Group management. Each change also appears as a message in the group's chat.

use prost::Message as _;
use roost_api::{accounts as wire, v1};

use super::{Roost, call_once};
use crate::context::{Login, call};
use crate::workers::fetch_group;
use crate::{
    Avatar, Error, Group, GroupMember, GroupPatch, GroupReceipts, GroupRole, Message, Result,
};

/// Maximum number of fetches after a change. Its own notices can overtake the first ones.
const REFRESH_ATTEMPTS_MAX: u32 = 3;

impl Roost {
    /// Creates a group that the user owns. After an error, repeating the call with the same
    /// arguments does not create a second group, even after a restart.
    ///
    /// `is_encrypted` defaults to that of the account, and can never change. An encrypted group has
    /// at most 256 members, and users whose `get_encryption` is `Off` do not join it.
    ///
    /// # Errors
    /// `Server` with `INVALID` if the name is empty or too long, or a member's id is malformed, or
    /// with `FORBIDDEN` if only the group is encrypted.
    ///
    /// # Examples
    /// ```
    #[doc = include_str!("../../doc-examples/groups.rs")]
    /// ```
    pub async fn create_group(
        &self,
        name: String,
        members: Vec<String>,
        is_encrypted: Option<bool>,
    ) -> Result<Group> {
        let mut request = wire::CreateGroupRequest {
            group: String::new(),
            name,
            members,
        };
        self.with_login(async move |login| {
            let login = &login;
            request.group += match is_encrypted.unwrap_or(login.me.is_encrypted) {
                true => roost_encryption::GROUP_PREFIX,
                false => "group.",
            };
            call_once(login, &request.encode_to_vec(), |id| async move {
                request.group += &id;
                let (id, members) = (request.group.clone(), request.members.clone());
                // Any member that the server adds to these is announced.
                if login.me.is_encrypted && id.starts_with(roost_encryption::GROUP_PREFIX) {
                    let id = id.clone();
                    (login.database)
                        .transact(move |tx| {
                            tx.keyring(|keyring| keyring.apply_members(&id, &members))
                        })
                        .await?;
                }
                join(login, id, async { call!(login.rpc, create_group, request) }).await
            })
            .await
        })
        .await
    }

    /// Returns a group and its members from the store, also after the user has left it. It makes a
    /// request only if this device has never had the members.
    ///
    /// # Errors
    /// For that request, `Server` with `NOT_FOUND` unless the user is a member.
    pub async fn get_group(&self, group: String) -> Result<Group> {
        let id = group.clone();
        if let Some(stored) = self.read(move |tx| tx.group(&id)).await? {
            return Ok(stored);
        }
        self.with_login(async |login| {
            fetch_group(&login, &group).await?;
            let stored = login.database.transact(move |tx| tx.group(&group)).await?;
            stored.ok_or_else(|| Error::internal("the server returned another group"))
        })
        .await
    }

    /// Changes a group. Any member can leave; other changes require an admin, and roles an owner.
    ///
    /// # Errors
    /// `Server` with `FORBIDDEN`, `NOT_FOUND` or `INVALID`; `Invalid` if the avatar is too large.
    pub async fn change_group(&self, group: String, patch: GroupPatch) -> Result<()> {
        patch.avatar.iter().try_for_each(Avatar::validate)?;
        let GroupPatch {
            name,
            add,
            remove,
            roles,
            only_admins_post,
            avatar,
        } = patch;
        let request = wire::ChangeGroupRequest {
            group: group.clone(),
            name: name.unwrap_or_default(),
            add,
            remove,
            roles: roles.into_iter().map(Into::into).collect(),
            only_admins_post,
            avatar: avatar.map(Into::into),
        };
        self.with_login(async move |login| {
            call!(login.rpc, change_group, request)?;
            for _ in 0..REFRESH_ATTEMPTS_MAX {
                // After an error, the notices bring the change.
                if fetch_group(&login, &group).await != Ok(false) {
                    break;
                }
            }
            Ok(())
        })
        .await
    }

    /// Returns a code with which anyone can join a group, and invalidates the previous one.
    ///
    /// # Errors
    /// `Server` with `FORBIDDEN` unless the user is an admin.
    pub async fn create_group_invite(&self, group: String) -> Result<String> {
        let request = wire::CreateGroupInviteRequest { group };
        self.with_login(async |login| Ok(call!(login.rpc, create_group_invite, request)?.code))
            .await
    }

    /// Joins a group with an invite code.
    ///
    /// # Errors
    /// `Server` with `NOT_FOUND` if the code is not valid.
    pub async fn join_group(&self, group: String, code: String) -> Result<Group> {
        let request = wire::JoinGroupRequest { group, code };
        self.with_login(async |login| {
            let id = request.group.clone();
            join(&login, id, async { call!(login.rpc, join_group, request) }).await
        })
        .await
    }

    /// Fetches the members who have received and read one of the user's own group messages.
    ///
    /// # Errors
    /// `NotSentYet`; `Server` with `NOT_FOUND` after 30 days.
    pub async fn get_group_receipts(&self, message: Message) -> Result<GroupReceipts> {
        let message = self.read(move |tx| tx.reload(&message)).await?;
        let seq = message.message_ref.ok_or(Error::NotSentYet)?.seq as u64;
        let request = wire::GetGroupReceiptsRequest {
            group: message.chat,
            seq,
        };
        let receipts = self.with_login(async |login| call!(login.rpc, get_group_receipts, request));
        let wire::GroupReceipts {
            recipients,
            delivered_to,
            read_by,
            ..
        } = receipts.await?;
        Ok(GroupReceipts {
            recipients,
            delivered_to,
            read_by,
        })
    }
}

/// Makes a call with which the user becomes a member, and stores its response.
async fn join(
    Login { database, .. }: &Login,
    id: String,
    call: impl Future<Output = Result<wire::Group>>,
) -> Result<Group> {
    let address = id.clone();
    let version = database.transact(move |tx| tx.group_version(&id)).await?;
    // The address says whether the group is encrypted, so the server must not choose it.
    let group = wire::Group {
        group: address,
        ..call.await?
    };
    let store = database.transact(move |tx| {
        tx.store_membership(&group)?;
        tx.store_group(group.clone(), version)?;
        Ok(group.into())
    });
    store.await
}

impl From<GroupMember> for v1::GroupMember {
    fn from(member: GroupMember) -> Self {
        let role = match member.role {
            GroupRole::Member => v1::GroupRole::Member,
            GroupRole::Admin => v1::GroupRole::Admin,
            GroupRole::Owner => v1::GroupRole::Owner,
        };
        Self {
            user: member.user,
            role: role.into(),
            is_invited: false,
        }
    }
}
