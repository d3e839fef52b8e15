//! TLS certificates and configuration. This module opens no connections.
//!
//! Between nodes, the cluster token replaces certificate files ([`cluster`]). The client port uses
//! a certificate from files ([`public`]), and a local cluster generates its own ([`development`]).
//! Clients can resume their sessions on any node ([`tickets`]). All cryptography uses rustls with
//! ring.

pub mod cluster;
pub mod development;
pub mod public;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod tickets;

use std::sync::Arc;

use roost_client::wire::crypto_provider;

/// Installs [`provider`] as the process-wide default, for libraries that cannot be given one.
/// Idempotent.
pub fn install_provider() {
    drop(Arc::unwrap_or_clone(crypto_provider()).install_default());
}
