//! Compares a device that is online with the model.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};

use super::model::{Chat, ChatId, DeviceId, DeviceState, GROUP, Model};
use crate::sdk_devices::{Device, Setting, Shown, ShownChat};

/// More than the number of messages in a chat.
pub(super) const MESSAGES_MAX: u32 = 200;

/// Fails with the first difference. The caller retries, because the device may be catching up.
pub(super) async fn compare(model: &Model, id: DeviceId, device: &mut Device) -> Result<()> {
    let state = &model.devices[&id];
    // An offline device may have changed a chat's state without having synced that.
    let is_synced = model.is_all_online(state.user);
    for (chat_id, chat) in &model.users[state.user].chats {
        let shown = device.messages(chat_id, MESSAGES_MAX).await?;
        let mut result = compare_messages(state, chat, &shown, is_synced);
        if result.is_ok() && is_synced {
            let entry = device.chat(chat_id).await?;
            result = compare_state(model, state, chat_id, &shown, &entry);
        }
        if let Err(error) = result {
            bail!("device {id} in the chat {chat_id}: {error}");
        }
    }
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
    device: &DeviceState,
    chat: &Chat,
    shown: &[Shown],
    is_synced: bool,
) -> Result<()> {
    let mut last_by_writer = BTreeMap::new();
    for shown in shown.iter().filter(|shown| shown.kind != "group") {
        let label = || shown.text.chars().take(40).collect::<String>();
        if device.rejected.contains(&shown.id) {
            ensure!(shown.is_rejected, "{:?} must be rejected", label());
            continue;
        }
        let Some(message) = chat.messages.get(&shown.id) else {
            bail!("{:?} ({}) must not be there", label(), shown.kind);
        };
        if message.is_uncertain {
            continue;
        }
        ensure!(
            !(message.is_cleared && is_synced),
            "{:?} was cleared",
            label()
        );
        let is_exact = device.held.contains(&shown.id) && !device.stale.contains(&shown.id);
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
        let is_shown = shown.iter().any(|shown| shown.id == *id);
        ensure!(is_shown || !is_required, "{:?} is missing", message.shown);
    }
    Ok(())
}

fn compare_state(
    model: &Model,
    device: &DeviceState,
    chat_id: ChatId,
    shown: &[Shown],
    entry: &ShownChat,
) -> Result<()> {
    let user = &model.users[device.user];
    let chat = &user.chats[chat_id];
    let setting = |setting| chat.settings.get(&setting).copied().unwrap_or(Some(false));
    let is_member = chat_id == GROUP && model.members.contains(device.user);
    let has_incoming = (shown
        .iter()
        .filter_map(|shown| chat.messages.get(&shown.id)))
    .any(|message| message.author != device.user);
    let is_request = match chat_id {
        GROUP => setting(Setting::MessageRequest).filter(|_| is_member),
        peer => model.is_request(device.user, peer).filter(|_| has_incoming),
    };
    let is_uncertain = chat.messages.values().any(|message| message.is_uncertain);
    let is_listed = if chat.is_deleted && !is_uncertain {
        Some(shown.iter().any(|shown| shown.is_rejected))
    } else {
        (is_member || !shown.is_empty()).then_some(true)
    };
    let has_seen_group = shown.iter().any(|shown| !shown.is_rejected);
    let expected = ShownChat {
        name: if is_member { &chat.name } else { &entry.name }.clone(),
        is_pinned: setting(Setting::Pinned).unwrap_or(entry.is_pinned),
        is_muted: setting(Setting::Muted).unwrap_or(entry.is_muted),
        is_archived: setting(Setting::Archived).unwrap_or(entry.is_archived),
        is_message_request: is_request.unwrap_or(entry.is_message_request),
        // A device that was added later knows only that the user cannot write.
        has_left: chat_id == GROUP && !is_member && (has_seen_group || entry.has_left),
        is_blocked: user.blocked.contains(chat_id),
        is_listed: is_listed.unwrap_or(entry.is_listed),
        contact_name: chat.contact_name.clone(),
    };
    ensure!(*entry == expected, "{entry:?} must be {expected:?}");
    Ok(())
}
