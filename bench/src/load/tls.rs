//! TLS for sessions over WebSocket.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::Result;
use roost_client::wire::crypto_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

/// Returns a connector that trusts the given certificate. The configuration is cached, because a
/// process has only one target.
pub(super) fn connector(certificate: impl AsRef<Path>) -> Result<TlsConnector> {
    static CONFIG: OnceLock<Arc<ClientConfig>> = OnceLock::new();
    if let Some(config) = CONFIG.get() {
        return Ok(TlsConnector::from(Arc::clone(config)));
    }
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certificate)?)?;
    let config = ClientConfig::builder_with_provider(crypto_provider());
    let config = config.with_safe_default_protocol_versions();
    let config = config?.with_root_certificates(roots).with_no_client_auth();
    let config = CONFIG.get_or_init(|| Arc::new(config));
    Ok(TlsConnector::from(Arc::clone(config)))
}
