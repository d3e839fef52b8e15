//! The admin port: serves the admin API over HTTP/2, and the operator console over HTTP/1.1.
//!
//! The port is on a loopback address, but any site that the operator visits can make their browser
//! send requests to it. Such a site can neither read nor drive the console:
//!
//! - Every call needs the admin token in a header. There are no cookies for a browser to add.
//! - Responses have no CORS headers, and requests from another origin are rejected.
//! - `Host` must be an IP address or `localhost`, which defeats DNS rebinding.
//! - The page cannot be framed, and loads only its own files.

use std::convert::Infallible;
use std::fmt::Display;
use std::io::{self, Cursor};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{self, HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post_service};
use axum::{Router, middleware};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use roost_base::config::Web;
use roost_cluster::listener::http2::Http2Server;
use roost_cluster::listener::{Connection, ConnectionPermit, Listener, Socket, request_service};
use roost_proto::admin::admin_server::SERVICE_NAME;
use tokio::io::AsyncReadExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tonic::service::Routes;
use tonic_web::GrpcWebLayer;
use tower::{Layer as _, Service};
use tower_http::services::ServeDir;

use super::web_port::HEAD_BYTES_MAX;

/// Maximum size of an admin request. These requests contain only a few names.
pub const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// Subdirectory of the web app that holds the console's files.
pub(super) const CONSOLE_DIR: &str = "operator-console";

/// The calls that a browser can make. None of them returns message content.
const CONSOLE_CALLS: [&str; 5] = [
    "Status",
    "SetNodeState",
    "GetAccount",
    "SuspendAccount",
    "SignOutAccount",
];

/// The first bytes of an HTTP/2 connection (RFC 9113, section 3.4). No HTTP/1.1 method starts with
/// them.
const HTTP2_PREFIX: [u8; 3] = *b"PRI";

const RESPONSE_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src \
         'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];

/// Returns the link to the console at `address` (`host:port`). The token is in the fragment, which
/// browsers do not send.
pub fn console_link(address: impl Display, token: &str) -> String {
    format!("http://{address}/#token={token}")
}

/// Returns the directory with the console's files, if they are installed. A node that serves a
/// custom web app uses the console that was installed with its binary.
#[must_use]
pub fn console_files(web: &Web) -> Option<PathBuf> {
    let web_apps = [web.directory(), Web::default().directory()];
    let mut directories = web_apps.into_iter().flatten();
    directories.find_map(|web_app| Some(web_app.join(CONSOLE_DIR)).filter(|dir| dir.is_dir()))
}

/// Returns routes that translate the console's gRPC-Web calls for the gRPC service `admin`.
pub fn grpc_web<S>(admin: S) -> Router
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S: Clone + Send + Sync + 'static,
    S::Future: Send,
{
    let admin = post_service(GrpcWebLayer::new().layer(admin));
    CONSOLE_CALLS.iter().fold(Router::new(), |routes, call| {
        routes.route(&format!("/{SERVICE_NAME}/{call}"), admin.clone())
    })
}

/// Adds the console's files to `api`, which must check the admin token itself, and protects both
/// from other sites.
pub fn console(web: &Web, api: Router) -> Routes {
    let routes = match console_files(web) {
        Some(files) => api.fallback_service(ServeDir::new(files)),
        None => api.route("/", get((StatusCode::NOT_FOUND, CONSOLE_MISSING))),
    };
    Routes::from(routes.layer(middleware::from_fn(reject_other_sites))).prepare()
}

const CONSOLE_MISSING: &str = "The console is not installed: build it with `cargo xtask web` and \
     put the result next to the binary as `web`.\n";

/// Serves `console` to HTTP/1.1 clients and `grpc` to HTTP/2 clients until `stopping` is canceled,
/// and then waits for the open gRPC calls to finish.
pub async fn serve(
    listener: Listener,
    console: Routes,
    grpc: Option<Arc<Http2Server>>,
    stopping: CancellationToken,
) {
    let connections = TaskTracker::new();
    let accept_stop = stopping.clone();
    let serve = move |socket, permit| {
        let (console, grpc, stopping) = (console.clone(), grpc.clone(), stopping.clone());
        async move {
            if let Err(error) = serve_connection(socket, permit, console, grpc, &stopping).await {
                tracing::debug!(%error, "connection failed");
            }
        }
    };
    listener
        .accept(connections.clone(), accept_stop, serve)
        .await;
    connections.close();
    connections.wait().await;
}

async fn serve_connection(
    socket: Socket,
    permit: Arc<ConnectionPermit>,
    console: Routes,
    grpc: Option<Arc<Http2Server>>,
    stopping: &CancellationToken,
) -> io::Result<()> {
    let (mut reader, writer) = tokio::io::split(socket);
    let mut prefix = [0; HTTP2_PREFIX.len()];
    // The listener closes a connection that does not send a request in time.
    let read = stopping.run_until_cancelled(reader.read_exact(&mut prefix));
    read.await.ok_or(io::ErrorKind::Interrupted)??;
    let stream = tokio::io::join(Cursor::new(prefix).chain(reader), writer);
    if let Some(grpc) = grpc.filter(|_| prefix == HTTP2_PREFIX) {
        grpc.serve_requests(stream, permit, None).await;
        return Ok(());
    }
    let mut http1 = http1::Builder::new();
    http1.timer(TokioTimer::new()).max_buf_size(HEAD_BYTES_MAX);
    let requests = request_service(console, permit, None);
    let connection = http1.serve_connection(TokioIo::new(stream), requests);
    let result = stopping.run_until_cancelled(connection).await;
    result.unwrap_or(Ok(())).map_err(io::Error::other)
}

async fn reject_other_sites(request: Request, next: middleware::Next) -> Response {
    let response = if is_own_site(request.headers()) {
        Connection::from_extensions(request.extensions()).record_request();
        next.run(request).await
    } else {
        let reason = "Open the console at localhost or an IP address; see `roost console`.\n";
        (StatusCode::FORBIDDEN, reason).into_response()
    };
    (RESPONSE_HEADERS, response).into_response()
}

/// Whether the request is for a host that no DNS server controls, and comes from no other origin.
/// Any port is allowed, because a tunnel may change it.
fn is_own_site(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST);
    let Some(host) = host.and_then(|host| Authority::try_from(host.as_bytes()).ok()) else {
        return false;
    };
    let name = host.host().trim_matches(['[', ']']);
    let mut origins = headers.get_all(header::ORIGIN).iter();
    (name == "localhost" || name.parse::<IpAddr>().is_ok())
        && origins.all(|origin| *origin == format!("http://{host}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_names_and_their_own_origin_are_accepted() {
        for (host, origin, expected) in [
            ("127.0.0.1:7650", None, true),
            ("localhost:9000", Some("http://localhost:9000"), true),
            ("[::1]:7650", Some("http://[::1]:7650"), true),
            ("", None, false),
            ("evil.example:7650", None, false),
            ("evil.example:7650", Some("http://evil.example:7650"), false),
            ("127.0.0.1.evil.example", None, false),
            ("localhost.evil.example", None, false),
            ("127.0.0.1:7650", Some("http://evil.example"), false),
            ("127.0.0.1:7650", Some("http://127.0.0.1:7700"), false),
            ("127.0.0.1:7650", Some("null"), false),
        ] {
            let headers = [(header::HOST, Some(host)), (header::ORIGIN, origin)].into_iter();
            let headers = headers.filter_map(|(name, value)| Some((name, value?.parse().ok()?)));
            let actual = is_own_site(&headers.collect());
            assert_eq!(actual, expected, "{host} {origin:?}");
        }
    }
}
