//! Error types for terminated sessions and rejected requests.

use std::fmt;
use std::time::Duration;

use roost_api::v1::{self, Code};

use crate::server_list::ServerListError;
use crate::tls::CaLoadError;

/// An error that the server returned for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerError {
    /// Stable error code. `docs/reference/protocol.md` describes each code.
    pub code: Code,
    /// Human-readable description.
    pub message: String,
    /// Whether the same request may succeed later.
    pub retryable: bool,
    /// Delay that the server recommends before a retry, with millisecond precision. `None` if it
    /// gave no hint.
    pub retry_after: Option<Duration>,
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code.as_str_name())?;
        if !self.message.is_empty() {
            write!(f, ": {}", self.message)?;
        }
        Ok(())
    }
}

impl std::error::Error for ServerError {}

impl ServerError {
    /// Creates an error on the client side. `retryable` is derived from `code`.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            retryable: is_retryable(code),
            retry_after: None,
        }
    }
}

impl From<v1::Error> for ServerError {
    fn from(error: v1::Error) -> Self {
        let code = error.code();
        Self {
            code,
            retryable: error.retryable || is_retryable(code),
            retry_after: (error.retry_after_ms > 0)
                .then(|| Duration::from_millis(error.retry_after_ms)),
            message: error.message,
        }
    }
}

/// Returns whether `code` is in the retryable range, 32 to 63.
fn is_retryable(code: Code) -> bool {
    (32..64).contains(&(code as i32))
}

/// The reason why an operation failed or a client terminated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Authentication failed (`UNAUTHENTICATED`): the user or device is unknown, the key is wrong,
    /// or the device was removed. With `DEVICE_WIPED`, it must also delete its data.
    #[error("the server rejected these credentials ({0}): sign up again or relink this device")]
    Unauthenticated(ServerError),
    /// A newer session of the same device has taken over the queue (`DISPLACED`).
    #[error(
        "another session of this device has taken over the queue: close one of the sessions, or \
         use a separate device for each"
    )]
    Displaced,
    /// The server closed the session with a non-retryable error, such as `REGISTERED_ELSEWHERE` or
    /// `SUSPENDED`.
    #[error("the server closed the session: {0}")]
    SessionTerminated(ServerError),
    /// The server rejected the operation. [`ServerError::code`] gives the cause.
    #[error("{0}")]
    Rejected(#[from] ServerError),
    /// A file transfer ran out of retries, or the only session of
    /// [`Client::connect_once`](crate::Client::connect_once) was lost.
    #[error("no server could complete the request: {0}")]
    Unreachable(String),
    /// An option or argument is invalid, or a local file cannot be read or written.
    #[error("{0}")]
    Invalid(String),
    /// The client was closed or dropped.
    #[error("the client is closed")]
    Closed,
}

impl From<ServerListError> for Error {
    fn from(error: ServerListError) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl From<CaLoadError> for Error {
    fn from(error: CaLoadError) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl Error {
    /// Returns whether the same operation may succeed later with the same client.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Unreachable(_) => true,
            Self::Rejected(rejection) => rejection.retryable,
            Self::Unauthenticated(_)
            | Self::Displaced
            | Self::SessionTerminated(_)
            | Self::Invalid(_)
            | Self::Closed => false,
        }
    }
}

/// Describes a gRPC status that carries no Roost error.
pub(crate) fn describe_grpc_status(server: &str, status: &tonic::Status) -> String {
    match status.code() {
        tonic::Code::Unimplemented => {
            format!("{server} does not serve this call: check that this is the right port")
        }
        code => format!("{server}: {code:?}: {}", status.message()),
    }
}

/// A transient problem that the client is recovering from by retrying.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionState {
    /// The client has no session. Contains the reason why the last attempt failed or the last
    /// session ended.
    Disconnected(String),
    /// The client has a session. Contains the latest retryable rejection since the last success.
    Rejected(ServerError),
}

impl fmt::Display for ConnectionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disconnected(reason) => write!(f, "disconnected: {reason}"),
            Self::Rejected(rejection) => write!(f, "{rejection}"),
        }
    }
}
