//! Chats: their settings, unread counts and read marks.

use std::cmp::Reverse;

use roost_api::v1::{ChatState, Flag};
use rusqlite::Params;
use serde::{Deserialize, Serialize};

use super::{Transaction, chat_state};
use crate::text::{is_address, is_group, needs_consent, preview};
use crate::{Chat, ChatPatch, Cursor, Error, Message, Result, SYSTEM_CHAT};

/// Maximum length of `Send.excluded`.
const REMOVALS_MAX: usize = 1_024;

/// The stored state of a chat; see [`Chat`]. An archive supplies the settings that are `None`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ChatRow {
    pub(crate) id: String,
    pub(crate) timestamp_ms: i64,
    /// The highest sort key ever used, even if its message has been deleted.
    pub(crate) sort_key_max: i64,
    pub(crate) unread: u32,
    /// Total size of the files in unread messages.
    pub(crate) unread_bytes: i64,
    pub(crate) last_incoming: Option<ReadPosition>,
    /// The position up to which the user has read.
    pub(crate) read_position: Option<ReadPosition>,
    /// Whether the server has confirmed `read_position`.
    pub(crate) is_read_confirmed: bool,
    /// The app has been asked to alert the user of the messages up to this sort key.
    pub(crate) notified_key: i64,
    pub(crate) draft: String,
    /// The part that all of the user's devices share, without the chat's id.
    #[serde(with = "chat_state::wire_format")]
    pub(crate) state: ChatState,
    /// Whether the server may lack a part of `state`.
    pub(crate) needs_sync: bool,
    /// Messages from this sort key on may have been cleared on another device.
    pub(crate) clearing_from: Option<i64>,
    /// The highest `sent_at_ms` of the user's own messages.
    pub(crate) last_sent_ms: i64,
    pub(crate) is_message_request: Option<bool>,
    pub(crate) has_left: Option<bool>,
    pub(crate) added_by: Option<String>,
    pub(crate) only_admins_post: bool,
    pub(crate) has_sent_message: bool,
    /// Whether the chat is listed even while it is empty.
    pub(crate) is_listed: Option<bool>,
    /// The members whom someone has removed and nobody has added since, oldest first.
    pub(crate) removals: Vec<Removal>,
    /// The incarnation of a user's group. Anyone can take over the address of a deleted one.
    pub(crate) incarnation: Option<i64>,
    /// Sends up to this sort key were written for an earlier incarnation.
    pub(crate) recreated_at: i64,
}

/// The removal of a group member. See "After a restore" in `docs/reference/protocol.md`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(crate) user: String,
    pub(crate) removed_at_ms: i64,
    /// The user must not read what has a higher sort key.
    pub(crate) sort_key: i64,
    /// Whether a restore may have undone the removal.
    pub(crate) is_in_doubt: bool,
}

/// The position of an incoming message, as needed to report it as read.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReadPosition {
    /// Zero for a mark that only accepts a group.
    pub(crate) queue_position: Cursor,
    pub(crate) message_ref: Option<Cursor>,
}

impl ReadPosition {
    pub(crate) fn of(message: &Message) -> Option<Self> {
        Some(Self {
            queue_position: message.queue_position?,
            message_ref: message.message_ref,
        })
    }
}

impl ChatRow {
    /// Allocates a sort key. Keys are times in microseconds, but never decrease.
    pub(crate) fn next_sort_key(&mut self, now_ms: i64) -> i64 {
        self.sort_key_max = (self.sort_key_max + 1).max(now_ms.saturating_mul(1000));
        self.sort_key_max
    }

    pub(crate) fn named_state(&self) -> ChatState {
        ChatState {
            chat: self.id.clone(),
            ..self.state.clone()
        }
    }

    pub(crate) fn mark_read(&mut self) {
        if std::mem::take(&mut self.unread) > 0 {
            (self.read_position, self.is_read_confirmed) = (self.last_incoming, false);
        }
    }

    /// Records that `user` was removed. An earlier removal that a restore has undone still counts.
    pub(super) fn record_removal(&mut self, user: &str, removed_at_ms: i64) {
        let earlier = self.removals.extract_if(.., |removal| removal.user == user);
        let sort_key = earlier.last().map_or(self.sort_key_max, |old| old.sort_key);
        self.removals.push(Removal {
            user: user.to_owned(),
            removed_at_ms,
            sort_key,
            is_in_doubt: false,
        });
        self.removals
            .drain(..self.removals.len().saturating_sub(REMOVALS_MAX));
    }

    /// Returns the `Send.last_removal` that ties the send with this sort key to its group.
    pub(super) fn intended_group(&self, sort_key: i64) -> Option<Cursor> {
        let incarnation = self.incarnation? - i64::from(sort_key <= self.recreated_at);
        Some(Cursor {
            incarnation,
            seq: 0,
        })
    }

    /// Returns `Send.excluded` for the send with this sort key.
    pub(super) fn excluded(self, sort_key: i64) -> Vec<String> {
        let removals = self.removals.into_iter();
        removals
            .filter(|removal| removal.is_in_doubt && removal.sort_key < sort_key)
            .map(|removal| removal.user)
            .collect()
    }

    /// Turns a previously unseen group into a message request.
    pub(super) fn require_consent(&mut self) {
        if needs_consent(&self.id) && self.sort_key_max == 0 {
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
    fn select_chats(&self, clause: &str, params: impl Params) -> Result<Vec<ChatRow>> {
        let sql = format!(
            "SELECT CASE WHEN NOT json_valid(data) THEN '' WHEN data ->> 'id' = id THEN data END, id
             FROM chats {clause}"
        );
        self.documents_or(&sql, params, |row| {
            let id: String = row.get(1)?;
            let last = self.messages_before(&id, i64::MAX, 1)?.pop();
            let last = last.unwrap_or_default();
            Ok(ChatRow {
                id,
                timestamp_ms: last.timestamp_ms,
                sort_key_max: last.sort_key,
                ..ChatRow::default()
            })
        })
    }

    pub(crate) fn put_chat(&self, chat: &ChatRow) -> Result<()> {
        const SQL: &str = "INSERT INTO chats VALUES (?1, ?2, ?3)
            ON CONFLICT DO UPDATE SET needs_read_mark = ?2, data = ?3 WHERE data != ?3";
        let needs_read_mark = chat.read_position.is_some()
            && !chat.is_read_confirmed
            && chat.is_message_request != Some(true);
        self.execute(
            SQL,
            (&chat.id, needs_read_mark, serde_json::to_string(chat)?),
        )?;
        // Otherwise, an app that marks a chat as read on every change would loop forever.
        if self.sql.changes() > 0 {
            self.mark_changed(&chat.id);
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
            chat.is_read_confirmed = false;
        }
        self.download_withheld(chat)
    }

    pub(crate) fn pending_read_marks(&self) -> Result<Vec<ChatRow>> {
        self.documents("SELECT data FROM chats WHERE needs_read_mark", [])
    }

    pub(crate) fn chats(&self) -> Result<Vec<Chat>> {
        let mut chats = Vec::new();
        for row in self.chat_rows()? {
            if row.is_listed == Some(true)
                || !row.draft.is_empty()
                || !self.is_chat_empty(&row.id)?
            {
                chats.push(self.chat_view(row)?);
            }
        }
        chats.sort_by_key(|chat| Reverse((chat.is_pinned, chat.timestamp_ms)));
        Ok(chats)
    }

    pub(crate) fn chat_view(&self, row: ChatRow) -> Result<Chat> {
        Ok(Chat {
            profile: self.profile_view(self.profile(&row.id)?)?,
            last_message: self
                .with_quotes(self.messages_before(&row.id, i64::MAX, 1)?)?
                .pop()
                .map(|message| Message {
                    text: preview(&message.text),
                    ..message
                }),
            id: row.id,
            timestamp_ms: row.timestamp_ms,
            unread: row.unread,
            draft: row.draft,
            is_pinned: row.state.is_pinned(),
            is_muted: row.state.is_muted(),
            is_archived: row.state.is_archived(),
            is_message_request: row.is_message_request == Some(true),
            added_by: row.added_by,
            has_left: row.has_left == Some(true),
            only_admins_post: row.only_admins_post,
        })
    }

    /// Whether the user has deleted a chat, and nothing has happened in it since.
    pub(crate) fn is_chat_deleted(&self, chat: &ChatRow) -> Result<bool> {
        Ok(chat.is_listed == Some(false) && self.is_chat_empty(&chat.id)?)
    }

    pub(crate) fn is_chat_empty(&self, id: &str) -> Result<bool> {
        Ok(self
            .value::<i64>("SELECT 1 FROM messages WHERE chat = ?", [id])?
            .is_none())
    }
}
