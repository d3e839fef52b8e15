//! The `/accounts` endpoints, which moderate any account, including those of phone numbers. None of
//! them returns content, or anything about a user's chats.

use axum::response::NoContent;
use roost_base::app_id_mapping;
use roost_cluster::blobs::BlobId;
use roost_cluster::router::client_errors;
use roost_messaging::accounts::AnyUser;
use roost_proto::v1::Code;
use serde::Deserialize;
use utoipa::ToSchema;

use super::request::{Caller, EmptyResult, Json, JsonResult, Path, invalid};
use super::users::{User, describe};

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewSuspension {
    /// Whether to also withdraw the user's messages that no device of their recipient has received.
    #[serde(default)]
    withdraw_messages: bool,
}

/// Look up any account. An erased one is found only while it is suspended.
#[utoipa::path(get, path = "/accounts/{user}", security(("token" = ["safety"])),
    params(("user" = String, Path)),
    responses((status = 200, body = User, description = "The current state.")))]
pub(super) async fn get_account(caller: Caller, Path(user): Path<String>) -> JsonResult<User> {
    let user = AnyUser::from_address(&user)?;
    let account = caller.accounts().known_user(&user).await?;
    if account.is_erased && !account.suspended {
        return Err(client_errors::permanent(Code::NotFound, "the account has been erased").into());
    }
    describe(caller.accounts(), &user, account).await
}

/// Suspend any user, even after their erasure. A later account with their address is suspended too.
#[utoipa::path(put, path = "/accounts/{user}/suspension", security(("token" = ["safety"])),
    params(("user" = String, Path)), request_body = Option<NewSuspension>,
    responses((status = 204, description = "Done. A withdrawal finishes on its own.")))]
pub(super) async fn suspend_account(
    caller: Caller,
    Path(user): Path<String>,
    Json(suspension): Json<NewSuspension>,
) -> EmptyResult {
    let (accounts, user) = (caller.accounts(), AnyUser::from_address(&user)?);
    accounts.suspend_user(&caller.auditor, &user, true).await?;
    if suspension.withdraw_messages {
        accounts.withdraw_messages(&caller.auditor, &user).await?;
    }
    Ok(NoContent)
}

/// Lift a suspension.
#[utoipa::path(delete, path = "/accounts/{user}/suspension", security(("token" = ["safety"])),
    params(("user" = String, Path)), responses((status = 204, description = "Done.")))]
pub(super) async fn resume_account(caller: Caller, Path(user): Path<String>) -> EmptyResult {
    let (accounts, user) = (caller.accounts(), AnyUser::from_address(&user)?);
    accounts.suspend_user(&caller.auditor, &user, false).await?;
    Ok(NoContent)
}

/// Sign out all devices of any user.
#[utoipa::path(delete, path = "/accounts/{user}/devices", security(("token" = ["safety"])),
    params(("user" = String, Path)), responses((status = 204, description = "Done.")))]
pub(super) async fn sign_out_account(caller: Caller, Path(user): Path<String>) -> EmptyResult {
    let (accounts, user) = (caller.accounts(), AnyUser::from_address(&user)?);
    // Its tokens and webhook act through a device, which only an administrator could add again.
    if accounts.known_user(&user).await?.service.is_some() {
        return Err(invalid(
            "a service account cannot be signed out; suspend it",
        ));
    }
    accounts.sign_out_user(&caller.auditor, &user, None).await?;
    Ok(NoContent)
}

/// Erase any account. The cluster finishes deleting its data on its own.
#[utoipa::path(delete, path = "/accounts/{user}", security(("token" = ["safety"])),
    params(("user" = String, Path)), responses((status = 204, description = "Done.")))]
pub(super) async fn erase_account(caller: Caller, Path(user): Path<String>) -> EmptyResult {
    let user = AnyUser::from_address(&user)?;
    caller.accounts().erase_user(&caller.auditor, &user).await?;
    Ok(NoContent)
}

/// Delete a message that a user has sent to another user or to any group, for everyone, with its
/// file.
#[utoipa::path(delete, path = "/accounts/{user}/messages/{to}/{seq}",
    security(("token" = ["safety"])),
    params(("user" = String, Path), ("to" = String, Path), ("seq" = u64, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn delete_reported_message(
    caller: Caller,
    Path((author, to, seq)): Path<(String, String, u64)>,
) -> EmptyResult {
    let (accounts, auditor) = (caller.accounts(), &caller.auditor);
    let author = AnyUser::from_address(&author)?;
    let chat = app_id_mapping::parse(&to).map_err(invalid)?;
    if chat.to_ref().is_group() {
        (accounts.delete_reported_message(auditor, &caller.identity, &chat, (&author, seq)))
            .await?;
    } else if chat == *author.id() {
        return Err(invalid(
            "`to` must be the message's recipient, which is the report's `by`",
        ));
    } else {
        let recipient = AnyUser::from_address(&to)?;
        (accounts.delete_direct_message(auditor, &recipient, &author, seq)).await?;
    }
    Ok(NoContent)
}

/// Delete a user's file by its id, such as one that a message only links to.
#[utoipa::path(delete, path = "/accounts/{user}/files/{file}", security(("token" = ["safety"])),
    params(("user" = String, Path), ("file" = String, Path)),
    responses((status = 204, description = "The file does not exist anymore.")))]
pub(super) async fn delete_reported_file(
    caller: Caller,
    Path((owner, id)): Path<(String, String)>,
) -> EmptyResult {
    let owner = AnyUser::from_address(&owner)?;
    let id = BlobId::parse(&id).ok_or_else(|| invalid("invalid file id"))?;
    // An erasure has deleted the user's files.
    if caller.accounts().known_user(&owner).await?.exists {
        (caller
            .accounts()
            .delete_users_file(&caller.auditor, &owner, id))
        .await?;
    }
    Ok(NoContent)
}
