//! TLS: the certificates and settings of encrypted connections. This module opens no connection.
//!
//! Between nodes, the cluster's token takes the place of certificate files ([`cluster`]). The port for clients uses a
//! certificate from files ([`public`]), and a local cluster makes its own ([`development`]). Clients resume their sessions at any
//! node ([`tickets`]). All cryptography is rustls with ring.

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

/// Makes [`provider`] the default of this process, for libraries that cannot be given one. Further calls change nothing.
pub fn install_provider() {
    drop(Arc::unwrap_or_clone(crypto_provider()).install_default());
}
