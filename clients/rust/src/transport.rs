//! Opens HTTP/2 connections, with TLS and through an HTTP proxy if configured.

use std::sync::Arc;
use std::time::Duration;

use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use roost_connector::{Connector, LOOKUP_TIMEOUT};
use tonic::transport::{self, Channel, Endpoint, Uri};

use crate::error::Error;
use crate::tls::{self, TlsVerifier};

/// An HTTP proxy that tunnels connections with `CONNECT` (RFC 9110, section 9.3.6). It sees the
/// server's name, but with TLS, nothing else.
#[derive(Clone, Debug)]
pub struct Proxy(Arc<Intercept>);

/// The means to reach the servers of one list.
#[derive(Clone, Debug)]
pub(crate) struct Transport {
    /// `None` without TLS.
    pub(crate) verifier: Option<TlsVerifier>,
    pub(crate) proxy: Option<Proxy>,
}

impl Proxy {
    /// Parses `http://host:port` or `http://user:password@host:port`.
    ///
    /// # Errors
    /// [`Error::Invalid`] for any other URL.
    pub fn parse(url: &str) -> Result<Self, Error> {
        let any_server = Uri::from_static("https://server");
        let proxy = Matcher::builder()
            .all(url)
            .build_lossy()
            .intercept(&any_server);
        let reason = "a proxy's URL must be http://host:port, optionally with user:password@";
        proxy
            .filter(|proxy| proxy.uri().scheme_str() == Some("http"))
            .map(|proxy| Self(Arc::new(proxy)))
            .ok_or_else(|| Error::Invalid(reason.to_owned()))
    }
}

impl Transport {
    /// Returns the endpoint for a server's URL.
    pub(crate) fn endpoint(&self, server: &str) -> Result<Endpoint, transport::Error> {
        tls::endpoint(server, self.verifier.as_ref())
    }

    /// Connects to a server. `timeout` starts once its addresses are known.
    pub(crate) async fn connect(
        &self,
        endpoint: Endpoint,
        timeout: Duration,
    ) -> Result<Channel, transport::Error> {
        let connector = Connector::new(timeout);
        let Some(Proxy(proxy)) = &self.proxy else {
            return endpoint.connect_with_connector(connector).await;
        };
        let mut tunnel = Tunnel::new(proxy.uri().clone(), connector);
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        // The proxy may never respond.
        let endpoint = endpoint.connect_timeout(LOOKUP_TIMEOUT + timeout);
        // Boxed, so that connections without a proxy do not reserve its memory.
        Box::pin(endpoint.connect_with_connector(tunnel)).await
    }
}
