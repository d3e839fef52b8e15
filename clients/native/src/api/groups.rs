//! Group management. Each change also appears as a message in the group's chat.

use roost_api::{accounts as wire, v1};

use super::Roost;
use crate::context::{Login, call};
use crate::{
    Avatar, Error, GroupInfo, GroupMember, GroupPatch, GroupReceipts, GroupRole, Message, Result,
};

impl Roost {
    /// Creates a group that the user owns.
    ///
    /// # Errors
    /// `Server` with `INVALID` if the name is empty or too long, or a member's id is malformed.
    ///
    /// # Examples
    /// ```
    #[doc = include_str!("../../doc-examples/groups.rs")]
    /// ```
    pub async fn create_group(&self, name: String, members: Vec<String>) -> Result<GroupInfo> {
        let request = wire::CreateGroupRequest {
            group: format!("group.{}", uuid::Uuid::new_v4()),
            name,
            members,
        };
        self.with_login(async |login| {
            store_joined(&login, call!(login.rpc, create_group, request)?).await
        })
        .await
    }

    /// Fetches a group and its members.
    ///
    /// # Errors
    /// `Server` with `NOT_FOUND` unless the user is a member.
    pub async fn get_group(&self, group: String) -> Result<GroupInfo> {
        let request = wire::GetGroupRequest { group };
        self.with_login(async |login| call!(login.rpc, get_group, request).map(GroupInfo::from))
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
            group,
            name: name.unwrap_or_default(),
            add,
            remove,
            roles: roles.into_iter().map(Into::into).collect(),
            only_admins_post,
            avatar: avatar.map(|avatar| wire::GroupAvatar {
                avatar: avatar.bytes.into(),
                avatar_type: avatar.mime_type,
            }),
        };
        self.with_login(async |login| call!(login.rpc, change_group, request).map(drop))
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
    pub async fn join_group(&self, group: String, code: String) -> Result<GroupInfo> {
        let request = wire::JoinGroupRequest { group, code };
        self.with_login(async |login| {
            store_joined(&login, call!(login.rpc, join_group, request)?).await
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

async fn store_joined(login: &Login, group: wire::Group) -> Result<GroupInfo> {
    login
        .database
        .transact(|tx| tx.store_group(&group).map(|()| group.into()))
        .await
}

impl From<wire::Group> for GroupInfo {
    fn from(group: wire::Group) -> Self {
        let members = group.members.into_iter().map(|member| GroupMember {
            role: match member.role() {
                v1::GroupRole::Unspecified | v1::GroupRole::Member => GroupRole::Member,
                v1::GroupRole::Admin => GroupRole::Admin,
                v1::GroupRole::Owner => GroupRole::Owner,
            },
            user: member.user,
            is_invited: member.is_invited,
        });
        Self {
            id: group.group,
            name: group.name,
            members: members.collect(),
            only_admins_post: group.only_admins_post,
            mute_ends_ms: crate::clamp(group.mute_ends_ms),
        }
    }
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
