//! Listeners. Each translates one protocol and makes no decisions of its own.

pub mod accounts;
pub mod admin;
mod api;
pub(crate) mod frames;
pub mod grpc;
pub mod http;
pub(crate) mod http2;
pub(crate) mod media;
mod public_url;
mod requests;
pub(crate) mod web;

use roost_proto::v1::{self, Code};

/// Makes a gRPC status of an error: the nearest of gRPC's own codes, with the whole error in its details.
fn status_of(error: &v1::Error) -> tonic::Status {
    let code = match error.code() {
        Code::NotFound => tonic::Code::NotFound,
        Code::AlreadyExists => tonic::Code::AlreadyExists,
        Code::TooManyDevices | Code::TooManyRequests => tonic::Code::ResourceExhausted,
        Code::Invalid => tonic::Code::InvalidArgument,
        Code::Unauthenticated | Code::RegisteredElsewhere => tonic::Code::Unauthenticated,
        Code::WrongPin | Code::Locked | Code::Suspended | Code::Forbidden => {
            tonic::Code::PermissionDenied
        }
        Code::Internal => tonic::Code::Internal,
        _ if error.retryable => tonic::Code::Unavailable,
        _ => tonic::Code::FailedPrecondition,
    };
    roost_proto::status::with_error(code, error)
}
