//! The OpenAPI 3.1 description. `proto/openapi.json` is a generated copy.

use roost_base::config::Config;
use roost_messaging::webhooks::before_send::{BeforeSendRequest, BeforeSendResponse};
use roost_messaging::webhooks::{WebhookRequest, WebhookResponse};
use serde_json::{Value, json};
use utoipa::openapi::path::Operation;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{Content, Paths, Ref, RefOr, ResponseBuilder, Server};
use utoipa::{IntoParams, OpenApi as _};
use utoipa_axum::router::OpenApiRouter;

use super::request::{Address, AppUserAddress, MemberAddress, UserAddress};
use super::{BASE_PATH, operations};
use crate::edge::http_auth_and_errors::Rejection;

/// The error statuses: their number, the name of their response, and its description.
const ERRORS: [(u16, &str, &str); 10] = [
    (400, "Invalid", "The request is invalid. Do not repeat it."),
    (
        401,
        "Unauthenticated",
        "The token is missing, wrong or revoked.",
    ),
    (
        403,
        "Forbidden",
        "The token lacks the scope, or the action is not allowed.",
    ),
    (
        404,
        "NotFound",
        "A user, group, message or file does not exist.",
    ),
    (
        409,
        "AlreadyExists",
        "The id has been used for another message.",
    ),
    (
        413,
        "TooLarge",
        "The request, message or file is too large.",
    ),
    (
        429,
        "TooManyRequests",
        "A rate limit is exceeded. Repeat the request.",
    ),
    (
        500,
        "Internal",
        "The outcome is unknown. Repeat the request.",
    ),
    (
        503,
        "Unavailable",
        "The cluster cannot serve the request now. Repeat it.",
    ),
    (507, "QueueFull", "A queue, group or file quota is full."),
];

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
    components(schemas(
        Address,
        UserAddress,
        MemberAddress,
        AppUserAddress,
        Rejection,
        WebhookRequest,
        WebhookResponse,
        BeforeSendRequest,
        BeforeSendResponse
    ))
)]
struct Api;

#[derive(utoipa::OpenApi)]
#[openapi(paths(receive_messages, check_messages))]
struct Webhooks;

/// The headers of a signed request.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "it only describes the headers")]
struct Signature {
    /// Seconds since the Unix epoch.
    #[param(rename = "Roost-Timestamp")]
    timestamp: u64,
    /// `sha256=` followed by the hex-encoded HMAC-SHA-256 of the timestamp, a period and the body,
    /// keyed with the secret.
    #[param(rename = "Roost-Signature")]
    signature: String,
}

/// Receive a service account's messages or events.
#[utoipa::path(post, path = "messages", tag = "webhooks", request_body = WebhookRequest,
    params(Signature),
    responses((status = 200, body = WebhookResponse, description = "Acknowledges the request, as \
        does any 2xx status. It is repeated after any other status or a 10 s timeout.")))]
#[expect(dead_code, reason = "the app's backend implements this operation")]
fn receive_messages() {}

/// Allow or reject users' messages, at `before_send.url`.
#[utoipa::path(post, path = "before_send", tag = "webhooks", request_body = BeforeSendRequest,
    params(Signature),
    responses((status = 200, body = BeforeSendResponse, description = "The verdicts.")))]
#[expect(dead_code, reason = "the app's backend implements this operation")]
fn check_messages() {}

/// Returns the description as JSON, for a node with these settings.
pub(super) fn describe(config: &Config) -> String {
    let base_path = config.web.base_path();
    let mut router = OpenApiRouter::with_openapi(Api::openapi());
    for (schemas, mut paths, handler) in operations() {
        for (path, item) in &mut paths.paths {
            let is_read = item.get.is_some();
            let methods = [
                &mut item.get,
                &mut item.put,
                &mut item.post,
                &mut item.patch,
                &mut item.delete,
            ];
            for operation in methods.into_iter().flatten() {
                complete(operation, path, is_read);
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
    for (_, name, description) in ERRORS {
        let rejection = Content::new(Some(Ref::from_schema_name("Rejection")));
        let response = ResponseBuilder::new().description(description);
        let response = response.content("application/json", rejection).build();
        components
            .responses
            .insert(name.to_owned(), response.into());
    }
    let mut api = json!(api);
    refine(&mut api, config);
    format!("{api:#}\n")
}

/// Adds the constraints that utoipa cannot express, and removes what misleads generators.
fn refine(api: &mut Value, config: &Config) {
    for (path, item) in api["paths"].as_object_mut().into_iter().flatten() {
        for operation in children(item) {
            // An optional body may be absent, but not null.
            if let Some(schema) =
                operation.pointer_mut("/requestBody/content/application~1json/schema")
                && let Some(object) = schema.pointer("/oneOf/0")
            {
                *schema = object.clone();
            }
            for parameter in operation
                .get_mut("parameters")
                .into_iter()
                .flat_map(children)
            {
                if let Some(schema) = parameter_schema(path, parameter["name"].as_str()) {
                    parameter["schema"] = schema;
                }
            }
        }
    }
    let schemas = &mut api["components"]["schemas"];
    for name in ["NewMessage", "NewBroadcast"] {
        let is_absent = |field: &str| json!({"properties": {field: {"type": "null"}}});
        schemas[name]["properties"]["ttl_ms"]["maximum"] = json!(config.queue.ttl_max_ms);
        schemas[name]["if"] = is_absent("file");
        schemas[name]["then"] =
            json!({"required": ["text"], "properties": {"text": {"minLength": 1}}});
        schemas[name]["else"] = is_absent("custom");
    }
    // utoipa copies the type of a page's items, for which generators would invent a name.
    for (name, schema) in schemas.as_object_mut().into_iter().flatten() {
        if let Some(item) = name.strip_prefix("Page_") {
            let item = json!({"$ref": format!("#/components/schemas/{item}")});
            schema["properties"]["items"]["items"] = item;
        }
    }
}

/// Returns the schema of a string parameter with restricted values.
fn parameter_schema(path: &str, name: Option<&str>) -> Option<Value> {
    let reference = |name| json!({"$ref": format!("#/components/schemas/{name}")});
    let pattern = |pattern| json!({"type": "string", "pattern": pattern});
    Some(match (path.split('/').nth(1)?, name?) {
        (_, "to" | "from") => reference("Address"),
        ("accounts", "user") => reference("UserAddress"),
        ("accounts", "file") => pattern("^[0-9a-f]{32}$"),
        (_, "user") if path.contains("/messages/") => reference("MemberAddress"),
        (_, "user") => reference("AppUserAddress"),
        ("messages" | "broadcasts", "id") => pattern(r"^[^\x00]{1,64}$"),
        (_, "id") => json!({"type": "string", "minLength": 1, "maxLength": 255}),
        _ => return None,
    })
}

fn children(value: &mut Value) -> Vec<&mut Value> {
    match value {
        Value::Array(items) => items.iter_mut().collect(),
        Value::Object(fields) => fields.values_mut().collect(),
        _ => Vec::new(),
    }
}

/// Adds an operation's errors, and the tag by which generators group it into a class.
fn complete(operation: &mut Operation, path: &str, is_read: bool) {
    let tag = match path.split('/').nth(1) {
        Some(tag @ ("accounts" | "files" | "groups" | "users")) => tag,
        Some(_) | None => "messages",
    };
    operation.tags = Some(vec![tag.to_owned()]);
    for (status, name, _) in ERRORS {
        let is_possible = match status {
            409 => path == "/messages",
            507 => !is_read,
            _ => true,
        };
        if is_possible {
            let response = RefOr::Ref(Ref::from_response_name(name));
            (operation.responses.responses).insert(status.to_string(), response);
        }
    }
}

/// Returns the path and the description of one handler.
pub(super) fn only_operation(paths: &Paths) -> (&str, &Operation) {
    let mut operations = paths.paths.iter().flat_map(|(path, item)| {
        let methods = [&item.get, &item.put, &item.post, &item.patch, &item.delete];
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
        let text = super::describe(&super::Config::default());
        if fs::read_to_string(file).unwrap_or_default() != text {
            fs::write(file, text).expect("the checkout is writable");
            panic!("proto/openapi.json was out of date and has been regenerated; commit it");
        }
    }
}
