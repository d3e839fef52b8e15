//! SCRAM-SHA-256 key derivation for device passwords (RFC 5802 and 7677).

use std::num::NonZeroU32;

use ring::{hmac, pbkdf2};

use super::SECRET_BYTES;

/// PBKDF2 iteration count: the minimum recommended by RFC 7677, section 4. A higher count would
/// help only with human-chosen passwords.
pub const PASSWORD_ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).expect("4096 is nonzero");

/// Keys derived from a password. Does not implement `Debug`, which would leak them.
pub struct PasswordKeys {
    /// SCRAM's `ClientKey`, used as the device key. The cluster stores its hash, the `StoredKey`.
    pub client: [u8; SECRET_BYTES],
    /// SCRAM's `ServerKey`, which the server uses to authenticate itself to the client.
    pub server: [u8; SECRET_BYTES],
}

impl PasswordKeys {
    /// Derives the keys from a user's password. The salt is the user id, so any client can compute
    /// them. This is safe because passwords have 130 bits of entropy.
    #[must_use]
    pub fn derive(user: &str, password: &str) -> Self {
        Self::derive_with_salt(user.as_bytes(), password.as_bytes())
    }

    fn derive_with_salt(salt: &[u8], password: &[u8]) -> Self {
        let mut salted = [0; SECRET_BYTES];
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        pbkdf2::derive(algorithm, PASSWORD_ITERATIONS, salt, password, &mut salted);
        Self {
            client: hmac_sha256(&salted, b"Client Key"),
            server: hmac_sha256(&salted, b"Server Key"),
        }
    }
}

/// Computes an HMAC-SHA-256 (RFC 2104).
#[must_use]
pub fn hmac_sha256(key: &[u8], message: &[u8]) -> [u8; SECRET_BYTES] {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    let tag = hmac::sign(&key, message);
    tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;
    use crate::auth::Hash;

    /// The derived keys reproduce the example exchange in RFC 7677, section 3.
    #[test]
    fn keys_match_rfc_test_vector() {
        let decode = |text| {
            STANDARD
                .decode(text)
                .expect("the text should be valid base64")
        };
        let keys = PasswordKeys::derive_with_salt(&decode("W22ZaJ0SNY7soEsUEjb6gQ=="), b"pencil");
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let auth_message = format!(
            "n=user,r=rOprNGfwEbeRWgbNEkqO,r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096,c=biws,\
             r={nonce}"
        );
        let stored = Hash::of(&keys.client);
        let signature = hmac_sha256(stored.as_bytes(), auth_message.as_bytes());
        let proof: Vec<u8> = std::iter::zip(keys.client, signature)
            .map(|(key, mask)| key ^ mask)
            .collect();
        assert_eq!(
            proof,
            decode("dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
        );
        let response = hmac_sha256(&keys.server, auth_message.as_bytes());
        assert_eq!(
            response.to_vec(),
            decode("6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")
        );
    }
}
