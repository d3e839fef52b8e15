//! The addresses that clients connect to, and the certificate that they trust.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail};
use roost_client::{AccountClient, Accounts, Credentials, Options, Trust};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};

/// The client endpoints of a cluster's nodes.
#[derive(Clone, Debug)]
pub struct Servers {
    urls: Vec<String>,
    trust: Trust,
}

impl Servers {
    /// Creates the endpoints from addresses, ordered by node number. Clients use TLS if `trust` is
    /// a certificate file.
    #[must_use]
    pub fn new(addresses: impl IntoIterator<Item = SocketAddr>, trust: Trust) -> Self {
        let scheme = match trust {
            Trust::System => "http",
            Trust::File(_) | Trust::Verifier(_) => "https",
        };
        let urls = addresses.into_iter();
        let urls = urls.map(|address| format!("{scheme}://{address}"));
        Self {
            urls: urls.collect(),
            trust,
        }
    }

    /// Restricts the endpoints to the given nodes.
    ///
    /// # Panics
    /// Panics if a node does not exist.
    #[must_use]
    pub fn only(&self, nodes: &[u16]) -> Self {
        let urls = nodes.iter().map(|node| &self.urls[usize::from(node - 1)]);
        Self {
            urls: urls.cloned().collect(),
            trust: self.trust.clone(),
        }
    }

    /// Returns options for a client that may connect to any of these nodes.
    #[must_use]
    pub fn options(&self, credentials: &Credentials) -> Options {
        Options {
            trust: self.trust.clone(),
            ..Options::new(self.urls.clone(), credentials.clone())
        }
    }

    /// Returns an account client that may connect to any of these nodes.
    ///
    /// # Errors
    /// Fails if the credentials are malformed.
    pub fn account(&self, credentials: &Credentials) -> Result<AccountClient> {
        let accounts = Accounts::new(self.urls.clone())?.trust(self.trust.clone());
        Ok(accounts.login(credentials)?)
    }

    /// Returns raw gRPC endpoints, for calls that bypass the client library.
    ///
    /// # Errors
    /// Fails if the certificate file cannot be read.
    pub fn endpoints(&self) -> Result<Vec<Endpoint>> {
        let tls = match &self.trust {
            Trust::System => None,
            Trust::File(file) => {
                let pem = fs::read(file).with_context(|| file.display().to_string())?;
                let config = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem));
                // Use the name in the certificate, regardless of the node's address.
                Some(config.domain_name("127.0.0.1"))
            }
            Trust::Verifier(_) => bail!("custom verifiers are not supported"),
        };
        let endpoints = self.urls.iter().map(|url| {
            let endpoint = Endpoint::from_shared(url.clone())?;
            Ok(match &tls {
                Some(config) => endpoint.tls_config(config.clone())?,
                None => endpoint,
            })
        });
        endpoints.collect()
    }
}
