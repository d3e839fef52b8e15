//! State machine rejections. The code alone determines whether a client may retry: codes 32 to 63
//! are retryable.

use std::ops::RangeInclusive;

use roost_proto::storage::{Done, Outcome, outcome};
use roost_proto::v1::{Code, Error};

const RETRYABLE: RangeInclusive<i32> = 32..=63;

/// Suggested retry delay for transient rejections.
const RETRY_AFTER_MS: u64 = 1000;

/// Builds an error for a response. The message is human-readable and never quotes user content. A
/// message's final rejection is stored in its dedup entry, so the text is part of the replicated
/// state.
pub(crate) fn rejection(code: Code, message: &str) -> Error {
    Error {
        code: code.into(),
        message: message.to_owned(),
        retryable: RETRYABLE.contains(&i32::from(code)),
        ..Error::default()
    }
}

/// Like [`rejection`], but with a suggested retry delay.
pub(crate) fn retry_later(code: Code, message: &str) -> Error {
    Error {
        retry_after_ms: RETRY_AFTER_MS,
        ..rejection(code, message)
    }
}

/// Returns the outcome of a command that was rejected as a whole, without changing the state.
pub(crate) fn rejected(code: Code, message: &str) -> Outcome {
    rejected_with(rejection(code, message))
}

/// Like [`rejected`], for an error with more fields than a code and a message.
pub(crate) fn rejected_with(error: Error) -> Outcome {
    Outcome::from(outcome::Outcome::Rejected(error))
}

/// Returns the outcome of a command that succeeded and left no work.
pub(crate) fn done() -> Outcome {
    Outcome::from(outcome::Outcome::Done(Done { more: false }))
}

/// Returns the outcome of a command that succeeded but reached its work limit. It requests another
/// command of the same kind.
pub(crate) fn partly_done() -> Outcome {
    Outcome::from(outcome::Outcome::Done(Done { more: true }))
}
