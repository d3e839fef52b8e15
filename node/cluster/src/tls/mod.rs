//! TLS certificates and configuration. This module does not open any connections.
//!
//! Between nodes, the cluster token replaces certificate files ([`peer_mtls`]). The client port
//! loads its certificate from files ([`public_certificate`]), and a local cluster generates its own
//! ([`self_signed`]). Clients can resume their sessions on any node ([`tickets`]). All cryptography
//! uses rustls with ring.

pub mod peer_mtls;
pub mod public_certificate;
pub mod self_signed;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod tickets;

use std::sync::Arc;

use roost_proto::tls::crypto_provider;

/// Installs [`crypto_provider`] as the process-wide default, for libraries that do not accept a
/// provider as an argument. Idempotent.
pub fn install_provider() {
    drop(Arc::unwrap_or_clone(crypto_provider()).install_default());
}
