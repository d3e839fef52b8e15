//! Checks for reordering and gaps, both among the entries of a queue and among the messages that
//! one client sends in a conversation.

use std::collections::BTreeMap;

use super::history_index::{Client, HistoryIndex, Incoming, Message};
use super::{MessageKey, Violation, delivery};
use crate::history::{ClientId, Device, MessageRef};

pub(super) fn check(index: &HistoryIndex) -> Vec<Violation> {
    let mut violations: Vec<Violation> = index
        .clients
        .iter()
        .flat_map(|(client_id, client)| check_queue(index, *client_id, client))
        .collect();
    let refs = first_positions(index);
    for client in index.clients.values() {
        for conversation in conversations(index, client) {
            violations.extend(check_accept_order(index, &conversation));
            let recipient = conversation.first().map(|key| key.to.as_str());
            let is_recipient =
                |(device, _): &(&&Device, _)| Some(device.user.as_str()) == recipient;
            for (device, device_refs) in refs.iter().filter(is_recipient) {
                violations.extend(check_delivery_order(
                    index,
                    &conversation,
                    device,
                    device_refs,
                ));
            }
        }
    }
    violations
}

/// Checks that a client receives consecutive sequence numbers.
///
/// Two kinds of gap are allowed: ranges reported to the client as skipped, and entries acked by an
/// earlier client of the same device, even if the ack is not yet committed. A client without a
/// cursor must start no later than one entry past the device's highest requested ack, because all
/// unacked entries must be redelivered.
fn check_queue(index: &HistoryIndex, client_id: ClientId, client: &Client) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut last = client.cursor;
    for (time, incoming) in &client.incoming {
        let (first, end) = match *incoming {
            Incoming::Entry(position) => (position, position),
            Incoming::Skipped(first, seq) => (first, MessageRef { seq, ..first }),
        };
        if last.is_none()
            && let Some(floor) = index.resume_point(&client.device, client_id, *time)
        {
            let violation = check_successor(&client.device, floor, first);
            violations.extend(
                violation.filter(|violation| matches!(violation, Violation::QueueGap { .. })),
            );
        }
        if let Some(last) = last {
            let last_skipped = MessageRef {
                seq: first.seq.saturating_sub(1),
                ..first
            };
            let was_acked =
                || index.acked_by_other_client(&client.device, client_id, last_skipped, *time);
            let violation = check_successor(&client.device, last, first);
            violations.extend(violation.filter(
                |violation| !matches!(violation, Violation::QueueGap { .. } if was_acked()),
            ));
        }
        last = Some(last.map_or(end, |last| last.max(end)));
    }
    violations
}

fn check_successor(device: &Device, first: MessageRef, second: MessageRef) -> Option<Violation> {
    let device = device.clone();
    // Equal refs indicate a duplicate, which the `delivery` module reports.
    if second < first {
        return Some(Violation::QueueOutOfOrder {
            device,
            first,
            second,
        });
    }
    let same_queue = second.incarnation == first.incarnation;
    (same_queue && second.seq > first.seq + 1).then_some(Violation::QueueGap {
        device,
        first,
        second,
    })
}

/// Returns the first queue position of each message, by device.
fn first_positions(index: &HistoryIndex) -> BTreeMap<&Device, BTreeMap<&MessageKey, MessageRef>> {
    let mut refs: BTreeMap<&Device, BTreeMap<&MessageKey, MessageRef>> = BTreeMap::new();
    for delivery in &index.deliveries {
        refs.entry(&delivery.device)
            .or_default()
            .entry(&delivery.message)
            .or_insert(delivery.cursor);
    }
    refs
}

type Conversation<'a> = Vec<&'a MessageKey>;

/// Returns the messages that only this client sent, grouped by recipient, in send order. A message
/// that two clients sent with the same id has no defined order.
fn conversations<'a>(index: &'a HistoryIndex, client: &'a Client) -> Vec<Conversation<'a>> {
    let mut conversations: BTreeMap<&str, Conversation<'_>> = BTreeMap::new();
    for key in &client.sent {
        if has_single_sender(&index.messages[key]) {
            conversations.entry(&key.to).or_default().push(key);
        }
    }
    conversations.into_values().collect()
}

fn has_single_sender(message: &Message) -> bool {
    let mut clients = message.sends.iter().map(|send| send.client);
    let first = clients.next();
    clients.all(|client| Some(client) == first)
}

fn check_accept_order(index: &HistoryIndex, conversation: &[&MessageKey]) -> Vec<Violation> {
    let with_refs = conversation.iter().filter_map(|&key| {
        let (_, message_ref) = index.messages[key].first_acceptance()?;
        Some((key, message_ref))
    });
    find_inversions(with_refs)
}

fn check_delivery_order(
    index: &HistoryIndex,
    conversation: &[&MessageKey],
    device: &Device,
    refs: &BTreeMap<&MessageKey, MessageRef>,
) -> Vec<Violation> {
    let was_received = |key: &&MessageKey| refs.contains_key(*key);
    let (Some(first), Some(last)) = (
        conversation.iter().position(was_received),
        conversation.iter().rposition(was_received),
    ) else {
        return Vec::new();
    };
    let mut violations = find_inversions(
        conversation[first..=last]
            .iter()
            .filter_map(|&key| Some((key, *refs.get(key)?))),
    );
    let missing = conversation[first..=last].iter().filter(|key| {
        let message = &index.messages[**key];
        !was_received(key) && !may_be_missing(message) && !delivery::was_evicted(index, key, device)
    });
    violations.extend(missing.map(|&key| Violation::Gap {
        message: key.clone(),
        device: device.clone(),
    }));
    violations
}

fn may_be_missing(message: &Message) -> bool {
    message.is_permanently_rejected() || message.may_have_expired(u64::MAX)
}

/// Finds adjacent messages whose refs are in descending order.
fn find_inversions<'a>(
    with_refs: impl Iterator<Item = (&'a MessageKey, MessageRef)>,
) -> Vec<Violation> {
    let with_refs: Vec<_> = with_refs.collect();
    with_refs
        .windows(2)
        .filter(|pair| pair[1].1 < pair[0].1)
        .map(|pair| Violation::OutOfOrder {
            earlier: pair[0].0.clone(),
            later: pair[1].0.clone(),
        })
        .collect()
}
