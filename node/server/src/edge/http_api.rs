//! The HTTP and JSON API for bots and backends, authenticated with a service account token. It is
//! specified in `proto/openapi.json`.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::header;
use axum::http::request::Parts;
use axum::response::IntoResponse;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use roost_base::app_id_mapping;
use roost_base::ids::{UserId, validate_message_id};
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::accounts::Identity;
use roost_messaging::service_handle::ServiceHandle;
use roost_messaging::session::Sessions;
use roost_messaging::webhooks::LocalSession;
use roost_proto::storage::{GroupEdit, Scope};
use roost_proto::v1::{Code, SendResponse};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::http_auth_and_errors;
use super::http_auth_and_errors::HttpError;

/// Maximum size of an HTTP API request body. Larger requests fail with `TOO_LARGE`.
const API_REQUEST_BYTES_MAX: usize = 2 << 20;

const OPENAPI_SPEC: &str = include_str!("../../../../proto/openapi.json");

type ApiResult = Result<Json<Value>, HttpError>;

pub(super) fn routes(services: Arc<ServiceHandle>) -> Router {
    Router::new()
        .route("/api/v1/openapi.json", get(openapi_spec))
        .route("/api/v1/messages", post(send_message))
        .route("/api/v1/messages/{to}/{id}", get(message_status))
        .route("/api/v1/users/{id}", put(put_user))
        .route("/api/v1/groups/{id}", put(put_group))
        .with_state(services)
}

/// A caller whose token has not been verified yet.
struct Caller {
    sessions: Arc<Sessions>,
    connection: Connection,
    token: String,
}

impl FromRequestParts<Arc<ServiceHandle>> for Caller {
    type Rejection = HttpError;

    async fn from_request_parts(
        request: &mut Parts,
        services: &Arc<ServiceHandle>,
    ) -> Result<Self, HttpError> {
        let connection = Connection::from_extensions(&request.extensions);
        connection.record_request();
        let header = request.headers.get(header::AUTHORIZATION);
        let parts = header.and_then(|value| value.to_str().ok()?.split_once(' '));
        let bearer = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        Ok(Self {
            sessions: Arc::clone(http_auth_and_errors::sessions(services)?),
            connection,
            token: bearer.map_or("", |(_, token)| token.trim()).to_owned(),
        })
    }
}

impl Caller {
    async fn authorize(&self, scope: Scope) -> Result<Identity, HttpError> {
        let accounts = &self.sessions.accounts;
        let login = accounts.log_in_service_account(&self.connection, &self.token, scope);
        Ok(login.await?)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewMessage {
    id: String,
    to: String,
    text: String,
    #[serde(default)]
    ttl_ms: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UserChange {
    #[serde(default)]
    name: String,
    suspended: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GroupChange {
    name: String,
    add: Vec<String>,
    remove: Vec<String>,
}

async fn openapi_spec(State(services): State<Arc<ServiceHandle>>) -> impl IntoResponse {
    let server = format!(
        r#""url": "{}/api/v1""#,
        services.context.config.web.base_path()
    );
    let spec = OPENAPI_SPEC.replacen(r#""url": "/api/v1""#, &server, 1);
    ([(header::CONTENT_TYPE, "application/json")], spec)
}

async fn send_message(caller: Caller, body: Body) -> ApiResult {
    let identity = caller.authorize(Scope::Send).await?;
    let NewMessage {
        id,
        to,
        text,
        ttl_ms,
    } = read_json(body).await?;
    let to = parse_recipient(&to, &id)?;
    if text.is_empty() {
        return Err(invalid("`text` must not be empty"));
    }
    let mut session = LocalSession::open(&caller.sessions, &identity.user, None).await?;
    let response = session.send(&to, &id, &text, ttl_ms).await?;
    Ok(message_json(&to, &id, &response))
}

async fn message_status(
    caller: Caller,
    path: Result<Path<(String, String)>, PathRejection>,
) -> ApiResult {
    let identity = caller.authorize(Scope::Send).await?;
    let Path((to, id)) = path.map_err(invalid)?;
    let to = parse_recipient(&to, &id)?;
    let mut session = LocalSession::open(&caller.sessions, &identity.user, None).await?;
    Ok(message_json(&to, &id, &session.status(&to, &id).await?))
}

async fn put_user(
    caller: Caller,
    id: Result<Path<String>, PathRejection>,
    body: Body,
) -> ApiResult {
    caller.authorize(Scope::Users).await?;
    let user = app_id_mapping::user(&id.map_err(invalid)?).map_err(invalid)?;
    let UserChange { name, suspended } = read_json(body).await?;
    let accounts = &caller.sessions.accounts;
    accounts.put_app_user(&user, &name, suspended).await?;
    Ok(account_json(&user))
}

async fn put_group(
    caller: Caller,
    id: Result<Path<String>, PathRejection>,
    body: Body,
) -> ApiResult {
    let identity = caller.authorize(Scope::Groups).await?;
    let group = app_id_mapping::group(&id.map_err(invalid)?).map_err(invalid)?;
    let GroupChange { name, add, remove } = read_json(body).await?;
    let users = |addresses: Vec<String>| {
        let users = addresses.iter().map(|member| app_id_mapping::parse(member));
        let users = users.map(|user| user.map(|user| user.to_string()));
        users.collect::<Result<_, _>>().map_err(invalid)
    };
    let edit = GroupEdit {
        name,
        add: users(add)?,
        remove: users(remove)?,
        ..GroupEdit::default()
    };
    let accounts = &caller.sessions.accounts;
    let not_added = accounts.manage_group(&identity, &group, edit).await?;
    let mut response = account_json(&group);
    response["not_added"] = not_added
        .iter()
        .map(|member| app_id_mapping::address(member))
        .collect();
    Ok(response)
}

/// Reads the body as a JSON object. The token is verified first, so unauthenticated clients cannot
/// make a node buffer a body.
async fn read_json<T: DeserializeOwned>(body: Body) -> Result<T, HttpError> {
    let reason = "the request body exceeds 2 MiB or was interrupted";
    let bytes = to_bytes(body, API_REQUEST_BYTES_MAX).await;
    let bytes = bytes.map_err(|_| client_errors::permanent(Code::TooLarge, reason))?;
    // Parse into a map first, because serde would otherwise also accept an array in place of an
    // object.
    let object: Map<String, Value> = serde_json::from_slice(&bytes).map_err(invalid)?;
    T::deserialize(Value::Object(object)).map_err(invalid)
}

fn parse_recipient(address: &str, id: &str) -> Result<UserId, HttpError> {
    validate_message_id(id).map_err(invalid)?;
    app_id_mapping::parse(address).map_err(invalid)
}

fn message_json(to: &UserId, id: &str, response: &SendResponse) -> Json<Value> {
    let seq = response.message_ref.map(|message_ref| message_ref.seq);
    let status = response
        .status()
        .as_str_name()
        .trim_start_matches("STATUS_");
    let to = app_id_mapping::address(to.as_str());
    Json(json!({"id": id, "to": to, "status": status.to_lowercase(), "seq": seq}))
}

fn account_json(user: &UserId) -> Json<Value> {
    let user = user.as_str();
    Json(json!({"address": app_id_mapping::address(user), "roost_id": user}))
}

fn invalid(error: impl ToString) -> HttpError {
    HttpError(client_errors::permanent(Code::Invalid, &error.to_string()))
}
