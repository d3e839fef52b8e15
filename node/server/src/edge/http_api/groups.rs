//! The `/groups` endpoints, including moderation.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use axum::response::NoContent;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_base::app_id_mapping::{self, address};
use roost_base::ids::UserId;
use roost_messaging::accounts::{Accounts, AnyUser, AppGroup, AppUser};
use roost_proto::accounts::Avatar;
use roost_proto::peer::AccessListEntry;
use roost_proto::storage::moderation::Action;
use roost_proto::storage::{AccessList, GroupEdit, Restriction};
use roost_proto::v1::{self, Code, GroupMember, GroupRole};
use roost_state::shard::MUTED_INDEFINITELY;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::pagination::{ListedUser, Page, PageRequest};
use super::request::{
    Caller, EmptyResult, Json, JsonResult, MemberAddress, Path, Query, avatar_schema, invalid,
    is_null,
};
use crate::edge::http_auth_and_errors::HttpError;

/// Maximum number of users that one change of a group looks up concurrently.
const LOOKUPS_IN_FLIGHT_MAX: usize = 16;

/// A change creates a missing group if it is empty or has `name` or `add`. In a group that an app
/// user has created, only `name`, `avatar` and `remove` are allowed.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct GroupChange {
    /// At most 128 bytes. If empty, the name is unchanged.
    #[serde(default)]
    #[schema(max_length = 128)]
    name: String,
    /// Addresses of app users and service accounts. To post, the service account must add itself.
    #[serde(default)]
    #[schema(value_type = Vec<MemberAddress>, max_items = 1024)]
    add: Vec<String>,
    #[serde(default)]
    #[schema(value_type = Vec<MemberAddress>, max_items = 1024)]
    remove: Option<Vec<String>>,
    /// New roles by address. Non-members are ignored.
    #[serde(default)]
    #[schema(nullable = false)]
    roles: Option<BTreeMap<String, Role>>,
    /// Whether only admins and service accounts may post.
    read_only: Option<bool>,
    #[serde(default, rename = "avatar", deserialize_with = "is_null")]
    #[schema(schema_with = avatar_schema)]
    removes_avatar: bool,
}

/// An admin can delete any message, and can post to a read-only group.
#[derive(Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Role {
    Member,
    Admin,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Group {
    address: String,
    /// The id used by the SDKs and all other clients.
    roost_id: String,
    name: String,
    read_only: bool,
    /// Only after PUT: users in `add` who have no account, are banned, have blocked the service
    /// account, or belong to too many groups.
    #[serde(skip_serializing_if = "Option::is_none")]
    not_added: Option<Vec<String>>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Member {
    address: String,
    role: Role,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewMute {
    /// Time from now until the mute ends. Without it, the mute lasts until it is lifted.
    #[schema(value_type = Option<u64>, minimum = 1)]
    duration_ms: Option<NonZeroU64>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Mute {
    address: String,
    /// Milliseconds since the Unix epoch, or null if the mute has no end.
    #[schema(required)]
    ends_ms: Option<u64>,
}

impl GroupChange {
    fn into_edit(self) -> Result<GroupEdit, HttpError> {
        let parse = |member: String| {
            app_id_mapping::parse(&member)
                .map(|user| user.to_string())
                .map_err(invalid)
        };
        let roles = self.roles.into_iter().flatten().map(|(member, role)| {
            let role = match role {
                Role::Member => GroupRole::Member,
                Role::Admin => GroupRole::Admin,
            };
            parse(member).map(|user| GroupMember {
                user,
                role: role.into(),
                is_invited: false,
            })
        });
        Ok(GroupEdit {
            name: self.name,
            add: self.add.into_iter().map(parse).collect::<Result<_, _>>()?,
            remove: self
                .remove
                .into_iter()
                .flatten()
                .map(parse)
                .collect::<Result<_, _>>()?,
            roles: roles.collect::<Result<_, _>>()?,
            only_admins_post: self.read_only,
            avatar: self.removes_avatar.then(Avatar::default),
        })
    }
}

/// Get a group. Its id is your own, or the Roost id of a group that an app user has created.
#[utoipa::path(get, path = "/groups/{id}", security(("token" = ["groups"])),
    params(("id" = String, Path)),
    responses((status = 200, body = Group, description = "The current state.")))]
pub(super) async fn get_group(caller: Caller, Path(id): Path<String>) -> JsonResult<Group> {
    describe(caller.accounts(), &AppGroup::from_app_id(&id)?).await
}

/// Create or update a group, and wait until the new members have joined.
#[utoipa::path(put, path = "/groups/{id}", security(("token" = ["groups"])),
    params(("id" = String, Path)), request_body = Option<GroupChange>,
    responses((status = 200, body = Group, description = "The current state.")))]
pub(super) async fn put_group(
    caller: Caller,
    Path(id): Path<String>,
    Json(change): Json<GroupChange>,
) -> JsonResult<Group> {
    let group = AppGroup::from_app_id(&id)?;
    let accounts = caller.accounts();
    let is_about_members = change.remove.is_some() || change.roles.is_some();
    let edit = change.into_edit()?;
    check_users(accounts, &group, &edit).await?;
    // An empty edit would create the group, but an empty list of removals must not.
    let not_added = match is_about_members && edit == GroupEdit::default() {
        true => Vec::new(),
        false => {
            accounts
                .manage_group(&caller.auditor, &caller.identity, &group, edit)
                .await?
        }
    };
    let mut response = describe(accounts, &group).await?;
    response.0.not_added = Some(not_added.iter().map(|user| address(user)).collect());
    Ok(response)
}

/// Remove all members and delete a group, with its bans and mutes.
#[utoipa::path(delete, path = "/groups/{id}", security(("token" = ["groups"])),
    params(("id" = String, Path)), responses((status = 204, description = "Done.")))]
pub(super) async fn delete_group(caller: Caller, Path(id): Path<String>) -> EmptyResult {
    moderate(&caller, &id, Action::DeleteGroup(true)).await
}

/// List a group's members and their roles.
#[utoipa::path(get, path = "/groups/{id}/members", security(("token" = ["groups"])),
    params(("id" = String, Path), PageRequest),
    responses((status = 200, body = Page<Member>, description = "One page.")))]
pub(super) async fn list_members(
    caller: Caller,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult<Page<Member>> {
    let group = AppGroup::from_app_id(&id)?;
    let members = caller.accounts().app_group(&group).await?.members;
    let joined = members.into_iter().filter(|member| !member.is_invited);
    let items = joined.map(|member| {
        let role = if member.role() >= GroupRole::Admin {
            Role::Admin
        } else {
            Role::Member
        };
        let address = address(&member.user);
        (member.user, Member { address, role })
    });
    page.select(items).map(Json)
}

/// Delete a group message for all members.
#[utoipa::path(delete, path = "/groups/{id}/messages/{seq}", security(("token" = ["moderate"])),
    params(("id" = String, Path), ("seq" = u64, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn delete_message(
    caller: Caller,
    Path((id, seq)): Path<(String, u64)>,
) -> EmptyResult {
    moderate(&caller, &id, Action::DeleteMessage(seq)).await
}

/// List a group's bans.
#[utoipa::path(get, path = "/groups/{id}/bans", security(("token" = ["moderate"])),
    params(("id" = String, Path), PageRequest),
    responses((status = 200, body = Page<ListedUser>, description = "One page.")))]
pub(super) async fn list_bans(
    caller: Caller,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult<Page<ListedUser>> {
    let group = AppGroup::from_app_id(&id)?;
    caller.accounts().app_group(&group).await?;
    page.access_list(&caller, group.id(), AccessList::Bans, ListedUser::of)
        .await
}

/// Remove a user from a group, and keep them from joining again.
#[utoipa::path(put, path = "/groups/{id}/bans/{user}", security(("token" = ["moderate"])),
    params(("id" = String, Path), ("user" = String, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn ban_user(caller: Caller, Path(target): Path<(String, String)>) -> EmptyResult {
    restrict(&caller, target, AccessList::Bans, Some(0)).await
}

/// Lift a ban.
#[utoipa::path(delete, path = "/groups/{id}/bans/{user}", security(("token" = ["moderate"])),
    params(("id" = String, Path), ("user" = String, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn unban_user(
    caller: Caller,
    Path(target): Path<(String, String)>,
) -> EmptyResult {
    restrict(&caller, target, AccessList::Bans, None).await
}

/// List a group's current mutes.
#[utoipa::path(get, path = "/groups/{id}/mutes", security(("token" = ["moderate"])),
    params(("id" = String, Path), PageRequest),
    responses((status = 200, body = Page<Mute>, description = "One page.")))]
pub(super) async fn list_mutes(
    caller: Caller,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult<Page<Mute>> {
    let group = AppGroup::from_app_id(&id)?;
    let now_ms = caller.now_ms();
    caller.accounts().app_group(&group).await?;
    let to_mute = |AccessListEntry { user, mute_ends_ms }| {
        (now_ms < mute_ends_ms).then(|| Mute {
            address: address(&user),
            ends_ms: Some(mute_ends_ms).filter(|ends_ms| *ends_ms != MUTED_INDEFINITELY),
        })
    };
    page.access_list(&caller, group.id(), AccessList::Mutes, to_mute)
        .await
}

/// Keep a user from posting to a group, and tell them so. Replaces an earlier mute.
#[utoipa::path(put, path = "/groups/{id}/mutes/{user}", security(("token" = ["moderate"])),
    params(("id" = String, Path), ("user" = String, Path)), request_body = Option<NewMute>,
    responses((status = 204, description = "Done.")))]
pub(super) async fn mute_user(
    caller: Caller,
    Path(target): Path<(String, String)>,
    Json(mute): Json<NewMute>,
) -> EmptyResult {
    let duration_ms = mute.duration_ms.map_or(u64::MAX, NonZeroU64::get);
    let ends_ms = caller.now_ms().saturating_add(duration_ms);
    restrict(
        &caller,
        target,
        AccessList::Mutes,
        Some(ends_ms.min(MUTED_INDEFINITELY)),
    )
    .await
}

/// Lift a mute.
#[utoipa::path(delete, path = "/groups/{id}/mutes/{user}", security(("token" = ["moderate"])),
    params(("id" = String, Path), ("user" = String, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn unmute_user(
    caller: Caller,
    Path(target): Path<(String, String)>,
) -> EmptyResult {
    restrict(&caller, target, AccessList::Mutes, None).await
}

/// Rejects a removal or a role for a user who has never had an account, because the member who was
/// meant would stay as they are.
async fn check_users(
    accounts: &Accounts,
    group: &AppGroup,
    edit: &GroupEdit,
) -> Result<(), v1::Error> {
    let with_roles = edit.roles.iter().map(|member| &member.user);
    let mut users: BTreeSet<_> = edit.remove.iter().chain(with_roles).cloned().collect();
    // `not_added` reports these.
    users.retain(|user| !edit.add.contains(user) && !UserId::is_phone_user(user));
    if users.is_empty() {
        return Ok(());
    }
    match accounts.app_group(group).await {
        Ok(group) => users.retain(|user| !group.members.iter().any(|it| it.user == *user)),
        Err(error) if error.code() == Code::NotFound => {}
        Err(error) => return Err(error),
    }
    let check = async |user: String| {
        let user = AnyUser::from_address(&user)?;
        accounts.known_user(&user).await.map(drop)
    };
    let checks = stream::iter(users)
        .map(check)
        .buffered(LOOKUPS_IN_FLIGHT_MAX);
    checks.try_collect().await
}

/// Stores a ban or mute with this `Restriction.mute_ends_ms`, or lifts it.
async fn restrict(
    caller: &Caller,
    (id, user): (String, String),
    list: AccessList,
    mute_ends_ms: Option<u64>,
) -> EmptyResult {
    let user = AppUser::from_address(&user)?;
    caller.accounts().known_user(&user).await?;
    let restriction = Restriction {
        list: list.into(),
        user: user.id().to_string(),
        is_listed: mute_ends_ms.is_some(),
        mute_ends_ms: mute_ends_ms.unwrap_or(0),
    };
    moderate(caller, &id, Action::Restrict(restriction)).await
}

async fn moderate(caller: &Caller, id: &str, action: Action) -> EmptyResult {
    let group = AppGroup::from_app_id(id)?;
    caller
        .accounts()
        .moderate(&caller.auditor, &caller.identity, &group, action)
        .await?;
    Ok(NoContent)
}

async fn describe(accounts: &Accounts, group: &AppGroup) -> JsonResult<Group> {
    let group = accounts.app_group(group).await?;
    Ok(Json(Group {
        address: address(&group.group),
        roost_id: group.group,
        name: group.name,
        read_only: group.only_admins_post,
        not_added: None,
    }))
}
