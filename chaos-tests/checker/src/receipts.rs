//! Checks receipts: each follows the ack, read mark or expiry that it reports, the status never
//! regresses, and none is missing.

use std::collections::BTreeMap;

use super::history_index::{Client, CursorUpdate, EventTime, HistoryIndex, Message};
use super::{MessageKey, Violation};
use crate::history::{ClientId, DeliveryStatus, MessageRef};

pub(super) fn check(index: &HistoryIndex) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (client_id, client) in &index.clients {
        violations.extend(check_causality(index, *client_id, client));
        violations.extend(check_monotonic(*client_id, client));
        violations.extend(check_complete(index, *client_id, client));
    }
    violations
}

fn check_causality(index: &HistoryIndex, client_id: ClientId, client: &Client) -> Vec<Violation> {
    let unexpected_receipts = client
        .receipts
        .iter()
        .filter(|(time, key, status)| !has_cause(index, *time, key, *status));
    unexpected_receipts
        .map(|(_, key, status)| Violation::ReceiptWithoutCause {
            message: key.clone(),
            status: *status,
            client: client_id,
        })
        .collect()
}

fn has_cause(
    index: &HistoryIndex,
    time: EventTime,
    key: &MessageKey,
    status: DeliveryStatus,
) -> bool {
    let Some(message) = index.messages.get(key) else {
        return false;
    };
    if message.first_acceptance().is_none() {
        return false;
    }
    let position = index.position(key);
    let is_earlier_cause = |mark: CursorUpdate| mark.time < time && covers(mark, position);
    match status {
        DeliveryStatus::Accepted => true,
        DeliveryStatus::Delivered => index.acks(&key.to).any(is_earlier_cause),
        DeliveryStatus::Read => index
            .read_marks(&key.to, &key.from.user)
            .any(is_earlier_cause),
        DeliveryStatus::Expired => {
            message.may_have_expired(time.at_us) && !acked_before_expiry(index, key, message)
        }
    }
}

/// Whether an ack was committed before the message could expire.
fn acked_before_expiry(index: &HistoryIndex, key: &MessageKey, message: &Message) -> bool {
    let position = index.position_max(key);
    let mut acks = index.acks(&key.to);
    acks.any(|ack| {
        ack.committed && covers(ack, position) && !message.may_have_expired(ack.time.at_us)
    })
}

fn check_monotonic(client_id: ClientId, client: &Client) -> Vec<Violation> {
    let mut highest_status: BTreeMap<&MessageKey, DeliveryStatus> = BTreeMap::new();
    let mut violations = Vec::new();
    for (_, key, status) in &client.receipts {
        let first = *highest_status.entry(key).or_insert(*status);
        let expired_after_delivery = matches!(
            (first, status),
            (
                DeliveryStatus::Read | DeliveryStatus::Delivered,
                DeliveryStatus::Expired
            )
        );
        if *status < first || expired_after_delivery {
            violations.push(Violation::StatusRegressed {
                message: key.clone(),
                first,
                second: *status,
                client: client_id,
            });
        }
        highest_status.insert(key, first.max(*status));
    }
    violations
}

/// Checks that a client that waited for its receipts was notified of each message's latest status,
/// as committed before it stopped waiting.
fn check_complete(index: &HistoryIndex, client_id: ClientId, client: &Client) -> Vec<Violation> {
    let Some(settled_at) = client.settled_at else {
        return Vec::new();
    };
    let mut highest_status: BTreeMap<&MessageKey, DeliveryStatus> = BTreeMap::new();
    for (_, key, status) in &client.receipts {
        let reported_status = highest_status.entry(key).or_insert(*status);
        *reported_status = (*reported_status).max(*status);
    }
    let mut violations = Vec::new();
    for key in &client.sent {
        if index.messages[key].first_acceptance().is_none() {
            continue;
        }
        let reported_status = highest_status
            .get(key)
            .copied()
            .unwrap_or(DeliveryStatus::Accepted);
        let expected = expected_status(index, key, settled_at);
        if reported_status < expected {
            violations.push(Violation::ReceiptMissing {
                message: key.clone(),
                status: expected,
                client: client_id,
            });
        }
    }
    violations
}

fn expected_status(
    index: &HistoryIndex,
    key: &MessageKey,
    settled_at: EventTime,
) -> DeliveryStatus {
    let position = index.position_max(key);
    let is_committed =
        |mark: CursorUpdate| mark.committed && mark.time < settled_at && covers(mark, position);
    if index.read_marks(&key.to, &key.from.user).any(is_committed) {
        DeliveryStatus::Read
    } else if index.acks(&key.to).any(is_committed) {
        DeliveryStatus::Delivered
    } else if index.messages[key].may_have_expired(settled_at.at_us)
        && !index.acks(&key.to).any(|mark| covers(mark, position))
    {
        DeliveryStatus::Expired
    } else {
        DeliveryStatus::Accepted
    }
}

fn covers(mark: CursorUpdate, position: Option<MessageRef>) -> bool {
    position.is_some_and(|position| mark.covers(position))
}
