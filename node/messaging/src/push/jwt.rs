//! Signed JWTs (RFC 7519) with which a node authenticates to a push service.
//!
//! They are signed with ring, which TLS already uses, because the JWT crates would pull in a second
//! cryptography library.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, KeyPair as _, RsaKeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};

use crate::jobs::http_client::{SetupError, read_secret};

/// A private key from a PKCS #8 PEM file.
pub(super) enum SigningKey {
    /// A P-256 key, for ES256.
    Ec(EcdsaKeyPair),
    /// An RSA key, for RS256.
    Rsa(RsaKeyPair),
}

impl SigningKey {
    /// Reads a P-256 key from the file specified by a setting.
    pub(super) fn read_ec(setting: &'static str, path: &Path) -> Result<Self, SetupError> {
        let pem = read_secret(setting, path)?;
        let key = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).ok();
        let key = key.and_then(|key| {
            let algorithm = &signature::ECDSA_P256_SHA256_FIXED_SIGNING;
            let key = key.secret_pkcs8_der();
            EcdsaKeyPair::from_pkcs8(algorithm, key, &SystemRandom::new()).ok()
        });
        key.map(Self::Ec).ok_or_else(|| SetupError::Content {
            setting,
            path: path.to_owned(),
            reason: "does not contain a P-256 key (PEM, PKCS #8)",
        })
    }

    /// Parses a PEM-encoded RSA key.
    pub(super) fn from_rsa_pem(pem: &str) -> Option<Self> {
        let key = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).ok()?;
        let key = RsaKeyPair::from_pkcs8(key.secret_pkcs8_der());
        key.ok().map(Self::Rsa)
    }

    /// Returns the public key. For P-256 this is the 65-byte uncompressed point.
    pub(super) fn public_key(&self) -> &[u8] {
        match self {
            Self::Ec(key) => key.public_key().as_ref(),
            Self::Rsa(key) => key.public_key().as_ref(),
        }
    }

    /// Returns a signed token with these claims, in compact serialization (RFC 7515, section 7.1).
    pub(super) fn sign(&self, key_id: &str, claims: &Value) -> String {
        let algorithm = match self {
            Self::Ec(_) => "ES256",
            Self::Rsa(_) => "RS256",
        };
        let mut header = json!({ "typ": "JWT", "alg": algorithm });
        if !key_id.is_empty() {
            header["kid"] = key_id.into();
        }
        let encode_part = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let signing_input = format!("{}.{}", encode_part(&header), encode_part(claims));
        let rng = SystemRandom::new();
        let signature = match self {
            Self::Ec(key) => {
                let signature = key.sign(&rng, signing_input.as_bytes());
                signature.map(|signature| signature.as_ref().to_vec())
            }
            Self::Rsa(key) => {
                let mut signature = vec![0; key.public().modulus_len()];
                let algorithm = &signature::RSA_PKCS1_SHA256;
                let result = key.sign(algorithm, &rng, signing_input.as_bytes(), &mut signature);
                result.map(|()| signature)
            }
        };
        let signature = signature.expect("the system's random number generator is available");
        format!("{signing_input}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}
