//! The state of a chat that all of the user's devices share. See "Chat state" in
//! `docs/reference/protocol.md`.

use std::collections::HashMap;

use roost_api::chat_state::BATCH_MAX;
use roost_api::v1::{ChatState, Code, Flag};

use super::Transaction;
use super::chats::ChatRow;
use crate::text::{is_address, is_group};
use crate::{Cursor, FailedAction, Message, Result, clamp};

/// Approximate size that one transaction deletes when a chat is cleared. Its journal needs as much
/// free space.
const CLEAR_STEP_BYTES: i64 = 2 << 20;
/// Size that each message counts for in addition to its content.
const MESSAGE_BYTES: i64 = 4 << 10;
/// Tolerated difference between the clocks of the user's devices.
const CLOCK_SKEW_MARGIN_MS: i64 = 300_000;

impl ChatRow {
    /// Whether the user has cleared the chat, on any device, after this message.
    pub(crate) fn has_cleared(&self, message: &Message) -> bool {
        let Some(deleted) = self.state.deleted else {
            return false;
        };
        if message.is_own {
            let sent_at_ms = message.sent_at_ms.filter(|_| message.message_ref.is_some());
            return sent_at_ms.is_some_and(|time| time <= clamp(self.state.cleared_sent_ms));
        }
        let up_to = Cursor::from(self.state.cleared_entries.unwrap_or_default());
        // After a restore, a new message can have a lower position than an old one.
        message
            .queue_position
            .is_some_and(|position| position <= up_to)
            && message.timestamp_ms - CLOCK_SKEW_MARGIN_MS <= clamp(deleted.changed_ms)
    }
}

impl Transaction<'_> {
    /// Returns the flag for a change that the user makes now.
    pub(crate) fn flag_after(&self, old: Option<Flag>, is_set: bool) -> Option<Flag> {
        Some(Flag::after(old, is_set, self.now_ms as u64))
    }

    /// Merges a state that the server may not have yet. The caller stores `chat`.
    pub(crate) fn change_state(&self, chat: &mut ChatRow, state: &ChatState) -> Result<()> {
        chat.needs_sync |= self.merge_state(chat, state)? && is_address(&chat.id);
        Ok(())
    }

    /// Merges states from the server.
    pub(super) fn apply_states(&self, states: &[ChatState]) -> Result<()> {
        for state in states.iter().filter(|state| is_address(&state.chat)) {
            let mut chat = self.chat_row(&state.chat)?;
            if self.merge_state(&mut chat, state)? {
                self.put_chat(&chat)?;
            }
        }
        Ok(())
    }

    /// Merges all of the server's states, and schedules those that it lacks for syncing.
    pub(crate) fn reconcile_states(&self, states: Vec<ChatState>) -> Result<()> {
        self.apply_states(&states)?;
        let states = states.into_iter().map(|state| (state.chat.clone(), state));
        let mut states: HashMap<_, _> = states.collect();
        for mut chat in self.chat_rows()? {
            let mut state = states.remove(&chat.id).unwrap_or_default();
            chat.needs_sync = state.merge(&chat.state) && is_address(&chat.id);
            self.put_chat(&chat)?;
        }
        Ok(())
    }

    /// Returns the next states to send to the server.
    pub(crate) fn unsynced_states(&self) -> Result<Vec<ChatState>> {
        const SQL: &str = "SELECT data FROM chats WHERE data ->> 'needs_sync' LIMIT ?";
        let chats = self.documents::<ChatRow>(SQL, [BATCH_MAX as i64])?;
        Ok(chats.iter().map(ChatRow::named_state).collect())
    }

    /// Records that the server has handled these states. After a rejection, such as for too many
    /// chats, the changes stay on this device.
    pub(crate) fn confirm_states(
        &self,
        states: &[ChatState],
        rejection: Option<Code>,
    ) -> Result<()> {
        states.iter().try_for_each(|state| {
            if let Some(code) = rejection {
                self.record_failure(&state.chat, FailedAction::ChatSettings, None, code, None)?;
            }
            self.update_chat(&state.chat, |chat| {
                chat.needs_sync &= chat.named_state() != *state;
            })
        })
    }

    /// Records that the user has cleared or deleted a chat, so that the other devices follow.
    pub(crate) fn mark_cleared(&self, id: &str, is_deletion: bool) -> Result<()> {
        let mut chat = self.chat_row(id)?;
        let device = self.device()?;
        let old = &chat.state;
        let time_ms = self.now_ms.max(chat.timestamp_ms) as u64;
        let state = ChatState {
            deleted: Some(Flag::after(old.deleted, is_deletion, time_ms)),
            pinned: self.flag_after(old.pinned, false).filter(|_| is_deletion),
            archived: self.flag_after(old.archived, false).filter(|_| is_deletion),
            cleared_entries: device.cursor.max(device.previous_cursor).map(Into::into),
            // Both are the server's times. This device's clock could cover future messages.
            cleared_sent_ms: chat.last_sent_ms.max(device.first_session_ms) as u64,
            ..ChatState::default()
        };
        if is_deletion {
            chat.draft.clear();
        }
        self.change_state(&mut chat, &state)?;
        self.put_chat(&chat)
    }

    /// Deletes some of a chat's messages up to a local id. Returns true once none remain.
    pub(crate) fn clear_chat_step(&self, id: &str, up_to: i64) -> Result<bool> {
        let rest = self.delete_some(id, 0, |message| message.local_id <= up_to)?;
        Ok(rest.is_none_or(|local_id| local_id > up_to))
    }

    /// Deletes some of the messages that another device has cleared. Returns false if there is no
    /// such chat.
    pub(crate) fn continue_clearing(&self) -> Result<bool> {
        const SQL: &str = "SELECT data FROM chats WHERE data ->> 'clearing_from' NOTNULL LIMIT 1";
        let Some(chat) = self.documents::<ChatRow>(SQL, [])?.pop() else {
            return Ok(false);
        };
        let first = chat.clearing_from.unwrap_or_default();
        let rest = self.delete_some(&chat.id, first, |message| chat.has_cleared(message))?;
        self.update_chat(&chat.id, |chat| chat.clearing_from = rest)?;
        Ok(true)
    }

    /// Returns whether the state has changed. The caller stores `chat`.
    fn merge_state(&self, chat: &mut ChatRow, state: &ChatState) -> Result<bool> {
        let old = chat.state.clone();
        if !chat.state.merge(state) {
            return Ok(false);
        }
        let cut = |state: &ChatState| (state.deleted, state.cleared_entries, state.cleared_sent_ms);
        if cut(&chat.state) != cut(&old) {
            chat.clearing_from = Some(0);
        }
        if chat.state.accepted != old.accepted && !is_group(&chat.id) {
            let is_contact = chat.state.is_accepted();
            self.update_profile(&chat.id, |profile| profile.is_contact = is_contact)?;
            self.end_request(chat)?;
        }
        Ok(true)
    }

    /// Examines a bounded number of messages from the local id `first` on, and deletes those that
    /// match. Returns the local id at which to continue, if there are more.
    fn delete_some(
        &self,
        id: &str,
        mut first: i64,
        matches: impl Fn(&Message) -> bool,
    ) -> Result<Option<i64>> {
        const NEXT: &str = "WHERE chat = ? AND local_id >= ? ORDER BY local_id LIMIT 1";
        let mut bytes = 0;
        loop {
            let Some(message) = self.select_messages(NEXT, (id, first))?.pop() else {
                return Ok(None);
            };
            if bytes >= CLEAR_STEP_BYTES {
                return Ok(Some(message.local_id));
            }
            first = message.local_id + 1;
            bytes += MESSAGE_BYTES;
            if matches(&message) {
                bytes += message.text.len() as i64 + self.stored_size(&message)?;
                self.delete_locally(&message)?;
            }
        }
    }
}

/// Serializes a state in its wire format.
pub(super) mod wire_format {
    use prost::Message as _;
    use serde::{Deserializer, Serializer, de};

    use super::ChatState;
    use crate::base64_bytes;

    pub(crate) fn serialize<S: Serializer>(
        state: &ChatState,
        output: S,
    ) -> Result<S::Ok, S::Error> {
        base64_bytes::serialize(&state.encode_to_vec(), output)
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(input: D) -> Result<ChatState, D::Error> {
        ChatState::decode(&base64_bytes::deserialize(input)?[..]).map_err(de::Error::custom)
    }
}
