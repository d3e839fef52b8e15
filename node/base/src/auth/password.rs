//! Passwords of devices, as SCRAM-SHA-256 uses them (RFC 5802 and 7677).

use std::num::NonZeroU32;

use ring::{hmac, pbkdf2};

use super::SECRET_BYTES;

/// How often a password is hashed. RFC 7677, section 4 asks for at least as many. More would protect only passwords that people
/// choose.
pub const PASSWORD_ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).expect("not 0");

/// What a password becomes. It has no `Debug`, which would show the keys.
pub struct PasswordKeys {
    /// SCRAM's `ClientKey`, which is the device's key. The cluster stores its hash, the `StoredKey`.
    pub client: [u8; SECRET_BYTES],
    /// SCRAM's `ServerKey`, with which the server proves that it knows the password, too.
    pub server: [u8; SECRET_BYTES],
}

impl PasswordKeys {
    /// The keys of a user's password. The salt is the user id, so every client can compute them. This is safe because passwords have
    /// 130 random bits.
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

/// HMAC-SHA-256 (RFC 2104).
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

    /// The exchange of RFC 7677, section 3: the stored key confirms the client's proof.
    #[test]
    fn keys_match_rfc_test_vector() {
        let decode = |text| STANDARD.decode(text).expect("base64");
        let keys = PasswordKeys::derive_with_salt(&decode("W22ZaJ0SNY7soEsUEjb6gQ=="), b"pencil");
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let auth_message = format!(
            "n=user,r=rOprNGfwEbeRWgbNEkqO,r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096,c=biws,r={nonce}"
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
