//! The actions in a chat. They all work offline.

use std::path::Path;

use anyhow::{Context as _, Result};
use roost_sdk::{Attachment, ChatPatch, Message, Roost};
use serde_json::json;

use super::Device;

/// A change to a message, for everyone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Revision {
    Reaction(String),
    Edit(String),
    Deletion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Setting {
    Pinned,
    Muted,
    Archived,
    MessageRequest,
}

impl Device {
    /// Queues a text, which replies to the message with the id `reply_to`.
    pub(crate) async fn send(
        &mut self,
        chat: &str,
        text: &str,
        reply_to: Option<&str>,
    ) -> Result<()> {
        match (self, reply_to) {
            (Self::Native(roost), _) => {
                let quoted = match reply_to {
                    Some(id) => Some(find(roost, chat, id).await?),
                    None => None,
                };
                roost.send(chat.into(), text.into(), quoted).await?;
                Ok(())
            }
            (Self::TypeScript(script), None) => script.run(json!(["send", chat, text])).await,
            (Self::TypeScript(script), Some(id)) => {
                script.run(json!(["reply", chat, id, text])).await
            }
        }
    }

    /// Queues a custom message.
    pub(crate) async fn send_custom(
        &mut self,
        chat: &str,
        [custom_type, payload, text]: [&str; 3],
    ) -> Result<()> {
        match self {
            Self::Native(roost) => {
                let [chat, custom_type, payload, text] =
                    [chat, custom_type, payload, text].map(str::to_owned);
                roost
                    .send_custom(chat, custom_type, payload, text, None)
                    .await?;
                Ok(())
            }
            Self::TypeScript(script) => {
                let call = json!(["sendCustom", chat, custom_type, payload, text]);
                script.run(call).await
            }
        }
    }

    /// Queues a file `file.zip` whose content and caption are `text`.
    pub(crate) async fn send_file(
        &mut self,
        chat: &str,
        text: &str,
        directory: &Path,
    ) -> Result<()> {
        let path = directory.join("file.zip");
        std::fs::write(&path, text)?;
        self.attach(chat, &path, text).await
    }

    /// Queues a file with a caption.
    pub(crate) async fn attach(&mut self, chat: &str, path: &Path, text: &str) -> Result<()> {
        match self {
            Self::Native(roost) => {
                let attachment = Attachment {
                    path: path.display().to_string(),
                    mime_type: "application/zip".into(),
                    text: text.into(),
                    ..Attachment::default()
                };
                roost.send_file(chat.into(), attachment, None).await?;
                Ok(())
            }
            Self::TypeScript(script) => script.run(json!(["sendFile", chat, path, text])).await,
        }
    }

    pub(crate) async fn resend(&mut self, chat: &str, id: &str) -> Result<()> {
        match self {
            Self::Native(roost) => Ok(roost.resend(find(roost, chat, id).await?).await?),
            Self::TypeScript(script) => script.run(json!(["resend", chat, id])).await,
        }
    }

    /// Requests the download of a text file, and returns its content if it has arrived.
    pub(crate) async fn read_file(&mut self, chat: &str, id: &str) -> Result<Option<String>> {
        match self {
            Self::Native(roost) => {
                let message = find(roost, chat, id).await?;
                roost.download(message.clone()).await?;
                let file = roost.get_file(message).await?;
                Ok(file.map(|file| String::from_utf8(file.bytes)).transpose()?)
            }
            Self::TypeScript(script) => {
                let content = script.call(json!(["readFile", chat, id])).await?;
                Ok(content.as_str().map(str::to_owned))
            }
        }
    }

    pub(crate) async fn revise(&mut self, chat: &str, id: &str, revision: Revision) -> Result<()> {
        match self {
            Self::Native(roost) => {
                let message = find(roost, chat, id).await?;
                Ok(match revision {
                    Revision::Reaction(emoji) => roost.react(message, emoji).await,
                    Revision::Edit(text) => roost.edit(message, text).await,
                    Revision::Deletion => roost.delete_for_everyone(message).await,
                }?)
            }
            Self::TypeScript(script) => {
                let draft = match revision {
                    Revision::Reaction(emoji) => json!({"type": "reaction", "emoji": emoji}),
                    Revision::Edit(text) => json!({"type": "edit", "text": text}),
                    Revision::Deletion => json!({"type": "deletion"}),
                };
                script.run(json!(["revise", chat, id, draft])).await
            }
        }
    }

    pub(crate) async fn delete_locally(&mut self, chat: &str, id: &str) -> Result<()> {
        match self {
            Self::Native(roost) => Ok(roost.delete_locally(find(roost, chat, id).await?).await?),
            Self::TypeScript(script) => script.run(json!(["deleteLocally", chat, id])).await,
        }
    }

    pub(crate) async fn set(&mut self, chat: &str, setting: Setting, value: bool) -> Result<()> {
        let mut patch = ChatPatch::default();
        let (field, name) = match setting {
            Setting::Pinned => (&mut patch.is_pinned, "isPinned"),
            Setting::Muted => (&mut patch.is_muted, "isMuted"),
            Setting::Archived => (&mut patch.is_archived, "isArchived"),
            Setting::MessageRequest => (&mut patch.is_message_request, "isMessageRequest"),
        };
        *field = Some(value);
        match self {
            Self::Native(roost) => Ok(roost.update_chat(chat.into(), patch).await?),
            Self::TypeScript(script) => {
                script.run(json!(["updateChat", chat, {name: value}])).await
            }
        }
    }

    pub(crate) async fn mark_read(&mut self, chat: &str) -> Result<()> {
        match self {
            Self::Native(roost) => Ok(roost.mark_read(chat.into()).await?),
            Self::TypeScript(script) => script.run(json!(["markRead", chat])).await,
        }
    }

    pub(crate) async fn dismiss_notification(&mut self, chat: &str) -> Result<()> {
        match self {
            Self::Native(roost) => Ok(roost.dismiss_notification(chat.into()).await?),
            Self::TypeScript(script) => script.run(json!(["dismissNotification", chat])).await,
        }
    }

    /// Clears or deletes a chat.
    pub(crate) async fn clear(&mut self, chat: &str, is_deletion: bool) -> Result<()> {
        match self {
            Self::Native(roost) if is_deletion => Ok(roost.delete_chat(chat.into()).await?),
            Self::Native(roost) => Ok(roost.clear_chat(chat.into()).await?),
            Self::TypeScript(script) => {
                let method = if is_deletion {
                    "deleteChat"
                } else {
                    "clearChat"
                };
                script.run(json!([method, chat])).await
            }
        }
    }

    pub(crate) async fn pending_count(&mut self) -> Result<u32> {
        match self {
            Self::Native(roost) => Ok(roost.pending_count().await?),
            Self::TypeScript(script) => {
                let count = script.call(json!(["pendingCount"])).await?;
                Ok(serde_json::from_value(count)?)
            }
        }
    }
}

async fn find(roost: &Roost, chat: &str, id: &str) -> Result<Message> {
    let messages = roost.get_messages(chat.into(), u32::MAX, None).await?;
    let message = messages.into_iter().find(|message| message.id == id);
    message.context("no such message")
}
