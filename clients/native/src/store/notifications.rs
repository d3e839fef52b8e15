//! The notifications that an app should show. They follow from the unread messages, so a lost push
//! or a killed process never loses one.

use roost_api::app_ids;

use super::Transaction;
use super::chats::ChatRow;
use crate::text::{is_group, preview};
use crate::{ChatNotification, Message, NotifiedMessage, Profile, Result, SYSTEM_CHAT, SyncResult};

/// Maximum number of messages per notification. Android shows about as many.
const MESSAGES_MAX: usize = 8;
/// Maximum number of a chat's newest rows that are examined.
const SCAN_MAX: u32 = 64;

impl Transaction<'_> {
    /// Returns the notifications, newest first, and schedules a fetch of the outdated names in
    /// them.
    pub(crate) fn notifications(&self) -> Result<Vec<ChatNotification>> {
        let mut notifications = Vec::new();
        for chat in self.alerting_chats()? {
            let mut messages = self.messages_before(&chat.id, i64::MAX, SCAN_MAX)?;
            // Deleted messages still count as unread.
            messages.retain(|message| !message.is_own && message.message_ref.is_some());
            messages.truncate(chat.unread as usize);
            messages.retain(|message| message.has_text() && !message.is_imported);
            messages.truncate(MESSAGES_MAX);
            let Some(newest) = messages.first() else {
                continue;
            };
            notifications.push(ChatNotification {
                title: self.display_name(&chat.id)?,
                is_group: is_group(&chat.id),
                is_message_request: chat.is_message_request == Some(true),
                unread: chat.unread,
                is_new: newest.sort_key > chat.notified_key,
                messages: messages
                    .into_iter()
                    .rev()
                    .map(|message| self.notified_message(message))
                    .collect::<Result<_>>()?,
                chat: chat.id,
            });
        }
        notifications.sort_by_key(|it| it.messages.last().map(|last| -last.message.sort_key));
        Ok(notifications)
    }

    /// Returns the notifications and the badge count, and records that the user is alerted.
    pub(crate) fn take_notifications(&self, is_complete: bool) -> Result<SyncResult> {
        let notifications = self.notifications()?;
        for notification in notifications.iter().filter(|it| it.is_new) {
            self.update_chat(&notification.chat, |chat| {
                chat.notified_key = chat.sort_key_max
            })?;
        }
        let unread = self.alerting_chats()?.into_iter().map(|chat| chat.unread);
        Ok(SyncResult {
            is_complete,
            badge_count: unread.fold(0, u32::saturating_add),
            notifications,
        })
    }

    fn alerting_chats(&self) -> Result<Vec<ChatRow>> {
        const SQL: &str = "SELECT data FROM chats WHERE data ->> 'unread' > 0";
        let mut chats = self.documents::<ChatRow>(SQL, [])?;
        chats.retain(|chat| !chat.state.is_muted() && chat.id != SYSTEM_CHAT);
        Ok(chats)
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

    /// Returns a name that is never empty, and that a stranger cannot use to pose as a contact.
    fn display_name(&self, id: &str) -> Result<String> {
        let Profile {
            name,
            contact_name,
            is_name_ambiguous,
            ..
        } = self.profile_view(self.profile(id)?)?;
        Ok(if !contact_name.is_empty() {
            contact_name
        } else if name.is_empty() {
            app_ids::address(id)
        } else if is_name_ambiguous {
            format!("{} ({name})", app_ids::address(id))
        } else {
            name
        })
    }
}
