//! Chats: their settings, and the chat list.

use roost_api::v1::{ChatState, Flag};
use rusqlite::Params;
use serde::{Deserialize, Serialize};

use super::order::NUMBER_MAX;
use super::unread::ReadPosition;
use super::{Transaction, chat_state};
use crate::text::{is_address, is_group, needs_consent, preview};
use crate::{Chat, ChatPatch, Cursor, Encryption, Error, Message, Result, SYSTEM_CHAT};

/// Maximum length of `Send.excluded`.
const REMOVALS_MAX: usize = 1_024;

/// The stored state of a chat; see [`Chat`]. An archive supplies the settings that are `None`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ChatRow {
    pub(crate) id: String,
    pub(crate) timestamp_ms: i64,
    /// The highest local id ever used, even if its message has been deleted.
    pub(crate) local_id_max: i64,
    /// Total size of the files in unread messages.
    pub(crate) unread_bytes: i64,
    pub(crate) last_incoming: Option<ReadPosition>,
    /// The position up to which the user has read.
    pub(crate) read_position: Option<ReadPosition>,
    /// Whether the server has confirmed `read_position`.
    pub(crate) is_read_confirmed: bool,
    /// The highest queue position that another device has reported as read.
    pub(crate) read_elsewhere: Cursor,
    /// The messages up to this local id no longer alert the user.
    pub(crate) notified_id: i64,
    /// The messages up to this local id stay out of notifications.
    pub(crate) dismissed_id: i64,
    pub(crate) draft: String,
    /// The part that all of the user's devices share, without the chat's id.
    #[serde(with = "chat_state::wire_format")]
    pub(crate) state: ChatState,
    /// Whether the server may lack a part of `state`.
    pub(crate) needs_sync: bool,
    /// Messages from this local id on may have been cleared on another device.
    pub(crate) clearing_from: Option<i64>,
    /// The highest `sent_at_ms` of the user's own messages.
    pub(crate) last_sent_ms: i64,
    pub(crate) is_message_request: Option<bool>,
    pub(crate) has_left: Option<bool>,
    pub(crate) added_by: Option<String>,
    pub(crate) has_sent_message: bool,
    /// The members whom someone has removed and nobody has added since, oldest first.
    pub(crate) removals: Vec<Removal>,
    /// The group's newest known change that removed a member, including one who left.
    pub(crate) last_removal: Option<Cursor>,
    /// The incarnation of a user's group. Anyone can take over the address of a deleted one.
    pub(crate) incarnation: Option<i64>,
    /// Sends up to this local id were written for an earlier incarnation.
    pub(crate) recreated_at: i64,
    /// The status that the keyring has last reported.
    pub(crate) encryption: Encryption,
}

/// The removal of a group member. See "After a restore" in `docs/reference/protocol.md`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(crate) user: String,
    pub(crate) removed_at_ms: i64,
    /// Whether a restore may have undone the removal.
    pub(crate) is_in_doubt: bool,
}

impl ChatRow {
    /// Allocates a local id. Ids are times in microseconds, but never decrease.
    pub(crate) fn next_local_id(&mut self, now_ms: i64) -> i64 {
        self.local_id_max = (self.local_id_max + 1).max(now_ms.saturating_mul(1000));
        self.local_id_max
    }

    pub(crate) fn named_state(&self) -> ChatState {
        ChatState {
            chat: self.id.clone(),
            ..self.state.clone()
        }
    }

    /// Records that `user` was removed.
    pub(super) fn record_removal(&mut self, user: &str, removed_at_ms: i64) {
        self.removals.retain(|removal| removal.user != user);
        self.removals.push(Removal {
            user: user.to_owned(),
            removed_at_ms,
            is_in_doubt: false,
        });
        self.removals
            .drain(..self.removals.len().saturating_sub(REMOVALS_MAX));
    }

    /// Returns the `Send.last_removal` that ties the send with this local id to its group.
    pub(super) fn intended_group(&self, local_id: i64) -> Option<Cursor> {
        let incarnation = self.incarnation? - i64::from(local_id <= self.recreated_at);
        Some(Cursor {
            incarnation,
            seq: 0,
        })
    }

    /// Records a change that removed a member. A seq of 0 stands for none.
    pub(super) fn observe_removal(&mut self, position: Option<Cursor>) {
        self.last_removal = self.last_removal.max(position.filter(|it| it.seq > 0));
    }

    /// Returns the members whose removal a restore may have undone.
    pub(super) fn excluded_members(&self) -> Vec<String> {
        let in_doubt = self.removals.iter().filter(|removal| removal.is_in_doubt);
        in_doubt.map(|removal| removal.user.clone()).collect()
    }

    fn sort_key(&self) -> String {
        let rank = u8::from(!self.state.is_pinned());
        let age = NUMBER_MAX - self.timestamp_ms.clamp(0, NUMBER_MAX);
        format!("{rank}{age:014x}{}", self.id)
    }

    /// Turns a previously unseen group into a message request.
    pub(super) fn require_consent(&mut self) {
        if needs_consent(&self.id) && self.local_id_max == 0 {
            self.is_message_request.get_or_insert(true);
        }
    }
}

impl Transaction<'_> {
    /// Returns the stored chat, or a new one.
    pub(crate) fn chat_row(&self, id: &str) -> Result<ChatRow> {
        let row = self.select_chats("WHERE id = ?", [id])?.pop();
        Ok(row.unwrap_or_else(|| ChatRow {
            id: id.to_owned(),
            ..ChatRow::default()
        }))
    }

    pub(crate) fn chat_rows(&self) -> Result<Vec<ChatRow>> {
        self.select_chats("ORDER BY id", [])
    }

    /// A chat that cannot be decoded, or has lost its id, keeps only its messages.
    pub(super) fn select_chats(&self, clause: &str, params: impl Params) -> Result<Vec<ChatRow>> {
        let sql = format!(
            "SELECT CASE WHEN NOT json_valid(data) THEN '' WHEN data ->> 'id' = id THEN data END, id
             FROM chats {clause}"
        );
        self.documents_or(&sql, params, |row| {
            let id: String = row.get(1)?;
            let last_id = self.value("SELECT max(local_id) FROM messages WHERE chat = ?", [&id])?;
            Ok(ChatRow {
                timestamp_ms: self.last_message(&id)?.unwrap_or_default().timestamp_ms,
                local_id_max: last_id.unwrap_or(0),
                id,
                ..ChatRow::default()
            })
        })
    }

    pub(crate) fn put_chat(&self, chat: &ChatRow) -> Result<()> {
        const SQL: &str = "INSERT INTO chats VALUES (?1, ?2, ?3, ?4, ?5, ?6) ON CONFLICT DO UPDATE
            SET (needs_read_mark, sort_key, is_archived, is_muted, data) = (?2, ?3, ?4, ?5, ?6)
            WHERE data != ?6 OR sort_key IS NOT ?3";
        let is_listed = self.is_listed(chat)?;
        let columns = (
            &chat.id,
            chat.read_position.is_some() && !chat.is_read_confirmed,
            is_listed.then(|| chat.sort_key()),
            chat.state.is_archived(),
            chat.state.is_muted(),
            serde_json::to_string(chat)?,
        );
        // Otherwise, an app that saves its draft on every change would loop forever.
        if self.write(SQL, columns)? {
            self.mark_changed(&chat.id);
            if is_listed {
                self.fetch_if_unknown(&chat.id)?;
            }
        }
        Ok(())
    }

    pub(crate) fn update_chat(&self, id: &str, change: impl FnOnce(&mut ChatRow)) -> Result<()> {
        let mut chat = self.chat_row(id)?;
        change(&mut chat);
        self.put_chat(&chat)
    }

    pub(crate) fn patch_chat(&self, id: &str, patch: ChatPatch) -> Result<()> {
        if !is_address(id) && id != SYSTEM_CHAT {
            return Err(Error::invalid("the chat is not the id of a user or group"));
        }
        let mut chat = self.chat_row(id)?;
        if patch.is_message_request == Some(false) {
            self.accept_chat(&mut chat)?;
        }
        chat.draft = patch.draft.unwrap_or(chat.draft);
        chat.is_message_request = patch.is_message_request.or(chat.is_message_request);
        let flag = |old, new: Option<bool>| self.flag_after(old, new?);
        let state = ChatState {
            pinned: flag(chat.state.pinned, patch.is_pinned),
            muted: flag(chat.state.muted, patch.is_muted),
            archived: flag(chat.state.archived, patch.is_archived),
            ..ChatState::default()
        };
        self.change_state(&mut chat, &state)?;
        self.put_chat(&chat)
    }

    /// Records that the user wants a chat's messages. The caller stores `chat`.
    pub(super) fn accept_chat(&self, chat: &mut ChatRow) -> Result<()> {
        if is_group(&chat.id) {
            return self.end_request(chat);
        }
        // The profile also changes when an XMPP client removes the contact.
        if chat.state.is_accepted() && self.profile(&chat.id)?.is_contact {
            return self.end_request(chat);
        }
        self.set_accepted(chat, self.flag_after(chat.state.accepted, true))
    }

    /// Like `accept_chat`, for an action on another device. It does not undo a removal of the
    /// contact, which may be newer.
    pub(super) fn infer_acceptance(&self, chat: &mut ChatRow) -> Result<()> {
        if is_group(&chat.id) {
            return self.end_request(chat);
        }
        self.set_accepted(chat, Some(Flag::after(None, true, 0)))
    }

    /// The caller stores `chat`.
    pub(crate) fn set_accepted(&self, chat: &mut ChatRow, accepted: Option<Flag>) -> Result<()> {
        let state = ChatState {
            accepted,
            ..ChatState::default()
        };
        self.change_state(chat, &state)
    }

    /// Makes a message request an ordinary chat. The caller stores `chat`.
    pub(super) fn end_request(&self, chat: &mut ChatRow) -> Result<()> {
        if chat.is_message_request.replace(false) != Some(true) {
            return Ok(());
        }
        // The server learns from a read mark that a group was accepted.
        if is_group(&chat.id) {
            chat.read_position.get_or_insert_default();
        }
        // The earlier marks were private.
        chat.is_read_confirmed = false;
        self.download_withheld(chat)
    }

    /// Returns a page of the chat list.
    pub(crate) fn chats(
        &self,
        limit: u32,
        after: &str,
        is_archived: Option<bool>,
    ) -> Result<Vec<Chat>> {
        let filter = is_archived.map_or(String::new(), |it| format!("AND is_archived = {it}"));
        let clause = format!("WHERE sort_key > ? {filter} ORDER BY sort_key LIMIT ?");
        let rows = self.select_chats(&clause, (after, limit))?;
        rows.into_iter().map(|row| self.chat_view(row)).collect()
    }

    pub(crate) fn chat_view(&self, row: ChatRow) -> Result<Chat> {
        Ok(Chat {
            sort_key: row.sort_key(),
            is_listed: self.is_listed(&row)?,
            profile: self.profile_view(self.profile(&row.id)?)?,
            unread: self.unread_count(&row.id)?,
            only_admins_post: self.only_admins_post(&row.id)?,
            excluded_members: row.excluded_members(),
            encryption: self.encryption(&row),
            last_message: self
                .with_quotes(Vec::from_iter(self.last_message(&row.id)?))?
                .pop()
                .map(|message| Message {
                    text: preview(&message.text),
                    ..message
                }),
            id: row.id,
            timestamp_ms: row.timestamp_ms,
            draft: row.draft,
            is_pinned: row.state.is_pinned(),
            is_muted: row.state.is_muted(),
            is_archived: row.state.is_archived(),
            is_message_request: row.is_message_request == Some(true),
            added_by: row.added_by,
            has_left: row.has_left == Some(true),
            has_sent_message: row.has_sent_message,
        })
    }

    /// Whether the user has deleted a chat, and nothing has happened in it since.
    pub(crate) fn is_chat_deleted(&self, chat: &ChatRow) -> Result<bool> {
        Ok(chat.state.is_deleted() && self.is_chat_empty(&chat.id)?)
    }

    /// Announcements of keys do not count, because they outlast a deletion on another device.
    pub(super) fn is_chat_empty(&self, id: &str) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM messages WHERE chat = ?
            AND (? OR NOT json_valid(data) OR data ->> '$.content.type' IS NOT 'KeysChanged')";
        Ok(!self.exists(SQL, (id, id == crate::SYSTEM_CHAT))?)
    }

    fn is_listed(&self, chat: &ChatRow) -> Result<bool> {
        let is_listed_while_empty = match chat.state.deleted {
            // A chat that was only cleared stays.
            Some(deleted) => !deleted.is_set,
            None => is_group(&chat.id) && chat.has_left == Some(false),
        };
        Ok(is_listed_while_empty || !chat.draft.is_empty() || !self.is_chat_empty(&chat.id)?)
    }
}
