//! Checks answers: repeated ids get the same answer, and each rejection has a fitting code.

use super::history_index::{Answer, Facts, Message};
use super::{MessageKey, Violation};

/// Final rejections of a send: a retry does not help.
const FINAL: [&str; 10] = [
    "NOT_FOUND",
    "QUEUE_FULL",
    "SENDER_QUOTA",
    "TOO_LARGE",
    "INVALID",
    "POSITION_TAKEN",
    "ID_TOO_OLD",
    "UNAUTHENTICATED",
    "DISPLACED",
    "NOT_DELIVERED",
];

/// Rejections that ask for a retry under the same id.
const RETRYABLE: [&str; 8] = [
    "OVERLOADED",
    "DISK_LOW",
    "UNAVAILABLE",
    "POSITION_GAP",
    "UNKNOWN_PRODUCER",
    "CLOCK_AHEAD",
    "REDIRECT",
    "SLOW_CONSUMER",
];

pub(super) fn check(facts: &Facts) -> Vec<Violation> {
    let mut found = Vec::new();
    for (key, message) in &facts.messages {
        found.extend(same(key, message));
        found.extend(fitting(facts, key, message));
    }
    found
}

fn same(key: &MessageKey, message: &Message) -> Option<Violation> {
    let mut finals = message
        .answers
        .iter()
        .map(|(_, response)| response)
        .filter(|response| is_final(response));
    let first = finals.next()?;
    let then = finals.find(|response| *response != first)?;
    Some(Violation::TwoAnswers {
        message: key.clone(),
        first: shown(first),
        then: shown(then),
    })
}

/// `POSITION_TAKEN` refers to an earlier final answer that the server no longer has. `NOT_FOUND` holds only until the
/// recipient has an account.
fn is_final(response: &Answer) -> bool {
    match response {
        Answer::Accepted(_) => true,
        Answer::Rejected { code, retryable } => {
            !retryable && !["POSITION_TAKEN", "NOT_FOUND"].contains(&code.as_str())
        }
    }
}

fn shown(response: &Answer) -> String {
    match response {
        Answer::Accepted(place) => format!("accepted at {place}"),
        Answer::Rejected { code, .. } => code.clone(),
    }
}

fn fitting<'a>(
    facts: &'a Facts,
    key: &'a MessageKey,
    message: &'a Message,
) -> impl Iterator<Item = Violation> + 'a {
    message.answers.iter().filter_map(move |(_, response)| {
        let Answer::Rejected { code, retryable } = response else {
            return None;
        };
        let why = wrong(facts, key, message, code, *retryable)?;
        Some(Violation::WrongError {
            message: key.clone(),
            code: code.clone(),
            why,
        })
    })
}

fn wrong(
    facts: &Facts,
    key: &MessageKey,
    message: &Message,
    code: &str,
    retryable: bool,
) -> Option<&'static str> {
    if FINAL.contains(&code) {
        if retryable {
            return Some("this code is final and was marked retryable");
        }
    } else if RETRYABLE.contains(&code) {
        if !retryable {
            return Some("this code is retryable and was marked final");
        }
    } else {
        return Some("a working server never rejects a send with this code");
    }
    match code {
        "NOT_FOUND" if was_there(facts, key, message) => Some("the recipient existed"),
        // The server remembers ids for longer than any history lasts.
        "ID_TOO_OLD" | "POSITION_TAKEN" => {
            Some("the server must remember ids and answers for days")
        }
        _ => None,
    }
}

/// Whether the recipient had a device before the first send, and no device was removed.
fn was_there(facts: &Facts, key: &MessageKey, message: &Message) -> bool {
    let lives = facts.devices.iter();
    let mut lives = lives.filter(|(device, _)| device.user == key.to);
    let none_removed = lives.clone().all(|(_, life)| life.removed.is_none());
    none_removed && lives.any(|(_, life)| life.added.is_some() && life.added < message.first_sent())
}
