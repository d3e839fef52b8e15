//! Compares devices with each other, where the model cannot predict the outcome.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use super::check::View;
use super::model::{DeviceId, Model};
use crate::sdk_devices::Stored;

/// Fails with the first difference between two devices.
pub(super) fn compare(model: &Model, views: &BTreeMap<DeviceId, View>) -> Result<()> {
    for (id, view) in views {
        for messages in view.values() {
            check_causality(model, *id, messages)?;
            for (other_id, other_view) in views.range(id + 1..) {
                for others in other_view.values() {
                    compare_chats(model, [*id, *other_id], [messages, others])?;
                }
            }
        }
    }
    Ok(())
}

/// Checks that no message precedes one that its author had seen.
fn check_causality(model: &Model, device: DeviceId, messages: &[Stored]) -> Result<()> {
    let accepted: Vec<_> = accepted(messages).collect();
    for (index, message) in accepted.iter().enumerate() {
        let Some(seen) = model.seen.get(&message.shown.id) else {
            continue;
        };
        let mut later = accepted[index..].iter();
        if let Some(cause) = later.find(|it| seen.contains(&it.shown.id)) {
            anyhow::bail!("device {device} shows {message:?} before {cause:?}");
        }
    }
    Ok(())
}

/// Compares the messages that two chats have in common.
fn compare_chats(model: &Model, ids: [DeviceId; 2], chats: [&[Stored]; 2]) -> Result<()> {
    let [first, second] = ids.map(|id| &model.devices[&id]);
    let common = |side: usize| {
        accepted(chats[side])
            .filter(move |it| accepted(chats[1 - side]).any(|other| other.shown.id == it.shown.id))
    };
    for (left, right) in common(0).zip(common(1)) {
        let id = &left.shown.id;
        let difference = || format!("the devices {ids:?} show {left:?} and {right:?}");
        ensure!(*id == right.shown.id, "{} in one place", difference());
        let is_live = [first, second].iter().all(|it| it.received.contains(id));
        if first.user != second.user || !is_live || !model.is_all_online(first.user) {
            continue;
        }
        let mut known = model.users[first.user].messages();
        let Some(known) = known.find(|it| it.shown.id == *id) else {
            continue;
        };
        let is_alike = left.is_unread == right.is_unread;
        ensure!(is_alike || known.has_lost_read_mark, difference());
        if !known.is_uncertain {
            let content = |it: &Stored| (it.shown.text.clone(), it.shown.reactions.clone());
            ensure!(content(left) == content(right), difference());
        }
    }
    Ok(())
}

fn accepted(messages: &[Stored]) -> impl Iterator<Item = &Stored> {
    let messages = messages.iter().filter(|it| !it.shown.is_event());
    messages.filter(|it| !(it.shown.is_queued || it.shown.is_rejected))
}
