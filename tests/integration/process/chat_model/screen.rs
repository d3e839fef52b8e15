//! An app's copy of a device's state. It rereads only what the SDK's events name.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::check::{MESSAGES_MAX, NOTIFIED_MAX};
use super::model::{ANN, BOB, CAROL, ChatId};
use crate::sdk_devices::{Device, Notification, ShownChat, Stored};

#[derive(Default)]
pub(super) struct Screen {
    is_loaded: bool,
    chats: BTreeMap<ChatId, ShownChat>,
    /// The messages of each chat, by local id.
    messages: BTreeMap<ChatId, BTreeMap<i64, Stored>>,
    pub(super) members: BTreeMap<String, String>,
    /// The ids of the messages that have been in a notification.
    notified: BTreeSet<String>,
    /// The chats that have been seen muted or blocked, whose messages need not alert.
    silenced: BTreeSet<ChatId>,
    /// A missing or repeated alert. A retry would not see it again.
    wrong_alert: Option<String>,
}

impl Screen {
    /// Makes the screen read everything again, as an app does when it starts.
    pub(super) fn restart(&mut self) {
        self.is_loaded = false;
    }

    pub(super) async fn follow_events(&mut self, device: &mut Device, group: ChatId) -> Result<()> {
        let events = device.take_events().await?;
        let reloads = !self.is_loaded || events.iter().any(|event| event["type"] == "reload");
        self.is_loaded = true;
        let changes = events.iter().filter(|event| event["type"] == "changed");
        let named = |list: &str| -> Vec<&Value> {
            let lists = changes.clone().filter_map(|event| event[list].as_array());
            lists.flatten().collect()
        };
        for chat in [ANN, BOB, CAROL, group] {
            let messages = self.messages.entry(chat).or_default();
            if reloads {
                let stored = device.stored(chat, MESSAGES_MAX).await?.into_iter();
                *messages = stored.map(|it| (it.local_id, it)).collect();
            }
            let keys = named("messages")
                .into_iter()
                .filter(|key| key["chat"] == chat);
            for local_id in BTreeSet::from_iter(keys.map(|key| key["localId"].as_i64())) {
                let local_id = local_id.context("a key has no local id")?;
                match device.message(chat, local_id).await? {
                    Some(message) => messages.insert(local_id, message),
                    None => messages.remove(&local_id),
                };
            }
            if reloads || named("chats").contains(&&json!(chat)) {
                let entry = device.chat(chat).await?;
                self.silenced
                    .extend((entry.is_muted || entry.is_blocked).then_some(chat));
                self.chats.insert(chat, entry);
            }
        }
        if reloads || named("groups").contains(&&json!(group)) {
            // This fails for a user who has never been a member.
            self.members = device.members(group).await.unwrap_or_default();
        }
        Ok(())
    }

    /// Returns the notifications, and checks that each message alerts once.
    pub(super) async fn take_notifications(
        &mut self,
        device: &mut Device,
    ) -> Result<Vec<Notification>> {
        let notifications = device.take_notifications().await?;
        for Notification {
            chat,
            is_new,
            messages,
            ..
        } in &notifications
        {
            let new = messages
                .iter()
                .filter(|it| self.notified.insert(it.id.clone()));
            let new: Vec<_> = new.collect();
            // The text of an edited message can arrive after later messages.
            let must_alert = new.iter().any(|it| !it.is_edited) && !self.silenced.contains(&**chat);
            let is_wrong = if *is_new { new.is_empty() } else { must_alert };
            // A full notification hides older messages.
            if is_wrong && messages.len() < NOTIFIED_MAX && self.chats.contains_key(&**chat) {
                self.wrong_alert = Some(format!("{messages:?} have is_new = {is_new}"));
            }
            if messages.len() == NOTIFIED_MAX {
                self.silenced
                    .extend(self.chats.keys().filter(|id| *id == chat));
            }
        }
        ensure!(self.wrong_alert.is_none(), "{:?}", self.wrong_alert);
        Ok(notifications)
    }

    /// Checks that the screen shows what the store has.
    pub(super) fn compare(&self, chat: ChatId, stored: &[Stored], entry: &ShownChat) -> Result<()> {
        let mut messages: Vec<_> = self.messages[chat].values().collect();
        messages.sort_by_key(|message| &message.sort_key);
        ensure!(
            messages.iter().copied().eq(stored),
            "events give {messages:#?} instead of {stored:#?}"
        );
        let shown = &self.chats[chat];
        ensure!(shown == entry, "events give {shown:?} instead of {entry:?}");
        Ok(())
    }
}
