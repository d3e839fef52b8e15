//! Reasons for closing a stream.

use roost_proto::v1::{Code, Error};

use crate::transport::ReadError;
use crate::xml;

/// The reason for closing a stream, as reported to the client.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The connection was lost.
    ConnectionLost,
    /// The client closed the stream.
    Closed,
    /// The server closes the stream with this error (RFC 6120, section 4.9.3).
    Error(&'static str, String),
}

impl CloseReason {
    pub(crate) fn error(condition: &'static str, text: impl Into<String>) -> Self {
        Self::Error(condition, text.into())
    }
}

impl From<ReadError> for CloseReason {
    fn from(read_error: ReadError) -> Self {
        let error = match read_error {
            ReadError::Connection => return Self::ConnectionLost,
            ReadError::Xml(error) => error,
        };
        let condition = match error {
            xml::Error::Malformed => "not-well-formed",
            xml::Error::Restricted => "restricted-xml",
            xml::Error::TooLarge => "policy-violation",
        };
        Self::error(condition, error.to_string())
    }
}

/// Converts the error with which the cluster rejects or closes a session to a stream error.
impl From<Error> for CloseReason {
    fn from(error: Error) -> Self {
        let condition = match error.code() {
            Code::Displaced => "conflict",
            Code::Unauthenticated
            | Code::RegisteredElsewhere
            | Code::DeviceWiped
            | Code::Suspended => "not-authorized",
            Code::Internal => "internal-server-error",
            _ => "system-shutdown",
        };
        Self::error(condition, error.message)
    }
}
