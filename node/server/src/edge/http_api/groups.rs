//! The `/groups` endpoints, including moderation.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::Method;
use axum::response::NoContent;
use axum::{Extension, Json};
use roost_base::app_id_mapping::{self, address};
use roost_messaging::accounts::{Accounts, AppGroup, AppUser};
use roost_proto::storage::moderation::Action;
use roost_proto::storage::{AccessList, GroupEdit, Restriction};
use roost_proto::v1::{GroupMember, GroupRole};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::pagination::PageRequest;
use super::request::{
    Caller, EmptyResult, GROUPS, JsonResult, MODERATE, Path, Query, invalid, read_json,
};
use crate::edge::http_auth_and_errors::HttpError;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GroupChange {
    name: String,
    add: Vec<String>,
    remove: Vec<String>,
    roles: BTreeMap<String, Role>,
    read_only: Option<bool>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Role {
    Member,
    Admin,
}

impl GroupChange {
    fn into_edit(self) -> Result<GroupEdit, HttpError> {
        let parse = |member: String| {
            app_id_mapping::parse(&member)
                .map(|user| user.to_string())
                .map_err(invalid)
        };
        let roles = self.roles.into_iter().map(|(member, role)| {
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
                .map(parse)
                .collect::<Result<_, _>>()?,
            roles: roles.collect::<Result<_, _>>()?,
            only_admins_post: self.read_only,
            avatar: None,
        })
    }
}

pub(super) async fn get(caller: Caller<GROUPS>, Path(id): Path<String>) -> JsonResult {
    describe(caller.accounts(), &AppGroup::from_app_id(&id)?).await
}

pub(super) async fn put(caller: Caller<GROUPS>, Path(id): Path<String>, body: Body) -> JsonResult {
    let group = AppGroup::from_app_id(&id)?;
    let edit = read_json::<GroupChange>(body).await?.into_edit()?;
    let not_added = caller
        .accounts()
        .manage_group(&caller.identity, &group, edit)
        .await?;
    let mut response = describe(caller.accounts(), &group).await?;
    response["not_added"] = not_added.iter().map(|user| address(user)).collect();
    Ok(response)
}

pub(super) async fn delete(caller: Caller<GROUPS>, Path(id): Path<String>) -> EmptyResult {
    moderate(&caller, &id, Action::DeleteGroup(true)).await
}

pub(super) async fn list_members(
    caller: Caller<GROUPS>,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult {
    let group = AppGroup::from_app_id(&id)?;
    let members = caller.accounts().app_group(&group).await?.members;
    let joined = members.into_iter().filter(|member| !member.is_invited);
    page.select(joined.map(|member| {
        let role = if member.role() >= GroupRole::Admin {
            Role::Admin
        } else {
            Role::Member
        };
        let item = json!({"address": address(&member.user), "role": role});
        (member.user, item)
    }))
}

pub(super) async fn delete_message(
    caller: Caller<MODERATE>,
    Path((id, seq)): Path<(String, u64)>,
) -> EmptyResult {
    moderate(&caller, &id, Action::DeleteMessage(seq)).await
}

/// Lists a group's bans or mutes.
pub(super) async fn list_restricted(
    caller: Caller<MODERATE>,
    Extension(list): Extension<AccessList>,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult {
    let group = AppGroup::from_app_id(&id)?;
    caller.accounts().app_group(&group).await?;
    page.access_list(caller.accounts(), group.id(), list).await
}

/// Adds (`PUT`) or removes (`DELETE`) a ban or mute.
pub(super) async fn set_restricted(
    caller: Caller<MODERATE>,
    method: Method,
    Extension(list): Extension<AccessList>,
    Path((id, user)): Path<(String, String)>,
) -> EmptyResult {
    let restriction = Restriction {
        list: list.into(),
        user: AppUser::from_address(&user)?.id().to_string(),
        is_listed: method == Method::PUT,
    };
    moderate(&caller, &id, Action::Restrict(restriction)).await
}

async fn moderate<const SCOPE: i32>(
    caller: &Caller<SCOPE>,
    id: &str,
    action: Action,
) -> EmptyResult {
    let group = AppGroup::from_app_id(id)?;
    caller
        .accounts()
        .moderate(&caller.identity, &group, action)
        .await?;
    Ok(NoContent)
}

async fn describe(accounts: &Accounts, group: &AppGroup) -> JsonResult {
    let group = accounts.app_group(group).await?;
    Ok(Json(json!({
        "address": address(&group.group),
        "roost_id": group.group,
        "name": group.name,
        "read_only": group.only_admins_post,
    })))
}
