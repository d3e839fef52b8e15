//! A self-signed certificate for a local cluster.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};

/// The loopback host name and addresses of a local cluster.
pub(super) const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// Line length in a PEM file (RFC 7468).
const LINE_BYTES: usize = 64;

/// A self-signed certificate and its key. A client that uses the certificate as its CA file trusts
/// the server. Does not implement `Debug`, which would expose the key.
pub struct SelfSigned {
    /// The PEM-encoded certificate.
    pub certificate: String,
    /// The PEM-encoded private key.
    pub key: String,
}

impl SelfSigned {
    /// Generates a certificate for the loopback addresses.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate() -> Result<Self, rcgen::Error> {
        let mut parameters = CertificateParams::new(LOOPBACK.map(str::to_owned))?;
        parameters
            .distinguished_name
            .push(DnType::CommonName, "Roost development");
        Self::sign(&parameters)
    }

    /// Self-signs a certificate with a new key.
    pub(super) fn sign(parameters: &CertificateParams) -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = parameters.self_signed(&key)?;
        Ok(Self {
            certificate: encode_pem("CERTIFICATE", certificate.der()),
            key: encode_pem("PRIVATE KEY", key.serialized_der()),
        })
    }
}

/// Encodes a certificate or key as PEM.
pub(super) fn encode_pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let mut pem = format!("-----BEGIN {label}-----\n");
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let (line, next) = rest.split_at(rest.len().min(LINE_BYTES));
        pem.push_str(line);
        pem.push('\n');
        rest = next;
    }
    pem + &format!("-----END {label}-----\n")
}
