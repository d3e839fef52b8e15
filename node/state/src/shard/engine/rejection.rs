//! State machine rejections. The code alone determines whether a client may retry: codes 32 to 63
//! are retryable.

use std::ops::RangeInclusive;

use roost_proto::storage::{Done, Outcome, outcome};
use roost_proto::v1::{Code, Error};

use crate::storage;

const RETRYABLE: RangeInclusive<i32> = 32..=63;

/// Suggested retry delay for transient rejections.
const RETRY_AFTER_MS: u64 = 1000;

/// The result of a command, or of a step that can reject it.
pub(crate) type Handled<T = Outcome> = Result<T, Failure>;

/// The reason why a command ends early.
pub(crate) enum Failure {
    /// The request is rejected, and the replica continues.
    Rejected(Error),
    /// The replica cannot continue.
    Storage(storage::Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Rejected(error)
    }
}

impl From<storage::Error> for Failure {
    fn from(error: storage::Error) -> Self {
        Self::Storage(error)
    }
}

/// Separates a rejection from a storage error.
pub(crate) fn catch<T>(result: Handled<T>) -> Result<Result<T, Error>, storage::Error> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(Failure::Rejected(error)) => Ok(Err(error)),
        Err(Failure::Storage(error)) => Err(error),
    }
}

/// Ends a command with a [`rejection`].
pub(crate) fn reject<T>(code: Code, message: &str) -> Handled<T> {
    Err(rejection(code, message).into())
}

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
    outcome::Outcome::Rejected(rejection(code, message)).into()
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
