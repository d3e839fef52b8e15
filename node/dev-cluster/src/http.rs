//! HTTP requests to a node's endpoints, such as `/readyz` and `/metrics`.

#![allow(
    clippy::disallowed_methods,
    reason = "one request to an IP address, with a deadline"
)]

use std::io;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use rustls::{ClientConfig, RootCertStore};

/// Keeps no connections, because nodes restart and callers use several runtimes.
static CLIENT: LazyLock<reqwest::Client> = LazyLock::new(|| {
    // These endpoints have no TLS. Without a config, reqwest would load the system's certificates.
    let tls = ClientConfig::builder_with_provider(roost_api::tls::crypto_provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .pool_max_idle_per_host(0)
        .redirect(reqwest::redirect::Policy::none())
        .build()
        .expect("the options are valid")
});

/// A node's HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The body as text.
    pub body: String,
}

/// Sends a GET request for `path` to `address`. `request_timeout` applies to the whole exchange.
///
/// # Errors
///
/// Fails if the connection fails, the request times out, or the response is not HTTP.
pub async fn get(
    address: SocketAddr,
    path: &str,
    request_timeout: Duration,
) -> io::Result<HttpResponse> {
    let exchange = async {
        let request = CLIENT.get(format!("http://{address}{path}"));
        let response = request.timeout(request_timeout).send().await?;
        Ok(HttpResponse {
            status: response.status().as_u16(),
            body: response.text().await?,
        })
    };
    exchange.await.map_err(|error: reqwest::Error| {
        if error.is_timeout() {
            let message = format!("no response within {request_timeout:?}");
            return io::Error::new(io::ErrorKind::TimedOut, message);
        }
        // Only the innermost error names the cause, such as a refused connection.
        let mut cause: &(dyn std::error::Error + 'static) = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        let kind = cause.downcast_ref().map(io::Error::kind);
        io::Error::new(kind.unwrap_or(io::ErrorKind::Other), cause.to_string())
    })
}
