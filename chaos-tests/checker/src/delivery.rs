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

/// Checks that each message has a single ref on each device, and that a client that keeps its
/// cursor receives each message only once.
fn check_no_duplicates(index: &HistoryIndex) -> Vec<Violation> {
    let mut refs: BTreeMap<(&Device, &MessageKey), MessageRef> = BTreeMap::new();
    let mut seen: BTreeSet<(ClientId, MessageRef)> = BTreeSet::new();
    let mut violations = Vec::new();
    for delivery in &index.deliveries {
        let message_ref = delivery.message_ref;
        let first_ref = *refs
            .entry((&delivery.device, &delivery.message))
            .or_insert(message_ref);
        let is_repeat = !seen.insert((delivery.client, message_ref));
        let cursor = index.clients[&delivery.client].cursor;
        let is_behind_cursor = cursor.is_some_and(|cursor| {
            cursor.incarnation == message_ref.incarnation && message_ref.seq <= cursor.seq
        });
        if first_ref != message_ref || is_repeat || is_behind_cursor {
            violations.push(Violation::Duplicated {
                message: delivery.message.clone(),
                device: delivery.device.clone(),
                first: first_ref,
                second: message_ref,
            });
        }
    }
    violations
}

/// Checks that all responses and deliveries agree on which message each ref identifies. Refs
/// without an incarnation are ambiguous and are ignored.
fn check_unique_refs(index: &HistoryIndex) -> Vec<Violation> {
    let accepted_refs = index.messages.iter().flat_map(|(key, message)| {
        let refs = message
            .responses
            .iter()
            .filter_map(|(time, response)| match response {
                SendOutcome::Accepted(message_ref) => Some((*time, *message_ref)),
                SendOutcome::Rejected { .. } => None,
            });
        refs.map(move |(time, message_ref)| (time, message_ref, key))
    });
    let delivered_refs = index.deliveries.iter();
    let delivered_refs =
        delivered_refs.map(|delivery| (delivery.time, delivery.message_ref, &delivery.message));
    let mut observations: Vec<_> = accepted_refs.chain(delivered_refs).collect();
    observations.retain(|(_, message_ref, _)| message_ref.incarnation > 0);
    observations.sort_unstable_by_key(|(time, ..)| *time);
    let mut owners: BTreeMap<(&str, MessageRef), &MessageKey> = BTreeMap::new();
    let mut reported: BTreeSet<(&str, MessageRef)> = BTreeSet::new();
    let mut violations = Vec::new();
    for (_, message_ref, message) in observations {
        let queue_position = (message.to.as_str(), message_ref);
        let first = *owners.entry(queue_position).or_insert(message);
        if first != message && reported.insert(queue_position) {
            violations.push(Violation::SeqReused {
                message: message.clone(),
                first: first.clone(),
                message_ref,
            });
        }
    }
    violations
}

/// Finds entries that were redelivered after their ack was committed.
fn check_no_redelivery(index: &HistoryIndex) -> impl Iterator<Item = Violation> + '_ {
    let redelivered = |delivery: &&Delivery| {
        let started_at = index.clients[&delivery.client].started_at;
        index.is_ack_committed(&delivery.device, delivery.message_ref, started_at)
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
            if is_missing && !was_evicted(index, message, device) {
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
pub(super) fn was_evicted(index: &HistoryIndex, message: &Message, device: &Device) -> bool {
    let acceptance = message.first_acceptance();
    acceptance.is_some_and(|(_, message_ref)| index.was_evicted(device, message_ref))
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
