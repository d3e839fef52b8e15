//! Errors as clients see them. Sessions, accounts and the edge make theirs here.

use roost_proto::v1::{Code, Error};

/// A final error: the same request will never succeed.
pub fn permanent(code: Code, message: &str) -> Error {
    Error {
        code: code.into(),
        message: message.to_owned(),
        ..Error::default()
    }
}

/// A retryable error: the client sends again, ids unchanged, after `retry_after_ms` milliseconds (0: at its own pace).
pub fn retryable(code: Code, message: &str, retry_after_ms: u64) -> Error {
    Error {
        retryable: true,
        retry_after_ms,
        ..permanent(code, message)
    }
}

/// An error of the router, as the client sees it.
pub fn from_router(error: &super::Error) -> Error {
    /// The shard has no majority: an immediate retry would not help.
    const UNAVAILABLE_RETRY_MS: u64 = 500;
    /// By then, a leader whose own disk is low has handed over its leadership. If all disks are low, retries at this rate are no
    /// burden.
    const DISK_LOW_RETRY_MS: u64 = 1_000;
    let message = error.to_string();
    match error {
        super::Error::Unavailable { .. } => {
            retryable(Code::Unavailable, &message, UNAVAILABLE_RETRY_MS)
        }
        super::Error::Overloaded { retry_after_ms } => {
            retryable(Code::Overloaded, &message, *retry_after_ms)
        }
        super::Error::DiskLow => retryable(Code::DiskLow, &message, DISK_LOW_RETRY_MS),
        super::Error::Internal(_) => {
            tracing::error!(%error, "a request failed with an internal error");
            retryable(
                Code::Internal,
                "internal error; see the server's log",
                UNAVAILABLE_RETRY_MS,
            )
        }
    }
}
