//! A minimal HTTP client, for requests like `/readyz` and `/metrics`.
//!
//! It sends one request per connection with HTTP/1.0 (RFC 1945), so the answer is never chunked and ends with the
//! connection. It never follows a redirect and never uses TLS.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Maximum size of an answer. A node's metrics are far smaller.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// A node's answer to one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code; 200 means success.
    pub status: u16,
    /// The body as text.
    pub body: String,
}

/// Requests `path` from `address`. The whole exchange takes at most `limit`.
///
/// # Errors
///
/// When there is no answer in time, or the answer is not HTTP.
pub async fn get(address: SocketAddr, path: &str, limit: Duration) -> io::Result<HttpResponse> {
    timeout(limit, exchange(address, path))
        .await
        .unwrap_or_else(|_| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no answer in {limit:?}"),
            ))
        })
}

async fn exchange(address: SocketAddr, path: &str) -> io::Result<HttpResponse> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream
        .take(RESPONSE_BYTES_MAX)
        .read_to_end(&mut response)
        .await?;
    parse(&String::from_utf8_lossy(&response)).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{address} does not speak HTTP"),
        )
    })
}

fn parse(response: &str) -> Option<HttpResponse> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let mut status_line = head.lines().next()?.split(' ');
    let version = status_line.next()?;
    let status = status_line.next()?.parse().ok()?;
    version.starts_with("HTTP/1.").then(|| HttpResponse {
        status,
        body: body.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_status_and_body() {
        let response =
            parse("HTTP/1.1 503 Service Unavailable\r\ncontent-length: 9\r\n\r\nno leader");
        assert_eq!(
            response,
            Some(HttpResponse {
                status: 503,
                body: "no leader".into()
            })
        );
    }

    #[test]
    fn rejects_non_http_responses() {
        assert_eq!(parse(""), None);
        assert_eq!(parse("HTTP/1.1 200 OK\r\n"), None);
        assert_eq!(parse("SSH-2.0-OpenSSH_9.2\r\n\r\n"), None);
    }
}
