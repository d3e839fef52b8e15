//! The OpenAPI 3.1 description. `proto/openapi.json` is a generated copy.

use roost_messaging::webhooks::{WebhookRequest, WebhookResponse};
use utoipa::OpenApi as _;
use utoipa::openapi::path::Operation;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{Content, Paths, Ref, RefOr, ResponseBuilder, Server};
use utoipa_axum::router::OpenApiRouter;

use super::{BASE_PATH, operations};
use crate::edge::http_auth_and_errors::Rejection;

const REJECTED: &str = "400 INVALID, 401 UNAUTHENTICATED, 403 FORBIDDEN or SUSPENDED, 404 \
    NOT_FOUND, 409 ALREADY_EXISTS, 413 TOO_LARGE and 507 QUEUE_FULL or SENDER_QUOTA are permanent \
    errors. After 429, 500 or 503, or if there is no response, repeat the request.";

#[derive(utoipa::OpenApi)]
#[openapi(
    info(
        title = "Roost HTTP API",
        version = "1",
        description = "Send messages and files from a service account, and manage and moderate \
            your app's users and groups. Every request is safe to retry on any node, and unknown \
            fields are rejected. Each operation's `security` names the scope that it requires. An \
            `id` in a path is your app's own id. An address is `user:ID`, `group:ID`, a phone \
            number, the name of a service account, or any other Roost id. See docs/build/backend-api.md.",
        license(name = "Apache 2.0", identifier = "Apache-2.0"),
    ),
    components(schemas(Rejection, WebhookRequest, WebhookResponse))
)]
struct Api;

#[derive(utoipa::OpenApi)]
#[openapi(paths(receive_messages))]
struct Webhooks;

/// Receive messages or events.
#[utoipa::path(post, path = "messages", request_body = WebhookRequest,
    params(
        ("Roost-Timestamp" = u64, Header, description = "Seconds since the Unix epoch."),
        ("Roost-Signature" = String, Header, description = "`sha256=` followed by the hex-encoded \
            HMAC-SHA-256 of the timestamp, a period and the body, keyed with the webhook secret."),
    ),
    responses((status = "2XX", body = WebhookResponse, description = "Acknowledges the request, \
        which is repeated after any other response or a 10 s timeout.")))]
#[expect(dead_code, reason = "the app's backend implements this operation")]
fn receive_messages() {}

/// Returns the description as JSON. `base_path` is the path of `web.url`.
pub(super) fn describe(base_path: &str) -> String {
    let mut router = OpenApiRouter::with_openapi(Api::openapi());
    for (schemas, mut paths, handler) in operations() {
        for item in paths.paths.values_mut() {
            let methods = [
                &mut item.get,
                &mut item.put,
                &mut item.post,
                &mut item.delete,
            ];
            for operation in methods.into_iter().flatten() {
                let rejected = || RefOr::Ref(Ref::from_response_name("Rejected"));
                let errors = ["4XX", "5XX"].map(|status| (status.to_owned(), rejected()));
                operation.responses.responses.extend(errors);
            }
        }
        router = router.routes((schemas, paths, handler));
    }
    let mut api = router.into_openapi();
    api.servers = Some(vec![Server::new(format!("{base_path}{BASE_PATH}"))]);
    api.webhooks = Some(Webhooks::openapi().paths);
    let components = api.components.get_or_insert_default();
    let token = HttpBuilder::new()
        .scheme(HttpAuthScheme::Bearer)
        .description(Some("The token printed by `roost account token`."));
    components.add_security_scheme("token", SecurityScheme::Http(token.build()));
    let rejection = Content::new(Some(Ref::from_schema_name("Rejection")));
    let rejected = ResponseBuilder::new()
        .description(REJECTED)
        .content("application/json", rejection);
    components
        .responses
        .insert("Rejected".to_owned(), rejected.build().into());
    api.to_pretty_json().expect("all keys are strings") + "\n"
}

/// Returns the path and the description of one handler.
pub(super) fn only_operation(paths: &Paths) -> (&str, &Operation) {
    let mut operations = paths.paths.iter().flat_map(|(path, item)| {
        let methods = [&item.get, &item.put, &item.post, &item.delete];
        methods.into_iter().flatten().map(move |it| (&path[..], it))
    });
    operations.next().expect("a handler has an operation")
}

#[cfg(test)]
mod tests {
    use std::fs;

    /// Regenerates the copy, and fails if it changed.
    #[test]
    fn openapi_reference_is_up_to_date() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/openapi.json");
        let text = super::describe("");
        if fs::read_to_string(file).unwrap_or_default() != text {
            fs::write(file, text).expect("the checkout is writable");
            panic!("proto/openapi.json was out of date and has been regenerated; commit it");
        }
    }
}
