//! Constructors for client-facing errors, used by sessions, accounts and the edge.

use roost_proto::v1::{Code, Error};

/// Creates a permanent error: the client must not retry the request as is.
pub fn permanent(code: Code, message: &str) -> Error {
    Error {
        code: code.into(),
        message: message.to_owned(),
        ..Error::default()
    }
}

/// Creates a retryable error: the client resends with the same ids after `retry_after_ms`
/// milliseconds, or with its own backoff if that is 0.
pub fn retryable(code: Code, message: &str, retry_after_ms: u64) -> Error {
    Error {
        retryable: true,
        retry_after_ms,
        ..permanent(code, message)
    }
}

/// Converts a router error to a client-facing error.
pub fn from_router(error: &super::Error) -> Error {
    /// Retry delay while the shard is without a majority. An immediate retry would not help.
    const UNAVAILABLE_RETRY_MS: u64 = 500;
    /// Retry delay when disk space is low. A leader whose own disk is low on space transfers its
    /// leadership within this time. If all disks are low on space, retries at this rate are
    /// harmless.
    const DISK_LOW_RETRY_MS: u64 = 1_000;
    let message = error.to_string();
    match error {
        super::Error::Unavailable { .. } => {
            retryable(Code::Unavailable, &message, UNAVAILABLE_RETRY_MS)
        }
        super::Error::Overloaded { retry_after_ms } => {
            retryable(Code::Overloaded, &message, *retry_after_ms)
        }
        super::Error::Moved { .. } => retryable(Code::Unavailable, &message, 0),
        super::Error::DiskLow => retryable(Code::DiskLow, &message, DISK_LOW_RETRY_MS),
        super::Error::Internal(_) => {
            tracing::error!(%error, "request failed with an internal error");
            retryable(
                Code::Internal,
                "internal error; see the server log",
                UNAVAILABLE_RETRY_MS,
            )
        }
    }
}
