//! Checks that a resent message id gets the same response, and that each rejection has an
//! appropriate error code.

use super::history_index::{HistoryIndex, Message, SendOutcome};
use super::{MessageKey, Violation};

/// Codes that reject a send permanently.
const FINAL_CODES: [&str; 10] = [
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

/// Codes after which the client should retry with the same id.
const RETRYABLE_CODES: [&str; 8] = [
    "OVERLOADED",
    "DISK_LOW",
    "UNAVAILABLE",
    "POSITION_GAP",
    "UNKNOWN_PRODUCER",
    "CLOCK_AHEAD",
    "REDIRECT",
    "SLOW_CONSUMER",
];

pub(super) fn check(index: &HistoryIndex) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (key, message) in &index.messages {
        violations.extend(check_idempotent(key, message));
        violations.extend(check_error_codes(index, key, message));
    }
    violations
}

fn check_idempotent(key: &MessageKey, message: &Message) -> Option<Violation> {
    let mut final_responses = message
        .responses
        .iter()
        .map(|(_, response)| response)
        .filter(|response| is_final(response));
    let first = final_responses.next()?;
    let second = final_responses.find(|response| *response != first)?;
    Some(Violation::ConflictingResponses {
        message: key.clone(),
        first: format_response(first),
        second: format_response(second),
    })
}

/// Whether the response is final. `POSITION_TAKEN` is not, because it stands in for an earlier
/// final response that the server no longer has. Neither is `NOT_FOUND`, which applies only until
/// the recipient signs up.
fn is_final(response: &SendOutcome) -> bool {
    match response {
        SendOutcome::Accepted(_) => true,
        SendOutcome::Rejected { code, retryable } => {
            !retryable && !["POSITION_TAKEN", "NOT_FOUND"].contains(&code.as_str())
        }
    }
}

fn format_response(response: &SendOutcome) -> String {
    match response {
        SendOutcome::Accepted(message_ref) => format!("accepted at {message_ref}"),
        SendOutcome::Rejected { code, .. } => code.clone(),
    }
}

fn check_error_codes<'a>(
    index: &'a HistoryIndex,
    key: &'a MessageKey,
    message: &'a Message,
) -> impl Iterator<Item = Violation> + 'a {
    message.responses.iter().filter_map(move |(_, response)| {
        let SendOutcome::Rejected { code, retryable } = response else {
            return None;
        };
        let reason = wrong_code_reason(index, key, message, code, *retryable)?;
        Some(Violation::WrongError {
            message: key.clone(),
            code: code.clone(),
            reason,
        })
    })
}

fn wrong_code_reason(
    index: &HistoryIndex,
    key: &MessageKey,
    message: &Message,
    code: &str,
    retryable: bool,
) -> Option<&'static str> {
    if FINAL_CODES.contains(&code) {
        if retryable {
            return Some("this code is final, yet it was flagged as retryable");
        }
    } else if RETRYABLE_CODES.contains(&code) {
        if !retryable {
            return Some("this code is retryable, yet it was flagged as final");
        }
    } else {
        return Some("a correct server never rejects a send with this code");
    }
    match code {
        "NOT_FOUND" if recipient_existed(index, key, message) => Some("the recipient existed"),
        // The server retains dedup entries for longer than any run lasts.
        "ID_TOO_OLD" | "POSITION_TAKEN" => {
            Some("the server must retain ids and responses for days")
        }
        _ => None,
    }
}

/// Whether the recipient had a device before the first send, and none of their devices was removed.
fn recipient_existed(index: &HistoryIndex, key: &MessageKey, message: &Message) -> bool {
    let devices = index.devices.iter();
    let mut devices = devices.filter(|(device, _)| device.user == key.to);
    let none_removed = devices
        .clone()
        .all(|(_, lifecycle)| lifecycle.removed_at.is_none());
    none_removed
        && devices.any(|(_, lifecycle)| {
            lifecycle.added_at.is_some() && lifecycle.added_at < message.first_sent_at()
        })
}
