//! The notifications that an app should show. They follow from the unread messages, so a lost push
//! or a killed process never loses one.

use std::cmp::Reverse;

use super::Transaction;
use super::chats::ChatRow;
use crate::text::{is_group, name_with_address, preview};
use crate::{ChatNotification, Message, NotifiedMessage, Result, SYSTEM_CHAT, SyncResult};

/// Maximum number of messages per notification. Android shows about as many.
const MESSAGES_MAX: u32 = 8;

impl Transaction<'_> {
    /// Returns the notifications, newest first, and schedules a fetch of the outdated names in
    /// them.
    pub(crate) fn notifications(&self) -> Result<Vec<ChatNotification>> {
        const ALERTING: &str = "WHERE NOT is_muted AND id != ?
            AND id IN (SELECT chat FROM messages INDEXED BY unread WHERE is_unread)";
        // A device without a queue would not learn that a message was read or deleted.
        let device = self.device()?;
        if device.account.is_removed || device.is_returning() {
            return Ok(Vec::new());
        }
        let mut chats = self.select_chats(ALERTING, [SYSTEM_CHAT])?;
        chats.sort_by_key(|chat| Reverse(chat.timestamp_ms));
        let mut notifications = Vec::new();
        for chat in chats {
            notifications.extend(self.notification(chat)?);
        }
        Ok(notifications)
    }

    /// Returns the notifications and the badge count, and records that the user is alerted.
    pub(crate) fn take_notifications(&self, is_complete: bool) -> Result<SyncResult> {
        let notifications = self.notifications()?;
        for notification in notifications.iter().filter(|it| it.is_new) {
            self.update_chat(&notification.chat, |chat| {
                chat.notified_id = chat.local_id_max
            })?;
            // Otherwise, an app that takes its notifications on every change would do so twice.
            self.changes.borrow_mut().chats.remove(&notification.chat);
        }
        Ok(SyncResult {
            is_complete,
            badge_count: self.badge_count()?,
            notifications,
        })
    }

    pub(crate) fn dismiss_notification(&self, chat: &str) -> Result<()> {
        if !self.has_unread(chat)? {
            return Ok(());
        }
        self.update_chat(chat, |chat| chat.dismissed_id = chat.local_id_max)
    }

    fn notification(&self, chat: ChatRow) -> Result<Option<ChatNotification>> {
        let messages = self.notifiable_messages(&chat.id, chat.dismissed_id, MESSAGES_MAX)?;
        let Some(newest) = messages.first() else {
            return Ok(None);
        };
        if self.profile(&chat.id)?.is_blocked {
            return Ok(None);
        }
        let is_message_request = chat.is_message_request == Some(true);
        let mut title = self.display_name(&chat.id)?;
        // A stranger chooses the name of the group.
        if is_message_request && is_group(&chat.id) {
            title = name_with_address(chat.added_by.as_ref().unwrap_or(&newest.author), &title);
        }
        let seen_id = chat.notified_id.max(chat.dismissed_id);
        Ok(Some(ChatNotification {
            title,
            is_group: is_group(&chat.id),
            is_message_request,
            unread: self.unread_count(&chat.id)?,
            is_new: !self.notifiable_messages(&chat.id, seen_id, 1)?.is_empty(),
            messages: (messages.into_iter().rev())
                .map(|message| self.notified_message(message))
                .collect::<Result<_>>()?,
            chat: chat.id,
        }))
    }

    /// Returns the unread messages that have arrived after a local id, newest first.
    fn notifiable_messages(&self, chat: &str, after_id: i64, limit: u32) -> Result<Vec<Message>> {
        const CLAUSE: &str = "INDEXED BY unread WHERE chat = ? AND is_unread AND local_id > ?
              AND json_valid(data) AND NOT data ->> 'is_imported'
              AND data ->> '$.content.type' IN ('Text', 'File', 'Custom')
            ORDER BY sort_key DESC LIMIT ?";
        self.select_messages(CLAUSE, (chat, after_id, limit))
    }

    fn notified_message(&self, message: Message) -> Result<NotifiedMessage> {
        Ok(NotifiedMessage {
            author_name: self.display_name(&message.author)?,
            message: Message {
                text: preview(&message.text),
                ..message
            },
        })
    }

    fn display_name(&self, id: &str) -> Result<String> {
        Ok(self.named_profile(self.profile(id)?)?.display_name)
    }
}
