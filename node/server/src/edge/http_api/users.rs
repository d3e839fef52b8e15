//! The `/users` endpoints. Suspensions, sign-outs and erasures are recorded in the audit log, so
//! that `roost restore --replay` can reapply them.

use axum::Json;
use axum::body::Body;
use axum::response::NoContent;
use roost_base::app_id_mapping::address;
use roost_base::audit_log::Action;
use roost_cluster::router::client_errors;
use roost_messaging::accounts::{Accounts, AppUser};
use roost_proto::storage::AccessList;
use roost_proto::v1::Code;
use serde::Deserialize;
use serde_json::{Value, json};

use super::pagination::{self, PageRequest};
use super::request::{
    Caller, ERASE, EXPORT, EmptyResult, JsonResult, Path, Query, USERS, read_json,
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct UserChange {
    name: String,
    suspended: Option<bool>,
}

pub(super) async fn get(caller: Caller<USERS>, Path(id): Path<String>) -> JsonResult {
    describe(caller.accounts(), &AppUser::from_app_id(&id)?).await
}

pub(super) async fn put(caller: Caller<USERS>, Path(id): Path<String>, body: Body) -> JsonResult {
    let user = AppUser::from_app_id(&id)?;
    let UserChange { name, suspended } = read_json(body).await?;
    // Suspending a mistyped id must not create an account and look like a success.
    if suspended.is_none() || !name.is_empty() {
        caller.accounts().put_app_user(&user, &name).await?;
    }
    if let Some(suspended) = suspended {
        let action = if suspended {
            Action::Suspend
        } else {
            Action::Resume
        };
        let change = caller.accounts().suspend_app_user(&user, suspended);
        caller
            .auditor
            .with_audit(action, user.id(), "", change)
            .await?;
    }
    describe(caller.accounts(), &user).await
}

pub(super) async fn erase(caller: Caller<ERASE>, Path(id): Path<String>) -> EmptyResult {
    let user = AppUser::from_app_id(&id)?;
    let erase = caller.accounts().erase_app_user(&user);
    caller
        .auditor
        .with_audit(Action::RemoveAccount, user.id(), "", erase)
        .await?;
    Ok(NoContent)
}

pub(super) async fn export(
    caller: Caller<EXPORT>,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult {
    let user = AppUser::from_app_id(&id)?;
    let position = page.position()?.into();
    caller
        .auditor
        .audit(Action::ExportAccount, Some(user.id()), "")
        .await?;
    let export = caller.accounts().export_app_user(&user, position).await?;
    let items = export.rows.iter().map(|row| {
        let data = serde_json::from_str(&row.json);
        data.map(|data: Value| json!({"kind": row.kind, "data": data}))
    });
    let malformed = |_| client_errors::permanent(Code::Internal, "an exported row is malformed");
    let items: Vec<_> = items.collect::<Result<_, _>>().map_err(malformed)?;
    Ok(pagination::page(&items, &export.next_page_token))
}

pub(super) async fn list_devices(
    caller: Caller<USERS>,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult {
    let user = AppUser::from_app_id(&id)?;
    let devices = caller.accounts().app_user(&user).await?.devices;
    page.select(devices.iter().map(|device| {
        let day_ms = u64::from(device.last_seen_day) * DAY_MS;
        let item = json!({"id": device.device, "name": device.name, "last_seen_day_ms": day_ms});
        (format!("{:010}", device.device), item)
    }))
}

pub(super) async fn sign_out(
    caller: Caller<USERS>,
    Path((id, number)): Path<(String, u32)>,
) -> EmptyResult {
    let user = AppUser::from_app_id(&id)?;
    let devices = caller.accounts().app_user(&user).await?.devices;
    if let Some(device) = devices.iter().find(|device| device.device == number) {
        let sign_out = caller.accounts().sign_out_app_user(&user, Some(number));
        caller
            .auditor
            .with_audit(Action::RemoveDevice, user.id(), &device.name, sign_out)
            .await?;
    }
    Ok(NoContent)
}

pub(super) async fn sign_out_all(caller: Caller<USERS>, Path(id): Path<String>) -> EmptyResult {
    let user = AppUser::from_app_id(&id)?;
    let sign_out = caller.accounts().sign_out_app_user(&user, None);
    caller
        .auditor
        .with_audit(Action::RemoveAllDevices, user.id(), "", sign_out)
        .await?;
    Ok(NoContent)
}

pub(super) async fn list_groups(
    caller: Caller<USERS>,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult {
    let user = AppUser::from_app_id(&id)?;
    let groups = caller.accounts().app_user_groups(&user).await?;
    page.select(groups.into_iter().map(|group| {
        let item = json!({"address": address(&group.group), "name": group.name});
        (group.group, item)
    }))
}

pub(super) async fn list_peers(
    caller: Caller<USERS>,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult {
    let user = AppUser::from_app_id(&id)?;
    caller.accounts().app_user(&user).await?;
    page.access_list(caller.accounts(), user.id(), AccessList::Peers)
        .await
}

pub(super) async fn allow_pair(
    caller: Caller<USERS>,
    Path((id, peer)): Path<(String, String)>,
) -> EmptyResult {
    let (user, peer) = (AppUser::from_app_id(&id)?, AppUser::from_address(&peer)?);
    caller.accounts().allow_pair(&user, &peer).await?;
    Ok(NoContent)
}

pub(super) async fn forbid_pair(
    caller: Caller<USERS>,
    Path((id, peer)): Path<(String, String)>,
) -> EmptyResult {
    let (user, peer) = (AppUser::from_app_id(&id)?, AppUser::from_address(&peer)?);
    caller.accounts().forbid_pair(&user, &peer).await?;
    // Report a mistyped id, which would otherwise leave the intended pair allowed.
    caller.accounts().app_user(&user).await?;
    Ok(NoContent)
}

async fn describe(accounts: &Accounts, user: &AppUser) -> JsonResult {
    let (account, name) = tokio::try_join!(accounts.app_user(user), accounts.app_user_name(user))?;
    let id = user.id().as_str();
    Ok(Json(json!({
        "address": address(id),
        "roost_id": id,
        "name": name,
        "suspended": account.suspended,
    })))
}
