//! The node's listeners. Each is a thin adapter for one protocol, without business logic.

pub mod accounts;
pub mod admin;
pub mod admin_port;
pub(crate) mod client_port;
pub mod grpc_session;
pub mod health_and_metrics;
mod http_api;
mod http_auth_and_errors;
pub(crate) mod media;
mod public_url;
pub(crate) mod web_port;
pub(crate) mod websocket;

use roost_proto::v1::{self, Code};

/// Converts an error to a gRPC status with the closest gRPC code and the full error in its details.
fn to_status(error: &v1::Error) -> tonic::Status {
    let code = match error.code() {
        Code::NotFound => tonic::Code::NotFound,
        Code::AlreadyExists => tonic::Code::AlreadyExists,
        Code::TooManyDevices | Code::TooManyRequests => tonic::Code::ResourceExhausted,
        Code::Invalid => tonic::Code::InvalidArgument,
        Code::Unauthenticated | Code::RegisteredElsewhere | Code::DeviceWiped => {
            tonic::Code::Unauthenticated
        }
        Code::WrongPin | Code::Locked | Code::Suspended | Code::Forbidden => {
            tonic::Code::PermissionDenied
        }
        Code::Internal => tonic::Code::Internal,
        _ if error.retryable => tonic::Code::Unavailable,
        _ => tonic::Code::FailedPrecondition,
    };
    roost_proto::status::with_error(code, error)
}
