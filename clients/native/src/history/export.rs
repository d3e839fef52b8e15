//! Reads the store as a sequence of archive parts. The store may change between two parts.

use prost::Message as _;
use roost_api::history::{self as wire, Part, message};
use roost_api::v1::{Reference, Relation, Status};
use serde::{Deserialize, Serialize};

use crate::store::chats::ChatRow;
use crate::store::{Transaction, order};
use crate::text::is_group;
use crate::{Content, DeliveryStatus, Encryption, Message, Result, SYSTEM_CHAT, body};

/// Approximate size of a part.
const PART_BYTES: i64 = 4 << 20;
/// Size that each message counts for in addition to its content. It limits a part to about 2,000
/// messages, because the store is locked while a part is imported.
const MESSAGE_BYTES: i64 = 2 << 10;

/// The start of the next part.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Exporter {
    chat: String,
    /// The sort key of the last message that has been exported completely.
    before: String,
    /// The local id of a partly exported file, and the number of bytes exported.
    partial_file: Option<(i64, i64)>,
    /// Estimates for reporting progress. The total is 0 before the first part.
    done_bytes: i64,
    total_bytes: i64,
    pub(crate) is_done: bool,
}

impl Exporter {
    pub(crate) fn next_part(&mut self, tx: &Transaction<'_>) -> Result<Part> {
        const SIZE: &str = "SELECT 1 + ? * (SELECT count(*) FROM messages)
            + (SELECT ifnull(sum(length(bytes)), 0) FROM file_chunks)";
        let mut part = Part {
            user: tx.me.user.clone(),
            ..Part::default()
        };
        if self.total_bytes == 0 {
            self.total_bytes = tx.value(SIZE, [MESSAGE_BYTES])?.unwrap_or(1);
            let contacts = tx.profiles_with("is_contact")?.into_iter();
            part.contacts = contacts
                .map(|profile| wire::Contact {
                    user: profile.id,
                    name: profile.contact_name,
                })
                .collect();
        }
        let limit = self.done_bytes + PART_BYTES;
        for chat in tx.chat_rows()? {
            if chat.id < self.chat || chat.id == SYSTEM_CHAT {
                continue;
            }
            if chat.id != self.chat {
                (self.chat, self.before, self.partial_file) =
                    (chat.id.clone(), order::END.to_owned(), None);
            }
            part.chats
                .push(archived_chat(tx, chat, self.next_messages(tx, limit)?)?);
            if self.done_bytes >= limit {
                part.progress = (self.done_bytes as f64 / self.total_bytes as f64).min(1.0);
                return Ok(part);
            }
        }
        self.is_done = true;
        Ok(Part {
            progress: 1.0,
            is_last: true,
            ..part
        })
    }

    fn next_messages(&mut self, tx: &Transaction<'_>, limit: i64) -> Result<Vec<wire::Message>> {
        let mut messages = Vec::new();
        while self.done_bytes < limit
            && let Some(message) = tx
                .with_quotes(tx.messages_before(&self.chat, &self.before, 1)?)?
                .pop()
        {
            let message = tx.confirmed(message)?;
            let partial = self
                .partial_file
                .take()
                .filter(|(key, _)| *key == message.local_id);
            if let Some(mut archived) = archived_message(message.clone()) {
                if let Some(file) = message.file().filter(|file| file.is_downloaded) {
                    let offset = partial.map_or(0, |(_, offset)| offset);
                    let mut bytes = Vec::new();
                    tx.read_file(&message, offset, limit - self.done_bytes, |chunk| {
                        bytes.extend(chunk)
                    })?;
                    let end = offset + bytes.len() as i64;
                    self.partial_file =
                        (offset < end && end < file.size_bytes).then_some((message.local_id, end));
                    (archived.file_offset, archived.file_chunk) = (offset as u64, bytes.into());
                }
                self.done_bytes += MESSAGE_BYTES + archived.encoded_len() as i64;
                messages.push(archived);
            }
            if self.partial_file.is_none() {
                self.before = message.sort_key;
            }
        }
        Ok(messages)
    }
}

fn archived_chat(
    tx: &Transaction<'_>,
    chat: ChatRow,
    messages: Vec<wire::Message>,
) -> Result<wire::Chat> {
    Ok(wire::Chat {
        name: if is_group(&chat.id) && !tx.is_chat_deleted(&chat)? {
            tx.profile(&chat.id)?.name
        } else {
            String::new()
        },
        is_encrypted: !matches!(tx.encryption(&chat), Encryption::Unknown | Encryption::Off),
        id: chat.id,
        messages,
        timestamp_ms: chat.timestamp_ms as u64,
        state: Some(chat.state),
        is_message_request: chat.is_message_request == Some(true),
        has_sent_message: chat.has_sent_message,
        has_left: chat.has_left == Some(true),
        added_by: chat.added_by.unwrap_or_default(),
    })
}

/// Returns `None` for a message that the server has not accepted, because two devices must never
/// send the same message.
fn archived_message(message: Message) -> Option<wire::Message> {
    let order = message.order()?;
    let message_ref = match message.content {
        Content::GroupChanged { .. } => order,
        _ => message.message_ref?,
    };
    let content = match message.content {
        Content::Custom { .. } => body::encode_custom(&message).map(message::Content::Custom),
        Content::Text => Some(message::Content::Text(message.text)),
        Content::File { metadata: file } => Some(message::Content::File(body::encode_file(
            &file,
            &message.text,
        ))),
        Content::Deleted { is_by_self } => Some(message::Content::Deleted(wire::Deleted {
            is_by_owner: is_by_self,
        })),
        Content::GroupChanged {
            name,
            only_admins_post,
            mute_ends_ms,
            added,
            removed,
            roles,
            has_new_avatar,
        } => Some(message::Content::GroupChange(wire::GroupChange {
            name,
            only_admins_post,
            mute_ends_ms: mute_ends_ms.map(i64::unsigned_abs),
            added,
            removed,
            roles: roles.into_iter().map(Into::into).collect(),
            has_new_avatar,
        })),
        Content::Redacted
        | Content::Unsupported
        | Content::Undecryptable
        | Content::KeysChanged { .. }
        | Content::Gap { .. }
        | Content::AccountChanged { .. } => None,
    };
    let status = message
        .status
        .map_or(Status::Unspecified, |status| match status {
            DeliveryStatus::Accepted => Status::Accepted,
            DeliveryStatus::Delivered => Status::Delivered,
            DeliveryStatus::Read => Status::Read,
            DeliveryStatus::Expired => Status::Expired,
            DeliveryStatus::Queued | DeliveryStatus::Rejected | DeliveryStatus::Unknown => {
                Status::Unspecified
            }
        });
    Some(wire::Message {
        message_ref: Some(message_ref.into()),
        queue_position: message.queue_position.map(Into::into),
        id: message.id,
        author: message.author,
        timestamp_ms: message.timestamp_ms as u64,
        order: order.seq as u64,
        is_unread: message.is_unread,
        content,
        status: status.into(),
        is_status_unknown: message.is_status_unknown,
        not_delivered_to: message.not_delivered_to,
        is_edited: message.is_edited,
        is_encrypted: message.is_encrypted,
        reply: message.reply.map(|quote| Reference {
            relation: Relation::Reply.into(),
            // An archive lacks the id with which an encrypted reply checks its target.
            message_ref: (quote.message_ref.map(Into::into))
                .filter(|_| quote.id.is_none() || quote.local_id.is_some()),
            author: quote.author,
        }),
        reactions: message.reactions,
        sent_at_ms: message.sent_at_ms.unwrap_or(0) as u64,
        versions: (message.versions.into_iter())
            .map(|(key, version)| {
                let seq = version.seq as u64;
                let sent_at_ms = version.sent_at_ms as u64;
                (key, wire::Version { seq, sent_at_ms })
            })
            .collect(),
        ..wire::Message::default()
    })
}
