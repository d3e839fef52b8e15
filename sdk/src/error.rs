//! The SDK's errors.

use roost_client::rpc::RpcError;

/// The reason why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The server rejected the call, or no server is reachable (`UNAVAILABLE`).
    #[error("{code}: {reason}")]
    Server {
        /// An error code from `docs/PROTOCOL.md`, such as `WRONG_PIN`.
        code: String,
        /// A description for developers.
        reason: String,
        /// Whether the same call may succeed later.
        is_retryable: bool,
    },
    /// The store cannot be read or written, for example because the disk is full.
    #[error("the local store failed: {0}")]
    Storage(String),
    /// The storage key is not the one with which the store was created.
    #[error("the storage key does not match this store")]
    WrongKey,
    /// The call requires an account.
    #[error("this device has not signed up yet")]
    NotSignedIn,
    /// An option or argument is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A bug in the SDK, or a lack of system resources.
    #[error("internal error: {0}")]
    Internal(String),
}

impl From<rusqlite::Error> for Error {
    fn from(error: rusqlite::Error) -> Self {
        Self::Storage(error.to_string())
    }
}

impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        Self::Storage(error.to_string())
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Internal(error.to_string())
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
        use roost_client::{Code, ServerError};
        let rejection = match error {
            Rejected(error) | SessionTerminated(error) | Unauthenticated(error) => error,
            Displaced => ServerError::new(Code::Displaced, error.to_string()),
            Invalid(reason) => return Self::Invalid(reason),
            other => ServerError::new(Code::Unavailable, other.to_string()),
        };
        Self::Server {
            code: rejection.code.as_str_name().to_owned(),
            reason: rejection.message,
            is_retryable: rejection.retryable,
        }
    }
}
