//! Group queries and management. Group messages follow the same path as all other messages.

use std::collections::HashMap;
use std::time::Duration;

use roost_base::ids::UserId;
use roost_client::sanitize_display_name;
use roost_cluster::router::client_errors;
use roost_proto::accounts::{
    ChangeGroupRequest, CreateGroupRequest, GetGroupReceiptsRequest, Group, GroupInvite, GroupList,
    GroupReceipts, JoinGroupRequest,
};
use roost_proto::peer::{ReadGroup, ReadGroupReceipts, ReadGroups, shard_request, shard_response};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::{ChangeGroup, GroupEdit, command};
use roost_proto::v1::{Code, Error};
use roost_state::shard::NAMES_MAX;

use super::contacts::validate_avatar;
use super::{Accounts, AppGroup, Identity, invalid, random_code, unexpected_response};
use crate::audit::Auditor;

/// Length of a group invite code, at 5 bits per character.
const INVITE_CODE_CHARS: usize = 26;

/// Maximum length of a group name, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// Delays between polls while waiting for the new members' shards to respond. They add up to 5 s.
const JOIN_POLL_DELAYS_MS: [u64; 8] = [20, 40, 80, 160, 300, 700, 1_200, 2_500];

impl Accounts {
    /// Creates a group. If an earlier attempt already created it, returns that group.
    ///
    /// # Errors
    /// `INVALID` (also for too many members), `ALREADY_EXISTS`, or a rejection by the shard.
    pub async fn create_group(
        &self,
        actor: &Identity,
        request: CreateGroupRequest,
    ) -> Result<Group, Error> {
        let name = validate_group_name(&request.name)?;
        validate_user_count(request.members.len())?;
        if name.is_empty() {
            return Err(invalid("the group name must not be empty"));
        }
        let group = parse_group_id(&request.group)?;
        let edit = GroupEdit {
            name,
            add: normalize_user_ids(&request.members)?,
            ..GroupEdit::default()
        };
        self.check_can_join(actor, &group).await?;
        self.propose_group_action(actor, &group, Action::Create(edit))
            .await?;
        let result = self.get_group(actor, &request.group).await;
        result.map_err(|error| match error.code() {
            Code::NotFound => client_errors::permanent(
                Code::AlreadyExists,
                "a group with this address already exists",
            ),
            _ => error,
        })
    }

    /// Changes a group's name, members and rules.
    ///
    /// # Errors
    /// `INVALID`; `NOT_FOUND` if the caller is not a member; `FORBIDDEN` if the caller lacks
    /// permission; `QUEUE_FULL` for too many members.
    pub async fn change_group(
        &self,
        actor: &Identity,
        request: ChangeGroupRequest,
    ) -> Result<(), Error> {
        let name = validate_group_name(&request.name)?;
        validate_user_count(request.add.len() + request.remove.len() + request.roles.len())?;
        if let Some(avatar) = &request.avatar {
            validate_avatar(&avatar.avatar, &avatar.avatar_type)?;
        }
        let group = parse_group_id(&request.group)?;
        let edit = GroupEdit {
            name,
            add: normalize_user_ids(&request.add)?,
            remove: normalize_user_ids(&request.remove)?,
            roles: request.roles,
            only_admins_post: request.only_admins_post,
            avatar: request.avatar,
        };
        self.propose_group_action(actor, &group, Action::Edit(edit))
            .await
    }

    /// Creates an invite code that lets anyone join a group. Only the code's hash is stored.
    ///
    /// # Errors
    /// Same as [`Accounts::change_group`].
    pub async fn create_group_invite(
        &self,
        actor: &Identity,
        group: &str,
    ) -> Result<GroupInvite, Error> {
        let id = parse_group_id(group)?;
        let code = random_code(INVITE_CODE_CHARS);
        let hash = self.secret().code_hash(group, &code).to_vec();
        self.propose_group_action(actor, &id, Action::Invite(hash.into()))
            .await?;
        Ok(GroupInvite { code })
    }

    /// Joins a group with an invite code.
    ///
    /// # Errors
    /// `NOT_FOUND` if the code is invalid; `QUEUE_FULL` if the group is full.
    pub async fn join_group(
        &self,
        actor: &Identity,
        request: JoinGroupRequest,
    ) -> Result<Group, Error> {
        let JoinGroupRequest { group, code } = request;
        let id = parse_group_id(&group)?;
        let hash = self.secret().code_hash(&group, &code).to_vec();
        self.check_can_join(actor, &id).await?;
        self.propose_group_action(actor, &id, Action::Join(hash.into()))
            .await?;
        self.get_group(actor, &group).await
    }

    /// Changes an app-managed group on behalf of a service account, creating the group if needed.
    /// Returns the users in `edit.add` who did not become members.
    ///
    /// # Errors
    /// `INVALID`; `QUEUE_FULL` for too many members; `UNAVAILABLE` if a new member's shard does not
    /// respond in time.
    pub async fn manage_group(
        &self,
        auditor: &Auditor,
        actor: &Identity,
        group: &AppGroup,
        edit: GroupEdit,
    ) -> Result<Vec<String>, Error> {
        validate_user_count(edit.add.len() + edit.remove.len())?;
        let new_members = edit.add.clone();
        let edit = GroupEdit {
            name: validate_group_name(&edit.name)?,
            ..edit
        };
        self.change_app_group(auditor, actor, group, Action::EditAsService(edit))
            .await?;
        self.wait_for_joins(group, new_members).await
    }

    /// Waits until each user's shard has accepted or rejected the invitation, and returns the users
    /// who did not become members.
    async fn wait_for_joins(
        &self,
        group: &AppGroup,
        mut users: Vec<String>,
    ) -> Result<Vec<String>, Error> {
        if users.is_empty() {
            return Ok(users);
        }
        for delay_ms in JOIN_POLL_DELAYS_MS {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            let Group { members, .. } = self.app_group(group).await?;
            let members = members
                .into_iter()
                .map(|member| (member.user, member.is_invited));
            let is_invited: HashMap<_, _> = members.collect();
            if users.iter().all(|user| is_invited.get(user) != Some(&true)) {
                users.retain(|user| !is_invited.contains_key(user));
                return Ok(users);
            }
        }
        let reason = "timed out waiting for a new member's shard to respond";
        Err(client_errors::retryable(Code::Unavailable, reason, 0))
    }

    async fn propose_group_action(
        &self,
        actor: &Identity,
        group: &UserId,
        action: Action,
    ) -> Result<(), Error> {
        let change = command::Command::ChangeGroup(ChangeGroup {
            group: group.to_string(),
            requester: actor.user.to_string(),
            action: Some(action),
        });
        self.propose(actor.caller(), group, change).await
    }

    /// Returns a group with its members.
    ///
    /// # Errors
    /// `NOT_FOUND` if the group does not exist or the user is not a member.
    pub async fn get_group(&self, actor: &Identity, group: &str) -> Result<Group, Error> {
        let id = parse_group_id(group)?;
        let request = shard_request::Request::ReadGroup(ReadGroup {
            group: group.to_owned(),
            requester: actor.user.to_string(),
            is_for_backend: false,
        });
        match self.query(actor.caller(), &id, request).await? {
            shard_response::Response::Group(group) if group.members.is_empty() => {
                let reason = "group not found, or you are not a member";
                Err(client_errors::permanent(Code::NotFound, reason))
            }
            shard_response::Response::Group(group) => Ok(group),
            _ => Err(unexpected_response()),
        }
    }

    /// Returns which members have received a message and which have read it.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user did not send the message, or it is too old.
    pub async fn get_group_receipts(
        &self,
        actor: &Identity,
        request: GetGroupReceiptsRequest,
    ) -> Result<GroupReceipts, Error> {
        let id = parse_group_id(&request.group)?;
        let request = shard_request::Request::ReadGroupReceipts(ReadGroupReceipts {
            group: request.group,
            requester: actor.user.to_string(),
            seq: request.seq,
        });
        match self.query(actor.caller(), &id, request).await? {
            shard_response::Response::GroupReceipts(receipts) if receipts.recipients == 0 => {
                let reason = "you have not sent this message to this group in the last 30 days";
                Err(client_errors::permanent(Code::NotFound, reason))
            }
            shard_response::Response::GroupReceipts(receipts) => Ok(receipts),
            _ => Err(unexpected_response()),
        }
    }

    /// Lists the user's groups, without their members.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the shard does not respond.
    pub async fn list_groups(&self, actor: &Identity) -> Result<GroupList, Error> {
        let request = shard_request::Request::ReadGroups(ReadGroups {
            user: actor.user.to_string(),
        });
        match self.query(actor.caller(), &actor.user, request).await? {
            shard_response::Response::Groups(groups) => Ok(groups),
            _ => Err(unexpected_response()),
        }
    }
}

fn parse_group_id(group: &str) -> Result<UserId, Error> {
    let id = UserId::parse(group).ok();
    let id = id.filter(|id| UserId::is_group(id.as_str()));
    id.ok_or_else(|| invalid("invalid group address"))
}

fn normalize_user_ids(users: &[String]) -> Result<Vec<String>, Error> {
    let users = users.iter().map(|user| UserId::parse(user));
    let users = users.map(|user| user.map(|user| user.to_string()));
    users.collect::<Result<_, _>>().map_err(invalid)
}

/// Rejects a request that lists too many users, before the caller is charged for it. The shard
/// enforces the same limit.
fn validate_user_count(count: usize) -> Result<(), Error> {
    if count <= NAMES_MAX {
        Ok(())
    } else {
        Err(invalid("a request may list at most 1,024 users"))
    }
}

fn validate_group_name(name: &str) -> Result<String, Error> {
    let name = sanitize_display_name(name);
    if name.len() <= NAME_BYTES_MAX {
        Ok(name)
    } else {
        Err(invalid("a group name must be at most 128 bytes"))
    }
}
