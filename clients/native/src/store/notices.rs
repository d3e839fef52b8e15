//! Applies the server's notices about groups, contacts and the account.

use prost::Message as _;
use roost_api::v1::notice::Notice;
use roost_api::v1::{self, GroupNotice, ReadNotice, UndeliveredNotice};

use super::Transaction;
use crate::{AccountChange, Content, Cursor, Message, Result, SYSTEM_CHAT, clamp};

/// Maximum number of messages to scan for the one that an undelivered notice refers to. The notice
/// arrives right after that message, but one about a reaction does not match any.
const UNDELIVERED_SCAN_MAX: u32 = 2_000;

impl Transaction<'_> {
    /// Applies an encoded notice. `entry` has the id, time and position of its queue entry.
    pub(super) fn apply_notice(&self, body: &[u8], entry: Message) -> Result<()> {
        let Ok(v1::Notice {
            notice: Some(notice),
        }) = v1::Notice::decode(body)
        else {
            return Ok(());
        };
        let (change, number, device) = match notice {
            Notice::GroupChanged(notice) => return self.handle_group_change(notice, entry),
            Notice::Undelivered(notice) => return self.handle_undelivered(notice),
            Notice::Read(notice) => return self.handle_read_elsewhere(&notice),
            Notice::ChatsChanged(states) => return self.apply_states(&states.chats),
            // The device has fetched the account's current state when it signed in.
            _ if entry.is_imported => return Ok(()),
            Notice::ServiceEvent(_) => return Ok(()),
            Notice::ContactChanged(notice) => {
                self.invalidate_contacts_fetch()?;
                let is_own_change = notice.action() == v1::Subscription::Unspecified;
                let Some(contact) = notice.contact else {
                    return Ok(());
                };
                if is_own_change && !contact.is_listed {
                    self.update_profile(&contact.user, |profile| profile.is_contact = false)?;
                }
                return self.store_contact(&contact);
            }
            Notice::BlockChanged(notice) => {
                self.invalidate_contacts_fetch()?;
                return self
                    .update_profile(&notice.user, |profile| profile.is_blocked = notice.blocked);
            }
            Notice::DeviceAdded(notice) if notice.device == self.me.device => return Ok(()),
            Notice::DeviceAdded(notice) => (AccountChange::DeviceAdded, notice.device, notice.name),
            Notice::DeviceRemoved(notice) => {
                (AccountChange::DeviceRemoved, notice.device, notice.name)
            }
            Notice::LockChanged(notice) if notice.is_set => {
                (AccountChange::LockSet, notice.device, notice.name)
            }
            Notice::LockChanged(notice) => (AccountChange::LockRemoved, notice.device, notice.name),
        };
        self.add_system_notice(
            Content::AccountChanged { change, device },
            entry.timestamp_ms,
            number != self.me.device,
        )
    }

    /// Adds a gap notice. Consecutive gaps are merged until the user has seen the notice.
    pub(super) fn handle_gap(&self, is_rollback: bool) -> Result<()> {
        // The gap may have held notices about contacts.
        self.update_device(|device| device.contacts_fetch = Some(rand::random()))?;
        let content = Content::Gap { is_rollback };
        let last = self.messages_before(SYSTEM_CHAT, i64::MAX, 1)?.pop();
        if self.chat_row(SYSTEM_CHAT)?.unread > 0
            && last.is_some_and(|last| last.content == content)
        {
            return Ok(());
        }
        self.add_system_notice(content, self.now_ms, true)
    }

    pub(super) fn add_system_notice(
        &self,
        content: Content,
        timestamp_ms: i64,
        is_unread: bool,
    ) -> Result<()> {
        let mut chat = self.chat_row(SYSTEM_CHAT)?;
        chat.unread += u32::from(is_unread);
        let id = format!("notice-{}", chat.sort_key_max);
        let mut message = Message {
            chat: chat.id.clone(),
            id,
            timestamp_ms,
            content,
            ..Message::default()
        };
        self.append(&mut chat, &mut message)
    }

    fn invalidate_contacts_fetch(&self) -> Result<()> {
        self.update_device(|device| {
            device.contacts_fetch = device.contacts_fetch.map(|_| rand::random())
        })
    }

    fn handle_group_change(&self, notice: GroupNotice, mut message: Message) -> Result<()> {
        let GroupNotice {
            group,
            name,
            by,
            added,
            removed,
            roles,
            only_admins_post,
            has_new_avatar,
            mute_ends_ms,
        } = notice;
        self.invalidate_contacts_fetch()?;
        let me = &self.me.user;
        let mut chat = self.chat_row(&group)?;
        if !name.is_empty() {
            self.update_profile(&group, |profile| {
                (profile.name, profile.fetched_at_ms) = (name.clone(), 0)
            })?;
        }
        let had_left = chat.has_left == Some(true);
        let is_new_member = added.contains(me) && (chat.sort_key_max == 0 || had_left);
        let was_accepted = message.is_imported && chat.is_message_request == Some(false);
        if by != *me && !is_new_member {
            chat.require_consent();
        } else if by != *me && !was_accepted {
            chat.added_by = self.is_stranger(&by)?.then(|| by.clone());
            chat.is_message_request = Some(chat.added_by.is_some());
            // Apps archive a chat when the user declines the invitation.
            let state = v1::ChatState {
                archived: had_left.then_some(v1::Flag {
                    is_set: false,
                    changed_ms: message.timestamp_ms as u64,
                }),
                ..v1::ChatState::default()
            };
            self.change_state(&mut chat, &state)?;
        }
        chat.has_left = Some(removed.contains(me) || had_left && !added.contains(me));
        chat.removals
            .retain(|removal| !added.contains(&removal.user));
        for user in removed.iter().filter(|user| ![me, &by].contains(user)) {
            chat.record_removal(user, message.timestamp_ms);
        }
        let has_new_rule =
            std::mem::replace(&mut chat.only_admins_post, only_admins_post) != only_admins_post;
        let is_rename = added.len() + removed.len() + roles.len() == 0
            && !has_new_avatar
            && mute_ends_ms.is_none();
        message.content = Content::GroupChanged {
            name: is_rename.then_some(name),
            only_admins_post: has_new_rule.then_some(only_admins_post),
            mute_ends_ms: mute_ends_ms.map(clamp),
            added,
            removed,
        };
        (message.chat, message.author) = (group, by);
        let stored = self.find_copy(&message)?;
        if chat.has_cleared(&message) || stored.is_some_and(|stored| stored.is_imported) {
            return self.put_chat(&chat);
        }
        self.append(&mut chat, &mut message)?;
        self.index_message(&message, false)
    }

    fn handle_undelivered(&self, notice: UndeliveredNotice) -> Result<()> {
        const SQL: &str = "SELECT data
            FROM (SELECT data FROM messages WHERE chat = ? ORDER BY sort_key DESC LIMIT ?)
            WHERE json_valid(data) AND data ->> 'is_own' AND data ->> 'id' = ? LIMIT 1";
        let found = self
            .documents::<Message>(SQL, (notice.group, UNDELIVERED_SCAN_MAX, notice.id))?
            .pop();
        let Some(mut message) = found else {
            return Ok(());
        };
        message.not_delivered_to.extend(notice.members);
        message.not_delivered_to.sort();
        message.not_delivered_to.dedup();
        self.put_message(&message)
    }

    /// Handles a read mark from another of the user's devices.
    fn handle_read_elsewhere(&self, notice: &ReadNotice) -> Result<()> {
        const UNREAD: &str = "SELECT data ->> 'queue_position' AS position FROM messages
            WHERE chat = ? AND json_valid(data) AND NOT data ->> 'is_own'
              AND data ->> 'message_ref' IS NOT NULL AND position IS NOT NULL
            ORDER BY sort_key DESC LIMIT ?";
        let Some(up_to) = notice.up_to.map(Cursor::from) else {
            return Ok(());
        };
        let mut chat = self.chat_row(&notice.from)?;
        let positions: Vec<Cursor> = self.documents(UNREAD, (&chat.id, chat.unread))?;
        chat.unread = positions
            .iter()
            .take_while(|position| **position > up_to)
            .count() as u32;
        // Another device marks a chat as read only after the user has accepted it.
        self.infer_acceptance(&mut chat)?;
        if chat
            .last_incoming
            .is_some_and(|last| last.queue_position <= up_to)
        {
            chat.read_position = chat.last_incoming;
        }
        chat.is_read_confirmed |= chat
            .read_position
            .is_some_and(|read| read.queue_position <= up_to);
        self.put_chat(&chat)
    }
}
