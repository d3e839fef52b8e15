//! JSON payloads of webhook requests and responses. Their types are part of the OpenAPI
//! description.

use std::borrow::Cow;
use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message as _;
use roost_base::app_id_mapping;
use roost_base::ids::UserId;
use roost_proto::content::{Body, Content};
use roost_proto::v1::{Envelope, Kind, Stanza};
use roost_state::shard::message_id;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::events::{self, Event};

/// Maximum number of replies in one webhook response. Additional ones are counted as rejected.
const REPLIES_MAX: usize = 500;

/// Prefix of reply ids.
const REPLY_ID_PREFIX: &str = "reply.";

/// The messages of one webhook call, all from the same chat.
pub(super) struct Batch {
    pub(super) chat: String,
    pub(super) envelopes: Vec<Envelope>,
}

/// A bot's text reply, sent to the chat of the original message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) to: UserId,
    /// The reply's id. It is derived from the original message, so that a repeated call does not
    /// create a second reply.
    pub(super) id: String,
    pub(super) text: String,
}

/// Up to 100 messages from one chat, or up to 100 events, in order.
#[derive(Serialize, ToSchema)]
pub struct WebhookRequest {
    /// The name of the service account.
    pub(super) service: String,
    pub(super) messages: Vec<Message>,
    pub(super) events: Vec<Event>,
}

/// A message to the service account or one of its groups, or one for the before-send hook.
#[derive(Serialize, ToSchema)]
pub(super) struct Message {
    /// Unique per service account, and stable across redeliveries.
    id: String,
    /// The author's address.
    from: String,
    /// The address of the group, or of the author.
    chat: String,
    /// The time that the sender claims.
    sent_at_ms: u64,
    /// The time at which the server accepted the message. The sender cannot choose it.
    accepted_ms: u64,
    kind: MessageKind,
    /// The text, a file's caption, a custom message's fallback, or a reaction's emoji.
    text: String,
    /// The message's number in its group, or among its author's direct messages to the service
    /// account. Only a group's numbers are consecutive.
    #[serde(skip_serializing_if = "Option::is_none")]
    seq: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    relates_to: Option<RelatesTo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<ReceivedFile>,
    #[serde(skip_serializing_if = "Option::is_none")]
    custom: Option<Custom>,
    /// The base64-encoded body of a `data` message.
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<String>,
    /// XML elements that only XMPP apps receive.
    #[serde(skip_serializing_if = "Option::is_none")]
    xmpp: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum MessageKind {
    Text,
    File,
    Custom,
    Data,
    Reaction,
    Edit,
    Deletion,
    Encrypted,
    Unsupported,
}

/// The message being edited, reacted to, deleted or replied to.
#[derive(Serialize, ToSchema)]
struct RelatesTo {
    /// Null for the service account's own messages and for very old messages.
    #[schema(required)]
    id: Option<String>,
    /// The author's address, as specified by the sender.
    from: String,
    seq: i64,
}

/// A file, which is available at `/files/{from}/{id}`.
#[derive(Serialize, ToSchema)]
struct ReceivedFile {
    id: String,
    name: String,
    r#type: String,
    size: u64,
}

/// A message of a type that the app defines. The message's `text` is its fallback.
#[derive(Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Custom {
    /// 1 to 128 ASCII letters, digits or characters from `._-:/`.
    #[schema(pattern = "^[A-Za-z0-9._:/-]{1,128}$")]
    pub r#type: String,
    /// The app's data, usually JSON.
    pub payload: String,
}

/// The optional body of a webhook's response.
#[derive(Deserialize, ToSchema)]
pub struct WebhookResponse {
    // Each reply is parsed separately, so a bot that truncates a user's text in the middle of an
    // emoji loses only that reply.
    #[schema(value_type = Option<Vec<RawReply>>, max_items = 500)]
    replies: Option<Vec<Box<RawValue>>>,
}

#[derive(Deserialize, ToSchema)]
#[schema(as = Reply)]
struct RawReply {
    /// The id of a message in this request. The reply is sent to that message's chat only once,
    /// even if the request is retried.
    message: String,
    text: String,
}

impl Batch {
    /// Returns the messages for the webhook.
    pub(super) fn messages(&self) -> Vec<Message> {
        let messages = self
            .envelopes
            .iter()
            .filter(|envelope| envelope.kind() != Kind::Notice);
        let messages = messages.filter(|envelope| !is_empty(envelope));
        messages.filter_map(to_message).collect()
    }

    /// Returns the highest order of the messages, which replies must follow.
    pub(super) fn last_order(&self) -> u64 {
        let orders = self.envelopes.iter().map(|it| match it.order {
            0 => it.message_ref.unwrap_or_default().seq,
            order => order,
        });
        orders.max().unwrap_or(0)
    }

    /// Returns the events for the webhook.
    pub(super) fn events(&self) -> Vec<Event> {
        self.envelopes.iter().filter_map(Event::of).collect()
    }

    /// Parses a webhook's response. Returns the replies and the number of dropped replies. A
    /// malformed response counts as one dropped reply, but plain text without brackets, such as
    /// `OK`, is simply ignored.
    ///
    /// Replies to another bot's reply are dropped. Otherwise two bots in one group would reply to
    /// each other forever.
    pub(super) fn parse_replies(&self, response: &[u8]) -> (Vec<Reply>, usize) {
        let text = String::from_utf8_lossy(response);
        let text = text.trim_start_matches('\u{feff}').trim();
        let Ok(WebhookResponse { replies }) = serde_json::from_str(text) else {
            let is_plain = text == "[]" || !text.contains(['{', '[', char::REPLACEMENT_CHARACTER]);
            return (Vec::new(), usize::from(!is_plain));
        };
        let raw_replies = replies.unwrap_or_default();
        let is_reply = |envelope: &&Envelope| {
            UserId::is_service(&envelope.from) && envelope.id.starts_with(REPLY_ID_PREFIX)
        };
        let reply_targets = self.envelopes.iter().filter(|envelope| !is_reply(envelope));
        let mut counts: HashMap<String, usize> = reply_targets
            .map(|envelope| (public_id(envelope), 0))
            .collect();
        let replies = raw_replies.iter().take(REPLIES_MAX).filter_map(|reply| {
            let RawReply { message, text } = serde_json::from_str(reply.get()).ok()?;
            let count = counts.get_mut(&message)?;
            *count += 1;
            Some(Reply {
                to: UserId::parse(&self.chat).ok()?,
                id: format!("{REPLY_ID_PREFIX}{message}.{count}"),
                text,
            })
        });
        let replies: Vec<Reply> = replies.collect();
        let malformed_count = raw_replies.len() - replies.len();
        (replies, malformed_count)
    }
}

/// Returns the message id that is exposed to webhooks: 32 hex digits.
fn public_id(envelope: &Envelope) -> String {
    hex::encode(message_id(envelope))
}

/// Returns the user or group that identifies a message's chat, or the stream of an event. Returns
/// `None` for copies and other notices, which webhooks do not receive.
pub(super) fn chat_id(envelope: &Envelope) -> Option<Cow<'_, str>> {
    if envelope.kind() == Kind::Notice {
        events::stream(envelope).map(Cow::Owned)
    } else if !envelope.to.is_empty() {
        None
    } else if envelope.group.is_empty() {
        Some(Cow::from(&envelope.from))
    } else {
        Some(Cow::from(&envelope.group))
    }
}

/// Returns everything that any client may show of a message, so that a content filter sees it too.
/// Returns `None` for a message that was redacted while pending.
pub(super) fn to_message(envelope: &Envelope) -> Option<Message> {
    let content = Content::of(envelope);
    let mut message = Message {
        id: public_id(envelope),
        from: app_id_mapping::address(&envelope.from),
        chat: app_id_mapping::address(&chat_id(envelope)?),
        sent_at_ms: envelope.sent_at_ms,
        accepted_ms: envelope.accepted_ms,
        kind: MessageKind::Unsupported,
        text: content.text().to_owned(),
        seq: envelope.message_ref.map(|message_ref| message_ref.seq),
        relates_to: content.relation().map(|(_, target)| RelatesTo {
            id: Some(hex::encode(&envelope.relates_to_id)).filter(|id| !id.is_empty()),
            from: app_id_mapping::address(&target.author),
            seq: i64::try_from(target.message_ref.seq).unwrap_or(0),
        }),
        file: None,
        custom: None,
        data: None,
        xmpp: xmpp_elements(envelope),
    };
    message.kind = match content {
        _ if envelope.kind() == Kind::Encrypted && !envelope.is_redacted => MessageKind::Encrypted,
        Content::Reaction { .. } => MessageKind::Reaction,
        Content::Edit { .. } => MessageKind::Edit,
        Content::Deletion { .. } => MessageKind::Deletion,
        Content::Superseded => return None,
        Content::Post { body, .. } => match body {
            Body::Redacted => return None,
            Body::Text(_) => MessageKind::Text,
            Body::File(file) => {
                message.file = Some(ReceivedFile {
                    id: envelope.file_id.clone(),
                    name: file.name,
                    r#type: file.r#type,
                    size: file.size,
                });
                MessageKind::File
            }
            Body::Custom(custom) => {
                message.custom = Some(Custom {
                    r#type: custom.r#type,
                    payload: custom.payload,
                });
                MessageKind::Custom
            }
            Body::Data => {
                message.data = Some(STANDARD.encode(&envelope.body));
                MessageKind::Data
            }
            Body::Encrypted | Body::Unsupported => MessageKind::Unsupported,
        },
    };
    Some(message)
}

/// Whether a message has nothing that a bot could act on.
fn is_empty(envelope: &Envelope) -> bool {
    match Content::of(envelope) {
        Content::Post {
            body: Body::Text(text),
            ..
        } => text.is_empty(),
        Content::Post {
            body: Body::Data, ..
        } => envelope.kind() == Kind::Stanza && xmpp_elements(envelope).is_none(),
        _ => false,
    }
}

/// Returns the XML that only XMPP clients receive, if there is any.
fn xmpp_elements(envelope: &Envelope) -> Option<String> {
    let body = (envelope.kind() == Kind::Stanza).then(|| envelope.body.clone())?;
    Some(Stanza::decode(body).ok()?.payload).filter(|payload| !payload.is_empty())
}

#[cfg(test)]
mod tests {
    use roost_proto::v1::Cursor;
    use serde_json::json;

    use super::*;

    /// Returns a batch of two text messages in a group.
    fn batch() -> Batch {
        let chat = "group.app.team".to_owned();
        let text = |from: &str| Envelope {
            from: from.to_owned(),
            group: chat.clone(),
            kind: Kind::Text.into(),
            body: "Hello".into(),
            accepted_ms: 7,
            ..Envelope::default()
        };
        let envelopes = vec![text("user._ann"), text("+4915100000001")];
        Batch { chat, envelopes }
    }

    fn id_at(index: usize) -> String {
        public_id(&batch().envelopes[index])
    }

    #[test]
    fn message_resent_after_restore_keeps_its_id() {
        let mut restored_batch = batch();
        let incarnation = 1;
        let seq = 1 << 40;
        restored_batch.envelopes[0].message_ref = Some(Cursor { incarnation, seq });
        assert_eq!(restored_batch.messages()[0].id, id_at(0));
        restored_batch.envelopes[0].sent_at_ms += 1;
        assert_ne!(restored_batch.messages()[0].id, id_at(0));
    }

    #[test]
    fn malformed_text_is_delivered_as_text() {
        let mut batch = batch();
        batch.envelopes[0].body = b"idiot\xff"[..].into();
        assert_eq!(batch.messages()[0].text, "idiot\u{fffd}");
    }

    #[test]
    fn payload_uses_app_ids() {
        let message = |id, from| {
            json!({
                "id": id, "from": from, "chat": "group:team", "sent_at_ms": 0, "accepted_ms": 7,
                "kind": "text", "text": "Hello",
            })
        };
        let expected = [
            message(id_at(0), "user:Ann"),
            message(id_at(1), "+4915100000001"),
        ];
        assert_eq!(json!(batch().messages()), json!(expected));
    }

    #[test]
    fn reply_targets_message_chat_with_deterministic_id() {
        let raw_replies = [id_at(1), id_at(0), id_at(1), "other".into()]
            .map(|id| json!({"message": id, "text": "Hi"}));
        let response = format!("\u{feff}{}", json!({"replies": raw_replies}));
        let (replies, malformed_count) = batch().parse_replies(response.as_bytes());
        assert!(
            replies
                .iter()
                .all(|reply| reply.to.as_str() == "group.app.team")
        );
        let ids: Vec<_> = replies.into_iter().map(|reply| reply.id).collect();
        let expected =
            [(1, 1), (0, 1), (1, 2)].map(|(index, n)| format!("reply.{}.{n}", id_at(index)));
        assert_eq!((ids, malformed_count), (expected.to_vec(), 1));
    }

    #[test]
    fn counts_malformed_response() {
        for response in ["", "OK", "[]", "{}"] {
            assert_eq!(batch().parse_replies(response.as_bytes()), (Vec::new(), 0));
        }
        let utf16 = b"\xff\xfe{\0}\0";
        for response in [
            &b"Warning: x {}"[..],
            b"[{}, {}]",
            b"[{}]x",
            b"\x1f\x8b",
            utf16,
        ] {
            assert_eq!(
                batch().parse_replies(response),
                (Vec::new(), 1),
                "{response:?}"
            );
        }
    }

    #[test]
    fn lone_surrogate_drops_only_its_own_reply() {
        let response = concat!(
            r#"{"replies": [{"message": "FIRST", "text": "\ud83d"}, "#,
            r#"{"message": "LAST", "text": "Hi"}]}"#,
        );
        let response = response
            .replace("FIRST", &id_at(0))
            .replace("LAST", &id_at(1));
        let response = response.as_bytes();
        let (replies, malformed_count) = batch().parse_replies(response);
        assert_eq!((replies.len(), malformed_count), (1, 1));
        assert_eq!(batch().parse_replies(&response[..50]), (Vec::new(), 1));
    }

    #[test]
    fn bots_do_not_reply_to_each_other_forever() {
        for (from, id, expected_replies) in [
            ("bot", "reply.1-1.1", 0),
            ("bot", "order-17", 1),
            ("user.ann", "reply.1-1.1", 1),
        ] {
            let mut batch = batch();
            let envelope = &mut batch.envelopes[1];
            (envelope.from, envelope.id) = (from.into(), id.into());
            let response =
                json!({"replies": [{"message": super::public_id(envelope), "text": "Hi"}]});
            let (replies, _) = batch.parse_replies(response.to_string().as_bytes());
            assert_eq!(replies.len(), expected_replies, "{from} {id}");
        }
    }
}
