//! Groups: what a user may read and change about them. Messages to a group take the way of all messages.

use std::collections::HashMap;
use std::time::Duration;

use roost_base::types::UserId;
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

use super::contacts::check_avatar;
use super::{Accounts, Identity, invalid, random_code, unexpected_response};
use crate::limiter::Caller;

/// Letters of the code with which people join a group, 5 bits each.
const INVITE_CODE_CHARS: usize = 26;

/// Bytes of a group's name.
const NAME_BYTES_MAX: usize = 128;

/// Pauses between the checks whether the shards of new members have responded: 5 s in all.
const JOIN_POLL_DELAYS_MS: [u64; 8] = [20, 40, 80, 160, 300, 700, 1_200, 2_500];

impl Accounts {
    /// Creates a group, or finds the one that an earlier attempt has created.
    ///
    /// # Errors
    /// `INVALID`, also for too many members, `ALREADY_EXISTS`, and rejections of the shard.
    pub async fn create_group(
        &self,
        actor: &Identity,
        request: CreateGroupRequest,
    ) -> Result<Group, Error> {
        let name = validate_group_name(&request.name)?;
        validate_user_count(request.members.len())?;
        if name.is_empty() {
            return Err(invalid("a group needs a name"));
        }
        let group = parse_group_id(&request.group)?;
        let edit = GroupEdit {
            name,
            add: normalize_user_ids(&request.members)?,
            ..GroupEdit::default()
        };
        self.propose_group_action(actor, &group, Action::Create(edit))
            .await?;
        let created = self.group(actor, &request.group).await;
        created.map_err(|error| match error.code() {
            Code::NotFound => {
                client_errors::permanent(Code::AlreadyExists, "another group has this address")
            }
            _ => error,
        })
    }

    /// Changes the name, the members and the rules of a group.
    ///
    /// # Errors
    /// `INVALID`, `NOT_FOUND` for somebody who is not a member, `FORBIDDEN` without the right, `QUEUE_FULL` for too many members.
    pub async fn change_group(
        &self,
        actor: &Identity,
        request: ChangeGroupRequest,
    ) -> Result<(), Error> {
        let name = validate_group_name(&request.name)?;
        validate_user_count(request.add.len() + request.remove.len() + request.roles.len())?;
        if let Some(new) = &request.avatar {
            check_avatar(&new.avatar, &new.avatar_type)?;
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

    /// Makes a code with which anybody may join a group. Only its hash is kept.
    ///
    /// # Errors
    /// As [`Accounts::change_group`].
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

    /// Joins a group by a code.
    ///
    /// # Errors
    /// `NOT_FOUND` if the code is not valid, `QUEUE_FULL` for too many members.
    pub async fn join_group(
        &self,
        actor: &Identity,
        request: JoinGroupRequest,
    ) -> Result<Group, Error> {
        let JoinGroupRequest { group, code } = request;
        let id = parse_group_id(&group)?;
        let hash = self.secret().code_hash(&group, &code).to_vec();
        self.propose_group_action(actor, &id, Action::Join(hash.into()))
            .await?;
        self.group(actor, &group).await
    }

    /// Changes a group of the app for one of its services, and creates the group if there is none.
    /// Returns the users of `edit.add` who have not become members.
    ///
    /// # Errors
    /// `INVALID`, `NOT_FOUND` if a new group would have no member, `QUEUE_FULL` for too many members.
    /// `UNAVAILABLE` if the shard of a new member does not respond in time.
    pub async fn manage_group(
        &self,
        actor: &Identity,
        group: &UserId,
        edit: GroupEdit,
    ) -> Result<Vec<String>, Error> {
        validate_user_count(edit.add.len() + edit.remove.len())?;
        let added = edit.add.clone();
        let edit = GroupEdit {
            name: validate_group_name(&edit.name)?,
            ..edit
        };
        let managed = self
            .propose_group_action(actor, group, Action::Manage(edit))
            .await;
        managed.map_err(|error| match error.code() {
            Code::NotFound => client_errors::permanent(
                Code::NotFound,
                "there is no such group; a new one needs a member",
            ),
            _ => error,
        })?;
        self.wait_for_joins(group, added).await
    }

    /// Waits until the shard of each user has decided, and returns those who are no members.
    async fn wait_for_joins(
        &self,
        group: &UserId,
        mut users: Vec<String>,
    ) -> Result<Vec<String>, Error> {
        if users.is_empty() {
            return Ok(users);
        }
        for delay_ms in JOIN_POLL_DELAYS_MS {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            let request = shard_request::Request::ReadGroup(ReadGroup {
                group: group.to_string(),
                by: String::new(),
            });
            let response = self.query(Caller::Trusted, group, request).await?;
            let shard_response::Response::Group(Group { members, .. }) = response else {
                return Err(unexpected_response());
            };
            let members = members.into_iter().map(|it| (it.user, it.is_invited));
            let is_invited: HashMap<_, _> = members.collect();
            if users.iter().all(|user| is_invited.get(user) != Some(&true)) {
                users.retain(|user| !is_invited.contains_key(user));
                return Ok(users);
            }
        }
        let reason = "the shard of a new member has not responded yet";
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
            by: actor.user.to_string(),
            action: Some(action),
        });
        self.propose(actor.caller(), group, change).await
    }

    /// A group with its members.
    ///
    /// # Errors
    /// `NOT_FOUND` if there is no such group, or the user is not a member.
    pub async fn group(&self, actor: &Identity, group: &str) -> Result<Group, Error> {
        let id = parse_group_id(group)?;
        let request = shard_request::Request::ReadGroup(ReadGroup {
            group: group.to_owned(),
            by: actor.user.to_string(),
        });
        match self.query(actor.caller(), &id, request).await? {
            shard_response::Response::Group(group) if group.members.is_empty() => {
                let reason = "there is no such group, or you are not a member";
                Err(client_errors::permanent(Code::NotFound, reason))
            }
            shard_response::Response::Group(group) => Ok(group),
            _ => Err(unexpected_response()),
        }
    }

    /// Which members have a message, and who has read it.
    ///
    /// # Errors
    /// `NOT_FOUND` if the user has not sent such a message, or it is too old.
    pub async fn group_receipts(
        &self,
        actor: &Identity,
        request: GetGroupReceiptsRequest,
    ) -> Result<GroupReceipts, Error> {
        let id = parse_group_id(&request.group)?;
        let request = shard_request::Request::ReadGroupReceipts(ReadGroupReceipts {
            group: request.group,
            by: actor.user.to_string(),
            seq: request.seq,
        });
        match self.query(actor.caller(), &id, request).await? {
            shard_response::Response::GroupReceipts(receipts) if receipts.recipients == 0 => {
                let reason =
                    "you have sent no such message to this group, or more than 30 days ago";
                Err(client_errors::permanent(Code::NotFound, reason))
            }
            shard_response::Response::GroupReceipts(receipts) => Ok(receipts),
            _ => Err(unexpected_response()),
        }
    }

    /// The groups that the user belongs to, without their members.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the shard does not answer.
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
    id.ok_or_else(|| invalid("this is no group"))
}

fn normalize_user_ids(users: &[String]) -> Result<Vec<String>, Error> {
    let users = users.iter().map(|user| UserId::parse(user));
    let users = users.map(|user| user.map(|user| user.to_string()));
    users.collect::<Result<_, _>>().map_err(invalid)
}

/// Rejects a call before it costs anything. The shard rejects it, too.
fn validate_user_count(count: usize) -> Result<(), Error> {
    if count <= NAMES_MAX {
        Ok(())
    } else {
        Err(invalid("a call names at most 1,024 people"))
    }
}

fn validate_group_name(name: &str) -> Result<String, Error> {
    let name = sanitize_display_name(name);
    if name.len() <= NAME_BYTES_MAX {
        Ok(name)
    } else {
        Err(invalid("a group's name has at most 128 bytes"))
    }
}
