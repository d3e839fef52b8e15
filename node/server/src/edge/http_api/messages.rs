//! The `/messages`, `/broadcasts`, `/reactions` and `/typing` endpoints.

use axum::response::NoContent;
use prost::Message as _;
use roost_base::app_id_mapping::{self, address};
use roost_base::ids::{UserId, validate_message_id};
use roost_cluster::router::client_errors;
use roost_messaging::accounts::AnyUser;
use roost_messaging::webhooks::{self, Content, LocalSession};
use roost_proto::content;
use roost_proto::v1::{self, Code, Cursor, Custom, File, Kind, Reference, Relation, SendResponse};
use roost_state::shard::ANY_READER;
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::ToSchema;

use super::files::Attachment;
use super::request::{Address, Caller, EmptyResult, Json, JsonResult, Path, UserAddress, invalid};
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
            #[schema(pattern = r"^[^\x00]{1,64}$")]
            id: String,
            $($to)*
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
                    relates_to: None,
                }
            }
        }
    };
}

message_type!(
    /// A message for the user or group with the address `to`.
    NewMessage {
        #[schema(value_type = Address)]
        to: String,
        /// The message that this one quotes.
        reply_to: Option<EarlierMessage>,
    }
);
message_type!(
    /// A message for each of the users with the addresses in `to`.
    NewBroadcast { #[schema(value_type = Vec<UserAddress>, min_items = 1, max_items = 1000)] to: Vec<String>, }
);

/// A message without its recipients.
#[derive(Default)]
struct Draft<'a> {
    id: &'a str,
    text: &'a str,
    file: Option<&'a Attachment>,
    custom: Option<&'a webhooks::Custom>,
    ttl_ms: u64,
    relates_to: Option<Reference>,
}

/// An earlier message in the same chat.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct EarlierMessage {
    /// Its author's address.
    #[schema(value_type = UserAddress)]
    from: String,
    /// Its `seq` in the webhook's request, or in the response to `POST /messages`.
    #[schema(minimum = 1, maximum = 9_007_199_254_740_991_u64)]
    seq: u64,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct MessageEdit {
    /// The new text, or a file's new caption.
    #[schema(min_length = 1)]
    text: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewReaction {
    /// The address of the user or group whose chat has the message.
    #[schema(value_type = Address)]
    to: String,
    message: EarlierMessage,
    /// One emoji, which replaces the service account's earlier reaction. Empty removes that.
    #[schema(max_length = 32)]
    emoji: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Typing {
    /// The address of a user, or of a group with up to 64 members.
    #[schema(value_type = Address)]
    to: String,
    is_typing: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Recipients {
    /// The users' addresses.
    #[schema(value_type = Vec<UserAddress>, min_items = 1, max_items = 1000)]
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
    let reply_to = message.reply_to.as_ref();
    let relates_to = reply_to.map(|it| it.reference(Relation::Reply, &to, &caller));
    let draft = Draft {
        relates_to: relates_to.transpose()?,
        ..message.draft()
    };
    let content = draft.content(&caller)?;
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

/// Edit a message that this service account sent in the last 7 days.
#[utoipa::path(patch, path = "/messages/{to}/{id}", security(("token" = ["send"])),
    params(("to" = String, Path), ("id" = String, Path)), request_body = MessageEdit,
    responses((status = 204, description = "Fsynced on a majority.")))]
pub(super) async fn edit_message(
    caller: Caller,
    Path((to, id)): Path<(String, String)>,
    Json(MessageEdit { text }): Json<MessageEdit>,
) -> EmptyResult {
    validate_message_id(&id).map_err(invalid)?;
    let to = app_id_mapping::parse(&to).map_err(invalid)?;
    let mut session = open_session(&caller).await?;
    let original = Reference {
        relation: Relation::Edit.into(),
        author: caller.identity.user.to_string(),
        message_ref: session.status(&to, &id).await?.message_ref,
    };
    revise(&caller, session, &to, original, &text).await
}

/// React to a message with an emoji, or remove the reaction.
#[utoipa::path(post, path = "/reactions", security(("token" = ["send"])),
    request_body = NewReaction, responses((status = 204, description = "Fsynced on a majority.")))]
pub(super) async fn react(caller: Caller, Json(reaction): Json<NewReaction>) -> EmptyResult {
    let to = app_id_mapping::parse(&reaction.to).map_err(invalid)?;
    let target = (reaction.message).reference(Relation::Reaction, &to, &caller)?;
    let session = open_session(&caller).await?;
    revise(&caller, session, &to, target, &reaction.emoji).await
}

/// Show or hide that this service account is typing. Apps hide it after a few seconds, so repeat
/// the call every 3 s.
#[utoipa::path(post, path = "/typing", security(("token" = ["send"])), request_body = Typing,
    responses((status = 204, description = "Passed on to the devices that are online.")))]
pub(super) async fn set_typing(caller: Caller, Json(typing): Json<Typing>) -> EmptyResult {
    let to = app_id_mapping::parse(&typing.to).map_err(invalid)?;
    let (accounts, service) = (caller.accounts(), &caller.identity);
    if to.to_ref().is_group() {
        accounts.get_group(service, to.as_str()).await?;
    } else {
        accounts
            .known_user(&AnyUser::from_address(&typing.to)?)
            .await?;
    }
    (accounts.set_typing(&service.user, &to, typing.is_typing)).await?;
    Ok(NoContent)
}

/// Sends an edit or reaction. Repeating one changes nothing, so each attempt has a new id.
async fn revise(
    caller: &Caller,
    mut session: LocalSession,
    to: &UserId,
    target: Reference,
    text: &str,
) -> EmptyResult {
    let id = uuid::Uuid::new_v4().to_string();
    let draft = Draft {
        id: &id,
        text,
        relates_to: Some(target),
        ..Draft::default()
    };
    session.send(to, &id, &draft.content(caller)?).await?;
    Ok(NoContent)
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

impl EarlierMessage {
    /// Returns the reference to this message of the caller's chat with `to`.
    fn reference(
        &self,
        relation: Relation,
        to: &UserId,
        caller: &Caller,
    ) -> Result<Reference, HttpError> {
        let author = AnyUser::from_address(&self.from)?;
        if !to.to_ref().is_group() && ![to, &caller.identity.user].contains(&author.id()) {
            return Err(invalid("`from` is not a participant of this chat"));
        }
        if !(1..1 << 53).contains(&self.seq) {
            return Err(invalid("`seq` must be the seq of a message"));
        }
        Ok(Reference {
            relation: relation.into(),
            author: author.id().to_string(),
            message_ref: Some(Cursor {
                incarnation: 0,
                seq: self.seq,
            }),
        })
    }
}

impl Draft<'_> {
    /// Validates and encodes the message. Failing here leaves its id unused.
    fn content(&self, caller: &Caller) -> Result<Content, HttpError> {
        validate_message_id(self.id).map_err(invalid)?;
        let mut content = Content {
            ttl_ms: self.ttl_ms,
            hash: self.hash(caller),
            // A reply follows its message, even if the clocks of the two shards differ.
            after_order: self.target_seq(),
            relates_to: self.relates_to.clone(),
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
        let meaning =
            content::Content::parse(content.kind, &content.body, self.relates_to.as_ref());
        let is_reaction = matches!(meaning.map_err(invalid)?, content::Content::Reaction { .. });
        let queue = &caller.sessions.router.context.config.queue;
        if content.body.is_empty() && !is_reaction {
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

    /// Returns the seq of the message that this one relates to, or 0.
    fn target_seq(&self) -> u64 {
        let target = self.relates_to.as_ref().and_then(|it| it.message_ref);
        target.unwrap_or_default().seq
    }

    /// Returns a nonzero hash of the content. It is keyed, because it outlives the message. It
    /// omits the file's id, so that a retry may upload the file again.
    fn hash(&self, caller: &Caller) -> u64 {
        let file = self.file.map(|file| (&file.name, &file.sha256));
        let content = json!([self.text, file, self.custom, self.target_seq()]).to_string();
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
