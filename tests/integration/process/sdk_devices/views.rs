//! What a device shows.

use std::collections::BTreeMap;

use anyhow::Result;
use roost_sdk::{Chat, Content, DeliveryStatus, Message};
use serde_json::{Value, json};

use super::{Device, text};

/// A message as a device shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Shown {
    pub(crate) id: String,
    /// The type of the content in the TypeScript SDK, such as `text` or `deleted`.
    pub(crate) kind: String,
    pub(crate) text: String,
    /// The name, media type and size of a file, or the type and payload of a custom message.
    pub(crate) details: Value,
    pub(crate) is_reply: bool,
    pub(crate) is_edited: bool,
    pub(crate) is_queued: bool,
    pub(crate) is_rejected: bool,
    pub(crate) reactions: BTreeMap<String, String>,
}

/// An entry in the chat list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShownChat {
    pub(crate) name: String,
    pub(crate) is_pinned: bool,
    pub(crate) is_muted: bool,
    pub(crate) is_archived: bool,
    pub(crate) is_message_request: bool,
    pub(crate) has_left: bool,
    pub(crate) is_blocked: bool,
    pub(crate) is_listed: bool,
    pub(crate) contact_name: String,
}

impl Device {
    /// Returns the last `limit` messages of a chat, oldest first.
    pub(crate) async fn messages(&mut self, chat: &str, limit: u32) -> Result<Vec<Shown>> {
        Ok(match self {
            Self::Native(roost) => {
                let messages = roost.get_messages(chat.into(), limit, None).await?;
                messages.into_iter().map(Shown::from_native).collect()
            }
            Self::TypeScript(script) => {
                let messages = script.list(json!(["getMessages", chat, limit])).await?;
                messages.iter().map(Shown::from_typescript).collect()
            }
        })
    }

    pub(crate) async fn chat(&mut self, id: &str) -> Result<ShownChat> {
        Ok(match self {
            Self::Native(roost) => ShownChat {
                is_listed: roost.get_chats().await?.iter().any(|chat| chat.id == id),
                ..ShownChat::from_native(roost.get_chat(id.into()).await?)
            },
            Self::TypeScript(script) => {
                let chats = script.list(json!(["getChats"])).await?;
                let chat = script.call(json!(["getChat", id])).await?;
                // This is the web app's rule.
                let is_wanted = match chat["emptiedAs"].as_str() {
                    Some(emptied_as) => emptied_as == "cleared",
                    None => id.starts_with("group."),
                };
                ShownChat {
                    is_listed: chats.iter().any(|chat| chat["id"] == id)
                        && (is_wanted || chat["lastMessage"].is_object()),
                    ..ShownChat::from_typescript(&chat)
                }
            }
        })
    }
}

impl Shown {
    fn from_native(message: Message) -> Self {
        let (kind, details) = match message.content {
            Content::Text => ("text", Value::Null),
            Content::File { metadata: file } => {
                ("file", json!([file.name, file.mime_type, file.size_bytes]))
            }
            Content::Custom {
                custom_type,
                payload,
            } => ("custom", json!([custom_type, payload])),
            Content::Deleted { .. } => ("deleted", Value::Null),
            Content::Redacted => ("redacted", Value::Null),
            Content::Unsupported => ("unsupported", Value::Null),
            Content::GroupChanged { .. } => ("group", Value::Null),
            Content::Gap { .. } => ("gap", Value::Null),
            Content::AccountChanged { .. } => ("account", Value::Null),
        };
        Self {
            id: message.id,
            kind: kind.to_owned(),
            text: message.text,
            details,
            is_reply: message.reply.is_some(),
            is_edited: message.is_edited,
            is_queued: message.status == Some(DeliveryStatus::Queued),
            is_rejected: message.status == Some(DeliveryStatus::Rejected),
            reactions: message.reactions.into_iter().collect(),
        }
    }

    fn from_typescript(message: &Value) -> Self {
        let content = &message["content"];
        let file = &content["file"];
        let reactions = message["reactions"].as_object().into_iter().flatten();
        Self {
            id: text(&message["id"]),
            kind: text(&content["type"]),
            text: text(&content["text"]),
            details: match content["type"].as_str() {
                Some("file") => json!([file["name"], file["mimeType"], file["sizeBytes"]]),
                Some("custom") => json!([content["customType"], content["payload"]]),
                _ => Value::Null,
            },
            is_reply: message["reply"].is_object(),
            is_edited: message["isEdited"] == true,
            is_queued: message["status"]["type"] == "queued",
            is_rejected: message["status"]["type"] == "rejected",
            reactions: reactions
                .map(|(user, emoji)| (user.clone(), text(emoji)))
                .collect(),
        }
    }
}

impl ShownChat {
    fn from_native(chat: Chat) -> Self {
        Self {
            name: chat.profile.name,
            is_pinned: chat.is_pinned,
            is_muted: chat.is_muted,
            is_archived: chat.is_archived,
            is_message_request: chat.is_message_request,
            has_left: chat.has_left,
            is_blocked: chat.profile.is_blocked,
            is_listed: false,
            contact_name: chat.profile.contact_name,
        }
    }

    fn from_typescript(chat: &Value) -> Self {
        Self {
            name: text(&chat["profile"]["name"]),
            is_pinned: chat["isPinned"] == true,
            is_muted: chat["isMuted"] == true,
            is_archived: chat["isArchived"] == true,
            is_message_request: chat["isMessageRequest"] == true,
            has_left: chat["hasLeft"] == true,
            is_blocked: chat["profile"]["isBlocked"] == true,
            is_listed: false,
            contact_name: text(&chat["profile"]["contactName"]),
        }
    }
}
