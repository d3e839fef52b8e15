//! Constructors for client-facing errors, used by sessions, accounts and the edge.
//!
//! An error whose code blames the server counts against the cluster's health (contract C15), unless
//! it is created with [`throttled`].

use roost_base::problems;
use roost_proto::v1::{Code, Error};

/// Creates a permanent error: the client must not retry the request as is.
pub fn permanent(code: Code, message: &str) -> Error {
    record_refusal(code, message);
    Error {
        code: code.into(),
        message: message.to_owned(),
        ..Error::default()
    }
}

/// Creates a retryable error: the client resends with the same ids after `retry_after_ms`
/// milliseconds, or with its own backoff if that is 0.
pub fn retryable(code: Code, message: &str, retry_after_ms: u64) -> Error {
    record_refusal(code, message);
    throttled(code, message, retry_after_ms)
}

/// Like [`retryable`], for a wait that a healthy cluster also imposes: the client has exceeded its
/// own limit, or has come too early.
pub fn throttled(code: Code, message: &str, retry_after_ms: u64) -> Error {
    Error {
        code: code.into(),
        message: message.to_owned(),
        retryable: true,
        retry_after_ms,
        ..Error::default()
    }
}

fn record_refusal(code: Code, message: &str) {
    if let Code::Unavailable | Code::Overloaded | Code::DiskLow | Code::Internal = code {
        let name = code.as_str_name();
        let description = format_args!("requests keep failing with {name}: {message}");
        problems::record_failure(problems::Code::RequestsRefused, name, description);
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
        super::Error::Moved { .. } => throttled(Code::Unavailable, &message, 0),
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
