//! Errors: why a session ended, and why a server rejected a request.

use std::fmt;
use std::time::Duration;

use roost_api::v1::{self, Code};

use crate::servers::ServerListError;
use crate::tls::CaLoadError;

/// A server's rejection of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerError {
    /// Stable; `docs/PROTOCOL.md` explains each code.
    pub code: Code,
    /// Text for people.
    pub message: String,
    /// Whether the same request may succeed later.
    pub retryable: bool,
    /// How long the server asks to wait before a retry.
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
    /// A rejection that this library makes itself.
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

/// Codes 32 to 63 are retryable.
fn is_retryable(code: Code) -> bool {
    (32..64).contains(&(code as i32))
}

/// Why a client has ended, or an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Unknown user, unknown device or wrong key; or the device has been removed.
    #[error(
        "the server does not accept these credentials ({0}): sign up again, or link this device again"
    )]
    Unauthenticated(ServerError),
    /// A newer session of the same device now receives the queue.
    #[error(
        "another session of this device has taken over the queue: end one of them, or add a device of its own"
    )]
    Displaced,
    /// The server ended the session for a reason that a retry cannot remove.
    #[error("the server ended the session: {0}")]
    SessionTerminated(ServerError),
    /// The server rejected the operation.
    #[error("{0}")]
    Rejected(#[from] ServerError),
    /// No server answers; the client keeps trying.
    #[error("no server can be reached: {0}")]
    Unreachable(String),
    /// An option or argument is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The client has been closed, or dropped.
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
    /// Whether the same operation may succeed later, with the same client.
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
            format!("{server} does not serve this call: is this another port of the node?")
        }
        code => format!("{server}: {code:?}: {}", status.message()),
    }
}

/// A current problem, while the client keeps trying.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionState {
    /// There is no session. The text says why the last attempt failed or the last session ended.
    Disconnected(String),
    /// There is a session. This is the last retryable rejection since the last success.
    Rejected(ServerError),
}

impl fmt::Display for ConnectionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disconnected(reason) => write!(f, "no session: {reason}"),
            Self::Rejected(rejection) => write!(f, "{rejection}"),
        }
    }
}
