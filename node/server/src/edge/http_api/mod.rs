//! The HTTP and JSON API for bots and backends, authenticated with a service account token.
//! `docs/build/backend-api.md` explains it.
//!
//! The handlers' annotations and types generate the [`openapi`] description, and the description
//! decides what [`request::admit`] accepts: the scope, and whether a query or a body is allowed.

mod accounts;
mod files;
mod groups;
mod messages;
mod openapi;
mod pagination;
mod request;
mod users;

use std::sync::Arc;

use axum::http::header;
use axum::routing::{any, get};
use axum::{Router, middleware};
use roost_cluster::router::client_errors;
use roost_messaging::audit::Auditor;
use roost_messaging::service_handle::ServiceHandle;
use roost_proto::v1::Code;
use utoipa_axum::router::UtoipaMethodRouter;
use utoipa_axum::routes;

use self::request::Admission;
use super::http_auth_and_errors::HttpError;

const BASE_PATH: &str = "/api/v1";

pub(super) fn routes(services: Arc<ServiceHandle>, auditor: Auditor) -> Router {
    let description = openapi::describe(&services.context.config);
    let description = ([(header::CONTENT_TYPE, "application/json")], description);
    let mut routes = Router::new()
        .route("/openapi.json", get(async || description))
        .route("/{*path}", any(unknown_endpoint));
    for (_, paths, handler) in operations() {
        let (path, operation) = openapi::only_operation(&paths);
        let admission = Admission::new(Arc::clone(&services), auditor.clone(), operation);
        let admit = middleware::from_fn_with_state(admission, request::admit);
        routes = routes.route(path, handler.route_layer(admit));
    }
    Router::new().nest(BASE_PATH, routes)
}

fn operations() -> Vec<UtoipaMethodRouter> {
    vec![
        routes!(messages::send_message),
        routes!(messages::get_message_status),
        routes!(messages::edit_message),
        routes!(messages::delete_own_message),
        routes!(messages::react),
        routes!(messages::set_typing),
        routes!(messages::broadcast),
        routes!(messages::delete_broadcast),
        routes!(files::upload_file),
        routes!(files::download_file),
        routes!(files::delete_file),
        routes!(files::export_file),
        routes!(users::get_user),
        routes!(users::put_user),
        routes!(users::erase_user),
        routes!(users::export_user),
        routes!(users::list_devices),
        routes!(users::sign_out_device),
        routes!(users::sign_out_all_devices),
        routes!(users::list_user_groups),
        routes!(users::list_peers),
        routes!(users::allow_pair),
        routes!(users::forbid_pair),
        routes!(users::delete_direct_message),
        routes!(groups::get_group),
        routes!(groups::put_group),
        routes!(groups::delete_group),
        routes!(groups::list_members),
        routes!(groups::delete_message),
        routes!(groups::list_bans),
        routes!(groups::ban_user),
        routes!(groups::unban_user),
        routes!(groups::list_mutes),
        routes!(groups::mute_user),
        routes!(groups::unmute_user),
        routes!(accounts::get_account),
        routes!(accounts::suspend_account),
        routes!(accounts::resume_account),
        routes!(accounts::sign_out_account),
        routes!(accounts::erase_account),
        routes!(accounts::delete_reported_message),
        routes!(accounts::delete_reported_file),
    ]
}

async fn unknown_endpoint() -> HttpError {
    HttpError(client_errors::permanent(
        Code::NotFound,
        "no such endpoint; see /api/v1/openapi.json",
    ))
}
