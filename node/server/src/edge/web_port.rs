//! The web port: serves the web app, sessions over WebSocket, accounts over gRPC-Web, the HTTP API,
//! and XMPP over WebSocket (RFC 7395). With TLS, it also serves native clients, so that one URL on
//! port 443 is enough for all apps.
//!
//! The web app stores its device key in the browser. Its content security policy therefore allows
//! connections only to this cluster's nodes, and CORS allows only pages from these nodes and from
//! `web.origins` to read this port's API responses.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use axum::extract::ws::WebSocketUpgrade;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router, middleware};
use futures::{FutureExt as _, TryFutureExt as _};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use roost_cluster::listener;
use roost_cluster::listener::http2::Http2Server;
use roost_cluster::listener::{
    Backpressure, Connection, ConnectionPermit, Listener, UNAUTHENTICATED_BYTES_MAX,
};
use roost_messaging::audit::Auditor;
use roost_messaging::push;
use roost_messaging::service_handle::ServiceHandle;
use roost_proto::accounts::accounts_server::AccountsServer;
use roost_xmpp::XmppServer;
use rustls::ServerConfig;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::service::Routes;
use tonic_web::GrpcWebLayer;
use tower::Layer as _;
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, CorsLayer};
use tower_http::services::ServeDir;

use super::accounts::{ACCOUNT_BYTES_MAX, AccountsService};
use super::http_auth_and_errors::HttpError;
use super::{admin_port, http_api, http_auth_and_errors, media, public_url, websocket};

/// The base content security policy: pages may load only what this node serves.
const BASE_CSP: &str = "default-src 'self'; img-src 'self' data: blob:; media-src 'self' blob:; \
     style-src 'self' 'unsafe-inline'; script-src 'self' 'wasm-unsafe-eval'; \
     frame-ancestors 'none'; form-action 'self'; connect-src 'self'";

/// Path of the WebSocket for native sessions.
const SESSION_PATH: &str = "/session";
/// Path of the WebSocket for XMPP.
const XMPP_PATH: &str = "/xmpp-websocket";

/// Initial size of a WebSocket's buffers, which grow for larger messages. Most WebSockets are idle,
/// and the default is 128 KiB.
const SOCKET_BUFFER_BYTES: usize = 2 * 1024;

/// Maximum size of a request head.
pub(super) const HEAD_BYTES_MAX: usize = 64 * 1024;

/// The handlers' shared state.
#[derive(Clone)]
struct WebState {
    services: Arc<ServiceHandle>,
    xmpp: Arc<XmppServer>,
    push_key: Arc<str>,
}

/// The WebSockets of one connection. They run as separate tasks, but count as part of that
/// connection and close with it.
#[derive(Clone, Default)]
struct Sockets {
    closed: CancellationToken,
    tracker: TaskTracker,
    /// The client that upgraded the connection. A proxy may have used the connection for other
    /// clients earlier.
    client: Arc<OnceLock<Connection>>,
}

impl Sockets {
    /// Registers a WebSocket for `client`. It counts as open until the token is dropped.
    fn register(&self, client: &Connection) -> TaskTrackerToken {
        self.client.get_or_init(|| client.clone());
        self.tracker.token()
    }

    /// Wraps `stream` so that a client's WebSockets are closed if it sends too many bytes before
    /// login. This is needed because a message is buffered until it is complete, and the message
    /// size limit can only be set once per connection.
    fn limit_pre_auth_bytes<S>(
        &self,
        stream: S,
    ) -> impl AsyncRead + AsyncWrite + Unpin + Send + use<S>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let sockets = self.clone();
        let mut bytes = 0;
        InspectReader::new(stream, move |read: &[u8]| {
            if sockets
                .client
                .get()
                .is_some_and(|client| !client.is_authenticated())
            {
                bytes += read.len();
                if bytes > UNAUTHENTICATED_BYTES_MAX {
                    sockets.closed.cancel();
                }
            }
        })
    }
}

/// The ALPN protocols (RFC 7301), in order of preference. Browsers offer both, and native clients
/// only the second.
pub(crate) const PROTOCOLS: [&str; 2] = ["http/1.1", "h2"];

/// Serves until `stopping` is canceled. `native` serves the connections that use HTTP/2.
pub(crate) async fn serve(
    listener: Listener,
    services: Arc<ServiceHandle>,
    auditor: Auditor,
    xmpp: Arc<XmppServer>,
    native: Arc<Http2Server>,
    tls: Option<Arc<ServerConfig>>,
    stopping: CancellationToken,
) {
    // The error can be ignored: an unreadable key file would already have prevented the node from
    // starting.
    let push_key = push::web_push_public_key(&services.context.config.push).unwrap_or_default();
    let routes = routes(
        auditor,
        WebState {
            services,
            xmpp,
            push_key: push_key.into(),
        },
    );
    let routes = Routes::from(routes).prepare();
    let tls = tls.map(TlsAcceptor::from);
    let connections = TaskTracker::new();
    let accept_stop = stopping.clone();
    let serve = move |stream, permit| {
        let routes = routes.clone();
        let tls = tls.clone();
        let stopping = stopping.clone();
        let native = Arc::clone(&native);
        // Boxed, because the cancellation wrapper would otherwise reserve space for this future
        // twice.
        let connection_task = Box::pin(async move {
            match tls {
                None => serve_connection(stream, permit, routes).await,
                // Boxed, so that the future does not keep space for the handshake and the stream.
                Some(tls) => match Box::pin(tls.accept(stream).map_ok(Box::new)).await {
                    Ok(stream) if stream.get_ref().1.alpn_protocol() == Some(b"h2") => {
                        native.serve_requests(stream, permit, None).await;
                    }
                    Ok(stream) => serve_connection(stream, permit, routes).await,
                    Err(error) => tracing::debug!(%error, "TLS handshake failed"),
                },
            }
        });
        async move {
            stopping.run_until_cancelled(connection_task).await;
        }
    };
    listener
        .accept(connections.clone(), accept_stop, serve)
        .await;
    connections.close();
    connections.wait().await;
}

async fn serve_connection<S>(stream: S, permit: Arc<ConnectionPermit>, routes: Routes)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let sockets = Sockets::default();
    let _close_guard = sockets.closed.clone().drop_guard();
    let stream = sockets.limit_pre_auth_bytes(Backpressure::new(stream));
    let requests = listener::request_service(routes, Arc::clone(&permit), None);
    // Insert the extension here, because a layer on the router would copy every route for each
    // connection.
    let request_sockets = sockets.clone();
    let requests = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(request_sockets.clone());
        requests.call(request)
    });
    let mut http1 = Builder::new();
    http1.timer(TokioTimer::new()).max_buf_size(HEAD_BYTES_MAX);
    let connection = http1.serve_connection(TokioIo::new(stream), requests);
    // Boxed, so that the HTTP state is freed when the connection becomes a WebSocket.
    if let Err(error) = Box::pin(connection.with_upgrades()).await {
        tracing::debug!(%error, "connection failed");
    }
    // Wait for the WebSockets, which outlive the last HTTP response.
    sockets.tracker.close();
    sockets.tracker.wait().await;
}

fn routes(auditor: Auditor, web: WebState) -> Router {
    let services = Arc::clone(&web.services);
    let base_path = services.context.config.web.base_path();
    let service = AccountsService::new(Arc::clone(&services), auditor.clone());
    let service = AccountsServer::new(service).max_decoding_message_size(ACCOUNT_BYTES_MAX);
    // Endpoints that the web app calls, including from pages served by other nodes.
    let api_routes = Router::new()
        .route("/chat.json", get(web_app_config))
        .with_state(web.clone())
        .route_service(
            "/roost.accounts.v1.Accounts/{call}",
            GrpcWebLayer::new().layer(service),
        )
        .merge(media::routes(Arc::clone(&services), &base_path))
        .layer(cors_layer(Arc::clone(&services)));
    let routes = Router::new()
        .route(SESSION_PATH, get(open_session))
        .route(XMPP_PATH, get(open_xmpp))
        .route("/.well-known/host-meta", get(host_meta))
        .route("/.well-known/host-meta.json", get(host_meta_json))
        // The console's files are not secret, but only the admin port has a use for them.
        .nest_service(
            &format!("/{}", admin_port::CONSOLE_DIR),
            get(StatusCode::NOT_FOUND),
        );
    let routes = match services.context.config.web.directory() {
        Some(files) => {
            let files = ServeDir::new(files).precompressed_br().precompressed_gzip();
            let files = middleware::from_fn(allow_script_imports).layer(files);
            routes.fallback_service(middleware::from_fn(set_cache_control).layer(files))
        }
        None => routes.route("/", get(web_app_missing)),
    };
    let routes = routes
        // Only a request that matches a route counts as valid.
        .route_layer(middleware::map_request(async |request: Request| {
            Connection::from_extensions(request.extensions()).record_request();
            request
        }))
        .with_state(web)
        .merge(api_routes)
        .merge(http_api::routes(Arc::clone(&services), auditor))
        .layer(middleware::map_response(move |response: Response| {
            std::future::ready(with_security_headers(&services, response))
        }));
    public_url::mount(routes, base_path)
}

/// Allows cross-origin requests from other nodes' pages and from `web.origins`.
fn cors_layer(services: Arc<ServiceHandle>) -> CorsLayer {
    let is_allowed = move |origin: &HeaderValue, _: &_| {
        let origin = origin.to_str().unwrap_or_default();
        let config = &services.context.config.web;
        config.origins.iter().any(|allowed| allowed == origin)
            || origins(&services).iter().any(|allowed| allowed == origin)
    };
    CorsLayer::new()
        .allow_origin(AllowOrigin::predicate(is_allowed))
        .allow_methods(Any)
        // A wildcard would not allow `authorization`.
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(Any)
}

/// Returns the web URLs of all nodes.
fn web_urls(services: &ServiceHandle) -> Vec<String> {
    let placement = services.context.placement();
    let nodes = placement.nodes().values();
    let urls = nodes.map(|node| node.web_url.clone());
    urls.filter(|url| !url.is_empty()).collect()
}

/// Returns the distinct origins of [`web_urls`]. CORS and the content security policy need them
/// without paths.
fn origins(services: &ServiceHandle) -> BTreeSet<String> {
    let urls = web_urls(services);
    urls.iter()
        .filter_map(|url| public_url::origin(url))
        .collect()
}

fn with_security_headers(services: &ServiceHandle, mut response: Response) -> Response {
    // Allow connections to all nodes, because a page fails over to another node if its own node
    // dies.
    let mut policy = BASE_CSP.to_owned();
    for url in origins(services) {
        // Sessions use the same origin with `ws` or `wss`.
        let websocket_url = url.replacen("http", "ws", 1);
        policy.push_str(&format!(" {url} {websocket_url}"));
    }
    let headers = response.headers_mut();
    if let Ok(policy) = HeaderValue::try_from(policy) {
        headers.insert(header::CONTENT_SECURITY_POLICY, policy);
    }
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

/// Lets browsers cache files that have a content hash in their name. All other files must be
/// revalidated. Modification times are ignored, because after a switch to an older build its files
/// would appear unmodified. The web app's service worker caches each build as a unit.
async fn set_cache_control(mut request: Request, next: middleware::Next) -> Response {
    let name = request.uri().path().trim_end_matches(".js");
    let hash = name.rsplit_once('-').map_or("", |(_, hash)| hash);
    let is_hash_char = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit();
    let is_hashed = hash.len() == 8 && hash.bytes().all(is_hash_char);
    request.headers_mut().remove(header::IF_MODIFIED_SINCE);
    let mut response = next.run(request).await;
    let cache_control = if is_hashed && response.status().is_success() {
        "max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    let headers = response.headers_mut();
    headers.insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static(cache_control),
    );
    response
}

/// Lets pages on other origins import the SDK, because browsers fetch modules with CORS. The
/// scripts are public, and a header that does not vary by origin keeps them cacheable.
async fn allow_script_imports(request: Request, next: middleware::Next) -> Response {
    let is_script = matches!(request.uri().path().rsplit('.').next(), Some("js" | "wasm"));
    let headers = is_script.then_some([ALLOW_ANY_ORIGIN]);
    (headers, next.run(request).await).into_response()
}

async fn web_app_missing() -> (StatusCode, &'static str) {
    let message = "This node does not serve the web app: build it with `cargo xtask web` and put \
         it next to the binary as `web`, or set web.static_dir.\n";
    (StatusCode::NOT_FOUND, message)
}

/// Returns the configuration that the web app needs before it has an account.
async fn web_app_config(State(web): State<WebState>) -> Json<Value> {
    Json(json!({
        "nodes": web_urls(&web.services),
        // Used to subscribe to the browser's push service (RFC 8292, section 3.2).
        "push_key": *web.push_key,
    }))
}

/// Opens a session of the native protocol.
async fn open_session(
    State(web): State<WebState>,
    Extension(connection): Extension<Connection>,
    Extension(sockets): Extension<Sockets>,
    upgrade: WebSocketUpgrade,
) -> Result<Response, HttpError> {
    let sessions = Arc::clone(http_auth_and_errors::sessions(&web.services)?);
    let bytes_max = websocket::frame_bytes_max(&web.services.context.config.queue);
    let token = sockets.register(&connection);
    Ok(with_limits(upgrade, bytes_max).on_upgrade(move |socket| {
        websocket::serve(socket, &sessions, connection, sockets.closed).map(|()| drop(token))
    }))
}

async fn open_xmpp(
    State(web): State<WebState>,
    Extension(connection): Extension<Connection>,
    Extension(sockets): Extension<Sockets>,
    upgrade: WebSocketUpgrade,
) -> Response {
    let bytes_max = web.xmpp.stanza_bytes_max();
    let upgrade = upgrade.protocols(["xmpp"]);
    let token = sockets.register(&connection);
    with_limits(upgrade, bytes_max).on_upgrade(async move |socket| {
        let session = web.xmpp.serve_websocket(socket, connection);
        sockets.closed.run_until_cancelled(session).await;
        drop(token);
    })
}

/// Limits a WebSocket's messages to `bytes_max`, and gives it small buffers.
fn with_limits(upgrade: WebSocketUpgrade, bytes_max: usize) -> WebSocketUpgrade {
    upgrade
        .max_message_size(bytes_max)
        .max_frame_size(bytes_max)
        .read_buffer_size(SOCKET_BUFFER_BYTES)
        .write_buffer_size(SOCKET_BUFFER_BYTES)
}

/// Link relation for the XMPP WebSocket (XEP-0156).
const XMPP_LINK_RELATION: &str = "urn:xmpp:alt-connections:websocket";
/// Allows clients on pages from any origin to fetch a public resource.
const ALLOW_ANY_ORIGIN: (HeaderName, &str) = (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*");

async fn host_meta(State(web): State<WebState>, headers: HeaderMap) -> impl IntoResponse {
    let address = public_url::websocket_url(&web.services.context.config, &headers, XMPP_PATH);
    let text = format!(
        "<?xml version='1.0' encoding='utf-8'?>\n<XRD \
         xmlns='http://docs.oasis-open.org/ns/xri/xrd-1.0'><Link rel='{XMPP_LINK_RELATION}' \
         href='{address}'/></XRD>\n"
    );
    (
        [
            (header::CONTENT_TYPE, "application/xrd+xml"),
            ALLOW_ANY_ORIGIN,
        ],
        text,
    )
}

async fn host_meta_json(State(web): State<WebState>, headers: HeaderMap) -> impl IntoResponse {
    let address = public_url::websocket_url(&web.services.context.config, &headers, XMPP_PATH);
    (
        [ALLOW_ANY_ORIGIN],
        Json(json!({"links": [{"rel": XMPP_LINK_RELATION, "href": address}]})),
    )
}
