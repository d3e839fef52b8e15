//! A self-signed certificate for a local cluster.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};

/// The names and addresses at which a cluster on this host is reached.
pub(super) const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// Length of a line in a PEM file (RFC 7468).
const LINE_BYTES: usize = 64;

/// A self-signed certificate and its key. A client that gets the certificate as its CA file trusts the server. It has no
/// `Debug`, which would show the key.
pub struct SelfSigned {
    /// The certificate as PEM text.
    pub certificate: String,
    /// The secret key as PEM text.
    pub key: String,
}

impl SelfSigned {
    /// Makes a certificate for the loopback addresses.
    ///
    /// # Errors
    /// When the system gives no random numbers.
    pub fn generate() -> Result<Self, rcgen::Error> {
        let mut parameters = CertificateParams::new(LOOPBACK.map(str::to_owned))?;
        parameters
            .distinguished_name
            .push(DnType::CommonName, "Roost development");
        Self::sign(&parameters)
    }

    /// Signs a certificate with its own new key.
    pub(super) fn sign(parameters: &CertificateParams) -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = parameters.self_signed(&key)?;
        Ok(Self {
            certificate: pem("CERTIFICATE", certificate.der()),
            key: pem("PRIVATE KEY", key.serialized_der()),
        })
    }
}

/// The text encoding of a certificate or key.
pub(super) fn pem(label: &str, der: &[u8]) -> String {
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
