//! The `/messages` and `/broadcasts` endpoints.

use axum::Json;
use axum::body::Body;
use prost::Message as _;
use roost_base::app_id_mapping::{self, address};
use roost_base::ids::{UserId, validate_message_id};
use roost_cluster::router::client_errors;
use roost_messaging::webhooks::{Content, LocalSession};
use roost_proto::content;
use roost_proto::v1::{Code, Custom, File, Kind, SendResponse};
use roost_state::shard::ANY_READER;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::files::Attachment;
use super::request::{Caller, JsonResult, Path, SEND, invalid, read_json};
use crate::edge::http_auth_and_errors::{HttpError, error_json};

/// Maximum number of recipients of one broadcast.
const RECIPIENTS_MAX: usize = 1_000;

/// A message for one address or a list of them.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewMessage<To> {
    id: String,
    to: To,
    #[serde(default)]
    text: String,
    file: Option<Attachment>,
    custom: Option<NewCustom>,
    #[serde(default)]
    ttl_ms: u64,
}

/// The type and payload of a custom message, whose `text` is the fallback.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct NewCustom {
    r#type: String,
    payload: String,
}

pub(super) async fn send(caller: Caller<SEND>, body: Body) -> JsonResult {
    let message: NewMessage<String> = read_json(body).await?;
    let to = app_id_mapping::parse(&message.to).map_err(invalid)?;
    let content = message.content(&caller)?;
    let mut session = open_session(&caller).await?;
    if let Err(file_error) = check_file(&caller, message.file.as_ref(), to.as_str()).await {
        // A file is deleted once it is downloaded, which must not make a retry fail.
        match session.status(&to, &message.id).await {
            Err(error) if !error.retryable => return Err(file_error),
            result => result?,
        };
    }
    Ok(Json(status_json(
        &session.send(&to, &message.id, &content).await?,
    )))
}

pub(super) async fn broadcast(caller: Caller<SEND>, body: Body) -> JsonResult {
    let message: NewMessage<Vec<String>> = read_json(body).await?;
    if !(1..=RECIPIENTS_MAX).contains(&message.to.len()) {
        return Err(invalid("`to` must list 1 to 1,000 users"));
    }
    let recipients = message.to.iter().enumerate().map(|(index, to)| {
        let user = app_id_mapping::parse(to)
            .ok()
            .filter(|user| !UserId::is_group(user.as_str()));
        user.ok_or_else(|| invalid(format!("`to[{index}]` is not the address of a user")))
    });
    let recipients: Vec<_> = recipients.collect::<Result<_, _>>()?;
    let content = message.content(&caller)?;
    check_file(&caller, message.file.as_ref(), ANY_READER).await?;
    let session = open_session(&caller).await?;
    let results = session.broadcast(&recipients, &message.id, &content).await;
    let results = recipients
        .iter()
        .zip(results)
        .map(|(to, result)| match result {
            Ok(response) => status_json(&response),
            Err(error) => json!({
                "id": message.id,
                "to": address(to.as_str()),
                "status": "failed",
                "error": error_json(&error),
            }),
        });
    Ok(Json(json!({"results": results.collect::<Vec<_>>()})))
}

pub(super) async fn status(
    caller: Caller<SEND>,
    Path((to, id)): Path<(String, String)>,
) -> JsonResult {
    validate_message_id(&id).map_err(invalid)?;
    let to = app_id_mapping::parse(&to).map_err(invalid)?;
    let mut session = open_session(&caller).await?;
    Ok(Json(status_json(&session.status(&to, &id).await?)))
}

impl<To> NewMessage<To> {
    /// Validates and encodes the message. Failing here leaves its id unused.
    fn content(&self, caller: &Caller<SEND>) -> Result<Content, HttpError> {
        validate_message_id(&self.id).map_err(invalid)?;
        let mut content = Content {
            ttl_ms: self.ttl_ms,
            hash: self.hash(caller),
            ..Content::text(&self.text)
        };
        if let Some(file) = &self.file {
            let file = File {
                id: file.id.clone(),
                name: file.name.clone(),
                r#type: file.r#type.clone(),
                size: file.size,
                digest: hex::decode(&file.sha256).map_err(invalid)?.into(),
                caption: self.text.clone(),
                width: file.width,
                height: file.height,
                ..File::default()
            };
            (content.kind, content.body) = (Kind::File, file.encode_to_vec().into());
        }
        if let Some(custom) = &self.custom {
            if self.file.is_some() {
                return Err(invalid("a message cannot have both `file` and `custom`"));
            }
            let custom = Custom {
                r#type: custom.r#type.clone(),
                payload: custom.payload.clone(),
                text: self.text.clone(),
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
    fn hash(&self, caller: &Caller<SEND>) -> u64 {
        let file = self.file.as_ref().map(|file| (&file.name, &file.sha256));
        let content = json!([self.text, file, self.custom]).to_string();
        let hash = caller
            .sessions
            .router
            .placement()
            .secret
            .code_hash(&self.id, &content);
        u64::from_le_bytes(std::array::from_fn(|index| hash[index])).max(1)
    }
}

/// Checks that a message's file exists, and that `reader` can download it.
async fn check_file(
    caller: &Caller<SEND>,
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

async fn open_session(caller: &Caller<SEND>) -> Result<LocalSession, HttpError> {
    Ok(LocalSession::open(&caller.sessions, &caller.identity.user, None).await?)
}

fn status_json(response: &SendResponse) -> Value {
    let status = response
        .status()
        .as_str_name()
        .trim_start_matches("STATUS_");
    json!({
        "id": response.id,
        "to": address(&response.to),
        "status": status.to_lowercase(),
        "seq": response.message_ref.unwrap_or_default().seq,
    })
}
