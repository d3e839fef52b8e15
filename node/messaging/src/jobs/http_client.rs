//! The HTTP client for all external services (contract C11). Errors never contain a URL, phone
//! number, token or message text.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{ClientBuilder, IntoUrl, Request, RequestBuilder, Response, header, redirect};
use ring::hmac;
use roost_cluster::tls;
use roost_connector::Connector;
use serde_json::Value;
use tokio::time::Instant;

use super::egress_proxy_config::EgressProxy;

/// Connection timeout, including the TLS handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for an entire request, including the response's body.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a request that ends without a response makes its client's connections suspect.
const SILENCE_MIN: Duration = Duration::from_secs(5);

/// An error from setting up the client of an external service.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A file cannot be read.
    #[error("failed to read {setting} {}: {source}", path.display())]
    File {
        /// The setting that specifies the file.
        setting: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A file's content is invalid for its setting.
    #[error("{setting} {} {reason}", path.display())]
    Content {
        /// The setting that specifies the file.
        setting: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// Description of the problem, printed after the file name.
        reason: &'static str,
    },
    /// TLS cannot be set up.
    #[error(
        "failed to create the HTTP client for {setting}; check that the system's ca-certificates \
         are installed and that HTTPS_PROXY and HTTP_PROXY are valid"
    )]
    Tls {
        /// The setting that configures the service.
        setting: &'static str,
        /// The underlying error.
        source: reqwest::Error,
    },
}

/// An HTTP client that does not follow redirects. Cheap to clone.
///
/// A request that times out replaces all of the client's connections. Keep-alives would not be
/// enough, because a middlebox may answer them, and HTTP/1.1 has none.
#[derive(Clone)]
pub(crate) struct Client(Arc<Pool>);

struct Pool {
    configure: Box<dyn Fn(ClientBuilder) -> reqwest::Result<ClientBuilder> + Send + Sync>,
    /// Owns the connections. Requests in progress keep a replaced client alive.
    current: Mutex<Arc<reqwest::Client>>,
}

/// A request that has no response yet. Its caller may time out first, so this acts when dropped.
struct PendingRequest<'a> {
    pool: &'a Pool,
    client: Arc<reqwest::Client>,
    /// `None` once the response has arrived.
    waiting_since: Option<Instant>,
}

/// Resolves names through the [`Connector`] for the HTTP libraries, which open their own sockets.
/// They race IPv6 against IPv4, and split their timeout among the addresses of each.
#[derive(Debug)]
pub(crate) struct Resolver;

/// Returns a client for the server at `url`, which uses the [`EgressProxy`] if there is one.
///
/// # Errors
/// Fails if TLS cannot be set up or the proxy URL is invalid.
pub(crate) fn client(url: &str) -> reqwest::Result<Client> {
    client_with(url, |builder| builder)
}

/// Like [`client`], with further options.
pub(crate) fn client_with(
    url: &str,
    configure: fn(ClientBuilder) -> ClientBuilder,
) -> reqwest::Result<Client> {
    let is_encrypted = url.starts_with("https:");
    Client::new(move |builder| {
        let builder = EgressProxy::from_env().configure(configure(builder))?;
        // Plain HTTP does not need the system's root certificates, which may be missing.
        Ok(if is_encrypted {
            builder
        } else {
            builder.tls_certs_only([])
        })
    })
}

impl Client {
    /// Creates a client that connects directly, unless `configure` adds a proxy.
    ///
    /// # Errors
    /// Fails if TLS cannot be set up or `configure` fails.
    pub(crate) fn new(
        configure: impl Fn(ClientBuilder) -> reqwest::Result<ClientBuilder> + Send + Sync + 'static,
    ) -> reqwest::Result<Self> {
        Ok(Self(Arc::new(Pool {
            current: Mutex::new(Arc::new(configure(builder())?.build()?)),
            configure: Box::new(configure),
        })))
    }

    /// Starts a request for [`Client::send`].
    pub(crate) fn get(&self, url: impl IntoUrl) -> RequestBuilder {
        self.0.current.lock().get(url)
    }

    /// Starts a request for [`Client::send`].
    pub(crate) fn post(&self, url: impl IntoUrl) -> RequestBuilder {
        self.0.current.lock().post(url)
    }

    /// Sends a request, and returns once the response's headers have arrived.
    ///
    /// # Errors
    /// Fails if the request is invalid, the connection fails, or [`REQUEST_TIMEOUT`] elapses.
    pub(crate) async fn send(&self, request: RequestBuilder) -> reqwest::Result<Response> {
        let request = request.build().map_err(reqwest::Error::without_url)?;
        self.execute(request).await
    }

    /// Like [`Client::send`], for a request that has been built.
    pub(crate) async fn execute(&self, request: Request) -> reqwest::Result<Response> {
        let mut pending = PendingRequest {
            pool: &self.0,
            client: Arc::clone(&self.0.current.lock()),
            waiting_since: Some(Instant::now()),
        };
        let response = pending.client.execute(request).await;
        let response = response.map_err(reqwest::Error::without_url)?;
        pending.waiting_since = None;
        Ok(response)
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        let is_silent = self
            .waiting_since
            .is_some_and(|it| it.elapsed() >= SILENCE_MIN);
        if !is_silent || !Arc::ptr_eq(&self.client, &self.pool.current.lock()) {
            return;
        }
        match (self.pool.configure)(builder()).and_then(ClientBuilder::build) {
            Ok(client) => *self.pool.current.lock() = Arc::new(client),
            Err(error) => tracing::warn!(%error, "failed to replace silent HTTP connections"),
        }
    }
}

/// Returns the addresses of `host`, in the order in which to try them.
///
/// # Errors
/// See [`Connector::resolve`].
pub(crate) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let connector = Connector::new(CONNECT_TIMEOUT);
    connector.resolve(&format!("{host}:{port}")).await
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move { Ok(Box::new(resolve(name.as_str(), 0).await?.into_iter()) as Addrs) })
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "this sets the resolver and the timeouts"
)]
fn builder() -> ClientBuilder {
    tls::install_provider();
    reqwest::Client::builder()
        .dns_resolver(Arc::new(Resolver))
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(REQUEST_TIMEOUT)
        .redirect(redirect::Policy::none())
        .no_proxy()
}

/// Reads a response body. Returns `None` if it exceeds `bytes_max`.
///
/// # Errors
/// Fails if the connection is lost or the request times out.
pub(crate) async fn read_body(
    mut response: Response,
    bytes_max: usize,
) -> reqwest::Result<Option<Vec<u8>>> {
    let mut body = Vec::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(reqwest::Error::without_url)?
    {
        if body.len() + chunk.len() > bytes_max {
            return Ok(None);
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Some(body))
}

/// Reads the file specified by a setting and trims surrounding whitespace.
///
/// # Errors
/// Fails if the file is unreadable or empty.
pub(crate) fn read_secret(setting: &'static str, path: &Path) -> Result<String, SetupError> {
    let text = std::fs::read_to_string(path).map_err(|source| SetupError::File {
        setting,
        path: path.to_owned(),
        source,
    })?;
    match text.trim() {
        "" => Err(SetupError::Content {
            setting,
            path: path.to_owned(),
            reason: "is empty",
        }),
        secret => Ok(secret.to_owned()),
    }
}

/// Signs a webhook request. `timestamp` is in seconds since the Unix epoch; the signature covers
/// it, so that the receiver can reject old requests.
pub(crate) fn sign_request(
    request: RequestBuilder,
    secret: &str,
    timestamp: u64,
    body: &Value,
) -> RequestBuilder {
    let body = body.to_string();
    let signature = signature(secret, timestamp, &body);
    request
        .header(header::CONTENT_TYPE, "application/json")
        .header("Roost-Timestamp", timestamp)
        .header("Roost-Signature", format!("sha256={signature}"))
        .body(body)
}

/// HMAC-SHA-256 of the timestamp, a dot and the body.
fn signature(secret: &str, timestamp: u64, body: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    hex::encode(hmac::sign(&key, format!("{timestamp}.{body}").as_bytes()).as_ref())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::net::TcpListener;

    use super::*;

    /// The first connection answers pings, but no requests.
    #[tokio::test]
    async fn silent_connection_is_replaced() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for is_silent in [true, false] {
                let service = service_fn(move |_| async move {
                    if is_silent {
                        tokio::time::pause();
                        tokio::time::advance(REQUEST_TIMEOUT).await;
                        tokio::time::resume();
                        std::future::pending::<()>().await;
                    }
                    io::Result::Ok(hyper::Response::new(String::new()))
                });
                let stream = TokioIo::new(listener.accept().await.unwrap().0);
                let server = http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(stream, service));
            }
        });
        let client = client_with(&url, ClientBuilder::http2_prior_knowledge).unwrap();
        let error = client.send(client.get(&url)).await.unwrap_err();
        assert!(error.is_timeout(), "{error:?}");
        client.send(client.get(&url)).await.unwrap();
    }

    /// The expected signature was computed with Python's `hmac` module.
    #[test]
    fn signature_covers_timestamp_and_body() {
        let body = concat!(
            r#"{"id":"0a","text":"12345 is your PIN for Roost. Do not share it.","#,
            r#""to":"+4915100000001"}"#,
        );
        assert_eq!(
            signature("secret", 1_700_000_000, body),
            "5755183dc9f4baaac357b87e3438c877bfe1792fefd6e0413287de5cb70d4e90"
        );
    }
}
