//! Authorization and parsing of API requests. Every failure is a JSON error.

use std::sync::Arc;

use axum::Json;
use axum::body::{Body, to_bytes};
use axum::extract::FromRequestParts;
use axum::http::header;
use axum::http::request::Parts;
use axum::response::NoContent;
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::accounts::{Accounts, Identity};
use roost_messaging::media::Media;
use roost_messaging::service_handle::ServiceHandle;
use roost_messaging::session::Sessions;
use roost_proto::storage::Scope;
use roost_proto::v1::Code;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::edge::admin::Auditor;
use crate::edge::http_auth_and_errors::{self, HttpError};

/// Maximum size of an HTTP API request body. Larger requests fail with `TOO_LARGE`.
const API_REQUEST_BYTES_MAX: usize = 2 << 20;

pub(super) const SEND: i32 = Scope::Send as i32;
pub(super) const USERS: i32 = Scope::Users as i32;
pub(super) const GROUPS: i32 = Scope::Groups as i32;
pub(super) const MODERATE: i32 = Scope::Moderate as i32;
pub(super) const EXPORT: i32 = Scope::Export as i32;
pub(super) const ERASE: i32 = Scope::Erase as i32;

pub(super) type JsonResult = Result<Json<Value>, HttpError>;
pub(super) type EmptyResult = Result<NoContent, HttpError>;

#[derive(Clone)]
pub(super) struct ApiState {
    pub(super) services: Arc<ServiceHandle>,
    pub(super) auditor: Auditor,
}

/// A service account whose token has `SCOPE`, and which has been charged for this call.
pub(super) struct Caller<const SCOPE: i32> {
    pub(super) identity: Identity,
    pub(super) connection: Connection,
    pub(super) sessions: Arc<Sessions>,
    pub(super) media: Arc<Media>,
    pub(super) auditor: Auditor,
}

/// The path parameters.
pub(super) struct Path<T>(pub(super) T);

/// The query parameters.
pub(super) struct Query<T>(pub(super) T);

impl<const SCOPE: i32> Caller<SCOPE> {
    pub(super) fn accounts(&self) -> &Accounts {
        &self.sessions.accounts
    }
}

impl<const SCOPE: i32> FromRequestParts<ApiState> for Caller<SCOPE> {
    type Rejection = HttpError;

    async fn from_request_parts(request: &mut Parts, api: &ApiState) -> Result<Self, HttpError> {
        let connection = Connection::from_extensions(&request.extensions);
        connection.record_request();
        let header = request.headers.get(header::AUTHORIZATION);
        let parts = header.and_then(|value| value.to_str().ok()?.split_once(' '));
        let bearer = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let token = bearer.map_or("", |(_, token)| token.trim());
        let scope = Scope::try_from(SCOPE).expect("handlers use the scope constants");
        let sessions = Arc::clone(http_auth_and_errors::sessions(&api.services)?);
        let login = sessions
            .accounts
            .log_in_service_account(&connection, token, scope);
        Ok(Self {
            identity: login.await?,
            connection,
            sessions,
            media: Arc::clone(http_auth_and_errors::media_service(&api.services)?),
            auditor: api.auditor.clone(),
        })
    }
}

impl<T: DeserializeOwned + Send> FromRequestParts<ApiState> for Path<T> {
    type Rejection = HttpError;

    async fn from_request_parts(request: &mut Parts, api: &ApiState) -> Result<Self, HttpError> {
        let path = axum::extract::Path::from_request_parts(request, api).await;
        Ok(Self(path.map_err(invalid)?.0))
    }
}

impl<T: DeserializeOwned> FromRequestParts<ApiState> for Query<T> {
    type Rejection = HttpError;

    async fn from_request_parts(request: &mut Parts, _: &ApiState) -> Result<Self, HttpError> {
        serde_urlencoded::from_str(request.uri.query().unwrap_or_default())
            .map(Self)
            .map_err(invalid)
    }
}

/// Reads the body as a JSON object. The token is verified first, so unauthenticated clients cannot
/// make a node buffer a body.
pub(super) async fn read_json<T: DeserializeOwned>(body: Body) -> Result<T, HttpError> {
    let reason = "the request body exceeds 2 MiB or was interrupted";
    let bytes = to_bytes(body, API_REQUEST_BYTES_MAX).await;
    let bytes = bytes.map_err(|_| client_errors::permanent(Code::TooLarge, reason))?;
    // Parse into a map first, because serde would otherwise also accept an array in place of an
    // object.
    let object: Map<String, Value> = serde_json::from_slice(&bytes).map_err(invalid)?;
    T::deserialize(Value::Object(object)).map_err(invalid)
}

pub(super) fn invalid(error: impl ToString) -> HttpError {
    HttpError(client_errors::permanent(Code::Invalid, &error.to_string()))
}
