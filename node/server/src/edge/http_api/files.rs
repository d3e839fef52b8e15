//! Uploads and downloads by service accounts.

use axum::body::Body;
use axum::http::{HeaderMap, header};
use axum::response::{NoContent, Response};
use roost_base::app_id_mapping;
use roost_messaging::accounts::AppUser;
use roost_messaging::media::{File, NewFile};
use roost_proto::v1::Code;
use roost_state::shard::ANY_READER;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, IntoResponses, ToSchema};

use super::request::{Caller, EmptyResult, Json, JsonResult, Path, Query, invalid};
use crate::edge::http_auth_and_errors::HttpError;
use crate::edge::media::{file_response, parse_number_header, store_file};

/// Maximum length of a file name in the HTTP API, in characters.
const NAME_CHARS_MAX: usize = 255;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Upload {
    #[param(min_length = 1, max_length = 255)]
    name: String,
    /// The address of the only user or group that may download the file.
    to: Option<String>,
}

/// An uploaded file. Pass it as a message's `file`.
#[derive(Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Attachment {
    #[schema(pattern = "^[0-9a-f]{32}$")]
    pub(super) id: String,
    #[schema(max_length = 1024)]
    pub(super) name: String,
    #[schema(max_length = 128)]
    pub(super) r#type: String,
    pub(super) size: u64,
    #[schema(pattern = "^[0-9a-f]{64}$")]
    pub(super) sha256: String,
    /// In pixels. Add it to display an image uncropped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) width: Option<u32>,
    /// In pixels. Add it to display an image uncropped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) height: Option<u32>,
}

/// The content of a file.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "it only describes a streamed body")]
struct Binary(Vec<u8>);

#[derive(IntoResponses)]
#[expect(dead_code, reason = "it only describes `file_response`")]
enum Download {
    /// The content. An image, audio or video file has its own media type.
    #[response(status = 200, content_type = "application/octet-stream")]
    Whole(#[to_schema] Binary),
    /// The requested range.
    #[response(status = 206, content_type = "application/octet-stream")]
    Part(#[to_schema] Binary),
    /// The range is outside the file.
    #[response(status = 416)]
    BadRange,
}

/// Upload a file. Set Content-Length, and Content-Type to its media type.
#[utoipa::path(post, path = "/files", security(("token" = ["send"])), params(Upload),
    request_body(content = inline(Binary), content_type = "application/octet-stream"),
    responses((status = 200, body = Attachment, description = "Fsynced on a majority.")))]
pub(super) async fn upload_file(
    caller: Caller,
    Query(upload): Query<Upload>,
    headers: HeaderMap,
    body: Body,
) -> JsonResult<Attachment> {
    let new_file = describe_upload(&upload, &headers)?;
    let Caller {
        identity,
        media,
        connection,
        ..
    } = &caller;
    let owner = identity.user.as_str();
    let transfer = media.start_transfer(owner.to_owned(), connection)?;
    let device = caller.accounts().service_device(&identity.user).await?;
    let id = media.begin_service_upload(&device, new_file).await?;
    let file = media.find(identity, owner, &id).await?;
    let writer = media.open_writer(identity.clone(), file, 0);
    if let Err(error) = store_file(writer, &transfer, body).await {
        // The upload cannot be resumed, so free its quota now instead of after a day.
        media.delete_file(identity, &id).await?;
        return Err(error);
    }
    let row = media.find(identity, owner, &id).await?.row;
    Ok(Json(Attachment {
        id,
        name: upload.name,
        r#type: row.r#type,
        size: row.size,
        sha256: hex::encode(row.digest),
        width: None,
        height: None,
    }))
}

/// Download a file that this service account has uploaded or received.
#[utoipa::path(get, path = "/files/{from}/{file}", security(("token" = ["send"])),
    params(("from" = String, Path), ("file" = String, Path)), responses(Download))]
pub(super) async fn download_file(
    caller: Caller,
    Path((from, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let owner = app_id_mapping::parse(&from).map_err(invalid)?;
    let file = caller
        .media
        .find(&caller.identity, owner.as_str(), &id)
        .await?;
    respond(&caller, file, &headers).await
}

/// Download a file that a user's export lists.
#[utoipa::path(get, path = "/users/{id}/files/{file}", security(("token" = ["export"])),
    params(("id" = String, Path), ("file" = String, Path)), responses(Download))]
pub(super) async fn export_file(
    caller: Caller,
    Path((id, file_id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let user = AppUser::from_app_id(&id)?;
    let file = caller.media.find_any(user.id().as_str(), &file_id).await?;
    respond(&caller, file, &headers).await
}

/// Delete this service account's own file, or release a received one.
#[utoipa::path(delete, path = "/files/{from}/{file}", security(("token" = ["send"])),
    params(("from" = String, Path), ("file" = String, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn delete_file(
    caller: Caller,
    Path((from, id)): Path<(String, String)>,
) -> EmptyResult {
    let Caller {
        identity, media, ..
    } = &caller;
    let owner = app_id_mapping::parse(&from).map_err(invalid)?;
    let delete = async {
        if owner == identity.user {
            media.find(identity, owner.as_str(), &id).await?;
            return media.delete_file(identity, &id).await;
        }
        let device = caller.accounts().service_device(&identity.user).await?;
        media.release(&device, owner.as_str(), &id).await
    };
    match delete.await {
        Err(error) if error.code() != Code::NotFound => Err(error.into()),
        Ok(()) | Err(_) => Ok(NoContent),
    }
}

fn describe_upload(upload: &Upload, headers: &HeaderMap) -> Result<NewFile, HttpError> {
    if !(1..=NAME_CHARS_MAX).contains(&upload.name.chars().count()) {
        return Err(invalid("`name` must be 1 to 255 characters long"));
    }
    let size = parse_number_header(headers, &header::CONTENT_LENGTH);
    let media_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("application/octet-stream");
    // These are curl's defaults, with which recipients could not open the file.
    if ["multipart/", "application/x-www-form"]
        .iter()
        .any(|form| media_type.starts_with(form))
    {
        return Err(invalid(
            "send the file itself as the body, with its own Content-Type",
        ));
    }
    Ok(NewFile {
        size: size.ok_or_else(|| invalid("an upload requires the Content-Length header"))?,
        media_type: media_type.to_owned(),
        reader: match &upload.to {
            Some(to) => app_id_mapping::parse(to).map_err(invalid)?.to_string(),
            None => ANY_READER.to_owned(),
        },
        ..NewFile::default()
    })
}

async fn respond(caller: &Caller, file: File, headers: &HeaderMap) -> Result<Response, HttpError> {
    let transfer = caller
        .media
        .start_transfer(caller.identity.user.to_string(), &caller.connection)?;
    file_response(&caller.media, file, transfer, headers).await
}
