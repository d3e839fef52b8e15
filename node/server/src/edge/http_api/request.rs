//! Authorization and parsing of API requests. Every failure is a JSON error.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequest, FromRequestParts, Request, State};
use axum::http::header;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, NoContent, Response};
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::accounts::{Accounts, Identity};
use roost_messaging::audit::Auditor;
use roost_messaging::media::Media;
use roost_messaging::service_handle::ServiceHandle;
use roost_messaging::session::Sessions;
use roost_proto::storage::Scope;
use roost_proto::v1::Code;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;
use utoipa::openapi::path::Operation;
use utoipa::openapi::schema::SchemaType;
use utoipa::openapi::{Object, ObjectBuilder, Type};

use crate::edge::http_auth_and_errors::{self, HttpError};

/// Maximum size of an HTTP API request body. Larger requests fail with `TOO_LARGE`.
const API_REQUEST_BYTES_MAX: usize = 2 << 20;

pub(super) type JsonResult<T> = Result<Json<T>, HttpError>;
pub(super) type EmptyResult = Result<NoContent, HttpError>;

/// The requirements of one operation.
#[derive(Clone)]
pub(super) struct Admission {
    services: Arc<ServiceHandle>,
    auditor: Auditor,
    scope: Scope,
    has_query: bool,
    has_body: bool,
}

/// A service account whose token has the operation's scope, and which has been charged for the
/// call.
#[derive(Clone)]
pub(super) struct Caller {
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

/// A JSON object as the body of a request or response. A request without a body has an empty one.
pub(super) struct Json<T>(pub(super) T);

/// Declares schemas of strings. The handlers parse the strings themselves.
macro_rules! addresses {
    ($($(#[$doc:meta])* $name:ident = $pattern:tt;)*) => {$(
        $(#[$doc])*
        #[derive(ToSchema)]
        #[schema(pattern = $pattern)]
        #[expect(dead_code, reason = "it only describes a string")]
        pub(super) struct $name(String);
    )*};
}

addresses! {
    /// `user:ID` or `group:ID` with your app's own id, a phone number, the name of a service
    /// account, or any other Roost id.
    Address = r"^((user|group):[\s\S]{1,255}|\+[1-9][0-9]{6,14}|[a-z][a-z0-9._-]{0,63})$";
    /// The address of any user or service account.
    UserAddress = r"^(user:[\s\S]{1,255}|\+[1-9][0-9]{6,14}|[a-z][a-z0-9._-]{0,63})$";
    /// The address of one of your app's users, or of a service account.
    MemberAddress = r"^(user:[\s\S]{1,255}|[a-z][a-z0-9._-]{0,63})$";
    /// The address of one of your app's users.
    AppUserAddress = r"^(user:[\s\S]{1,255}|user\.[a-z0-9._-]{0,59})$";
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NoFields {}

impl Admission {
    pub(super) fn new(
        services: Arc<ServiceHandle>,
        auditor: Auditor,
        operation: &Operation,
    ) -> Self {
        // utoipa offers no other access to a security requirement.
        let operation = json!(operation);
        let scope = operation["security"][0]["token"][0].as_str();
        let scope =
            scope.and_then(|it| Scope::from_str_name(&format!("SCOPE_{}", it.to_uppercase())));
        let mut parameters = operation["parameters"].as_array().into_iter().flatten();
        Self {
            services,
            auditor,
            scope: scope.expect("every operation names a scope"),
            has_query: parameters.any(|parameter| parameter["in"] == "query"),
            has_body: !operation["requestBody"].is_null(),
        }
    }
}

/// Verifies the token, and rejects a query or body that the operation would ignore. The token comes
/// first, so unauthenticated clients cannot make a node buffer a body.
pub(super) async fn admit(
    State(admission): State<Admission>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let (mut head, mut body) = request.into_parts();
    let connection = Connection::from_extensions(&head.extensions);
    connection.record_request();
    let header = head.headers.get(header::AUTHORIZATION);
    let parts = header.and_then(|value| value.to_str().ok()?.split_once(' '));
    let bearer = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let token = bearer.map_or("", |(_, token)| token.trim());
    let sessions = Arc::clone(http_auth_and_errors::sessions(&admission.services)?);
    let login = sessions
        .accounts
        .log_in_service_account(&connection, token, admission.scope);
    let caller = Caller {
        identity: login.await?,
        connection,
        sessions,
        media: Arc::clone(http_auth_and_errors::media_service(&admission.services)?),
        auditor: admission.auditor,
    };
    if !admission.has_query {
        Query::<NoFields>::from_request_parts(&mut head, &()).await?;
    }
    if !admission.has_body {
        read_json::<NoFields>(std::mem::take(&mut body)).await?;
    }
    head.extensions.insert(caller);
    Ok(next.run(Request::from_parts(head, body)).await)
}

impl Caller {
    pub(super) fn accounts(&self) -> &Accounts {
        &self.sessions.accounts
    }

    /// Returns the node's time in milliseconds since the Unix epoch.
    pub(super) fn now_ms(&self) -> u64 {
        (self.sessions.router.context.wall_clock)()
    }
}

impl FromRequestParts<()> for Caller {
    type Rejection = HttpError;

    async fn from_request_parts(request: &mut Parts, (): &()) -> Result<Self, HttpError> {
        Ok(request.extensions.remove().expect("`admit` has run"))
    }
}

impl<T: DeserializeOwned + Send> FromRequestParts<()> for Path<T> {
    type Rejection = HttpError;

    async fn from_request_parts(request: &mut Parts, (): &()) -> Result<Self, HttpError> {
        let path = axum::extract::Path::from_request_parts(request, &()).await;
        Ok(Self(path.map_err(invalid)?.0))
    }
}

impl<T: DeserializeOwned> FromRequestParts<()> for Query<T> {
    type Rejection = HttpError;

    async fn from_request_parts(request: &mut Parts, (): &()) -> Result<Self, HttpError> {
        serde_urlencoded::from_str(request.uri.query().unwrap_or_default())
            .map(Self)
            .map_err(invalid)
    }
}

impl<T: DeserializeOwned> FromRequest<()> for Json<T> {
    type Rejection = HttpError;

    async fn from_request(request: Request, (): &()) -> Result<Self, HttpError> {
        read_json(request.into_body()).await.map(Self)
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        axum::Json(self.0).into_response()
    }
}

async fn read_json<T: DeserializeOwned>(body: Body) -> Result<T, HttpError> {
    let reason = "the request body exceeds 2 MiB or was interrupted";
    let bytes = to_bytes(body, API_REQUEST_BYTES_MAX).await;
    let bytes = bytes.map_err(|_| client_errors::permanent(Code::TooLarge, reason))?;
    // Parse into a map first, because serde would otherwise also accept an array in place of an
    // object.
    let object: Map<String, Value> = match &bytes[..] {
        b"" => Map::new(),
        bytes => serde_json::from_slice(bytes).map_err(invalid)?,
    };
    T::deserialize(Value::Object(object)).map_err(invalid)
}

/// Deserializes a field that can only be set to null. With `serde(default)`, the result is whether
/// it is present.
pub(super) fn is_null<'a, D: Deserializer<'a>>(input: D) -> Result<bool, D::Error> {
    <()>::deserialize(input).map(|()| true)
}

/// Returns the schema of an `avatar` field.
pub(super) fn avatar_schema() -> Object {
    // Generators do not support a type that is only null.
    let schema =
        ObjectBuilder::new().schema_type(SchemaType::from_iter([Type::String, Type::Null]));
    let schema = schema.enum_values(Some([Value::Null]));
    schema.description(Some("Null removes the avatar.")).build()
}

pub(super) fn invalid(error: impl ToString) -> HttpError {
    HttpError(client_errors::permanent(Code::Invalid, &error.to_string()))
}
