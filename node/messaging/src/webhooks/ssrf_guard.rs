//! SSRF protection: restricts the hosts that a webhook may point to.
//!
//! A webhook must not reach the cluster's own network unless its host is listed in
//! `app.private_hosts`. A host name's addresses are validated in the same DNS lookup that the
//! connection uses, which defeats DNS rebinding. Redirects are not followed. Behind an HTTP proxy,
//! the node still resolves the name itself and has the proxy connect to a validated address
//! ([`proxy_tunnel`]).

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Request, Response, Url};
use roost_base::config::App;
use rustls::RootCertStore;
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;

use super::proxy_tunnel;
use crate::jobs::egress_proxy_config::EgressProxy;
use crate::jobs::http_client::{self, Client};
use crate::limiter::is_public;

/// Maximum length of a webhook URL, in bytes.
const URL_BYTES_MAX: usize = 2048;

const PRIVATE_HOST_ERROR: &str = "a webhook URL must use https:// and a public address, unless its \
     host is listed in app.private_hosts";

/// Whether a webhook's host is public or an allowed private host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HostScope {
    Public,
    Private { is_encrypted: bool },
}

/// HTTP clients for webhooks. Each client is created on first use, because the system may not have
/// any root certificates.
pub(super) struct WebhookClients {
    clients: Mutex<HashMap<HostScope, Client>>,
    egress: EgressProxy,
    tunnel_tls: OnceCell<TlsConnector>,
}

/// Validates a webhook URL as far as possible without resolving its host.
///
/// # Errors
/// Returns the reason to report to the administrator.
pub fn validate_url(app: &App, text: &str) -> Result<HostScope, &'static str> {
    let url = Url::parse(text)
        .ok()
        .filter(|_| text.len() <= URL_BYTES_MAX);
    let url = url.filter(|url| ["http", "https"].contains(&url.scheme()));
    let url = url.ok_or("invalid webhook URL; expected a URL such as https://example.com/roost")?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_encrypted = url.scheme() == "https";
    if app.private_hosts.iter().any(|allowed| allowed == host) {
        return Ok(HostScope::Private { is_encrypted });
    }
    let is_private = host
        .parse()
        .is_ok_and(|address: IpAddr| !is_public(address));
    (is_encrypted && !is_private)
        .then_some(HostScope::Public)
        .ok_or(PRIVATE_HOST_ERROR)
}

impl WebhookClients {
    pub(super) fn new(egress: EgressProxy) -> Self {
        Self {
            clients: Mutex::default(),
            egress,
            tunnel_tls: OnceCell::new(),
        }
    }

    /// Sends a request to a URL for which [`validate_url`] returned `scope`.
    pub(super) async fn send(
        &self,
        scope: HostScope,
        request: Request,
    ) -> anyhow::Result<Response> {
        let url = request.url();
        let proxy = match scope {
            HostScope::Public => self.egress.proxy_for(&url.as_str().parse()?),
            HostScope::Private { .. } => None,
        };
        let Some(proxy) = proxy else {
            return Ok(self.client_for(scope)?.execute(request).await?);
        };
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let addresses = resolve_public(host, url.port().unwrap_or(443)).await?;
        let tls = self.tunnel_tls.get_or_try_init(async || {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            proxy_tunnel::connector(roots)
        });
        proxy_tunnel::send(&proxy, &addresses, tls.await?, request).await
    }

    pub(super) fn client_for(&self, scope: HostScope) -> reqwest::Result<Client> {
        if let Some(client) = self.clients.lock().get(&scope) {
            return Ok(client.clone());
        }
        let client = match scope {
            HostScope::Public => {
                Client::new(|builder| Ok(builder.dns_resolver(Arc::new(PublicOnlyResolver))))
            }
            HostScope::Private { is_encrypted: true } => http_client::client("https:"),
            HostScope::Private { .. } => http_client::client("http:"),
        }?;
        self.clients.lock().insert(scope, client.clone());
        Ok(client)
    }
}

/// A DNS resolver that returns only public addresses.
struct PublicOnlyResolver;

impl Resolve for PublicOnlyResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let public_addresses = resolve_public(name.as_str(), 0).await?;
            Ok(Box::new(public_addresses.into_iter()) as Addrs)
        })
    }
}

/// Returns the public addresses of `host`. Fails if it has none.
async fn resolve_public(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let addresses = http_client::resolve(host, port).await?;
    let public_addresses: Vec<SocketAddr> = addresses
        .into_iter()
        .filter(|address| is_public(address.ip()))
        .collect();
    if public_addresses.is_empty() {
        return Err(io::Error::other(PRIVATE_HOST_ERROR));
    }
    Ok(public_addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_only_listed_private_hosts() {
        let app = App {
            private_hosts: vec!["bots.internal".to_owned()],
            ..App::default()
        };
        let scope = |url| validate_url(&app, url).ok();
        assert_eq!(scope("https://example.com/roost"), Some(HostScope::Public));
        let is_encrypted = false;
        let private_scope = Some(HostScope::Private { is_encrypted });
        assert_eq!(scope("http://bots.internal:8080/"), private_scope);
        for rejected_url in [
            "http://example.com/",
            "http://bots.internal@example.com/",
            "file:///etc/passwd",
            "https://127.0.0.1:7650/",
            "https://2130706433/",
            "https://0/",
            "https://10.0.0.1/",
            "https://169.254.169.254/",
            "https://[::]/",
            "https://[::ffff:10.0.0.1]/",
            "https://[64:ff9b::a00:1]/",
            "https://[fd00::1]/",
        ] {
            assert_eq!(scope(rejected_url), None, "{rejected_url}");
        }
    }

    /// The test bypasses [`validate_url`], so the IP address in each URL stands in for a host name
    /// that resolves to that address.
    #[tokio::test]
    async fn proxy_is_used_only_for_public_addresses() {
        let proxy = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("failed to bind a port");
        let proxy_url = format!(
            "http://{}",
            proxy
                .local_addr()
                .expect("the listener should have an address")
        );
        let lookup_variable = |name: &str| (name == "HTTPS_PROXY").then(|| proxy_url.clone());
        let clients = WebhookClients::new(EgressProxy::from_variables(lookup_variable));
        for (url, is_proxied) in [("https://10.0.0.1/", false), ("https://192.0.2.1/", true)] {
            let request = Request::new(
                reqwest::Method::POST,
                url.parse().expect("the URL should be valid"),
            );
            tokio::select! {
                _ = proxy.accept() => assert!(is_proxied, "{url}"),
                result = clients.send(HostScope::Public, request) => {
                    assert!(!is_proxied, "{url}: {result:?}");
                    assert_eq!(
                        result.expect_err("a private host should be rejected").to_string(),
                        PRIVATE_HOST_ERROR
                    );
                }
            }
        }
    }

    #[tokio::test]
    async fn resolver_rejects_private_addresses() {
        let name = "localhost".parse().expect("the hostname should be valid");
        let rejection = PublicOnlyResolver.resolve(name).await.err();
        assert_eq!(
            rejection.map(|error| error.to_string()),
            Some(PRIVATE_HOST_ERROR.into())
        );
    }
}
