//! Merges archive parts into the store. Messages are identified by their refs, so an archive can
//! overlap with the messages that this device has, and can be imported repeatedly.

use roost_api::content::{Body, is_emoji, validate_custom, validate_file};
use roost_api::history::{self as wire, Part, message};
use roost_api::v1::{Relation, Status};
use serde::{Deserialize, Serialize};

use crate::store::Transaction;
use crate::store::chats::ChatRow;
use crate::store::receipts::next_status;
use crate::store::revisions::{Revision, target_of};
use crate::store::unread::ReadPosition;
use crate::text::{is_address, is_group};
use crate::{
    ArchiveProblem, Content, DeliveryStatus, Encryption, Message, Quote, Result, Version, body,
    clamp,
};

/// The progress of an import.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Importer {
    /// Whether this device has seen all receipts and read marks since the export. That is true for
    /// a transfer, but not for a file.
    is_current: bool,
    chat: String,
}

impl Importer {
    pub(crate) fn new(is_current: bool) -> Self {
        Self {
            is_current,
            ..Self::default()
        }
    }

    pub(crate) fn import_part(&mut self, tx: &Transaction<'_>, part: Part) -> Result<()> {
        if part.user != tx.me.user {
            return Err(ArchiveProblem::User.into());
        }
        for contact in part.contacts {
            // The archive may be older than the removal of the contact.
            let accepted = tx.chat_row(&contact.user)?.state.accepted;
            if accepted.is_some_and(|flag| !flag.is_set) {
                continue;
            }
            tx.update_profile(&contact.user, |profile| {
                if !std::mem::replace(&mut profile.is_contact, true) {
                    profile.contact_name = contact.name;
                }
            })?;
        }
        for archived in part.chats.into_iter().filter(|chat| is_address(&chat.id)) {
            let mut chat = tx.chat_row(&archived.id)?;
            if self.chat != chat.id {
                Self::merge_settings(tx, &mut chat, &archived)?;
                self.chat = archived.id;
            }
            // The other device may have received a message before this device got its response.
            let unconfirmed: Vec<(String,)> = tx.rows(
                "SELECT data ->> 'id' FROM outbox WHERE chat = ?",
                [&chat.id],
            )?;
            for message in archived.messages {
                let is_unconfirmed = message.author == tx.me.user
                    && unconfirmed.iter().any(|(id,)| *id == message.id);
                if message.message_ref.is_some() && !is_unconfirmed {
                    self.import_message(tx, &mut chat, message)?;
                }
            }
            tx.put_chat(&chat)?;
        }
        Ok(())
    }

    /// Merges a chat's state, and copies the settings that this device does not know.
    fn merge_settings(
        tx: &Transaction<'_>,
        chat: &mut ChatRow,
        archived: &wire::Chat,
    ) -> Result<()> {
        if let Some(state) = archived.state.as_ref().filter(|it| it.is_in_range()) {
            tx.change_state(chat, state)?;
        }
        if is_group(&chat.id) && chat.has_left.is_none() {
            // The user may have left since the export.
            tx.update_device(|device| device.contacts_fetch = Some(rand::random()))?;
        }
        chat.has_left.get_or_insert(archived.has_left);
        if archived.is_encrypted && matches!(chat.encryption, Encryption::Unknown | Encryption::Off)
        {
            chat.encryption = Encryption::On;
        }
        chat.has_sent_message |= archived.has_sent_message;
        if !archived.added_by.is_empty() {
            chat.added_by
                .get_or_insert_with(|| archived.added_by.clone());
        }
        // An empty chat does not show that the user has accepted anything.
        if archived.is_message_request || !archived.messages.is_empty() {
            *chat.is_message_request.get_or_insert(true) &= archived.is_message_request;
        }
        chat.timestamp_ms = chat
            .timestamp_ms
            .max(clamp(archived.timestamp_ms).min(tx.now_ms));
        tx.update_profile(&chat.id, |profile| {
            if is_group(&profile.id) && profile.name.is_empty() {
                profile.name.clone_from(&archived.name);
            }
        })
    }

    fn import_message(
        &self,
        tx: &Transaction<'_>,
        chat: &mut ChatRow,
        archived: wire::Message,
    ) -> Result<()> {
        let status = archived.status();
        let offset = clamp(archived.file_offset);
        let chunk = archived.file_chunk.clone();
        let mut message = stored_message(tx, &chat.id, archived);
        if chat.has_cleared(&message) {
            return Ok(());
        }
        match find_stored(tx, &message)? {
            Some(mut stored) => {
                message.local_id = stored.local_id;
                if tx.fill_placeholder(&mut stored, &message) {
                    tx.put_message(&stored)?;
                }
                update(tx, &stored, &message, status)?;
            }
            None => self.insert(tx, chat, &mut message)?,
        }
        tx.index_message(&message, true)?;
        let message = tx.reload(&message)?;
        if let Some(file) = message
            .file()
            .filter(|file| !file.is_downloaded && !chunk.is_empty())
            && tx.append_to_file(&message, offset, &chunk)? >= file.size_bytes
        {
            tx.complete_file(message)?;
        }
        Ok(())
    }

    fn insert(
        &self,
        tx: &Transaction<'_>,
        chat: &mut ChatRow,
        message: &mut Message,
    ) -> Result<()> {
        message.is_status_unknown |=
            !self.is_current && message.status == Some(DeliveryStatus::Accepted);
        if message.is_own && !message.is_status_unknown {
            tx.resolve_status(message, Status::Accepted)?;
        }
        message.local_id = chat.next_local_id(tx.now_ms);
        let position = ReadPosition::of(message);
        message.is_unread &= self.is_current
            && message.message_ref.is_some()
            && !message.is_own
            && !message.is_deleted()
            && position.is_some_and(|it| !chat.has_read(it.queue_position));
        let queue_position = |it: Option<ReadPosition>| it.map(|it| it.queue_position);
        if message.is_unread && queue_position(position) > queue_position(chat.last_incoming) {
            chat.last_incoming = position;
        }
        tx.fetch_if_unknown(&message.author)?;
        if let Some(sent_at_ms) = message.sent_at_ms {
            const SQL: &str = "REPLACE INTO dedup VALUES (?, ?, ?, 0, ?, ?)";
            let Message {
                chat,
                author,
                id,
                local_id,
                ..
            } = &*message;
            tx.execute(SQL, (sent_at_ms, chat, author, id, local_id))?;
        }
        tx.put_message(message)
    }
}

/// Returns this device's copy of a message, whose ref differs if it was resent after a restore.
fn find_stored(tx: &Transaction<'_>, message: &Message) -> Result<Option<Message>> {
    if let Some(stored) = tx.find_copy(message)? {
        return Ok(Some(stored));
    }
    if let Some(local_id) = tx.find_resent(message)?
        && let Some(stored) = tx.message(&message.chat, local_id)?
    {
        return Ok(Some(stored));
    }
    tx.find_in_place(message)
}

/// Applies the changes that are certain to be newer than this device's copy.
fn update(
    tx: &Transaction<'_>,
    stored: &Message,
    archived: &Message,
    status: Status,
) -> Result<()> {
    if matches!(status, Status::Delivered | Status::Read) {
        tx.advance_status(stored.clone(), status)?;
    }
    let apply = |relation, by: &str, text: &str, version| {
        let revision = Revision {
            relation,
            by,
            text,
            version,
            target: (archived.is_encrypted).then(|| target_of(&archived.author, &archived.id)),
        };
        tx.apply_revision(tx.reload(stored)?, &revision)
    };
    if archived.is_deleted() {
        return apply(Relation::Deletion, &stored.author, "", None);
    }
    for (key, version) in &archived.versions {
        if !key.is_empty() {
            let emoji = archived.reactions.get(key).map_or("", String::as_str);
            apply(Relation::Reaction, key, emoji, Some(*version))?;
        } else if archived.has_text() {
            apply(
                Relation::Edit,
                &stored.author,
                &archived.text,
                Some(*version),
            )?;
        }
    }
    Ok(())
}

/// Returns the stored form of a message. It has no local id yet.
fn stored_message(tx: &Transaction<'_>, chat: &str, mut archived: wire::Message) -> Message {
    let status = next_status(DeliveryStatus::Accepted, archived.status());
    let message_ref = archived.message_ref.unwrap_or_default().into();
    let decode = |body: std::result::Result<_, _>| {
        body::decode(body.unwrap_or(Body::Unsupported)).unwrap_or_default()
    };
    let (content, text) = match archived.content {
        Some(message::Content::Text(text)) => (Content::Text, text),
        Some(message::Content::File(file)) => decode(validate_file(file).map(Body::File)),
        Some(message::Content::Custom(custom)) => decode(validate_custom(custom).map(Body::Custom)),
        Some(message::Content::Deleted(deleted)) => (
            Content::Deleted {
                is_by_self: deleted.is_by_owner,
            },
            String::new(),
        ),
        Some(message::Content::GroupChange(wire::GroupChange {
            name,
            only_admins_post,
            mute_ends_ms,
            added,
            removed,
            roles,
            has_new_avatar,
        })) => {
            archived.message_ref = None;
            (
                Content::GroupChanged {
                    name,
                    only_admins_post,
                    mute_ends_ms: mute_ends_ms.map(clamp),
                    added,
                    removed,
                    roles: roles.into_iter().map(Into::into).collect(),
                    has_new_avatar,
                },
                String::new(),
            )
        }
        None if archived.is_encrypted => (Content::Undecryptable, String::new()),
        None => (Content::Unsupported, String::new()),
    };
    let is_own = archived.author == tx.me.user && archived.message_ref.is_some();
    archived.reactions.retain(|_, emoji| is_emoji(emoji));
    let mut message = Message {
        chat: chat.to_owned(),
        local_id: 0,
        sort_key: String::new(),
        is_unread: archived.is_unread,
        id: archived.id,
        author: archived.author,
        is_own,
        timestamp_ms: clamp(archived.timestamp_ms).min(tx.now_ms),
        text,
        content,
        status: is_own.then_some(status),
        rejection_code: None,
        rejection_reason: None,
        is_status_unknown: archived.is_status_unknown,
        not_delivered_to: archived.not_delivered_to,
        is_edited: archived.is_edited,
        is_imported: true,
        is_encrypted: archived.is_encrypted,
        reply: archived.reply.map(|reply| Quote {
            author: reply.author,
            message_ref: reply.message_ref.map(Into::into),
            ..Quote::default()
        }),
        reactions: archived.reactions,
        message_ref: archived.message_ref.map(Into::into),
        queue_position: archived.queue_position.map(Into::into),
        sent_at_ms: Some(clamp(archived.sent_at_ms)).filter(|time| *time > 0),
        versions: (archived.versions.into_iter())
            .map(|(key, version)| {
                let seq = clamp(version.seq);
                let sent_at_ms = clamp(version.sent_at_ms);
                (key, Version { seq, sent_at_ms })
            })
            .collect(),
    };
    message.set_order(message_ref, archived.order);
    message
}
