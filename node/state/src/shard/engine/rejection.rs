//! Rejections of the state machine. The code alone decides whether a client may retry: codes 32 to 63 are retryable.

use std::ops::RangeInclusive;

use roost_proto::storage::{Outcome, outcome};
use roost_proto::v1::{Code, Error};

const RETRYABLE: RangeInclusive<i32> = 32..=63;

/// The retry delay that is suggested when the reason for a rejection passes by itself.
const RETRY_AFTER_MS: u64 = 1000;

/// An error for an answer. The message is for people and never quotes content. A final rejection of a message is stored
/// with the message's id, so its text is part of the replicated state.
pub(crate) fn rejection(code: Code, message: &str) -> Error {
    Error {
        code: code.into(),
        message: message.to_owned(),
        retryable: RETRYABLE.contains(&i32::from(code)),
        ..Error::default()
    }
}

/// As [`rejection`], with the advice to try again after a while.
pub(crate) fn retry_later(code: Code, message: &str) -> Error {
    Error {
        retry_after_ms: RETRY_AFTER_MS,
        ..rejection(code, message)
    }
}

/// Rejects a whole command, which has changed nothing.
pub(crate) fn rejected(code: Code, message: &str) -> Outcome {
    rejected_with(rejection(code, message))
}

/// As [`rejected`], for an error that says more than its code and message.
pub(crate) fn rejected_with(error: Error) -> Outcome {
    Outcome::from(outcome::Outcome::Rejected(error))
}

/// The outcome of a command that is done. `more` asks for another command of the same kind.
pub(crate) fn done(more: bool) -> Outcome {
    Outcome::from(outcome::Outcome::Done(roost_proto::storage::Done { more }))
}
