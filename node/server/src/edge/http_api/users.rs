//! The `/users` endpoints, which reach only app users.

use axum::response::NoContent;
use roost_base::app_id_mapping::address;
use roost_base::audit_log::Action;
use roost_cluster::router::client_errors;
use roost_messaging::accounts::{Accounts, AnyUser, AppUser};
use roost_proto::peer::AccountState;
use roost_proto::storage::AccessList;
use roost_proto::v1::Code;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::pagination::{ListedUser, Page, PageRequest};
use super::request::{
    Caller, EmptyResult, Json, JsonResult, Path, Query, avatar_schema, invalid, is_null,
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Without a name, a change of `suspended` or `avatar` does not create the account.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct UserChange {
    /// The display name, truncated to 128 bytes. If empty, the name is unchanged.
    #[serde(default)]
    name: String,
    /// If true, closes the user's sessions and rejects new ones, even after an erasure. If false,
    /// lifts the suspension.
    suspended: Option<bool>,
    #[serde(default, rename = "avatar", deserialize_with = "is_null")]
    #[schema(schema_with = avatar_schema)]
    removes_avatar: bool,
}

#[derive(Serialize, ToSchema)]
pub(super) struct User {
    address: String,
    /// The id used by the SDKs and all other clients.
    roost_id: String,
    name: String,
    suspended: bool,
    /// Whether the account has been erased, so that only its suspension is left.
    is_erased: bool,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Device {
    id: u32,
    name: String,
    /// The start of the last day (UTC) on which it was connected.
    last_seen_day_ms: u64,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Membership {
    /// The group's address.
    address: String,
    name: String,
}

#[derive(Serialize, ToSchema)]
pub(super) struct ExportedItem {
    /// For example account, profile, device, message, contact, group, peer, file, ban or mute.
    kind: String,
    #[schema(value_type = Object)]
    data: Value,
}

/// Get an app user.
#[utoipa::path(get, path = "/users/{id}", security(("token" = ["users"])),
    params(("id" = String, Path)),
    responses((status = 200, body = User, description = "The current state.")))]
pub(super) async fn get_user(caller: Caller, Path(id): Path<String>) -> JsonResult<User> {
    let user = AppUser::from_app_id(&id)?;
    describe(
        caller.accounts(),
        &user,
        caller.accounts().app_user(&user).await?,
    )
    .await
}

/// Create or update an app user.
#[utoipa::path(put, path = "/users/{id}", security(("token" = ["users"])),
    params(("id" = String, Path)), request_body = Option<UserChange>,
    responses((status = 200, body = User, description = "The current state.")))]
pub(super) async fn put_user(
    caller: Caller,
    Path(id): Path<String>,
    Json(change): Json<UserChange>,
) -> JsonResult<User> {
    let user = AppUser::from_app_id(&id)?;
    let UserChange {
        name,
        suspended,
        removes_avatar,
    } = change;
    let changes_profile = removes_avatar || !name.is_empty();
    let put = || {
        caller
            .accounts()
            .put_app_user(&caller.auditor, &user, &name, removes_avatar)
    };
    // Suspending a mistyped id must not create an account and look like a success.
    if suspended.is_none() || changes_profile {
        put().await?;
    }
    if let Some(suspended) = suspended {
        (caller
            .accounts()
            .suspend_user(&caller.auditor, &user, suspended))
        .await?;
        // Until the suspension, the user could change the profile back.
        if suspended && changes_profile {
            put().await?;
        }
    }
    describe(
        caller.accounts(),
        &user,
        caller.accounts().known_user(&user).await?,
    )
    .await
}

/// Erase a user. The cluster finishes deleting their data on its own.
#[utoipa::path(delete, path = "/users/{id}", security(("token" = ["erase"])),
    params(("id" = String, Path)), responses((status = 204, description = "Done.")))]
pub(super) async fn erase_user(caller: Caller, Path(id): Path<String>) -> EmptyResult {
    let user = AppUser::from_app_id(&id)?;
    caller.accounts().erase_user(&caller.auditor, &user).await?;
    Ok(NoContent)
}

/// Export a user's data.
#[utoipa::path(get, path = "/users/{id}/export", security(("token" = ["export"])),
    params(("id" = String, Path), PageRequest),
    responses((status = 200, body = Page<ExportedItem>, description = "One page.")))]
pub(super) async fn export_user(
    caller: Caller,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult<Page<ExportedItem>> {
    let user = AppUser::from_app_id(&id)?;
    let position = page.position()?.into();
    caller
        .auditor
        .audit(Action::ExportAccount, Some(user.id()), "")
        .await?;
    let export = caller.accounts().export_app_user(&user, position).await?;
    let items = export.rows.into_iter().map(|row| {
        let kind = row.kind;
        serde_json::from_str(&row.json).map(|data| ExportedItem { kind, data })
    });
    let malformed = |_| client_errors::permanent(Code::Internal, "an exported row is malformed");
    let items = items.collect::<Result<_, _>>().map_err(malformed)?;
    Ok(Json(Page::new(items, &export.next_page_token)))
}

/// List a user's devices.
#[utoipa::path(get, path = "/users/{id}/devices", security(("token" = ["users"])),
    params(("id" = String, Path), PageRequest),
    responses((status = 200, body = Page<Device>, description = "One page.")))]
pub(super) async fn list_devices(
    caller: Caller,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult<Page<Device>> {
    let user = AppUser::from_app_id(&id)?;
    let devices = caller.accounts().app_user(&user).await?.devices;
    let items = devices.into_iter().map(|device| {
        let item = Device {
            id: device.device,
            name: device.name,
            last_seen_day_ms: u64::from(device.last_seen_day) * DAY_MS,
        };
        (format!("{:010}", item.id), item)
    });
    page.select(items).map(Json)
}

/// Sign out one device.
#[utoipa::path(delete, path = "/users/{id}/devices/{device}", security(("token" = ["users"])),
    params(("id" = String, Path), ("device" = u32, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn sign_out_device(
    caller: Caller,
    Path((id, number)): Path<(String, u32)>,
) -> EmptyResult {
    let user = AppUser::from_app_id(&id)?;
    let devices = caller.accounts().app_user(&user).await?.devices;
    if let Some(device) = devices.iter().find(|device| device.device == number) {
        (caller
            .accounts()
            .sign_out_user(&caller.auditor, &user, Some(device)))
        .await?;
    }
    Ok(NoContent)
}

/// Sign out all devices, and revoke the user's used and earlier login tokens.
#[utoipa::path(delete, path = "/users/{id}/devices", security(("token" = ["users"])),
    params(("id" = String, Path)), responses((status = 204, description = "Done.")))]
pub(super) async fn sign_out_all_devices(caller: Caller, Path(id): Path<String>) -> EmptyResult {
    let user = AppUser::from_app_id(&id)?;
    (caller
        .accounts()
        .sign_out_user(&caller.auditor, &user, None))
    .await?;
    Ok(NoContent)
}

/// List a user's groups.
#[utoipa::path(get, path = "/users/{id}/groups", security(("token" = ["users"])),
    params(("id" = String, Path), PageRequest),
    responses((status = 200, body = Page<Membership>, description = "One page.")))]
pub(super) async fn list_user_groups(
    caller: Caller,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult<Page<Membership>> {
    let user = AppUser::from_app_id(&id)?;
    let groups = caller.accounts().app_user_groups(&user).await?;
    let items = groups.into_iter().map(|group| {
        let address = address(&group.group);
        let name = group.name;
        (group.group, Membership { address, name })
    });
    page.select(items).map(Json)
}

/// List the users who may chat with a user.
#[utoipa::path(get, path = "/users/{id}/peers", security(("token" = ["users"])),
    params(("id" = String, Path), PageRequest),
    responses((status = 200, body = Page<ListedUser>, description = "One page.")))]
pub(super) async fn list_peers(
    caller: Caller,
    Path(id): Path<String>,
    Query(page): Query<PageRequest>,
) -> JsonResult<Page<ListedUser>> {
    let user = AppUser::from_app_id(&id)?;
    caller.accounts().app_user(&user).await?;
    page.access_list(&caller, user.id(), AccessList::Peers, ListedUser::of)
        .await
}

/// Allow two users to write to each other while `app.restrict_users` is set.
#[utoipa::path(put, path = "/users/{id}/peers/{user}", security(("token" = ["users"])),
    params(("id" = String, Path), ("user" = String, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn allow_pair(
    caller: Caller,
    Path((id, peer)): Path<(String, String)>,
) -> EmptyResult {
    let user = AppUser::from_app_id(&id)?;
    let peer = AppUser::from_address(&peer)?;
    caller
        .accounts()
        .allow_pair(&caller.auditor, &user, &peer)
        .await?;
    Ok(NoContent)
}

/// End a pair, in both directions.
#[utoipa::path(delete, path = "/users/{id}/peers/{user}", security(("token" = ["users"])),
    params(("id" = String, Path), ("user" = String, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn forbid_pair(
    caller: Caller,
    Path((id, peer)): Path<(String, String)>,
) -> EmptyResult {
    let user = AppUser::from_app_id(&id)?;
    let peer = AppUser::from_address(&peer)?;
    caller
        .accounts()
        .forbid_pair(&caller.auditor, &user, &peer)
        .await?;
    // Report a mistyped id, which would otherwise leave the intended pair allowed.
    caller.accounts().app_user(&user).await?;
    caller.accounts().known_user(&peer).await?;
    Ok(NoContent)
}

/// Delete a direct message to a user, from an app user or service account, for both of them.
#[utoipa::path(delete, path = "/users/{id}/messages/{user}/{seq}",
    security(("token" = ["moderate"])),
    params(("id" = String, Path), ("user" = String, Path), ("seq" = u64, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn delete_direct_message(
    caller: Caller,
    Path((id, author, seq)): Path<(String, String, u64)>,
) -> EmptyResult {
    let user = AppUser::from_app_id(&id)?;
    let author = AnyUser::from_address(&author)?;
    if author.id().to_ref().is_phone_user() {
        return Err(invalid(
            "deleting a phone number's message requires the `safety` scope",
        ));
    }
    let accounts = caller.accounts();
    accounts
        .delete_direct_message(&caller.auditor, &user, &author, seq)
        .await?;
    Ok(NoContent)
}

pub(super) async fn describe(
    accounts: &Accounts,
    user: &AnyUser,
    account: AccountState,
) -> JsonResult<User> {
    let name = accounts.display_name(user).await?;
    let id = user.id().as_str();
    Ok(Json(User {
        address: address(id),
        roost_id: id.to_owned(),
        name,
        suspended: account.suspended,
        is_erased: account.is_erased,
    }))
}
