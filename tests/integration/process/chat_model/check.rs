//! Compares a device that is online with the model.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};

use super::model::{ANN, Chat, ChatId, DeviceId, DeviceState, Model, is_group, profile_name};
use super::world::Phone;
use crate::sdk_devices::{Device, Notification, Setting, Shown, ShownChat, Stored};

/// More than the number of messages in a chat.
pub(super) const MESSAGES_MAX: u32 = 200;
/// The SDKs' limit on the number of messages in a notification.
pub(super) const NOTIFIED_MAX: usize = 8;

/// The messages of each chat on a device.
pub(super) type View = BTreeMap<ChatId, Vec<Stored>>;

/// Fails with the first difference. The caller retries, because the device may be catching up.
pub(super) async fn compare(
    model: &Model,
    has_restored: bool,
    id: DeviceId,
    Phone { device, screen, .. }: &mut Phone,
) -> Result<View> {
    let state = &model.devices[&id];
    // An offline device may have changed a chat's state without having synced that.
    let is_synced = model.is_all_online(state.user);
    screen.follow_events(device, model.group).await?;
    let notifications = screen.take_notifications(device).await?;
    let list = device.chat_list().await?;
    let mut view = View::new();
    for (&chat_id, chat) in &model.users[state.user].chats {
        let stored = device.stored(chat_id, MESSAGES_MAX).await?;
        let entry = device.chat(chat_id).await?;
        let notification = notifications.iter().find(|it| it.chat == chat_id);
        let compare_chat = || {
            compare_messages(model, state, chat, &stored, is_synced)?;
            compare_notification(state, (chat_id, chat), &stored, &entry, notification)?;
            screen.compare(chat_id, &stored, &entry)?;
            let count = list.iter().filter(|id| *id == chat_id).count();
            ensure!(
                count == usize::from(entry.is_listed),
                "the list is {list:?}"
            );
            if is_synced {
                compare_state(model, state, chat_id, &stored, &entry)?;
            }
            Ok(())
        };
        compare_chat().with_context(|| format!("in the chat {chat_id}"))?;
        view.insert(chat_id, stored);
    }
    if model.members.contains(state.user) {
        compare_members(model, &screen.members)?;
    }
    let mut failures = device.failures().await?;
    for expected in &state.failures {
        let index = failures.iter().position(|action| action == expected);
        failures.remove(index.with_context(|| format!("a failed {expected} is not reported"))?);
    }
    // The model does not know which resends a restored cluster rejects.
    ensure!(failures.is_empty() || has_restored, "{failures:?} failed");
    Ok(view)
}

pub(super) fn compare_members(model: &Model, members: &BTreeMap<String, String>) -> Result<()> {
    let role = |user| match user {
        ANN => "owner",
        user if model.admins.contains(user) => "admin",
        _ => "member",
    };
    let expected = model
        .members
        .iter()
        .map(|&user| (user.into(), role(user).into()));
    let expected: BTreeMap<String, String> = expected.collect();
    ensure!(*members == expected, "{members:?} must be {expected:?}");
    Ok(())
}

/// Downloads the files that the server must have kept for a device.
pub(super) async fn compare_files(model: &Model, id: DeviceId, device: &mut Device) -> Result<()> {
    let state = &model.devices[&id];
    for (chat_id, chat) in &model.users[state.user].chats {
        for (message_id, message) in &chat.messages {
            if message.shown.kind == "file"
                && state.held.contains(message_id)
                && state.received.contains(message_id)
                && !(message.is_cleared || message.is_uncertain)
                && !model
                    .users
                    .values()
                    .flat_map(|user| user.messages())
                    .any(|other| {
                        // Deleting a message deletes its file, even for a user who misses that.
                        other.shown.id == *message_id && other.shown.kind == "deleted"
                    })
            {
                let file = device.read_file(chat_id, message_id).await?;
                ensure!(file == message.file, "device {id} lacks {:?}", message.file);
            }
        }
    }
    Ok(())
}

fn compare_messages(
    model: &Model,
    device: &DeviceState,
    chat: &Chat,
    stored: &[Stored],
    is_synced: bool,
) -> Result<()> {
    let mut last_by_writer = BTreeMap::new();
    for Stored {
        shown,
        is_unread,
        is_encrypted,
        ..
    } in stored.iter().filter(|it| !it.shown.is_event())
    {
        let label = || shown.text.chars().take(40).collect::<String>();
        if device.rejected.contains(&shown.id) {
            ensure!(shown.is_rejected, "{:?} must be rejected", label());
            continue;
        }
        let Some(message) = chat.messages.get(&shown.id) else {
            // This stands for an edit that was waiting for the user's former devices.
            if shown.kind == "undecryptable" && model.users[device.user].registered_at > 0 {
                continue;
            }
            bail!("{:?} ({}) must not be there", label(), shown.kind);
        };
        ensure!(
            shown.text.is_empty()
                || message.texts.contains(&shown.text)
                || message.author == device.user,
            "{:?} was not meant for this user",
            label()
        );
        ensure!(
            shown.kind != "undecryptable"
                || !device.held.contains(&shown.id)
                || device.unreadable.contains(&shown.id)
                // A member whose removal a restore has undone gets no key for what is resent.
                || message.is_uncertain && model.returned.contains(device.user),
            "{:?} is unreadable",
            message.shown
        );
        ensure!(
            *is_encrypted == model.is_encrypted || shown.text.is_empty() || shown.is_rejected,
            "{:?} has is_encrypted = {is_encrypted}",
            label()
        );
        if message.is_uncertain {
            continue;
        }
        ensure!(
            !(message.is_cleared && is_synced),
            "{:?} was cleared",
            label()
        );
        let must_be_unread = (message.is_unread)
            .map(|is_unread| is_unread && shown.kind != "deleted")
            .filter(|_| !message.has_lost_read_mark)
            .filter(|_| is_synced && device.received.contains(&shown.id));
        ensure!(
            must_be_unread != Some(!is_unread),
            "{:?} has is_unread = {is_unread}",
            label()
        );
        let is_settled = message.shown.kind == "deleted"
            || message.is_unread == Some(false) && !message.has_lost_read_mark;
        ensure!(
            !(*is_unread && is_settled && is_synced && device.kept.contains(&shown.id)),
            "{:?} was read or deleted, but is unread after signing in again",
            label()
        );
        let is_exact = device.held.contains(&shown.id)
            && !(device.stale.contains(&shown.id) || model.contested.contains(&shown.id));
        let mut shown = shown.clone();
        shown.text = label();
        shown.is_edited &= shown.kind != "deleted";
        let expected = &message.shown;
        ensure!(
            !is_exact || shown == *expected,
            "{shown:?} must be {expected:?}"
        );
        let last = last_by_writer.insert(message.writer, message.accepted_at);
        ensure!(
            last < Some(message.accepted_at),
            "{:?} is repeated or out of order",
            shown.text
        );
    }
    for (id, message) in &chat.messages {
        let is_required = device.held.contains(id) && !message.is_cleared && !message.is_uncertain;
        // A deletion that overtakes its message withdraws it.
        let may_be_withdrawn = model.contested.contains(id) && message.shown.kind == "deleted";
        let is_shown = stored.iter().any(|it| it.shown.id == *id);
        ensure!(
            is_shown || !is_required || may_be_withdrawn,
            "{:?} is missing",
            message.shown
        );
    }
    Ok(())
}

/// Checks that a chat's count and notification mirror its unread messages.
fn compare_notification(
    device: &DeviceState,
    (chat_id, chat): (ChatId, &Chat),
    stored: &[Stored],
    entry: &ShownChat,
    notification: Option<&Notification>,
) -> Result<()> {
    let unread = || stored.iter().filter(|message| message.is_unread);
    ensure!(entry.unread == unread().count(), "{} unread", entry.unread);
    let (dismissed_at, dismissed) = device.dismissed.get(chat_id).cloned().unwrap_or_default();
    let allowed: Vec<&Shown> = unread()
        .filter(|it| !(entry.is_muted || entry.is_blocked || it.is_imported))
        .map(|message| &message.shown)
        .filter(|shown| !shown.text.is_empty() && !dismissed.contains(&shown.id))
        .collect();
    let listed = notification.map_or(&[][..], |it| &it.messages);
    for message in listed {
        ensure!(allowed.contains(&message), "{message:?} is notified");
    }
    for message in allowed.iter().rev().take(NOTIFIED_MAX) {
        let known = chat.messages.get(&message.id);
        let is_required = known.is_some_and(|known| known.accepted_at > dismissed_at);
        ensure!(
            listed.contains(message) || !is_required,
            "{message:?} is not notified"
        );
    }
    if let Some(Notification { title, .. }) = notification.filter(|_| entry.is_message_request) {
        let address = if is_group(chat_id) { "+49" } else { chat_id };
        ensure!(
            title.contains(address),
            "a stranger has the title {title:?}"
        );
    }
    Ok(())
}

fn compare_state(
    model: &Model,
    device: &DeviceState,
    chat_id: ChatId,
    stored: &[Stored],
    entry: &ShownChat,
) -> Result<()> {
    let shown = stored.iter().map(|message| &message.shown);
    let shown: Vec<_> = shown.filter(|it| it.kind != "keysChanged").collect();
    let user = &model.users[device.user];
    let chat = &user.chats[chat_id];
    let setting = |setting| chat.settings.get(&setting).copied().unwrap_or(Some(false));
    let is_member = is_group(chat_id) && model.members.contains(device.user);
    let has_incoming = (shown
        .iter()
        .filter_map(|shown| chat.messages.get(&shown.id)))
    .any(|message| message.author != device.user);
    let is_request = match chat_id {
        _ if is_group(chat_id) => setting(Setting::MessageRequest).filter(|_| is_member),
        peer => model.is_request(device.user, peer).filter(|_| has_incoming),
    };
    let mut messages = chat.messages.iter();
    let is_uncertain = messages.any(|(id, it)| it.is_uncertain || model.contested.contains(id));
    let is_listed = if chat.is_deleted && !is_uncertain {
        Some(shown.iter().any(|shown| shown.is_rejected))
    } else {
        (is_member && !chat.was_deleted || !shown.is_empty()).then_some(true)
    };
    let has_seen_group = shown.iter().any(|shown| !shown.is_rejected);
    let name = match model.users.get(chat_id) {
        Some(peer) if !peer.hidden_from.contains(device.user) => profile_name(chat_id),
        None if is_member => chat.name.clone(),
        _ => entry.name.clone(),
    };
    let expected = ShownChat {
        name,
        unread: entry.unread,
        only_admins_post: if is_member {
            model.only_admins_post
        } else {
            entry.only_admins_post
        },
        is_pinned: setting(Setting::Pinned).unwrap_or(entry.is_pinned),
        is_muted: setting(Setting::Muted).unwrap_or(entry.is_muted),
        is_archived: setting(Setting::Archived).unwrap_or(entry.is_archived),
        is_message_request: is_request.unwrap_or(entry.is_message_request),
        // A device that was added later knows only that the user cannot write.
        has_left: is_group(chat_id) && !is_member && (has_seen_group || entry.has_left),
        is_blocked: user.blocked.contains(chat_id),
        is_listed: is_listed.unwrap_or(entry.is_listed),
        contact_name: chat.contact_name.clone(),
    };
    ensure!(*entry == expected, "{entry:?} must be {expected:?}");
    Ok(())
}
