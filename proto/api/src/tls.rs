//! TLS parameters that nodes and clients share.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, kx_group};

/// Returns the crypto provider for TLS connections: rustls with ring.
///
/// Key exchange uses X25519 or P-256. rustls prefers P-384 if both sides support it, but ring is
/// ten times slower at it, and few clients send a P-384 key share first, so most would need an
/// extra round trip.
#[allow(
    deprecated,
    reason = "ring has no post-quantum algorithms yet; see docs/internals/decisions/dependencies.md"
)]
#[must_use]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        kx_groups: vec![kx_group::X25519, kx_group::SECP256R1],
        ..ring::default_provider()
    })
}
