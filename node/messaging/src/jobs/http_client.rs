//! HTTP client for external services. Errors never contain a URL, phone number, token or message
//! text.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use reqwest::{Client, ClientBuilder, RequestBuilder, Response, header, redirect};
use ring::hmac;
use roost_cluster::tls;
use serde_json::Value;

use super::egress_proxy_config::EgressProxy;

/// Connection timeout, including the TLS handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for an entire request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Returns an HTTP client that connects only to the configured server, through the [`EgressProxy`]
/// if there is one. It does not follow redirects.
///
/// # Errors
/// Fails if TLS cannot be set up or the proxy URL is invalid.
pub(crate) fn client(url: &str) -> reqwest::Result<Client> {
    let builder = EgressProxy::from_env().configure(builder())?;
    if url.starts_with("https:") {
        builder.build()
    } else {
        // Plain HTTP does not need the system's root certificates, which may be missing.
        builder.tls_certs_only([]).build()
    }
}

/// Returns a builder for a client that connects directly, without a proxy.
pub(crate) fn builder() -> ClientBuilder {
    tls::install_provider();
    Client::builder()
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
    use super::signature;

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
