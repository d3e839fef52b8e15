//! Performs a step on the real devices and on the model.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use roost_client::Credentials;
use roost_sdk::{GroupMember, GroupPatch, GroupRole};
use roost_test_harness::cli_runner;

use super::check::MESSAGES_MAX;
use super::link::Mode;
use super::model::{ANN, BOB, CAROL, ChatId, Content, DeviceId, Model, UserId, is_group};
use super::steps::{Action, Step};
use super::world::{LOCK, World};
use crate::sdk_devices::{App, Revision, Sdk, Setting, Shown, Stored, TransferStep};

const USERS: [UserId; 3] = [ANN, BOB, CAROL];
const DEVICES_PER_USER_MAX: usize = 3;
/// More than the server's limit on a body.
const TOO_LARGE_BYTES: usize = 66_000;

/// A step with its indexes resolved.
#[derive(Clone, Copy)]
struct Actor {
    id: DeviceId,
    user: UserId,
    is_online: bool,
    chat: ChatId,
    /// Another user; for a direct chat, its peer.
    peer: UserId,
}

impl World {
    /// Returns false if the step is skipped.
    pub(super) async fn perform(&mut self, step: Step) -> Result<bool> {
        let actor = self.actor(step);
        let length = self.trace.len();
        let Actor { id, chat, .. } = actor;
        self.trace
            .push(format!("{id} in {chat}: {:?}", step.action));
        let is_possible = self.is_possible(step.action, actor);
        // These depend on what a device has received, or change how it receives.
        let needs_marker = matches!(
            step.action,
            Action::Accept
                | Action::Clear
                | Action::DeleteChat
                | Action::ToggleOnline
                | Action::Export
                | Action::Link
                | Action::RemoveDevice { .. }
                | Action::Register { .. }
                | Action::BackUpOrRestore
        );
        if !is_possible {
            self.trace.truncate(length);
            return Ok(false);
        }
        if needs_marker || step.loses_response {
            self.settle().await?;
        }
        if !step.action.overlaps() || step.loses_response {
            self.check(false).await?;
        }
        if !self.dispatch(step, actor).await? {
            self.trace.truncate(length);
            return Ok(false);
        }
        match step.action {
            Action::ToggleMember | Action::Link | Action::Register { .. } => self.settle().await?,
            // The following actions race with these, including the outbox of a returning device.
            Action::ToggleOnline | Action::Toggle(_) | Action::Rename => return Ok(true),
            action if action.overlaps() => return Ok(true),
            _ => {}
        }
        self.check(false).await?;
        Ok(true)
    }

    /// Restores a pending backup, and brings all devices online.
    pub(super) async fn finish(&mut self) -> Result<()> {
        self.trace.push("the end".into());
        if self.model.backup.is_some() {
            self.settle().await?;
            return self.restore().await;
        }
        self.connect_all().await
    }

    fn actor(&self, step: Step) -> Actor {
        let mut devices = self.model.devices.iter().cycle();
        let (&id, device) = devices.nth(step.device).expect("there are devices");
        let peers: Vec<_> = USERS.iter().filter(|user| **user != device.user).collect();
        // Most traffic is between Ann and Bob, who have several devices.
        let peer = *peers[usize::from(step.chat.is_multiple_of(5))];
        Actor {
            id,
            user: device.user,
            is_online: device.is_online,
            chat: [self.model.group, peer][step.chat % 2],
            peer,
        }
    }

    fn is_possible(&self, action: Action, actor: Actor) -> bool {
        // A restore loses the account changes since its backup, which the model does not track.
        let may_change_account = self.model.backup.is_none();
        match action {
            Action::ToggleBlock
            | Action::NameContact
            | Action::Transfer
            | Action::RemoveDevice { .. } => actor.is_online && may_change_account,
            Action::Rename | Action::ToggleAdmin | Action::TogglePostingRule => {
                actor.is_online && may_change_account && actor.user == ANN
            }
            Action::Link => {
                let devices = self.model.devices.values();
                let count = devices.filter(|device| device.user == actor.user).count();
                actor.is_online && may_change_account && count < DEVICES_PER_USER_MAX
            }
            Action::Register { .. } => may_change_account && !self.registered.contains(&actor.user),
            // A device does not resend what it no longer has.
            Action::Clear | Action::DeleteChat | Action::Withdraw => may_change_account,
            Action::ToggleMember => actor.is_online,
            Action::BackUpOrRestore => !self.has_restored,
            _ => true,
        }
    }

    async fn dispatch(&mut self, step: Step, actor: Actor) -> Result<bool> {
        let Actor {
            id,
            user,
            chat,
            peer,
            ..
        } = actor;
        match step.action {
            Action::Send | Action::SendFile | Action::SendTooLarge | Action::Reply => {
                return self.post(step, actor).await;
            }
            Action::React | Action::Edit | Action::EditTooLarge => {
                return self.revise(step, actor).await;
            }
            Action::Delete | Action::Withdraw => return self.revise(step, actor).await,
            Action::MarkRead => {
                self.read(actor).await?;
                self.phone(id).device.mark_read(chat).await?;
            }
            Action::Dismiss => {
                let messages = self.phone(id).device.messages(chat, MESSAGES_MAX).await?;
                let ids = messages.into_iter().map(|message| message.id).collect();
                let dismissal = (self.model.clock, ids);
                self.model.device(id).dismissed.insert(chat, dismissal);
                self.phone(id).device.dismiss_notification(chat).await?;
            }
            Action::Toggle(setting) => {
                let settings = &mut self.model.chat_of(id, chat).settings;
                let value = settings.get(&setting) != Some(&Some(true));
                settings.insert(setting, Some(value));
                self.phone(id).device.set(chat, setting, value).await?;
            }
            Action::Accept => {
                let device = &mut self.phone(id).device;
                device.set(chat, Setting::MessageRequest, false).await?;
                self.model.accept(id, chat);
            }
            Action::Clear | Action::DeleteChat => {
                let is_deletion = step.action == Action::DeleteChat;
                let messages = self.phone(id).device.messages(chat, MESSAGES_MAX).await?;
                let queued = messages.iter().filter(|message| message.is_queued);
                let queued: Vec<_> = queued.map(|message| &*message.id).collect();
                self.phone(id).device.clear(chat, is_deletion).await?;
                self.model.clear(id, chat, &queued, is_deletion);
            }
            Action::ToggleBlock => {
                self.model.chat(user, peer);
                let blocked = &mut self.model.user(user).blocked;
                let is_blocked = !blocked.remove(peer) && blocked.insert(peer);
                self.model.user(user).hidden_from.insert(peer);
                self.describe(format!("{peer} {is_blocked}"));
                self.phone(id).device.set_blocked(peer, is_blocked).await?;
            }
            Action::NameContact => {
                let name = format!("name {}", self.next_number());
                self.phone(id).device.set_contact_name(peer, &name).await?;
                self.model.chat(user, peer).contact_name = name;
                self.model.accept(id, peer);
                self.describe(peer);
            }
            Action::ToggleMember
            | Action::Rename
            | Action::ToggleAdmin
            | Action::TogglePostingRule => {
                return self.change_group(step, actor).await;
            }
            Action::ToggleOnline if actor.is_online => {
                self.describe("offline");
                self.model.mark_synced(id);
                self.go_offline(id).await?;
                self.check_offline(id).await?;
            }
            Action::ToggleOnline => self.go_online(id).await?,
            Action::Kill => {
                let phone = self.phone(id);
                phone.device.kill().await?;
                phone.device = phone.app.open(None).await?;
                phone.screen.restart();
            }
            Action::RemoveDevice { wipe } => return self.remove_device(actor, wipe).await,
            Action::Link | Action::Register { .. } => self.add_device(step, actor).await?,
            Action::Transfer => return self.transfer(actor).await,
            Action::Export => {
                let name = format!("{}.archive", self.next_number());
                let path = self.cluster.directory().join(name);
                self.phone(id).device.export(&path).await?;
                self.archives.push((user, path, self.model.export(id)));
            }
            Action::Import => {
                let archives = self.archives.iter().filter(|(owner, ..)| *owner == user);
                let Some((_, path, archive)) = archives.cycle().nth(step.target).cloned() else {
                    return Ok(false);
                };
                self.describe(path.file_name().unwrap_or_default().display());
                self.phone(id).device.import(&path).await?;
                self.model.import(id, &archive);
            }
            Action::MergeArchives => return self.merge_archives(user).await,
            Action::BackUpOrRestore if self.model.backup.is_some() => self.restore().await?,
            Action::BackUpOrRestore => {
                let output = self.backups.run(&["backup"], &[]).await?;
                output.expect(cli_runner::OK)?;
                self.model.back_up();
            }
        }
        Ok(true)
    }

    fn describe(&mut self, details: impl std::fmt::Display) {
        let line = self.trace.last_mut().expect("the step has a line");
        *line = format!("{line} {details}");
    }

    /// Tells the model that the actor is about to mark its chat as read.
    async fn read(&mut self, actor: Actor) -> Result<Vec<Stored>> {
        let device = &mut self.phone(actor.id).device;
        let messages = device.stored(actor.chat, MESSAGES_MAX).await?;
        let unread = messages.iter().filter(|message| message.is_unread);
        let unread: Vec<_> = unread.map(|message| message.shown.id.clone()).collect();
        self.model.read(actor.id, actor.chat, &unread);
        Ok(messages)
    }

    /// Returns one of the last three messages on a device that meet a condition.
    async fn pick(
        &mut self,
        step: Step,
        actor: Actor,
        condition: impl Fn(&Shown, bool) -> bool,
    ) -> Result<Option<Shown>> {
        let device = &mut self.phone(actor.id).device;
        let messages = device.messages(actor.chat, MESSAGES_MAX).await?;
        let rejected = self.model.devices[&actor.id].rejected.clone();
        let known = &self.model.chat_of(actor.id, actor.chat).messages;
        let candidates = messages.iter().rev().filter(|message| {
            let known = known.get(&message.id);
            let is_own = known.is_none_or(|known| known.author == actor.user);
            ["text", "file"].contains(&&*message.kind)
                && !(message.is_rejected || rejected.contains(&message.id))
                && message.text.len() < TOO_LARGE_BYTES
                && known.is_none_or(|known| !known.is_uncertain && known.shown.kind != "deleted")
                && condition(message, is_own)
        });
        let candidates: Vec<_> = candidates.take(3).collect();
        Ok(candidates.into_iter().cycle().nth(step.target).cloned())
    }

    async fn post(&mut self, step: Step, actor: Actor) -> Result<bool> {
        let Actor { id, chat, .. } = actor;
        let mut quoted = None;
        if step.action == Action::Reply {
            quoted = self
                .pick(step, actor, |message, _| !message.is_queued)
                .await?;
        }
        let mut text = format!("text {}", self.next_number());
        self.describe(&text);
        let is_deaf = matches!(step.action, Action::Send | Action::Reply)
            && self.start_losing_response(step, actor);
        let seen = self.read(actor).await?.into_iter().map(|it| it.shown);
        let seen = seen.filter(|it| !it.is_queued).map(|it| it.id).collect();
        let directory = self.cluster.directory().to_owned();
        let device = &mut self.phone(id).device;
        let file = (step.action == Action::SendFile).then(|| text.clone());
        if step.action == Action::SendTooLarge {
            text += &" ".repeat(TOO_LARGE_BYTES);
        }
        match file {
            Some(_) => device.send_file(chat, &text, &directory).await?,
            None => {
                let reply_to = quoted.as_ref().map(|quoted| &*quoted.id);
                device.send(chat, &text, reply_to).await?;
            }
        }
        let mut messages = device.messages(chat, MESSAGES_MAX).await?.into_iter();
        let stored = messages.find(|message| message.text == text);
        let stored = stored.context("the new message is not in its chat")?;
        let shown = Shown {
            kind: if file.is_some() { "file" } else { "text" }.into(),
            is_reply: quoted.is_some(),
            is_queued: false,
            is_rejected: step.action == Action::SendTooLarge,
            ..stored
        };
        let message_id = shown.id.clone();
        self.model.seen.insert(message_id.clone(), seen);
        (self.model).send(id, chat, &message_id, Content::Post { shown, file });
        self.finish_losing_response(actor, is_deaf).await
    }

    async fn revise(&mut self, step: Step, actor: Actor) -> Result<bool> {
        let Actor { id, chat, .. } = actor;
        let unsent = self.model.unsent(id);
        let is_in_flight = |message: &Shown| message.is_queued && actor.is_online;
        let is_possible = |message: &Shown, is_own: bool| match step.action {
            Action::React => !message.is_queued,
            Action::EditTooLarge => {
                is_own && !unsent.contains(&message.id) && !is_in_flight(message)
            }
            Action::Withdraw => message.is_queued,
            // In a group, the server decides who may delete a message.
            Action::Delete => is_own || is_group(chat),
            _ => is_own,
        };
        let Some(target) = self.pick(step, actor, is_possible).await? else {
            return Ok(false);
        };
        self.describe(format!("of {:?}", target.text));
        if step.action == Action::Withdraw {
            self.phone(id)
                .device
                .delete_locally(chat, &target.id)
                .await?;
            self.model.withdraw(id, chat, &target.id);
            return Ok(true);
        }
        if is_in_flight(&target) {
            self.model.contested.insert(target.id.clone());
        }
        let number = self.next_number();
        let revision = match step.action {
            Action::React => Revision::Reaction(["👍", "🍵", "🎉", ""][number % 4].into()),
            Action::Edit => Revision::Edit(format!("edit {number}")),
            Action::EditTooLarge => Revision::Edit("x".repeat(TOO_LARGE_BYTES)),
            _ => Revision::Deletion,
        };
        let (content, is_deaf) = if step.action == Action::EditTooLarge {
            (Content::Invalid, false)
        } else {
            self.describe(format!("{revision:?}"));
            let is_deaf = self.start_losing_response(step, actor);
            (Content::Revision(revision.clone()), is_deaf)
        };
        self.phone(id)
            .device
            .revise(chat, &target.id, revision)
            .await?;
        self.model.send(id, chat, &target.id, content);
        self.finish_losing_response(actor, is_deaf).await
    }

    fn start_losing_response(&mut self, step: Step, actor: Actor) -> bool {
        // The server may accept the retry of a send that it has rejected, or forgotten in a
        // restore.
        let is_accepted = !is_group(actor.chat) || self.model.may_post(actor.user);
        let is_deaf =
            step.loses_response && actor.is_online && is_accepted && self.model.backup.is_none();
        if is_deaf {
            self.describe("(response lost)");
            self.phone(actor.id).link.set_mode(Mode::Deaf(actor.chat));
            self.model.mark_synced(actor.id);
        }
        is_deaf
    }

    async fn finish_losing_response(&mut self, actor: Actor, is_deaf: bool) -> Result<bool> {
        if is_deaf {
            self.eventually(async |world| {
                let link = &world.phone(actor.id).link;
                ensure!(link.has_discarded_response(), "no response");
                Ok(())
            })
            .await?;
            self.go_offline(actor.id).await?;
        }
        Ok(true)
    }

    async fn change_group(&mut self, step: Step, actor: Actor) -> Result<bool> {
        let mut patch = GroupPatch::default();
        let is_owner = actor.user == ANN;
        let member = if is_owner { actor.peer } else { actor.user };
        let is_member = self.model.members.contains(member);
        let has_backup = self.model.backup.is_some();
        // After a restore, a device that has missed the addition would exclude the member.
        let may_add = !(has_backup || self.has_restored && self.has_offline_device());
        let group = self.model.group;
        let name = self.model.chat(ANN, group).name.clone();
        if step.action == Action::Rename {
            let name = format!("Group {}", self.next_number());
            self.model.rename(&name);
            patch.name = Some(name);
        } else if step.action == Action::TogglePostingRule {
            self.model.only_admins_post ^= true;
            self.model.rename(&name);
            patch.only_admins_post = Some(self.model.only_admins_post);
        } else if step.action == Action::ToggleAdmin {
            if !is_member {
                return Ok(false);
            }
            let admins = &mut self.model.admins;
            let is_admin = !admins.remove(member) && admins.insert(member);
            self.describe(format!("{member} {is_admin}"));
            self.model.rename(&name);
            patch.roles.push(GroupMember {
                user: member.into(),
                role: [GroupRole::Member, GroupRole::Admin][usize::from(is_admin)],
                is_invited: false,
            });
        } else if is_member && (is_owner || !has_backup) {
            self.describe(format!("removes {member}"));
            self.model.remove_member(member);
            patch.remove.push(member.into());
        } else if !is_member && is_owner && may_add {
            self.describe(format!("adds {member}"));
            self.model.add_member(member);
            patch.add.push(member.into());
        } else {
            return Ok(false);
        }
        self.phone(actor.id)
            .device
            .change_group(group, patch)
            .await?;
        Ok(true)
    }

    fn has_offline_device(&self) -> bool {
        self.model.devices.values().any(|device| !device.is_online)
    }

    async fn add_device(&mut self, step: Step, actor: Actor) -> Result<()> {
        let (number, user) = (self.next_number(), actor.user);
        let mut removed = self.model.removed.iter();
        let removed = removed.find(|(_, it)| it.user == user && step.action == Action::Link);
        let id = removed.map_or(number, |(id, _)| *id);
        let mut phone = match self.phones.remove(&id) {
            Some(phone) => phone,
            None => self.open(id, step.sdk).await?,
        };
        self.describe(format!("adds {id} on {:?}", phone.app.sdk));
        let name = format!("d{number}");
        if let Action::Register { has_lock } = step.action {
            // A lock that is not active yet does not stop a stranger.
            let lock = if has_lock { LOCK } else { "" };
            phone
                .device
                .sign_up(&mut self.sms, [user, &name, lock])
                .await?;
            self.model.register(id, user, has_lock);
            self.registered.push(user);
            self.archives.retain(|(owner, ..)| *owner != user);
            let Model {
                devices, removed, ..
            } = &self.model;
            (self.phones).retain(|id, _| devices.contains_key(id) || removed.contains_key(id));
        } else {
            let device = &mut self.phone(actor.id).device;
            device.link(&mut phone.device, user, &name).await?;
            self.model.link(id, user);
        }
        self.phones.insert(id, phone);
        Ok(())
    }

    /// Returns the user's newest other device that is online.
    fn sibling(&self, actor: Actor) -> Option<DeviceId> {
        let is_sibling = |id: &_| *id != actor.id && self.model.devices[id].user == actor.user;
        self.online_devices().into_iter().rfind(is_sibling)
    }

    /// Removes the actor's sibling, which must lose its chats if, and only if, it is wiped.
    async fn remove_device(&mut self, actor: Actor, wipe: bool) -> Result<bool> {
        let Some(id) = self.sibling(actor) else {
            return Ok(false);
        };
        self.describe(id);
        let account = self.phone(id).device.account().await?;
        let (number, _) = account.context("the device is signed out")?;
        let device = &mut self.phone(actor.id).device;
        device.remove_device(number, wipe).await?;
        self.eventually(async |world| {
            let device = &mut world.phone(id).device;
            let state = (
                device.account().await?,
                device.chat_list().await?.is_empty(),
            );
            let expected = ((!wipe).then_some((number, true)), wipe);
            ensure!(state == expected, "device {id} has {state:?}");
            Ok(())
        })
        .await?;
        self.model.mark_synced(id);
        let state = self.model.devices.remove(&id);
        if wipe {
            self.phones.remove(&id);
        } else {
            self.model.removed.extend(state.map(|state| (id, state)));
            let notifications = self.phone(id).device.take_notifications().await?;
            ensure!(notifications.is_empty(), "a removed device notifies");
        }
        Ok(true)
    }

    /// Transfers the actor's chats to its sibling.
    async fn transfer(&mut self, actor: Actor) -> Result<bool> {
        let Some(receiver) = self.sibling(actor) else {
            return Ok(false);
        };
        self.describe(format!("to {receiver}"));
        self.phone(receiver).device.request_history().await?;
        let transfers = self.phone(receiver).device.transfers().await?;
        let (transfer, _) = transfers.last().context("the request is not listed")?;
        for (id, state, step) in [
            (actor.id, "requested", TransferStep::Approve),
            (actor.id, "verifying", TransferStep::Confirm),
            (receiver, "verifying", TransferStep::Confirm),
            (receiver, "done", TransferStep::Dismiss),
            (actor.id, "done", TransferStep::Dismiss),
        ] {
            self.eventually(async |world| {
                let transfers = world.phone(id).device.transfers().await?;
                let is_ready = transfers.contains(&(transfer.clone(), state.into()));
                ensure!(is_ready, "device {id} must be {state}: {transfers:?}");
                Ok(())
            })
            .await?;
            self.phone(id)
                .device
                .advance_transfer(transfer, step)
                .await?;
        }
        let archive = self.model.export(actor.id);
        self.model.import(receiver, &archive);
        Ok(true)
    }

    /// Checks that the result of a merge depends neither on the order, nor on repetitions, nor on
    /// the SDK.
    async fn merge_archives(&mut self, user: UserId) -> Result<bool> {
        let archives = self.archives.iter().filter(|(owner, ..)| *owner == user);
        let mut paths: Vec<_> = archives.map(|(_, path, _)| path.clone()).collect();
        if paths.len() < 2 {
            return Ok(false);
        }
        let credentials = Credentials {
            user: user.into(),
            device: 99,
            device_name: "offline".into(),
            ..self.marker_credentials.clone()
        };
        let mut devices = Vec::new();
        for sdk in [Sdk::Native, Sdk::TypeScript] {
            let name = format!("{}.db", self.next_number());
            let app = App {
                sdk,
                store: self.cluster.directory().join(name),
                urls: vec!["http://127.0.0.1:1".into()],
                is_encrypted: false,
            };
            let mut device = app.open(Some(&credentials)).await?;
            for path in &paths {
                device.import(path).await?;
            }
            devices.push(device);
            paths.reverse();
            paths.push(paths[0].clone());
        }
        self.eventually(async |world| {
            for chat in USERS.into_iter().chain([world.model.group]) {
                let mut views = Vec::new();
                for device in &mut devices {
                    let entry = device.chat(chat).await?;
                    let messages = device.messages(chat, MESSAGES_MAX).await?.into_iter();
                    let messages = messages.filter(|message| !message.is_event());
                    let messages = messages.map(|mut message| {
                        message.is_edited &= message.kind != "deleted";
                        (message.id.clone(), message)
                    });
                    let messages: Vec<_> = messages.collect();
                    let settings = (entry.is_pinned, entry.is_muted, entry.is_archived);
                    views.push((settings, messages.len(), BTreeMap::from_iter(messages)));
                }
                ensure!(views[0] == views[1], "the merges differ: {views:#?}");
            }
            Ok(true)
        })
        .await
    }

    async fn restore(&mut self) -> Result<()> {
        self.describe("(restores)");
        self.model.lose_read_marks();
        for id in self.online_devices() {
            self.go_offline(id).await?;
        }
        crate::backups::restore(&mut self.cluster, &self.backups, &[]).await?;
        self.reconnect_marker()?;
        self.has_restored = true;
        let returned = self.model.restore();
        self.connect_all().await?;
        let mut devices = self.model.devices.iter();
        let owner = devices.find(|(_, device)| device.user == ANN);
        let owner = *owner.context("Ann has no device")?.0;
        for member in returned {
            let patch = GroupPatch {
                remove: vec![member.into()],
                ..GroupPatch::default()
            };
            let group = self.model.group;
            self.phone(owner).device.change_group(group, patch).await?;
            self.model.remove_member(member);
        }
        self.model.forget_removals();
        Ok(())
    }

    async fn connect_all(&mut self) -> Result<()> {
        for (id, device) in self.model.devices.clone() {
            if !device.is_online {
                self.go_online(id).await?;
                self.settle().await?;
            }
        }
        Ok(())
    }
}
