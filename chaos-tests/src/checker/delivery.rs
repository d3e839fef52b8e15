//! Compares deliveries with accepted messages: none is lost, invented, duplicated or removed too early.

use std::collections::{BTreeMap, BTreeSet};

use super::history_index::{Answer, Delivery, Facts, Life, Message, When};
use super::{MessageKey, Violation};
use crate::history::{ClientRun, Device, Place};

pub(super) fn check(facts: &Facts) -> Vec<Violation> {
    let mut found: Vec<Violation> = facts
        .deliveries
        .iter()
        .filter_map(|delivery| genuine(facts, delivery))
        .collect();
    found.extend(once(facts));
    found.extend(own_places(facts));
    found.extend(gone(facts));
    found.extend(complete(facts));
    found
}

/// Checks that a delivered message was sent, with this body, and was not rejected.
fn genuine(facts: &Facts, delivery: &Delivery) -> Option<Violation> {
    let message = delivery.message.clone();
    let device = delivery.device.clone();
    let Some(sent) = facts.messages.get(&message) else {
        return Some(Violation::NeverSent { message, device });
    };
    if !sent.sends.iter().any(|send| send.body == delivery.body) {
        return Some(Violation::BodyChanged { message, device });
    }
    if sent.rejected_for_good() {
        return Some(Violation::RejectedYetDelivered { message, device });
    }
    None
}

/// Checks that each message has one place at each device, and that a client which keeps its cursor receives it once.
fn once(facts: &Facts) -> Vec<Violation> {
    let mut places: BTreeMap<(&Device, &MessageKey), Place> = BTreeMap::new();
    let mut seen: BTreeSet<(ClientRun, Place)> = BTreeSet::new();
    let mut found = Vec::new();
    for delivery in &facts.deliveries {
        let place = delivery.place;
        let first = *places
            .entry((&delivery.device, &delivery.message))
            .or_insert(place);
        let again_here = !seen.insert((delivery.client, place));
        let cursor = facts.clients[&delivery.client].cursor;
        let behind_cursor = cursor.is_some_and(|cursor| {
            cursor.incarnation == place.incarnation && place.seq <= cursor.seq
        });
        if first != place || again_here || behind_cursor {
            found.push(Violation::Duplicated {
                message: delivery.message.clone(),
                device: delivery.device.clone(),
                first,
                again: place,
            });
        }
    }
    found
}

/// Checks that all answers and deliveries agree on one message for each place in a queue. Places without an incarnation are
/// ignored, because they are ambiguous.
fn own_places(facts: &Facts) -> Vec<Violation> {
    let answered = facts.messages.iter().flat_map(|(key, message)| {
        let places = message
            .answers
            .iter()
            .filter_map(|(when, response)| match response {
                Answer::Accepted(place) => Some((*when, *place)),
                Answer::Rejected { .. } => None,
            });
        places.map(move |(when, place)| (when, place, key))
    });
    let delivered = facts.deliveries.iter();
    let delivered = delivered.map(|delivery| (delivery.when, delivery.place, &delivery.message));
    let mut all: Vec<_> = answered.chain(delivered).collect();
    all.retain(|(_, place, _)| place.incarnation > 0);
    all.sort_unstable_by_key(|(when, ..)| *when);
    let mut owners: BTreeMap<(&str, Place), &MessageKey> = BTreeMap::new();
    let mut told: BTreeSet<(&str, Place)> = BTreeSet::new();
    let mut found = Vec::new();
    for (_, place, message) in all {
        let at = (message.to.as_str(), place);
        let first = *owners.entry(at).or_insert(message);
        if first != message && told.insert(at) {
            found.push(Violation::PlaceReused {
                message: message.clone(),
                first: first.clone(),
                place,
            });
        }
    }
    found
}

/// Finds entries that were delivered again after their acknowledgement was committed.
fn gone(facts: &Facts) -> impl Iterator<Item = Violation> + '_ {
    let came_back = |delivery: &&Delivery| {
        let started = facts.clients[&delivery.client].started;
        facts.is_committed(&delivery.device, delivery.place, started)
    };
    let came_back = facts.deliveries.iter().filter(came_back);
    came_back.map(|delivery| Violation::CameBack {
        message: delivery.message.clone(),
        device: delivery.device.clone(),
    })
}

/// Checks that every drained device received every accepted message, except for those removed from a full queue.
fn complete(facts: &Facts) -> Vec<Violation> {
    let mut came: BTreeMap<&MessageKey, BTreeSet<&Device>> = BTreeMap::new();
    for delivery in &facts.deliveries {
        came.entry(&delivery.message)
            .or_default()
            .insert(&delivery.device);
    }
    let nobody = BTreeSet::new();
    let mut found = Vec::new();
    for (key, message) in &facts.messages {
        let got = came.get(key).unwrap_or(&nobody);
        for (device, life) in &facts.devices {
            let is_missing = device.user == key.to && owed(message, life) && !got.contains(device);
            if is_missing && !gave_way(facts, message, device) {
                found.push(missing(key, device, !got.is_empty()));
            }
        }
    }
    found
}

fn owed(message: &Message, life: &Life) -> bool {
    let (Some((accepted, _)), Some(sent), Some(added), Some(drained)) = (
        message.accepted(),
        message.first_sent(),
        life.added,
        life.drained,
    ) else {
        return false;
    };
    let drained_after = |accepted: When| accepted < drained;
    life.removed.is_none()
        && added < sent
        && drained_after(accepted)
        && !message.may_have_expired(drained.at_us)
}

/// Whether a full queue dropped the message after another device had it, and this device was told.
pub(super) fn gave_way(facts: &Facts, message: &Message, device: &Device) -> bool {
    let accepted = message.accepted();
    accepted.is_some_and(|(_, place)| facts.gave_way(device, place))
}

fn missing(key: &MessageKey, device: &Device, others_got_it: bool) -> Violation {
    let message = key.clone();
    let device = device.clone();
    if others_got_it {
        Violation::RemovedEarly { message, device }
    } else {
        Violation::Lost { message, device }
    }
}
