//! The HTTP and JSON API for bots and backends, authenticated with a service account token. It is
//! specified in `proto/openapi.json`, and `docs/BACKEND_API.md` explains it.
//!
//! A handler reaches the node only through its [`Caller`](request::Caller), whose type names the
//! required scope.

mod files;
mod groups;
mod messages;
mod pagination;
mod request;
mod users;

use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::{any, delete, get, post, put};
use axum::{Extension, Router};
use roost_cluster::router::client_errors;
use roost_messaging::service_handle::ServiceHandle;
use roost_proto::storage::AccessList;
use roost_proto::v1::Code;
use std::sync::Arc;

use self::request::ApiState;
use super::admin::Auditor;
use super::http_auth_and_errors::HttpError;

const OPENAPI_SPEC: &str = include_str!("../../../../../proto/openapi.json");

pub(super) fn routes(services: Arc<ServiceHandle>, auditor: Auditor) -> Router {
    let restrictions = |list: AccessList| {
        Router::new()
            .route("/", get(groups::list_restricted))
            .route(
                "/{user}",
                put(groups::set_restricted).delete(groups::set_restricted),
            )
            .layer(Extension(list))
    };
    let routes = Router::new()
        .route("/openapi.json", get(openapi_spec))
        .route("/messages", post(messages::send))
        .route("/messages/{to}/{id}", get(messages::status))
        .route("/broadcasts", post(messages::broadcast))
        .route("/files", post(files::upload))
        .route(
            "/files/{from}/{id}",
            get(files::download).delete(files::delete),
        )
        .route(
            "/users/{id}",
            get(users::get).put(users::put).delete(users::erase),
        )
        .route(
            "/users/{id}/devices",
            get(users::list_devices).delete(users::sign_out_all),
        )
        .route("/users/{id}/devices/{device}", delete(users::sign_out))
        .route("/users/{id}/groups", get(users::list_groups))
        .route("/users/{id}/peers", get(users::list_peers))
        .route(
            "/users/{id}/peers/{user}",
            put(users::allow_pair).delete(users::forbid_pair),
        )
        .route("/users/{id}/export", get(users::export))
        .route("/users/{id}/files/{file}", get(files::export))
        .route(
            "/groups/{id}",
            get(groups::get).put(groups::put).delete(groups::delete),
        )
        .route("/groups/{id}/members", get(groups::list_members))
        .route(
            "/groups/{id}/messages/{seq}",
            delete(groups::delete_message),
        )
        .nest("/groups/{id}/bans", restrictions(AccessList::Bans))
        .nest("/groups/{id}/mutes", restrictions(AccessList::Mutes))
        .route("/{*path}", any(unknown_endpoint));
    Router::new()
        .nest("/api/v1", routes)
        .with_state(ApiState { services, auditor })
}

async fn openapi_spec(State(api): State<ApiState>) -> impl IntoResponse {
    let server = format!(
        r#""url": "{}/api/v1""#,
        api.services.context.config.web.base_path()
    );
    let spec = OPENAPI_SPEC.replacen(r#""url": "/api/v1""#, &server, 1);
    ([(header::CONTENT_TYPE, "application/json")], spec)
}

async fn unknown_endpoint() -> HttpError {
    HttpError(client_errors::permanent(
        Code::NotFound,
        "no such endpoint; see /api/v1/openapi.json",
    ))
}
