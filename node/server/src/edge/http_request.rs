//! What all HTTP requests have in common, apart from gRPC: a login by header, and errors as JSON.

use std::collections::HashMap;
use std::sync::Arc;

use axum::Json;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::accounts::{Accounts, Credential, Identity};
use roost_messaging::media::Media;
use roost_messaging::service_handle::Gate;
use roost_messaging::session::Sessions;
use roost_proto::v1::{self, Code};
use serde_json::Value;

pub(super) fn files(gate: &Gate) -> Result<&Arc<Media>, Rejected> {
    gate.media().ok_or_else(early)
}

fn accounts(gate: &Gate) -> Result<&Accounts, Rejected> {
    Ok(&sessions(gate)?.accounts)
}

pub(super) fn sessions(gate: &Gate) -> Result<&Arc<Sessions>, Rejected> {
    gate.sessions().map_err(|_| early())
}

fn early() -> Rejected {
    let why = "the node waits for its cluster";
    Rejected(client_errors::retryable(Code::Unavailable, why, 0))
}

/// The device that asks, and the files.
pub(super) async fn enter<'g>(
    gate: &'g Gate,
    connection: &Connection,
    headers: &HeaderMap,
) -> Result<(Identity, &'g Arc<Media>), Rejected> {
    let media = files(gate)?;
    let credential = headers.get(header::AUTHORIZATION);
    let credential = credential.and_then(|value| Credential::from_header(value.to_str().ok()?));
    let credential = credential.ok_or_else(|| {
        let why = "this needs the header `authorization: Basic BASE64`, of USER/DEVICE:KEY";
        Rejected(client_errors::last(Code::Unauthenticated, why))
    })?;
    connection.has_asked();
    let (by, _) = accounts(gate)?.log_in(connection, credential).await?;
    Ok((by, media))
}

/// An error as a browser or a program sees it.
pub(super) struct Rejected(pub(super) v1::Error);

impl From<v1::Error> for Rejected {
    fn from(error: v1::Error) -> Self {
        Self(error)
    }
}

impl IntoResponse for Rejected {
    fn into_response(self) -> Response {
        let error = self.0;
        let status = match error.code() {
            Code::TooManyRequests => StatusCode::TOO_MANY_REQUESTS,
            Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::Forbidden | Code::Suspended => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Code::QueueFull | Code::SenderQuota => StatusCode::INSUFFICIENT_STORAGE,
            _ if error.retryable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        };
        let fields = HashMap::from([
            ("code", Value::from(error.code().as_str_name())),
            ("message", error.message.into()),
            ("retry_after_ms", error.retry_after_ms.into()),
        ]);
        (status, Json(fields)).into_response()
    }
}
