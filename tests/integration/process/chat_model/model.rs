//! The reference model: what each user's chats contain, and which part each device must hold.
//!
//! The model applies an action at once, although it may still be in flight. That is exact for
//! actions that commute. If revisions race, the message is *contested*, and devices only have to
//! agree. A device that is offline queues its actions, and they take effect when it returns.

use std::collections::{BTreeMap, BTreeSet};

use crate::sdk_devices::{Revision, Setting, Shown};

pub(super) const ANN: &str = "+4915100000001";
pub(super) const BOB: &str = "+4915100000002";
pub(super) const CAROL: &str = "+4915100000003";

pub(super) type UserId = &'static str;
pub(super) type ChatId = &'static str;
pub(super) type DeviceId = usize;
type MessageId = String;

#[derive(Default)]
pub(super) struct Model {
    pub(super) has_history: bool,
    pub(super) is_encrypted: bool,
    /// The only group, which Ann owns.
    pub(super) group: ChatId,
    pub(super) users: BTreeMap<UserId, User>,
    pub(super) devices: BTreeMap<DeviceId, DeviceState>,
    /// The devices that were removed, but have kept their chats.
    pub(super) removed: BTreeMap<DeviceId, DeviceState>,
    pub(super) members: BTreeSet<UserId>,
    /// The members, other than Ann, who are admins.
    pub(super) admins: BTreeSet<UserId>,
    pub(super) only_admins_post: bool,
    pub(super) backup: Option<Backup>,
    /// The members whose removal a restore has undone.
    pub(super) returned: BTreeSet<UserId>,
    /// The messages that each message's author had on their screen.
    pub(super) seen: BTreeMap<MessageId, Vec<MessageId>>,
    /// The device that has last revised a message for a user, while that may be in flight.
    pub(super) revising: BTreeMap<(UserId, MessageId), DeviceId>,
    /// The messages whose revisions have raced with each other, or with the message.
    pub(super) contested: BTreeSet<MessageId>,
    /// The number of actions that the server has accepted.
    pub(super) clock: usize,
}

#[derive(Default)]
pub(super) struct User {
    pub(super) chats: BTreeMap<ChatId, Chat>,
    pub(super) blocked: BTreeSet<UserId>,
    /// The users who may have fetched this user's profile while it was hidden or empty.
    pub(super) hidden_from: BTreeSet<UserId>,
    /// The messages that arrived while all devices were offline.
    unacknowledged: BTreeSet<MessageId>,
    /// The clock at the last registration, where the server's history starts.
    pub(super) registered_at: usize,
}

/// One user's view of a chat.
#[derive(Default)]
pub(super) struct Chat {
    /// Everything that the user may ever see in the chat.
    pub(super) messages: BTreeMap<MessageId, Message>,
    /// `None` allows either value. A missing setting is false.
    pub(super) settings: BTreeMap<Setting, Option<bool>>,
    /// For a direct chat; `None` allows either value.
    is_accepted: Option<bool>,
    pub(super) is_deleted: bool,
    /// Whether the chat has ever been deleted, so that a device without messages may not list it.
    pub(super) was_deleted: bool,
    pub(super) name: String,
    pub(super) contact_name: String,
    /// The clock of the last message or group change.
    changed_at: usize,
    /// The clock at which the user was last added to the group.
    joined_at: usize,
}

#[derive(Clone)]
pub(super) struct Message {
    pub(super) shown: Shown,
    /// Every text of the message that was meant for this user.
    pub(super) texts: BTreeSet<String>,
    /// `None` allows either value.
    pub(super) is_unread: Option<bool>,
    pub(super) author: UserId,
    pub(super) writer: DeviceId,
    pub(super) accepted_at: usize,
    revised_at: usize,
    /// The text of the message's file.
    pub(super) file: Option<String>,
    /// Whether the user has cleared the chat since.
    pub(super) is_cleared: bool,
    /// Whether a restore may have lost the message or some of its revisions.
    pub(super) is_uncertain: bool,
    /// Whether a restore may have changed whether the message is unread, on some devices.
    pub(super) has_lost_read_mark: bool,
}

#[derive(Clone, Default)]
pub(super) struct DeviceState {
    pub(super) user: UserId,
    pub(super) is_online: bool,
    /// The messages that the device must show, unless they are cleared.
    pub(super) held: BTreeSet<MessageId>,
    /// The part of `held` whose files the server keeps for this device.
    pub(super) received: BTreeSet<MessageId>,
    /// The part of `held` that the device had before it signed in again.
    pub(super) kept: BTreeSet<MessageId>,
    /// Messages whose last revision is newer than their archive, or than the device's removal.
    pub(super) stale: BTreeSet<MessageId>,
    /// The part of `stale` that was encrypted only for the user's earlier devices.
    pub(super) unreadable: BTreeSet<MessageId>,
    pub(super) rejected: BTreeSet<MessageId>,
    /// The kinds of the device's revisions that the server has rejected.
    pub(super) failures: Vec<&'static str>,
    /// The clock at which each chat's notification was dismissed, and the messages until then.
    pub(super) dismissed: BTreeMap<ChatId, (usize, Vec<MessageId>)>,
    outbox: Vec<Send>,
    /// The members whose removal the device has seen since the backup.
    excluded: BTreeSet<UserId>,
    /// The clock at which the device was last online.
    synced_at: usize,
}

#[derive(Clone)]
struct Send {
    chat: ChatId,
    /// The new message, or the target of the revision.
    id: MessageId,
    content: Content,
}

#[derive(Clone)]
pub(super) enum Content {
    Post {
        shown: Shown,
        file: Option<String>,
    },
    Revision(Revision),
    /// A revision that the server rejects.
    Invalid,
}

pub(super) struct Backup {
    members: BTreeSet<UserId>,
    admins: BTreeSet<UserId>,
    /// The devices that have written or revised each message since.
    writers: BTreeMap<MessageId, BTreeSet<DeviceId>>,
}

/// A device's messages at the time of an export.
#[derive(Clone)]
pub(super) struct Archive {
    device: DeviceState,
}

/// Returns the name that a user has chosen.
pub(super) fn profile_name(user: &str) -> String {
    format!("Name {}", &user[user.len() - 1..])
}

pub(super) fn is_group(chat: &str) -> bool {
    chat.starts_with("group.")
}

impl Model {
    /// Adds an online device, which may be one that was removed.
    pub(super) fn link(&mut self, id: DeviceId, user: UserId) {
        let mut device = self.removed.remove(&id).unwrap_or_default();
        (device.user, device.is_online) = (user, true);
        device.kept.clone_from(&device.held);
        device.received.clear();
        let account = self.users.entry(user).or_default();
        for message in account.messages() {
            let id = &message.shown.id;
            if self.has_history && !self.is_encrypted && message.accepted_at > account.registered_at
            {
                device.held.insert(id.clone());
            } else if device.held.contains(id) && message.revised_at > device.synced_at {
                device.stale.insert(id.clone());
            }
        }
        self.devices.insert(id, device);
    }

    /// Replaces all of a user's devices. Only the registration lock proves that the owner is the
    /// same person.
    pub(super) fn register(&mut self, id: DeviceId, user_id: UserId, has_lock: bool) {
        self.devices.retain(|_, device| device.user != user_id);
        self.removed.retain(|_, device| device.user != user_id);
        let user = self.users.entry(user_id).or_default();
        user.registered_at = self.clock;
        user.hidden_from.extend([ANN, BOB, CAROL]);
        user.blocked.retain(|_| has_lock);
        let held = std::mem::take(&mut user.unacknowledged);
        for (chat_id, chat) in &mut user.chats {
            chat.messages.retain(|id, _| held.contains(id));
            chat.is_deleted = false;
            if has_lock {
                // The former devices may not have synced their last changes.
                chat.settings.values_mut().for_each(|value| *value = None);
                chat.is_accepted = chat.is_accepted.filter(|is_accepted| !is_accepted);
            } else {
                chat.contact_name.clear();
                chat.settings.clear();
                chat.is_accepted = Some(false);
            }
            if is_group(chat_id) {
                chat.settings.insert(Setting::MessageRequest, None);
            }
        }
        let (unreadable, received) = held.iter().cloned().partition(|_| self.is_encrypted);
        let device = DeviceState {
            user: user_id,
            is_online: true,
            received,
            stale: BTreeSet::clone(&unreadable),
            unreadable,
            held,
            ..DeviceState::default()
        };
        self.devices.insert(id, device);
    }

    /// Records that a device has received everything so far, and will receive nothing more.
    pub(super) fn mark_synced(&mut self, id: DeviceId) {
        self.device(id).synced_at = self.clock;
    }

    pub(super) fn go_offline(&mut self, id: DeviceId) {
        self.device(id).is_online = false;
    }

    pub(super) fn go_online(&mut self, id: DeviceId) {
        let undone = self
            .backup
            .as_ref()
            .map(|backup| &backup.members - &self.members);
        let device = self.device(id);
        device.is_online = true;
        // A member who was removed first never learns of the later removals.
        let undone = undone.filter(|undone| !undone.contains(device.user));
        device.excluded.extend(undone.into_iter().flatten());
        let user = device.user;
        self.user(user).unacknowledged.clear();
        self.flush(id);
    }

    /// Queues a message or revision.
    pub(super) fn send(&mut self, device: DeviceId, chat: ChatId, id: &str, content: Content) {
        if let Content::Post { .. } = content {
            self.accept(device, chat);
        }
        let state = self.device(device);
        let mut outbox = state.outbox.iter_mut();
        let queued = outbox.find(|send| send.id == id && send.is_post());
        match (queued.map(|send| &mut send.content), content) {
            (Some(Content::Post { shown, .. }), Content::Revision(Revision::Edit(text))) => {
                shown.text = text;
            }
            (Some(_), _) => state.outbox.retain(|send| send.id != id),
            (None, content) => state.outbox.push(Send {
                chat,
                id: id.to_owned(),
                content,
            }),
        }
        if state.is_online {
            self.flush(device);
        }
    }

    /// Marks a chat as read on a device that shows the messages `unread`. Others may be in flight.
    pub(super) fn read(&mut self, device: DeviceId, chat: ChatId, unread: &[MessageId]) {
        for (id, message) in &mut self.chat_of(device, chat).messages {
            if unread.contains(id) {
                message.is_unread = Some(false);
            } else if message.is_unread == Some(true) {
                message.is_unread = None;
            }
        }
    }

    /// Deletes a queued message locally. If the server has it, it is deleted for everyone.
    pub(super) fn withdraw(&mut self, device: DeviceId, chat: ChatId, id: &str) {
        self.device(device).held.remove(id);
        self.send(device, chat, id, Content::Revision(Revision::Deletion));
    }

    /// Returns the messages in a device's outbox that have never been sent.
    pub(super) fn unsent(&self, device: DeviceId) -> Vec<MessageId> {
        let posts = self.devices[&device]
            .outbox
            .iter()
            .filter(|send| send.is_post());
        posts.map(|send| send.id.clone()).collect()
    }

    pub(super) fn accept(&mut self, device: DeviceId, chat_id: ChatId) {
        let DeviceState { is_online, .. } = *self.device(device);
        let chat = self.chat_of(device, chat_id);
        if is_group(chat_id) {
            // An offline device may be responding to an earlier invitation.
            let value = is_online.then_some(false);
            chat.settings.insert(Setting::MessageRequest, value);
        } else {
            chat.is_accepted = Some(true);
        }
    }

    /// Clears everything that the device has had a chance to show. `queued` are its queued
    /// messages.
    pub(super) fn clear(&mut self, id: DeviceId, chat: ChatId, queued: &[&str], is_deletion: bool) {
        for message in queued {
            self.withdraw(id, chat, message);
        }
        let device = &self.devices[&id];
        let clock = self.clock;
        let up_to = if device.is_online {
            clock
        } else {
            device.synced_at
        };
        let chat = self.chat_of(id, chat);
        for message in chat.messages.values_mut() {
            message.is_cleared |= message.accepted_at <= up_to;
        }
        chat.is_deleted = is_deletion && chat.changed_at <= up_to;
        if is_deletion {
            chat.was_deleted = true;
            chat.settings.insert(Setting::Pinned, Some(false));
            chat.settings.insert(Setting::Archived, Some(false));
        }
    }

    pub(super) fn add_member(&mut self, member: UserId) {
        if self.user(member).blocked.contains(ANN) {
            return;
        }
        self.members.insert(member);
        let name = self.chat(ANN, self.group).name.clone();
        self.rename(&name);
        let is_request = self.chat(member, ANN).is_accepted.map(|value| !value);
        // Another device may have accepted Ann without having synced that.
        let is_request = is_request.filter(|value| *value || self.is_all_online(member));
        // A device on which the user has tried to write treats the group as accepted.
        let mut devices = self.devices.values().filter(|device| device.user == member);
        let has_written = devices.any(|it| !it.rejected.is_empty() || !it.outbox.is_empty());
        let is_request = is_request.filter(|_| !has_written);
        self.chat(member, self.group).joined_at = self.clock;
        let settings = &mut self.chat(member, self.group).settings;
        settings.insert(Setting::MessageRequest, is_request);
        // The SDKs unarchive a group whose invitation the user has declined.
        if settings.get(&Setting::Archived) != Some(&Some(false)) {
            settings
                .entry(Setting::Archived)
                .and_modify(|value| *value = None);
        }
    }

    pub(super) fn remove_member(&mut self, member: UserId) {
        let name = self.chat(ANN, self.group).name.clone();
        self.rename(&name);
        self.members.remove(member);
        self.admins.remove(member);
        let settings = &mut self.chat(member, self.group).settings;
        settings.insert(Setting::MessageRequest, None);
        for device in self.devices.values_mut() {
            if self.backup.is_some() && device.is_online && self.members.contains(device.user) {
                device.excluded.insert(member);
            }
        }
    }

    /// Records a change of the group, which each member sees as a notice with its name.
    pub(super) fn rename(&mut self, name: &str) {
        self.clock += 1;
        let clock = self.clock;
        for member in self.members.clone() {
            let chat = self.chat(member, self.group);
            (chat.is_deleted, chat.changed_at) = (false, clock);
            name.clone_into(&mut chat.name);
        }
    }

    pub(super) fn export(&self, id: DeviceId) -> Archive {
        let mut device = self.devices[&id].clone();
        if device.is_online {
            device.synced_at = self.clock;
        }
        Archive { device }
    }

    pub(super) fn import(&mut self, id: DeviceId, archive: &Archive) {
        let source = &archive.device;
        let device = self.devices.get_mut(&id).expect("the device exists");
        for message in self.users[device.user].messages() {
            let id = &message.shown.id;
            let is_outdated = source.stale.contains(id) || message.revised_at > source.synced_at;
            if is_outdated && !device.held.contains(id) {
                device.stale.insert(id.clone());
            }
            if source.unreadable.contains(id) && !device.held.contains(id) {
                device.unreadable.insert(id.clone());
            }
            if !is_outdated && source.held.contains(id) {
                device.unreadable.remove(id);
                device.stale.remove(id);
            }
            if source.held.contains(id) && message.accepted_at <= source.synced_at {
                device.held.insert(id.clone());
            }
        }
    }

    pub(super) fn back_up(&mut self) {
        self.backup = Some(Backup {
            members: self.members.clone(),
            admins: self.admins.clone(),
            writers: BTreeMap::new(),
        });
    }

    /// Prepares for a restore. A read mark cannot separate read messages from unread ones that are
    /// resent ahead of them, so a device that gets them only then may show both as unread. Its
    /// own repeated mark also covers what only the other devices had received before the restore.
    pub(super) fn lose_read_marks(&mut self) {
        let resent = &self.backup.as_ref().expect("there is a backup").writers;
        for device in self.devices.values().filter(|device| !device.is_online) {
            let chats = self
                .users
                .entry(device.user)
                .or_default()
                .chats
                .values_mut();
            for (id, message) in chats.flat_map(|chat| &mut chat.messages) {
                message.has_lost_read_mark |= resent.contains_key(id);
            }
        }
    }

    /// Restores the backup while all devices are offline. Returns the members whose removal it has
    /// undone. Devices resend what they have written since, except to these members.
    pub(super) fn restore(&mut self) -> BTreeSet<UserId> {
        let mut backup = self.backup.take().expect("there is a backup");
        let returned = &backup.members - &self.members;
        (self.members, self.admins) = (backup.members, backup.admins);
        for (id, device) in &self.devices {
            for send in &device.outbox {
                backup.writers.get_mut(&send.id).map(|ids| ids.insert(*id));
            }
        }
        for (chat_id, chat) in self.users.values_mut().flat_map(|user| &mut user.chats) {
            let is_withheld = is_group(chat_id) && !returned.is_empty();
            for (id, message) in &mut chat.messages {
                // Devices resend independently of each other.
                let writers = backup.writers.get(id).map_or(0, BTreeSet::len);
                message.is_uncertain |= writers > 1 || writers == 1 && is_withheld;
            }
        }
        self.returned.clone_from(&returned);
        returned
    }

    /// Records that every device has seen the current members.
    pub(super) fn forget_removals(&mut self) {
        let devices = self.devices.values_mut();
        devices.for_each(|device| device.excluded.clear());
    }

    /// Whether a direct chat with an incoming message is a message request, if that is certain.
    pub(super) fn is_request(&self, user: UserId, peer: ChatId) -> Option<bool> {
        let is_accepted = self.users[user].chats.get(peer)?.is_accepted;
        is_accepted.map(|is_accepted| !is_accepted)
    }

    pub(super) fn is_all_online(&self, user: UserId) -> bool {
        let mut devices = self.devices.values();
        devices.all(|device| device.user != user || device.is_online)
    }

    pub(super) fn chat(&mut self, user: UserId, chat: ChatId) -> &mut Chat {
        let new = || Chat {
            is_accepted: Some(false),
            ..Chat::default()
        };
        self.user(user).chats.entry(chat).or_insert_with(new)
    }

    pub(super) fn chat_of(&mut self, device: DeviceId, chat: ChatId) -> &mut Chat {
        self.chat(self.devices[&device].user, chat)
    }

    pub(super) fn user(&mut self, user: UserId) -> &mut User {
        self.users.entry(user).or_default()
    }

    pub(super) fn device(&mut self, id: DeviceId) -> &mut DeviceState {
        self.devices.get_mut(&id).expect("the device exists")
    }

    /// Lets the server handle a device's outbox.
    fn flush(&mut self, device: DeviceId) {
        let sender = self.device(device).user;
        for send in std::mem::take(&mut self.device(device).outbox) {
            // The message may be older than the invitation that it would accept.
            let settings = &mut self.chat(sender, send.chat).settings;
            if send.is_post() && settings.get(&Setting::MessageRequest) == Some(&Some(true)) {
                settings.insert(Setting::MessageRequest, None);
            }
            if !self.is_allowed(device, &send) {
                let state = self.device(device);
                match send.content {
                    Content::Post { .. } => drop(state.rejected.insert(send.id)),
                    Content::Revision(Revision::Reaction(_)) => state.failures.push("reaction"),
                    Content::Revision(Revision::Deletion) => state.failures.push("deletion"),
                    Content::Revision(Revision::Edit(_)) | Content::Invalid => {
                        state.failures.push("edit");
                    }
                }
                continue;
            }
            if !send.is_post() {
                let rival = self.revising.insert((sender, send.id.clone()), device);
                if rival.is_some_and(|rival| rival != device) {
                    self.contested.insert(send.id.clone());
                }
            }
            self.clock += 1;
            if let Some(backup) = &mut self.backup {
                let writers = backup.writers.entry(send.id.clone());
                writers.or_default().insert(device);
            }
            for (user, chat) in self.recipients(sender, &send) {
                self.deliver(user, chat, device, &send);
            }
        }
    }

    /// Whether a user can post in the group.
    pub(super) fn may_post(&self, user: UserId) -> bool {
        self.members.contains(user) && (self.is_admin(user) || !self.only_admins_post)
    }

    fn is_admin(&self, user: UserId) -> bool {
        user == ANN || self.admins.contains(user)
    }

    fn is_allowed(&self, device: DeviceId, send: &Send) -> bool {
        let DeviceState {
            user: sender,
            ref excluded,
            ..
        } = self.devices[&device];
        let is_deletion = matches!(send.content, Content::Revision(Revision::Deletion));
        let is_allowed_in_group = self.members.is_disjoint(excluded)
            && (self.may_post(sender) || is_deletion && self.members.contains(sender));
        let mut messages = self.users[sender].messages();
        // A member who has rejoined is a new member.
        let joined_at = self.users[sender]
            .chats
            .get(send.chat)
            .map_or(0, |chat| chat.joined_at);
        let is_author = messages
            .any(|it| it.shown.id == send.id && it.author == sender && it.accepted_at > joined_at);
        (!is_group(send.chat) || is_allowed_in_group)
            && match &send.content {
                Content::Post { shown, .. } => !shown.is_rejected,
                Content::Revision(Revision::Deletion) => is_author || self.is_admin(sender),
                Content::Revision(Revision::Edit(_)) => is_author,
                Content::Revision(Revision::Reaction(_)) => true,
                Content::Invalid => false,
            }
    }

    /// Returns the users who get a send, each with their name for the chat.
    fn recipients(&mut self, sender: UserId, send: &Send) -> Vec<(UserId, ChatId)> {
        let chat = send.chat;
        if is_group(chat) {
            // A deletion also reaches the former members who were sent its target.
            let is_deletion = matches!(send.content, Content::Revision(Revision::Deletion));
            let users = [ANN, BOB, CAROL].into_iter();
            let users = users.filter(|user| is_deletion || self.members.contains(user));
            return users.map(|user| (user, self.group)).collect();
        }
        let peer = (!self.user(chat).blocked.contains(sender)).then_some((chat, sender));
        peer.into_iter().chain([(sender, chat)]).collect()
    }

    fn deliver(&mut self, user: UserId, chat_id: ChatId, writer: DeviceId, send: &Send) {
        let author = self.devices[&writer].user;
        let clock = self.clock;
        let chat = self.chat(user, chat_id);
        let mut message = chat.messages.get_mut(&send.id);
        if let (Content::Revision(Revision::Edit(text)), Some(it)) = (&send.content, &mut message) {
            it.texts.insert(text.clone());
        }
        match (&send.content, message) {
            // The server cannot tell whether a member who has rejoined has the message.
            (Content::Revision(Revision::Edit(_)), Some(message))
                if message.accepted_at < chat.joined_at => {}
            (Content::Revision(revision), Some(message)) => {
                message.revised_at = clock;
                revise(&mut message.shown, author, revision);
            }
            (Content::Post { shown, file }, _) => {
                let message = Message {
                    shown: shown.clone(),
                    texts: [shown.text.clone()].into(),
                    is_unread: Some(user != author),
                    author,
                    writer,
                    accepted_at: clock,
                    revised_at: clock,
                    file: file.clone(),
                    is_cleared: false,
                    is_uncertain: false,
                    has_lost_read_mark: false,
                };
                chat.messages.insert(send.id.clone(), message);
                (chat.is_deleted, chat.changed_at) = (false, clock);
                let mut is_acknowledged = user == author;
                for device in self.devices.values_mut().filter(|it| it.user == user) {
                    device.held.insert(send.id.clone());
                    device.received.insert(send.id.clone());
                    is_acknowledged |= device.is_online;
                }
                let unacknowledged = &mut self.user(user).unacknowledged;
                unacknowledged.extend((!is_acknowledged).then(|| send.id.clone()));
            }
            (Content::Revision(_) | Content::Invalid, _) => {}
        }
    }
}

impl User {
    pub(super) fn messages(&self) -> impl Iterator<Item = &Message> {
        self.chats.values().flat_map(|chat| chat.messages.values())
    }
}

impl Send {
    fn is_post(&self) -> bool {
        matches!(self.content, Content::Post { .. })
    }
}

fn revise(shown: &mut Shown, by: UserId, revision: &Revision) {
    match revision {
        _ if shown.kind == "deleted" => {}
        Revision::Reaction(emoji) if emoji.is_empty() => drop(shown.reactions.remove(by)),
        Revision::Reaction(emoji) => drop(shown.reactions.insert(by.into(), emoji.clone())),
        Revision::Edit(text) => (shown.text, shown.is_edited) = (text.clone(), true),
        Revision::Deletion => {
            *shown = Shown {
                id: shown.id.clone(),
                kind: "deleted".into(),
                ..Shown::default()
            }
        }
    }
}
