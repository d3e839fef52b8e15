//! The SDK's errors.

use std::collections::HashMap;
use std::io;

use roost_client::rpc::RpcError;
use roost_client::{Code, ServerError};
use serde::Serialize;

/// The reason why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, thiserror::Error)]
#[serde(tag = "type")]
pub enum Error {
    /// The server rejected the call, or no server is reachable (`UNAVAILABLE`).
    #[error("{code}: {reason}")]
    Server {
        /// An error code from `docs/reference/protocol.md`, such as `WRONG_PIN`.
        code: String,
        /// A description for developers.
        reason: String,
        /// Whether the same call may succeed later.
        is_retryable: bool,
        /// The delay that the server suggests before a retry, or 0.
        retry_after_ms: i64,
    },
    /// The store or a file cannot be read or written.
    #[error("storage failed: {reason}")]
    Storage {
        /// A description for developers.
        reason: String,
        /// Whether the disk is full.
        is_full: bool,
    },
    /// `find_contacts` was interrupted, usually because the user's lookup budget ran out.
    #[error("the lookup was interrupted: {reason}")]
    IncompleteLookup {
        /// A description for developers.
        reason: String,
        /// The result for the numbers that were looked up.
        found: HashMap<String, String>,
        /// The other numbers.
        remaining: Vec<String>,
        /// The delay that the server suggests before a retry, or 0.
        retry_after_ms: i64,
    },
    /// The call requires an account.
    #[error("this device has no account: sign in first")]
    NotSignedIn,
    /// This device was removed from its account, or its storage key has changed. Sign in again to
    /// keep the chats.
    #[error("this device was removed from its account")]
    DeviceRemoved,
    /// The call refers to a message that the server has not accepted yet.
    #[error("the referenced message has not been sent yet")]
    NotSentYet,
    /// An archive file cannot be imported.
    #[error("the archive cannot be imported: {problem:?}")]
    Archive {
        /// The cause.
        problem: ArchiveProblem,
    },
    /// An option or argument is invalid.
    #[error("{reason}")]
    Invalid {
        /// A description for developers.
        reason: String,
    },
    /// A bug in the SDK, or a lack of system resources.
    #[error("internal error: {reason}")]
    Internal {
        /// A description for developers.
        reason: String,
    },
}

/// The reason why an archive file cannot be imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum ArchiveProblem {
    /// The file is not a Roost archive.
    Format,
    /// The passphrase is wrong, or the first part is damaged.
    Passphrase,
    /// The archive is damaged or incomplete.
    Damaged,
    /// The archive belongs to another user.
    User,
}

impl Error {
    pub(crate) fn invalid(reason: impl ToString) -> Self {
        Self::Invalid {
            reason: reason.to_string(),
        }
    }

    pub(crate) fn internal(reason: impl ToString) -> Self {
        Self::Internal {
            reason: reason.to_string(),
        }
    }

    pub(crate) fn storage(reason: impl ToString, is_full: bool) -> Self {
        Self::Storage {
            reason: reason.to_string(),
            is_full,
        }
    }

    pub(crate) fn server(code: Code, reason: &str) -> Self {
        ServerError::new(code, reason).into()
    }

    /// Returns the code of a rejection that a retry would repeat.
    pub(crate) fn final_code(&self) -> Option<Code> {
        match self {
            Self::Server {
                code,
                is_retryable: false,
                ..
            } => Code::from_str_name(code),
            _ => None,
        }
    }

    pub(crate) fn is_device_removed(&self) -> bool {
        matches!(
            self.final_code(),
            Some(Code::Unauthenticated | Code::RegisteredElsewhere | Code::DeviceWiped)
        )
    }

    pub(crate) fn is_device_wiped(&self) -> bool {
        self.final_code() == Some(Code::DeviceWiped)
    }
}

impl From<rusqlite::Error> for Error {
    fn from(error: rusqlite::Error) -> Self {
        Self::storage(
            &error,
            error.sqlite_error_code() == Some(rusqlite::ErrorCode::DiskFull),
        )
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::storage(&error, error.kind() == io::ErrorKind::StorageFull)
    }
}

impl From<serde_json::Error> for Error {
    fn from(_: serde_json::Error) -> Self {
        // The error could quote a message.
        Self::storage("the store has a malformed row", false)
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::internal(error)
    }
}

impl From<ArchiveProblem> for Error {
    fn from(problem: ArchiveProblem) -> Self {
        Self::Archive { problem }
    }
}

impl From<ServerError> for Error {
    fn from(error: ServerError) -> Self {
        Self::Server {
            code: error.code.as_str_name().to_owned(),
            reason: error.message,
            is_retryable: error.retryable,
            retry_after_ms: error.retry_after.unwrap_or_default().as_millis() as i64,
        }
    }
}

impl From<RpcError> for Error {
    fn from(error: RpcError) -> Self {
        roost_client::Error::from(error).into()
    }
}

impl From<roost_client::Error> for Error {
    fn from(error: roost_client::Error) -> Self {
        use roost_client::Error::{
            Displaced, Invalid, Rejected, SessionTerminated, Unauthenticated,
        };
        match error {
            Rejected(error) | SessionTerminated(error) | Unauthenticated(error) => error.into(),
            Displaced => Self::server(Code::Displaced, &error.to_string()),
            Invalid(reason) => Self::Invalid { reason },
            other => Self::server(Code::Unavailable, &other.to_string()),
        }
    }
}
