//! HTTP calls to services outside the cluster. No error contains a URL, a phone number, a token or a text.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use reqwest::{Client, ClientBuilder, RequestBuilder, Response, header, redirect};
use ring::hmac;
use roost_cluster::tls;
use serde_json::Value;

use super::egress_proxy::EgressProxy;

/// Time-out of a connection, TLS handshake included.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time-out of a whole call.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the settings of a service cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// A file cannot be read.
    #[error("cannot read {setting} {}: {source}", path.display())]
    File {
        /// The setting that names the file.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A file has not the content that the setting needs.
    #[error("{setting} {} {reason}", path.display())]
    Content {
        /// The setting that names the file.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// What is wrong, after the file's name.
        reason: &'static str,
    },
    /// TLS cannot be set up.
    #[error(
        "cannot prepare connections for {setting}; are the system's ca-certificates installed, \
         and are HTTPS_PROXY and HTTP_PROXY valid?"
    )]
    Tls {
        /// The setting that the connections are for.
        setting: &'static str,
        /// The cause.
        source: reqwest::Error,
    },
}

/// An HTTP client that calls only the configured server, through the [`Egress`] proxy if there is
/// one. It follows no redirects.
///
/// # Errors
/// When TLS cannot be set up, or the proxy's URL is invalid.
pub(crate) fn client(url: &str) -> reqwest::Result<Client> {
    let builder = EgressProxy::from_env().configure(builder())?;
    if url.starts_with("https:") {
        builder.build()
    } else {
        // Without TLS the system's certificate authorities are not needed, and may be missing.
        builder.tls_certs_only([]).build()
    }
}

/// Starts to build a client that connects directly.
pub(crate) fn builder() -> ClientBuilder {
    tls::install_provider();
    Client::builder()
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(REQUEST_TIMEOUT)
        .redirect(redirect::Policy::none())
        .no_proxy()
}

/// The content of an answer. `None` if it has more than `bytes_max`.
///
/// # Errors
/// When the connection breaks, or the call's time is over.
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

/// Reads the file that a setting names, without white space at both ends.
///
/// # Errors
/// When the file cannot be read or is empty.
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

/// Signs the call of a webhook. `timestamp` is in seconds since the Unix epoch; the signature covers it, so that the webhook can
/// reject old calls.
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
    hex(hmac::sign(&key, format!("{timestamp}.{body}").as_bytes()).as_ref())
}

/// Bytes as hexadecimal digits.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::signature;

    /// The expected signature is from Python's `hmac`.
    #[test]
    fn signature_covers_timestamp_and_body() {
        let body = r#"{"id":"0a","text":"12345 is your PIN for Roost. Do not share it.","to":"+4915100000001"}"#;
        assert_eq!(
            signature("secret", 1_700_000_000, body),
            "5755183dc9f4baaac357b87e3438c877bfe1792fefd6e0413287de5cb70d4e90"
        );
    }
}
