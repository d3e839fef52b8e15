//! The `/messages` and `/broadcasts` endpoints.

use axum::response::NoContent;
use prost::Message as _;
use roost_base::app_id_mapping::{self, address};
use roost_base::ids::{UserId, validate_message_id};
use roost_cluster::router::client_errors;
use roost_messaging::webhooks::{self, Content, LocalSession};
use roost_proto::content;
use roost_proto::v1::{self, Code, Custom, File, Kind, SendResponse};
use roost_state::shard::ANY_READER;
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::ToSchema;

use super::files::Attachment;
use super::request::{Caller, EmptyResult, Json, JsonResult, Path, invalid};
use crate::edge::http_auth_and_errors::{HttpError, Rejection};

/// Maximum number of recipients of one broadcast.
const RECIPIENTS_MAX: usize = 1_000;

/// Declares a message whose `to` has the given type. serde cannot reject unknown fields next to
/// `flatten`, and a generic type would get an awkward name in generated clients.
macro_rules! message_type {
    ($(#[$attribute:meta])* $name:ident { $($to:tt)* }) => {
        $(#[$attribute])*
        #[derive(Deserialize, ToSchema)]
        #[serde(deny_unknown_fields)]
        pub(super) struct $name {
            /// At most 64 bytes, unique per service account and recipient. Requests with the same
            /// id are deduplicated for 7 days. Reusing an id with different content returns 409.
            #[schema(min_length = 1, max_length = 64)]
            id: String,
            $($to)*,
            /// The text, the file's caption, or the fallback of a custom message. Required without
            /// `file`. By default, at most 64 KiB.
            #[serde(default)]
            text: String,
            file: Option<Attachment>,
            custom: Option<webhooks::Custom>,
            /// How long the message stays queued. 0 selects the maximum, `queue.ttl_max_ms`.
            #[serde(default)]
            ttl_ms: u64,
        }

        impl $name {
            fn draft(&self) -> Draft<'_> {
                Draft {
                    id: &self.id,
                    text: &self.text,
                    file: self.file.as_ref(),
                    custom: self.custom.as_ref(),
                    ttl_ms: self.ttl_ms,
                }
            }
        }
    };
}

message_type!(
    /// A message for the user or group with the address `to`.
    NewMessage { to: String }
);
message_type!(
    /// A message for each of the users with the addresses in `to`.
    NewBroadcast { #[schema(min_items = 1, max_items = 1000)] to: Vec<String> }
);

/// A message without its recipients.
struct Draft<'a> {
    id: &'a str,
    text: &'a str,
    file: Option<&'a Attachment>,
    custom: Option<&'a webhooks::Custom>,
    ttl_ms: u64,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Recipients {
    /// The users' addresses.
    #[schema(min_items = 1, max_items = 1000)]
    to: Vec<String>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct MessageStatus {
    id: String,
    to: String,
    status: Status,
    /// The message's number in its chat, which events refer to. Absent if it failed or is deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    seq: Option<u64>,
    /// Whether the recipient has blocked the service account, and will not receive the message.
    is_blocked: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Rejection>,
}

/// A group message counts as delivered or read only once all members have received or read it.
/// `failed`, which comes with `error`, and `deleted` occur only in the results for a broadcast.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Status {
    Accepted,
    Delivered,
    Read,
    Expired,
    Failed,
    Deleted,
}

/// One result per recipient, in order. Repeat the call for those whose error is retryable.
#[derive(Serialize, ToSchema)]
pub(super) struct BroadcastResults {
    results: Vec<MessageStatus>,
}

/// Send a message, and wait until it is fsynced on a majority of replicas.
#[utoipa::path(post, path = "/messages", security(("token" = ["send"])), request_body = NewMessage,
    responses((status = 200, body = MessageStatus, description = "The current state.")))]
pub(super) async fn send_message(
    caller: Caller,
    Json(message): Json<NewMessage>,
) -> JsonResult<MessageStatus> {
    let to = app_id_mapping::parse(&message.to).map_err(invalid)?;
    let content = message.draft().content(&caller)?;
    let mut session = open_session(&caller).await?;
    if let Err(file_error) = check_file(&caller, message.file.as_ref(), to.as_str()).await {
        // A file is deleted once it is downloaded, which must not make a retry fail.
        match session.status(&to, &message.id).await {
            Err(error) if !error.retryable => return Err(file_error),
            result => result?,
        };
    }
    Ok(Json(session.send(&to, &message.id, &content).await?.into()))
}

/// Send one message to up to 1,000 users.
#[utoipa::path(post, path = "/broadcasts", security(("token" = ["send"])),
    request_body = NewBroadcast,
    responses((status = 200, body = BroadcastResults, description = "The results.")))]
pub(super) async fn broadcast(
    caller: Caller,
    Json(message): Json<NewBroadcast>,
) -> JsonResult<BroadcastResults> {
    let recipients = parse_recipients(&message.to)?;
    let content = message.draft().content(&caller)?;
    check_file(&caller, message.file.as_ref(), ANY_READER).await?;
    let session = open_session(&caller).await?;
    let results = session.broadcast(&recipients, &message.id, &content).await;
    let results = recipients.iter().zip(results).map(|(to, result)| {
        let failed = |error| MessageStatus::without_seq(&message.id, to, Some(error));
        result.map_or_else(failed, MessageStatus::from)
    });
    let results = results.collect();
    Ok(Json(BroadcastResults { results }))
}

/// Get the status of a message that this service account sent in the last 7 days.
#[utoipa::path(get, path = "/messages/{to}/{id}", security(("token" = ["send"])),
    params(("to" = String, Path), ("id" = String, Path)),
    responses((status = 200, body = MessageStatus, description = "The current state.")))]
pub(super) async fn get_message_status(
    caller: Caller,
    Path((to, id)): Path<(String, String)>,
) -> JsonResult<MessageStatus> {
    validate_message_id(&id).map_err(invalid)?;
    let to = app_id_mapping::parse(&to).map_err(invalid)?;
    let mut session = open_session(&caller).await?;
    Ok(Json(session.status(&to, &id).await?.into()))
}

/// Delete a message that this service account sent in the last 7 days, for everyone.
#[utoipa::path(delete, path = "/messages/{to}/{id}", security(("token" = ["send"])),
    params(("to" = String, Path), ("id" = String, Path)),
    responses((status = 204, description = "Done.")))]
pub(super) async fn delete_own_message(
    caller: Caller,
    Path((to, id)): Path<(String, String)>,
) -> EmptyResult {
    let to = app_id_mapping::parse(&to).map_err(invalid)?;
    for result in delete(&caller, &[to], &id).await? {
        result?;
    }
    Ok(NoContent)
}

/// Delete a broadcast of the last 7 days for up to 1,000 of its recipients.
#[utoipa::path(post, path = "/broadcasts/{id}/deletions", security(("token" = ["send"])),
    params(("id" = String, Path)), request_body = Recipients,
    responses((status = 200, body = BroadcastResults, description = "The results.")))]
pub(super) async fn delete_broadcast(
    caller: Caller,
    Path(id): Path<String>,
    Json(Recipients { to }): Json<Recipients>,
) -> JsonResult<BroadcastResults> {
    let recipients = parse_recipients(&to)?;
    let results = recipients
        .iter()
        .zip(delete(&caller, &recipients, &id).await?);
    let results = results.map(|(to, result)| MessageStatus::without_seq(&id, to, result.err()));
    let results = results.collect();
    Ok(Json(BroadcastResults { results }))
}

async fn delete(
    caller: &Caller,
    recipients: &[UserId],
    id: &str,
) -> Result<Vec<Result<(), v1::Error>>, HttpError> {
    validate_message_id(id).map_err(invalid)?;
    Ok(LocalSession::delete(&caller.sessions, &caller.identity.user, recipients, id).await?)
}

fn parse_recipients(addresses: &[String]) -> Result<Vec<UserId>, HttpError> {
    if !(1..=RECIPIENTS_MAX).contains(&addresses.len()) {
        return Err(invalid("`to` must list 1 to 1,000 users"));
    }
    let recipients = addresses.iter().enumerate().map(|(index, to)| {
        let user = app_id_mapping::parse(to)
            .ok()
            .filter(|user| !UserId::is_group(user.as_str()));
        user.ok_or_else(|| invalid(format!("`to[{index}]` is not the address of a user")))
    });
    recipients.collect()
}

impl Draft<'_> {
    /// Validates and encodes the message. Failing here leaves its id unused.
    fn content(&self, caller: &Caller) -> Result<Content, HttpError> {
        validate_message_id(self.id).map_err(invalid)?;
        let mut content = Content {
            ttl_ms: self.ttl_ms,
            hash: self.hash(caller),
            ..Content::text(self.text)
        };
        if let Some(file) = self.file {
            let file = File {
                id: file.id.clone(),
                name: file.name.clone(),
                r#type: file.r#type.clone(),
                size: file.size,
                digest: hex::decode(&file.sha256).map_err(invalid)?.into(),
                caption: self.text.to_owned(),
                width: file.width.unwrap_or(0),
                height: file.height.unwrap_or(0),
                ..File::default()
            };
            (content.kind, content.body) = (Kind::File, file.encode_to_vec().into());
        }
        if let Some(custom) = self.custom {
            if self.file.is_some() {
                return Err(invalid("a message cannot have both `file` and `custom`"));
            }
            let custom = Custom {
                r#type: custom.r#type.clone(),
                payload: custom.payload.clone(),
                text: self.text.to_owned(),
            };
            (content.kind, content.body) = (Kind::Custom, custom.encode_to_vec().into());
        }
        content::Content::parse(content.kind, &content.body, None).map_err(invalid)?;
        let queue = &caller.sessions.router.context.config.queue;
        if content.body.is_empty() {
            Err(invalid("a message requires `text` or `file`"))
        } else if self.ttl_ms > queue.ttl_max_ms {
            Err(invalid(format!(
                "`ttl_ms` must be at most {}",
                queue.ttl_max_ms
            )))
        } else if content.body.len() as u64 > queue.body_bytes_max {
            let reason = format!("a message must be at most {} bytes", queue.body_bytes_max);
            Err(client_errors::permanent(Code::TooLarge, &reason).into())
        } else {
            Ok(content)
        }
    }

    /// Returns a nonzero hash of the content. It is keyed, because it outlives the message. It
    /// omits the file's id, so that a retry may upload the file again.
    fn hash(&self, caller: &Caller) -> u64 {
        let file = self.file.map(|file| (&file.name, &file.sha256));
        let content = json!([self.text, file, self.custom]).to_string();
        let hash = caller
            .sessions
            .router
            .placement()
            .secret
            .code_hash(self.id, &content);
        u64::from_le_bytes(std::array::from_fn(|index| hash[index])).max(1)
    }
}

/// Checks that a message's file exists, and that `reader` can download it.
async fn check_file(
    caller: &Caller,
    file: Option<&Attachment>,
    reader: &str,
) -> Result<(), HttpError> {
    let Some(file) = file else {
        return Ok(());
    };
    let owner = &caller.identity;
    let row = caller
        .media
        .find(owner, owner.user.as_str(), &file.id)
        .await?
        .row;
    if !row.is_complete || (row.size, &hex::encode(&row.digest)) != (file.size, &file.sha256) {
        return Err(invalid(
            "`file` must be the object that the upload returned",
        ));
    }
    if ![reader, ANY_READER].contains(&row.reader.as_str()) {
        return Err(invalid(
            "the file was uploaded for another recipient; upload it without `to`",
        ));
    }
    Ok(())
}

async fn open_session(caller: &Caller) -> Result<LocalSession, HttpError> {
    Ok(LocalSession::open(&caller.sessions, &caller.identity.user, None).await?)
}

impl MessageStatus {
    /// Returns the result of a failure, or without an error, of a deletion.
    fn without_seq(id: &str, to: &UserId, error: Option<v1::Error>) -> Self {
        Self {
            id: id.to_owned(),
            to: address(to.as_str()),
            status: error.as_ref().map_or(Status::Deleted, |_| Status::Failed),
            seq: None,
            is_blocked: false,
            error: error.map(Rejection::from),
        }
    }
}

impl From<SendResponse> for MessageStatus {
    fn from(response: SendResponse) -> Self {
        Self {
            status: match response.status() {
                v1::Status::Accepted => Status::Accepted,
                v1::Status::Delivered => Status::Delivered,
                v1::Status::Read => Status::Read,
                v1::Status::Expired => Status::Expired,
                v1::Status::Rejected | v1::Status::Unspecified => Status::Failed,
            },
            to: address(&response.to),
            seq: response.message_ref.map(|message_ref| message_ref.seq),
            is_blocked: response.is_blocked,
            error: response.error.map(Rejection::from),
            id: response.id,
        }
    }
}
