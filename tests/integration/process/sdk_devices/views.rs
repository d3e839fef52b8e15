//! The views of a device. Both SDKs have the same types, so one parser reads their JSON.

use std::collections::BTreeMap;

use anyhow::Result;
use futures::FutureExt as _;
use heck::ToLowerCamelCase as _;
use serde::Serialize;
use serde_json::{Value, json};

use super::{Device, text};

/// The part of a message that is the same on all devices.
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

/// A message on one device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) shown: Shown,
    pub(crate) local_id: i64,
    pub(crate) sort_key: String,
    pub(crate) is_unread: bool,
    pub(crate) is_imported: bool,
    pub(crate) is_encrypted: bool,
    /// The lowercase delivery status of an own message.
    pub(crate) status: String,
    pub(crate) not_delivered_count: usize,
    /// Whether the message replies to one that the device has.
    pub(crate) has_quote: bool,
    /// Whether the download of the message's file has failed for good.
    pub(crate) is_file_lost: bool,
}

/// An entry in the chat list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShownChat {
    pub(crate) name: String,
    pub(crate) unread: usize,
    pub(crate) is_pinned: bool,
    pub(crate) is_muted: bool,
    pub(crate) is_archived: bool,
    pub(crate) is_message_request: bool,
    pub(crate) has_left: bool,
    pub(crate) only_admins_post: bool,
    pub(crate) is_blocked: bool,
    pub(crate) is_listed: bool,
    pub(crate) contact_name: String,
}

pub(crate) struct Notification {
    pub(crate) chat: String,
    pub(crate) title: String,
    pub(crate) is_new: bool,
    pub(crate) messages: Vec<Shown>,
}

impl Device {
    /// Returns the last `limit` messages of a chat, oldest first.
    pub(crate) async fn messages(&mut self, chat: &str, limit: u32) -> Result<Vec<Shown>> {
        let messages = self.stored(chat, limit).await?.into_iter();
        Ok(messages.map(|message| message.shown).collect())
    }

    /// Like [`Self::messages`], with the fields that only this device has.
    pub(crate) async fn stored(&mut self, chat: &str, limit: u32) -> Result<Vec<Stored>> {
        let messages = match self {
            Self::Native(roost) => to_json(roost.get_messages(chat.into(), limit, None).await?)?,
            Self::TypeScript(script) => script.call(json!(["getMessages", chat, limit])).await?,
        };
        Ok(items(&messages).map(Stored::parse).collect())
    }

    pub(crate) async fn message(&mut self, chat: &str, local_id: i64) -> Result<Option<Stored>> {
        let message = match self {
            Self::Native(roost) => to_json(roost.get_message(chat.into(), local_id).await?)?,
            Self::TypeScript(script) => script.call(json!(["getMessage", chat, local_id])).await?,
        };
        Ok(message.is_object().then(|| Stored::parse(&message)))
    }

    pub(crate) async fn chat(&mut self, id: &str) -> Result<ShownChat> {
        Ok(ShownChat::parse(&match self {
            Self::Native(roost) => to_json(roost.get_chat(id.into()).await?)?,
            Self::TypeScript(script) => script.call(json!(["getChat", id])).await?,
        }))
    }

    /// Returns the ids in the chat list, which it reads in pages of two.
    pub(crate) async fn chat_list(&mut self) -> Result<Vec<String>> {
        let (mut ids, mut after) = (Vec::new(), None);
        loop {
            let page = match self {
                Self::Native(roost) => to_json(roost.get_chats(Some(2), after, None).await?)?,
                Self::TypeScript(script) => script.call(json!(["getChats", 2, after])).await?,
            };
            ids.extend(items(&page).map(|chat| text(&chat["id"])));
            if page[1].is_null() {
                return Ok(ids);
            }
            after = Some(text(&page[1]["sortKey"]));
        }
    }

    /// Returns the lowercase role of each member of a group.
    pub(crate) async fn members(&mut self, group: &str) -> Result<BTreeMap<String, String>> {
        let group = match self {
            Self::Native(roost) => to_json(roost.get_group(group.into()).await?)?,
            Self::TypeScript(script) => script.call(json!(["getGroup", group])).await?,
        };
        let members = items(&group["members"]);
        Ok(members
            .map(|it| (text(&it["user"]), variant(&it["role"])))
            .collect())
    }

    /// Returns the action of each failure, such as `edit`.
    pub(crate) async fn failures(&mut self) -> Result<Vec<String>> {
        let failures = match self {
            Self::Native(roost) => to_json(roost.get_failures().await?)?,
            Self::TypeScript(script) => script.call(json!(["getFailures"])).await?,
        };
        Ok(items(&failures).map(|it| variant(&it["action"])).collect())
    }

    pub(crate) async fn take_notifications(&mut self) -> Result<Vec<Notification>> {
        let result = match self {
            Self::Native(roost) => to_json(roost.take_notifications().await?)?,
            Self::TypeScript(script) => script.call(json!(["takeNotifications"])).await?,
        };
        let notifications = items(&result["notifications"]).map(|it| Notification {
            chat: text(&it["chat"]),
            title: text(&it["title"]),
            is_new: it["isNew"] == true,
            messages: (items(&it["messages"]).map(|it| Shown::parse(&it["message"]))).collect(),
        });
        Ok(notifications.collect())
    }

    /// Returns the events since the last call, in the form of the TypeScript SDK.
    pub(crate) async fn take_events(&mut self) -> Result<Vec<Value>> {
        let native = match self {
            Self::Native(native) => native,
            Self::TypeScript(script) => return script.list(json!(["takeEvents"])).await,
        };
        let next = || tokio::task::unconstrained(native.events.next()).now_or_never()?;
        let events = std::iter::from_fn(next).map(|event| {
            let mut event = to_json(event)?;
            event["type"] = variant(&event).into();
            Ok(event)
        });
        events.collect()
    }
}

impl Shown {
    /// Whether this is a change to a group or to keys.
    pub(crate) fn is_event(&self) -> bool {
        ["groupChanged", "keysChanged"].contains(&&*self.kind)
    }

    fn parse(message: &Value) -> Self {
        let content = &message["content"];
        let file = file_of(message);
        let reactions = message["reactions"].as_object().into_iter().flatten();
        let (kind, status) = (variant(content), variant(&message["status"]));
        Self {
            id: text(&message["id"]),
            text: text(&message["text"]),
            details: match &*kind {
                "file" => json!([file["name"], file["mimeType"], file["sizeBytes"]]),
                "custom" => json!([content["customType"], content["payload"]]),
                "keysChanged" => variant(&content["change"]).into(),
                _ => Value::Null,
            },
            is_reply: message["reply"].is_object(),
            is_edited: message["isEdited"] == true,
            is_queued: status == "queued",
            is_rejected: status == "rejected",
            reactions: reactions
                .map(|(user, emoji)| (user.clone(), text(emoji)))
                .collect(),
            kind,
        }
    }
}

impl Stored {
    fn parse(message: &Value) -> Self {
        Self {
            shown: Shown::parse(message),
            local_id: message["localId"].as_i64().unwrap_or_default(),
            sort_key: text(&message["sortKey"]),
            is_unread: message["isUnread"] == true,
            is_imported: message["isImported"] == true,
            is_encrypted: message["isEncrypted"] == true,
            status: variant(&message["status"]),
            not_delivered_count: items(&message["notDeliveredTo"]).count(),
            has_quote: message["reply"]["localId"].is_number(),
            is_file_lost: file_of(message)["isExpired"] == true,
        }
    }
}

impl ShownChat {
    fn parse(chat: &Value) -> Self {
        Self {
            name: text(&chat["profile"]["name"]),
            unread: chat["unread"].as_u64().unwrap_or_default() as usize,
            is_pinned: chat["isPinned"] == true,
            is_muted: chat["isMuted"] == true,
            is_archived: chat["isArchived"] == true,
            is_message_request: chat["isMessageRequest"] == true,
            has_left: chat["hasLeft"] == true,
            only_admins_post: chat["onlyAdminsPost"] == true,
            is_blocked: chat["profile"]["isBlocked"] == true,
            is_listed: chat["isListed"] == true,
            contact_name: text(&chat["profile"]["contactName"]),
        }
    }
}

/// Returns a value of the native SDK with the field names of the TypeScript SDK.
pub(super) fn to_json(value: impl Serialize) -> Result<Value> {
    fn rename(value: Value) -> Value {
        let key = |key: String| match key.contains('_') {
            true => key.to_lower_camel_case(),
            false => key,
        };
        match value {
            Value::Array(items) => items.into_iter().map(rename).collect(),
            Value::Object(fields) => (fields.into_iter())
                .map(|(name, value)| (key(name), rename(value)))
                .collect(),
            other => other,
        }
    }
    Ok(rename(serde_json::to_value(value)?))
}

/// Returns the name of an enum's variant in camel case.
pub(super) fn variant(value: &Value) -> String {
    text(value.get("type").unwrap_or(value)).to_lower_camel_case()
}

fn file_of(message: &Value) -> &Value {
    let content = &message["content"];
    content.get("file").unwrap_or(&content["metadata"])
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
