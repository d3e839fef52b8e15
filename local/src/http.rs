//! A minimal HTTP client, for endpoints such as `/readyz` and `/metrics`.
//!
//! It sends one HTTP/1.0 (RFC 1945) request per connection, so the response is never chunked and
//! ends when the connection closes. It supports neither redirects nor TLS.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Maximum response size. A node's metrics are far smaller.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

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
    timeout(request_timeout, exchange(address, path))
        .await
        .unwrap_or_else(|_| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no response within {request_timeout:?}"),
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
            format!("{address} did not return an HTTP response"),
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
