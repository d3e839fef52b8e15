//! Refusals of the state machine. The code alone decides whether a client may retry: codes 32 to 63 are retryable.

use std::ops::RangeInclusive;

use roost_proto::storage::{Outcome, outcome};
use roost_proto::v1::{Code, Error};

const RETRYABLE: RangeInclusive<i32> = 32..=63;

/// The retry delay that is suggested when the reason for a refusal passes by itself.
const RETRY_AFTER_MS: u64 = 1000;

/// An error for an answer. The message is for people and never quotes content. A final refusal of a message is stored
/// with the message's id, so its text is part of the replicated state.
pub(crate) fn refusal(code: Code, message: &str) -> Error {
    Error {
        code: code.into(),
        message: message.to_owned(),
        retryable: RETRYABLE.contains(&i32::from(code)),
        ..Error::default()
    }
}

/// As [`refusal`], with the advice to try again after a while.
pub(crate) fn retry_later(code: Code, message: &str) -> Error {
    Error {
        retry_after_ms: RETRY_AFTER_MS,
        ..refusal(code, message)
    }
}

/// Refuses a whole command, which has changed nothing.
pub(crate) fn refused(code: Code, message: &str) -> Outcome {
    refused_for(refusal(code, message))
}

/// As [`refused`], for an error that says more than its code and message.
pub(crate) fn refused_for(error: Error) -> Outcome {
    Outcome::from(outcome::Outcome::Refused(error))
}

/// The outcome of a command that is done. `more` asks for another command of the same kind.
pub(crate) fn done(more: bool) -> Outcome {
    Outcome::from(outcome::Outcome::Done(roost_proto::storage::Done { more }))
}
