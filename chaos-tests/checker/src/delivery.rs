//! Checks deliveries against accepted messages: none is lost, fabricated, duplicated or removed too
//! early.

use std::collections::{BTreeMap, BTreeSet};

use super::history_index::{
    Delivery, DeviceLifecycle, EventTime, HistoryIndex, Message, SendOutcome,
};
use super::{MessageKey, Violation};
use crate::history::{ClientId, Device, MessageRef};

pub(super) fn check(index: &HistoryIndex) -> Vec<Violation> {
    let mut violations: Vec<Violation> = index
        .deliveries
        .iter()
        .filter_map(|delivery| check_was_sent(index, delivery))
        .collect();
    violations.extend(check_no_duplicates(index));
    violations.extend(check_unique_refs(index));
    violations.extend(check_same_ref(index));
    violations.extend(check_no_redelivery(index));
    violations.extend(check_no_loss(index));
    violations
}

/// Checks that a delivered message was sent with the same body and was not rejected.
fn check_was_sent(index: &HistoryIndex, delivery: &Delivery) -> Option<Violation> {
    let message = delivery.message.clone();
    let device = delivery.device.clone();
    let Some(sent_message) = index.messages.get(&message) else {
        return Some(Violation::NeverSent { message, device });
    };
    if !sent_message
        .sends
        .iter()
        .any(|send| send.body == delivery.body)
    {
        return Some(Violation::BodyChanged { message, device });
    }
    if sent_message.is_permanently_rejected() {
        return Some(Violation::DeliveredAfterRejection { message, device });
    }
    None
}

/// Checks that each message has a single position on each device, and that a client that keeps its
/// cursor receives each message only once.
fn check_no_duplicates(index: &HistoryIndex) -> Vec<Violation> {
    let mut positions: BTreeMap<(&Device, &MessageKey), MessageRef> = BTreeMap::new();
    let mut seen: BTreeSet<(ClientId, MessageRef)> = BTreeSet::new();
    let mut violations = Vec::new();
    for delivery in &index.deliveries {
        let position = delivery.cursor;
        let first = *positions
            .entry((&delivery.device, &delivery.message))
            .or_insert(position);
        let is_repeat = !seen.insert((delivery.client, position));
        let cursor = index.clients[&delivery.client].cursor;
        let is_behind_cursor = cursor.is_some_and(|cursor| {
            cursor.incarnation == position.incarnation && position.seq <= cursor.seq
        });
        if first != position || is_repeat || is_behind_cursor {
            violations.push(Violation::Duplicated {
                message: delivery.message.clone(),
                device: delivery.device.clone(),
                first,
                second: position,
            });
        }
    }
    violations
}

/// Checks that all responses and deliveries agree on which message each of a sender's refs
/// identifies, and all deliveries on which message each queue position holds. Refs without an
/// incarnation are ambiguous and are ignored.
fn check_unique_refs(index: &HistoryIndex) -> Vec<Violation> {
    let accepted_refs = index.messages.iter().flat_map(|(key, message)| {
        let refs = message
            .responses
            .iter()
            .filter_map(|(time, response)| match response {
                SendOutcome::Accepted(message_ref) => Some((*time, *message_ref)),
                SendOutcome::Rejected { .. } => None,
            });
        refs.map(move |(time, message_ref)| (time, message_ref, Some(&key.from.user), key))
    });
    let delivered_refs = index.deliveries.iter().flat_map(|delivery| {
        let Delivery { time, message, .. } = delivery;
        [
            (
                *time,
                delivery.message_ref,
                Some(&message.from.user),
                message,
            ),
            (*time, delivery.cursor, None, message),
        ]
    });
    let mut observations: Vec<_> = accepted_refs.chain(delivered_refs).collect();
    observations.retain(|(_, message_ref, ..)| message_ref.incarnation > 0);
    observations.sort_unstable_by_key(|(time, ..)| *time);
    let mut owners = BTreeMap::new();
    let mut reported = BTreeSet::new();
    let mut violations = Vec::new();
    for (_, message_ref, sender, message) in observations {
        let slot = (&message.to, sender, message_ref);
        let first = *owners.entry(slot).or_insert(message);
        if first != message && reported.insert(slot) {
            violations.push(Violation::SeqReused {
                message: message.clone(),
                first: first.clone(),
                message_ref,
            });
        }
    }
    violations
}

/// Finds deliveries whose ref differs from the one that the sender received.
fn check_same_ref(index: &HistoryIndex) -> impl Iterator<Item = Violation> + '_ {
    index.deliveries.iter().filter_map(|delivery| {
        let (_, accepted) = index.messages.get(&delivery.message)?.first_acceptance()?;
        (accepted.seq != delivery.message_ref.seq).then(|| Violation::RefChanged {
            message: delivery.message.clone(),
            accepted,
            delivered: delivery.message_ref,
        })
    })
}

/// Finds entries that were redelivered after their ack was committed.
fn check_no_redelivery(index: &HistoryIndex) -> impl Iterator<Item = Violation> + '_ {
    let redelivered = |delivery: &&Delivery| {
        let started_at = index.clients[&delivery.client].started_at;
        index.is_ack_committed(&delivery.device, delivery.cursor, started_at)
    };
    let redelivered = index.deliveries.iter().filter(redelivered);
    redelivered.map(|delivery| Violation::Redelivered {
        message: delivery.message.clone(),
        device: delivery.device.clone(),
    })
}

/// Checks that every drained device received every accepted message, except those evicted from a
/// full queue.
fn check_no_loss(index: &HistoryIndex) -> Vec<Violation> {
    let mut receivers: BTreeMap<&MessageKey, BTreeSet<&Device>> = BTreeMap::new();
    for delivery in &index.deliveries {
        receivers
            .entry(&delivery.message)
            .or_default()
            .insert(&delivery.device);
    }
    let no_devices = BTreeSet::new();
    let mut violations = Vec::new();
    for (key, message) in &index.messages {
        let received_by = receivers.get(key).unwrap_or(&no_devices);
        for (device, lifecycle) in &index.devices {
            let is_missing = device.user == key.to
                && must_receive(message, lifecycle)
                && !received_by.contains(device);
            if is_missing && !was_evicted(index, key, device) {
                violations.push(missing_violation(key, device, !received_by.is_empty()));
            }
        }
    }
    violations
}

fn must_receive(message: &Message, lifecycle: &DeviceLifecycle) -> bool {
    let (Some((accepted_at, _)), Some(sent_at), Some(added_at), Some(drained_at)) = (
        message.first_acceptance(),
        message.first_sent_at(),
        lifecycle.added_at,
        lifecycle.drained_at,
    ) else {
        return false;
    };
    let drained_after = |accepted_at: EventTime| accepted_at < drained_at;
    lifecycle.removed_at.is_none()
        && added_at < sent_at
        && drained_after(accepted_at)
        && !message.may_have_expired(drained_at.at_us)
}

/// Whether the message was evicted from a full queue after another device received it, and `device`
/// was notified of the skip.
pub(super) fn was_evicted(index: &HistoryIndex, key: &MessageKey, device: &Device) -> bool {
    let position = index.position(key);
    position.is_some_and(|position| index.was_evicted(device, position))
}

fn missing_violation(key: &MessageKey, device: &Device, received_elsewhere: bool) -> Violation {
    let message = key.clone();
    let device = device.clone();
    if received_elsewhere {
        Violation::RemovedEarly { message, device }
    } else {
        Violation::Lost { message, device }
    }
}
