//! Name lookups and TCP connections for the server and the Rust clients (contract C11).
//!
//! - A lookup has its own deadline. It continues after its caller has given up, so that a retry
//!   finds the result.
//! - Every connection looks up its name again. If the lookup is slow or fails, the name's last good
//!   addresses are used (RFC 8767).
//! - Attempts to a name's addresses overlap, and the first to succeed is used (RFC 8305).
//! - Each connection starts with another address, because a frozen host still accepts connections.
//!
//! The protocol on top detects a connection that falls silent, with pings or with deadlines.
//!
//! # Examples
//! ```no_run
//! # async fn example() -> std::io::Result<()> {
//! let connector = roost_connector::Connector::new(std::time::Duration::from_secs(5));
//! let stream = connector.connect("chat.example.com:7400").await?;
//! # Ok(()) }
//! ```

mod resolver;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
pub use resolver::LOOKUP_TIMEOUT;
use resolver::Resolver;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

/// Time after which the next address is tried too (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Maximum time that a lookup delays the use of a name's last good addresses.
const FALLBACK_DELAY_MAX: Duration = Duration::from_secs(1);

/// Opens TCP connections. All connectors of a process share their lookups and last good addresses.
#[derive(Clone, Debug)]
pub struct Connector {
    resolver: Arc<Resolver>,
    timeout: Duration,
}

impl Connector {
    /// Creates a connector that waits up to `timeout` for a connection once it has addresses. It
    /// falls back to the last good addresses after a quarter of that time, or 1 s at most.
    #[must_use]
    pub fn new(timeout: Duration) -> Self {
        Self {
            resolver: Resolver::system(),
            timeout,
        }
    }

    /// Connects to `host:port`, with Nagle's algorithm disabled.
    ///
    /// # Errors
    /// The errors of [`Connector::resolve`], the last attempt's error if all addresses fail, or
    /// [`io::ErrorKind::TimedOut`].
    pub async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        #[allow(clippy::disallowed_methods, reason = "this is the connector")]
        let stream = self.connect_with(address, TcpStream::connect).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Returns the addresses of `host:port` in the order in which to try them, for libraries that
    /// open their own sockets. There is at least one.
    ///
    /// # Errors
    /// The errors of [`lookup`], if the name has no last good addresses.
    pub async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let fallback_delay = (self.timeout / 4).min(FALLBACK_DELAY_MAX);
        self.resolver.resolve(address, fallback_delay).await
    }

    async fn connect_with<T, F: Future<Output = io::Result<T>>>(
        &self,
        address: &str,
        open: impl Fn(SocketAddr) -> F,
    ) -> io::Result<T> {
        let addresses = self.resolve(address).await?;
        let result = timeout(self.timeout, self.race(address, addresses, open)).await;
        result.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connect timed out"))?
    }

    /// Starts an attempt after each delay or failure, until one succeeds or all have failed.
    async fn race<T, F: Future<Output = io::Result<T>>>(
        &self,
        address: &str,
        mut known: Vec<SocketAddr>,
        open: impl Fn(SocketAddr) -> F,
    ) -> io::Result<T> {
        // The last attempt starts in the first half of the timeout.
        let delay = ATTEMPT_DELAY.min(self.timeout.div_f64(2.0 * known.len() as f64));
        let mut untried = VecDeque::from(known.clone());
        let mut attempts = FuturesUnordered::new();
        loop {
            attempts.extend(untried.pop_front().map(&open));
            let has_untried = !untried.is_empty();
            let more_addresses = async {
                if has_untried {
                    sleep(delay).await;
                    return Vec::new();
                }
                // No address responds, so the host may have moved. If the lookup fails, the
                // attempts continue.
                sleep(ATTEMPT_DELAY).await;
                self.resolver.lookup(address).await.unwrap_or_default()
            };
            tokio::select! {
                Some(result) = attempts.next() => {
                    if result.is_ok() || attempts.is_empty() && !has_untried {
                        return result;
                    }
                }
                mut addresses = more_addresses => {
                    addresses.retain(|address| !known.contains(address));
                    known.extend(&addresses);
                    untried.extend(addresses);
                }
            }
        }
    }
}

/// Connects to a URL's host, for tonic and for proxy tunnels. The caller adds TLS.
impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let is_https = uri.scheme_str() == Some("https");
        let port = uri.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        let address = format!("{}:{port}", uri.host().unwrap_or_default());
        let connector = self.clone();
        Box::pin(async move { connector.connect(&address).await.map(TokioIo::new) })
    }
}

/// Returns the current addresses of `host:port`, without a fallback. There is at least one.
///
/// # Errors
/// [`io::ErrorKind::InvalidInput`] if the port is missing, [`io::ErrorKind::TimedOut`] after
/// [`LOOKUP_TIMEOUT`], or the error of the system's resolver.
pub async fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    Resolver::system().lookup(address).await
}
