//! Uploads and downloads by service accounts.

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, header};
use axum::response::{NoContent, Response};
use roost_base::app_id_mapping;
use roost_messaging::accounts::AppUser;
use roost_messaging::media::{File, NewFile};
use roost_proto::v1::Code;
use roost_state::shard::ANY_READER;
use serde::{Deserialize, Serialize};

use super::request::{Caller, EXPORT, EmptyResult, Path, Query, SEND, invalid};
use crate::edge::http_auth_and_errors::HttpError;
use crate::edge::media::{file_response, parse_number_header, store_file};

/// Maximum length of a file name in the HTTP API, in characters.
const NAME_CHARS_MAX: usize = 255;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Upload {
    name: String,
    to: Option<String>,
}

/// An uploaded file, as the upload returns it and a message includes it.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Attachment {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) r#type: String,
    pub(super) size: u64,
    pub(super) sha256: String,
    #[serde(default, skip_serializing)]
    pub(super) width: u32,
    #[serde(default, skip_serializing)]
    pub(super) height: u32,
}

pub(super) async fn upload(
    caller: Caller<SEND>,
    Query(upload): Query<Upload>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Attachment>, HttpError> {
    let new_file = describe_upload(&upload, &headers)?;
    let Caller {
        identity,
        media,
        connection,
        ..
    } = &caller;
    let owner = identity.user.as_str();
    let _transfer = media.start_transfer(owner.to_owned(), connection)?;
    let device = caller.accounts().service_device(&identity.user).await?;
    let id = media.begin_service_upload(&device, new_file).await?;
    let file = media.find(identity, owner, &id).await?;
    if let Err(error) = store_file(media.open_writer(identity.clone(), file, 0), body).await {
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
        width: 0,
        height: 0,
    }))
}

/// Serves a file that the service account has uploaded or received.
pub(super) async fn download(
    caller: Caller<SEND>,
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

/// Serves any file that an app user has uploaded.
pub(super) async fn export(
    caller: Caller<EXPORT>,
    Path((id, file_id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let user = AppUser::from_app_id(&id)?;
    let file = caller.media.find_any(user.id().as_str(), &file_id).await?;
    respond(&caller, file, &headers).await
}

/// Deletes the service account's own file, or releases one that it has received.
pub(super) async fn delete(
    caller: Caller<SEND>,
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

async fn respond<const SCOPE: i32>(
    caller: &Caller<SCOPE>,
    file: File,
    headers: &HeaderMap,
) -> Result<Response, HttpError> {
    let transfer = caller
        .media
        .start_transfer(caller.identity.user.to_string(), &caller.connection)?;
    file_response(&caller.media, file, transfer, headers).await
}
