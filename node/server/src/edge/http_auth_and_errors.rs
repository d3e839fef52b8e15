//! Code shared by all non-gRPC HTTP requests: header authentication and JSON errors.

use std::sync::Arc;

use axum::Json;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::accounts::{Accounts, Credential, Identity};
use roost_messaging::media::Media;
use roost_messaging::service_handle::ServiceHandle;
use roost_messaging::session::Sessions;
use roost_proto::v1::{self, Code};
use serde::Serialize;
use utoipa::ToSchema;

pub(super) fn media_service(services: &ServiceHandle) -> Result<&Arc<Media>, HttpError> {
    services.media().ok_or_else(not_ready)
}

fn accounts(services: &ServiceHandle) -> Result<&Accounts, HttpError> {
    Ok(&sessions(services)?.accounts)
}

pub(super) fn sessions(services: &ServiceHandle) -> Result<&Arc<Sessions>, HttpError> {
    services.sessions().map_err(|_| not_ready())
}

fn not_ready() -> HttpError {
    let reason = "the node is waiting for its cluster";
    HttpError(client_errors::throttled(Code::Unavailable, reason, 0))
}

/// Authenticates the calling device, and returns its identity and the media service.
pub(super) async fn authenticate<'a>(
    services: &'a ServiceHandle,
    connection: &Connection,
    headers: &HeaderMap,
) -> Result<(Identity, &'a Arc<Media>), HttpError> {
    let media = media_service(services)?;
    let credential = headers.get(header::AUTHORIZATION);
    let credential = credential.and_then(|value| Credential::from_header(value.to_str().ok()?));
    let credential = credential.ok_or_else(|| {
        let reason = "this request requires the header `authorization: Basic BASE64`, where BASE64 \
             encodes USER/DEVICE:KEY";
        HttpError(client_errors::permanent(Code::Unauthenticated, reason))
    })?;
    connection.record_request();
    let (caller, _) = accounts(services)?.log_in(connection, credential).await?;
    Ok((caller, media))
}

/// An error that is returned to an HTTP client as JSON.
pub(super) struct HttpError(pub(super) v1::Error);

impl From<v1::Error> for HttpError {
    fn from(error: v1::Error) -> Self {
        Self(error)
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let error = self.0;
        let status = match error.code() {
            Code::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            Code::Unauthenticated | Code::DeviceWiped => StatusCode::UNAUTHORIZED,
            Code::Forbidden | Code::Suspended => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists => StatusCode::CONFLICT,
            Code::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Code::QueueFull | Code::SenderQuota => StatusCode::INSUFFICIENT_STORAGE,
            _ if error.retryable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        };
        (status, Json(Rejection::from(error))).into_response()
    }
}

/// The reason why a request failed.
#[derive(Serialize, ToSchema)]
pub(super) struct Rejection {
    /// An error code from docs/reference/protocol.md.
    code: &'static str,
    /// A human-readable description.
    message: String,
    /// Whether the same request may succeed later.
    retryable: bool,
    /// How long to wait before retrying, in milliseconds. 0 if the server does not suggest a delay.
    retry_after_ms: u64,
}

impl From<v1::Error> for Rejection {
    fn from(error: v1::Error) -> Self {
        Self {
            code: error.code().as_str_name(),
            retryable: error.retryable || error.code() == Code::Internal,
            retry_after_ms: error.retry_after_ms,
            message: error.message,
        }
    }
}
