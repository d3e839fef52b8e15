//! Embeds an [`Error`] in a gRPC status, which is how unary calls report rejections.
//!
//! gRPC carries error details in the `grpc-status-details-bin` trailer. Tools and libraries expect
//! it to hold a `google.rpc.Status`, which identifies the type of each detail.

use prost::Message;
use tonic::{Code, Status};

use crate::v1::Error;

const ERROR_TYPE: &str = "type.googleapis.com/roost.v1.Error";

/// `google.rpc.Status`.
#[derive(Clone, PartialEq, Message)]
struct Details {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// `google.protobuf.Any`.
#[derive(Clone, PartialEq, Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// Returns a status that embeds the full error. `code` is for clients that understand only standard
/// gRPC codes.
#[must_use]
pub fn with_error(code: Code, error: &Error) -> Status {
    let details = Details {
        code: code.into(),
        message: error.message.clone(),
        details: vec![Any {
            type_url: ERROR_TYPE.to_owned(),
            value: error.encode_to_vec(),
        }],
    };
    Status::with_details(code, error.message.clone(), details.encode_to_vec().into())
}

/// Extracts the error from a status. Returns `None` if the status comes from other software or from
/// a broken connection.
#[must_use]
pub fn decode_error(status: &Status) -> Option<Error> {
    let details = Details::decode(status.details()).ok()?.details;
    let is_roost_error = |detail: &&Any| detail.type_url == ERROR_TYPE;
    Error::decode(&details.iter().find(is_roost_error)?.value[..]).ok()
}

/// Whether the status comes from the server's decoder, meaning that the client sent an oversized or
/// malformed frame. A status caused by a broken connection has the transport error as its source.
#[must_use]
pub fn is_malformed(status: &Status) -> bool {
    std::error::Error::source(status).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_round_trips_through_status() {
        let error = Error {
            code: crate::v1::Code::Overloaded.into(),
            message: "too much".to_owned(),
            retryable: true,
            retry_after_ms: 50,
            ..Error::default()
        };
        let status = with_error(Code::Unavailable, &error);
        assert_eq!(
            (status.code(), status.message()),
            (Code::Unavailable, "too much")
        );
        assert_eq!(decode_error(&status), Some(error));
        assert_eq!(
            decode_error(&Status::unavailable("a broken connection")),
            None
        );
    }
}
