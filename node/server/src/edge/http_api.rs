//! The API for programs: HTTP and JSON, with the token of a service. `proto/openapi.json` describes it.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::header;
use axum::http::request::Parts;
use axum::response::IntoResponse;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use roost_base::app_ids;
use roost_base::types::{UserId, check_message_id};
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::accounts::Identity;
use roost_messaging::service_handle::Gate;
use roost_messaging::session::Sessions;
use roost_messaging::webhooks::Line;
use roost_proto::storage::{GroupEdit, Scope};
use roost_proto::v1::{Code, SendResponse};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::http_request;
use super::http_request::Rejected;

/// Bytes of a program's request. A larger one gets `TOO_LARGE`.
const API_REQUEST_BYTES_MAX: usize = 2 << 20;

const DESCRIPTION: &str = include_str!("../../../../proto/openapi.json");

type Answer = Result<Json<Value>, Rejected>;

pub(super) fn routes(gate: Arc<Gate>) -> Router {
    Router::new()
        .route("/api/v1/openapi.json", get(description))
        .route("/api/v1/messages", post(send))
        .route("/api/v1/messages/{to}/{id}", get(ticks))
        .route("/api/v1/users/{id}", put(put_user))
        .route("/api/v1/groups/{id}", put(put_group))
        .with_state(gate)
}

/// A request whose token is not checked yet.
struct Caller {
    sessions: Arc<Sessions>,
    connection: Connection,
    token: String,
}

impl FromRequestParts<Arc<Gate>> for Caller {
    type Rejection = Rejected;

    async fn from_request_parts(request: &mut Parts, gate: &Arc<Gate>) -> Result<Self, Rejected> {
        let connection = Connection::of(&request.extensions);
        connection.has_asked();
        let header = request.headers.get(header::AUTHORIZATION);
        let words = header.and_then(|value| value.to_str().ok()?.split_once(' '));
        let bearer = words.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        Ok(Self {
            sessions: Arc::clone(http_request::sessions(gate)?),
            connection,
            token: bearer.map_or("", |(_, token)| token.trim()).to_owned(),
        })
    }
}

impl Caller {
    async fn with(&self, right: Scope) -> Result<Identity, Rejected> {
        let accounts = &self.sessions.accounts;
        let login = accounts.log_in_service(&self.connection, &self.token, right);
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

async fn description(State(gate): State<Arc<Gate>>) -> impl IntoResponse {
    let server = format!(r#""url": "{}/api/v1""#, gate.context.config.web.base_path());
    let description = DESCRIPTION.replacen(r#""url": "/api/v1""#, &server, 1);
    ([(header::CONTENT_TYPE, "application/json")], description)
}

async fn send(caller: Caller, body: Body) -> Answer {
    let by = caller.with(Scope::Send).await?;
    let NewMessage {
        id,
        to,
        text,
        ttl_ms,
    } = read(body).await?;
    let to = recipient(&to, &id)?;
    if text.is_empty() {
        return Err(invalid("`text` is empty"));
    }
    let mut line = Line::open(&caller.sessions, &by.user, None).await?;
    let response = line.send(&to, &id, &text, ttl_ms).await?;
    Ok(message(&to, &id, &response))
}

async fn ticks(caller: Caller, path: Result<Path<(String, String)>, PathRejection>) -> Answer {
    let by = caller.with(Scope::Send).await?;
    let Path((to, id)) = path.map_err(invalid)?;
    let to = recipient(&to, &id)?;
    let mut line = Line::open(&caller.sessions, &by.user, None).await?;
    Ok(message(&to, &id, &line.status(&to, &id).await?))
}

async fn put_user(caller: Caller, id: Result<Path<String>, PathRejection>, body: Body) -> Answer {
    caller.with(Scope::Users).await?;
    let user = app_ids::user(&id.map_err(invalid)?).map_err(invalid)?;
    let UserChange { name, suspended } = read(body).await?;
    let accounts = &caller.sessions.accounts;
    accounts.put_app_user(&user, &name, suspended).await?;
    Ok(account(&user))
}

async fn put_group(caller: Caller, id: Result<Path<String>, PathRejection>, body: Body) -> Answer {
    let by = caller.with(Scope::Groups).await?;
    let group = app_ids::group(&id.map_err(invalid)?).map_err(invalid)?;
    let GroupChange { name, add, remove } = read(body).await?;
    let users = |addresses: Vec<String>| {
        let users = addresses.iter().map(|it| app_ids::parse(it));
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
    let not_added = accounts.manage_group(&by, &group, edit).await?;
    let mut response = account(&group);
    response["not_added"] = not_added.iter().map(|it| app_ids::address(it)).collect();
    Ok(response)
}

/// Reads a JSON object. The caller has checked the token, so strangers cannot make a node hold a body.
async fn read<T: DeserializeOwned>(body: Body) -> Result<T, Rejected> {
    let why = "the request has more than 2 MiB, or has broken off";
    let bytes = to_bytes(body, API_REQUEST_BYTES_MAX).await;
    let bytes = bytes.map_err(|_| client_errors::last(Code::TooLarge, why))?;
    // Serde would also take a list for an object.
    let object: Map<String, Value> = serde_json::from_slice(&bytes).map_err(invalid)?;
    T::deserialize(Value::Object(object)).map_err(invalid)
}

fn recipient(address: &str, id: &str) -> Result<UserId, Rejected> {
    check_message_id(id).map_err(invalid)?;
    app_ids::parse(address).map_err(invalid)
}

fn message(to: &UserId, id: &str, response: &SendResponse) -> Json<Value> {
    let seq = response.message_ref.map(|place| place.seq);
    let status = response
        .status()
        .as_str_name()
        .trim_start_matches("STATUS_");
    let to = app_ids::address(to.as_str());
    Json(json!({"id": id, "to": to, "status": status.to_lowercase(), "seq": seq}))
}

fn account(user: &UserId) -> Json<Value> {
    let user = user.as_str();
    Json(json!({"address": app_ids::address(user), "roost_id": user}))
}

fn invalid(error: impl ToString) -> Rejected {
    Rejected(client_errors::last(Code::Invalid, &error.to_string()))
}
