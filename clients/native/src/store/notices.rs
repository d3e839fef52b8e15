//! Applies the server's notices about groups, contacts and the account.

use prost::Message as _;
use roost_api::v1::notice::Notice;
use roost_api::v1::{self, Envelope, GroupNotice, UndeliveredNotice};

use super::Transaction;
use super::encryption::user_keys;
use super::unread::ReadPosition;
use crate::{AccountChange, Content, Cursor, Message, Result, SYSTEM_CHAT, clamp};

/// Maximum number of messages to scan for the one that an undelivered notice refers to. The notice
/// arrives right after that message, but one about a reaction does not match any.
const UNDELIVERED_SCAN_MAX: u32 = 2_000;

impl Transaction<'_> {
    /// Applies a notice. `entry` has the id, time and position of its queue entry.
    pub(super) fn apply_notice(&self, envelope: &Envelope, entry: Message) -> Result<()> {
        let Ok(v1::Notice {
            notice: Some(notice),
        }) = v1::Notice::decode(&envelope.body[..])
        else {
            return Ok(());
        };
        let (change, number, device) = match notice {
            Notice::GroupChanged(notice) => {
                let group_ref = envelope.message_ref.map(Cursor::from);
                return self.handle_group_change(notice, group_ref.filter(|it| it.seq > 0), entry);
            }
            Notice::Undelivered(notice) => return self.handle_undelivered(notice),
            Notice::Read(notice) => return self.handle_read_elsewhere(&notice),
            Notice::ChatsChanged(states) => return self.apply_states(&states.chats),
            // The device has fetched the account's current state when it signed in.
            _ if entry.is_imported => return Ok(()),
            Notice::KeysChanged(keys) if self.me.is_encrypted => {
                let seq = entry.queue_position.unwrap_or_default().seq as u64;
                return self.keyring(|keyring| keyring.apply_own_keys(&user_keys(keys), seq));
            }
            Notice::ServiceEvent(_) | Notice::KeysChanged(_) => return Ok(()),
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
        self.add_system_notice(Message {
            content: Content::AccountChanged { change, device },
            is_unread: number != self.me.device,
            ..entry
        })
    }

    /// Adds a gap notice. Consecutive gaps are merged until the user has seen the notice.
    pub(super) fn handle_gap(&self, is_rollback: bool) -> Result<()> {
        // The gap may have held notices about contacts.
        self.update_device(|device| device.contacts_fetch = Some(rand::random()))?;
        let content = Content::Gap { is_rollback };
        let last = self.last_message(SYSTEM_CHAT)?;
        if last.is_some_and(|last| last.is_unread && last.content == content) {
            return Ok(());
        }
        self.add_local_notice(content)
    }

    /// Adds an unread notice that concerns only this device.
    pub(super) fn add_local_notice(&self, content: Content) -> Result<()> {
        self.add_system_notice(Message {
            timestamp_ms: self.now_ms,
            content,
            is_unread: true,
            ..Message::default()
        })
    }

    fn add_system_notice(&self, mut message: Message) -> Result<()> {
        let mut chat = self.chat_row(SYSTEM_CHAT)?;
        (message.chat, message.id) = (chat.id.clone(), format!("notice-{}", chat.local_id_max));
        chat.last_incoming = ReadPosition::of(&message).or(chat.last_incoming);
        self.append(&mut chat, &mut message)
    }

    fn invalidate_contacts_fetch(&self) -> Result<()> {
        self.update_device(|device| {
            device.contacts_fetch = device.contacts_fetch.map(|_| rand::random())
        })
    }

    fn handle_group_change(
        &self,
        notice: GroupNotice,
        group_ref: Option<Cursor>,
        mut message: Message,
    ) -> Result<()> {
        self.apply_group_notice(&notice)?;
        self.invalidate_contacts_fetch()?;
        let GroupNotice {
            group,
            by,
            added,
            removed,
            ..
        } = notice;
        let me = &self.me.user;
        let mut chat = self.chat_row(&group)?;
        let had_left = chat.has_left == Some(true);
        let is_new_member = added.contains(me) && (chat.local_id_max == 0 || had_left);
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
        chat.observe_removal(group_ref.filter(|_| !removed.is_empty()));
        message.content = Content::GroupChanged {
            name: notice.has_new_name.then_some(notice.name),
            only_admins_post: notice
                .has_new_posting_rule
                .then_some(notice.only_admins_post),
            mute_ends_ms: notice.mute_ends_ms.map(clamp),
            added,
            removed,
            roles: notice.roles.into_iter().map(Into::into).collect(),
            has_new_avatar: notice.has_new_avatar,
        };
        (message.chat, message.author) = (group, by);
        if let Some(group_ref) = group_ref {
            message.set_order(group_ref, 0);
        }
        let stored = self.find_copy(&message)?;
        if chat.has_cleared(&message) || stored.is_some_and(|stored| stored.is_imported) {
            self.put_chat(&chat)?;
        } else {
            self.append(&mut chat, &mut message)?;
            self.index_message(&message, false)?;
        }
        self.apply_members(&chat.id)
    }

    fn handle_undelivered(&self, notice: UndeliveredNotice) -> Result<()> {
        const CLAUSE: &str = "WHERE rowid IN
              (SELECT rowid FROM messages WHERE chat = ? ORDER BY local_id DESC LIMIT ?)
            AND json_valid(data) AND data ->> 'is_own' AND data ->> 'id' = ? LIMIT 1";
        let found = self
            .select_messages(CLAUSE, (notice.group, UNDELIVERED_SCAN_MAX, notice.id))?
            .pop();
        let Some(mut message) = found else {
            return Ok(());
        };
        message.not_delivered_to.extend(notice.members);
        message.not_delivered_to.sort();
        message.not_delivered_to.dedup();
        self.put_message(&message)
    }
}
