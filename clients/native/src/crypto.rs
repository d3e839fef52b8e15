//! Encryption of stored secrets and history archives, as specified in `docs/build/history.md`.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use icu_normalizer::ComposingNormalizerBorrowed;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::{digest, hkdf, pbkdf2};
use serde::{Deserialize, Serialize};

/// The iteration count that OWASP recommends for PBKDF2-HMAC-SHA-256.
const PBKDF2_ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).expect("the count is not zero");

/// An AES-256-GCM key.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Key(pub(crate) [u8; 32]);

/// A P-256 private key.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct PrivateKey([u8; 32]);

impl Key {
    /// Derives the key of an archive file with PBKDF2 (RFC 8018).
    pub(crate) fn from_passphrase(passphrase: &str, salt: &[u8]) -> Self {
        let passphrase = ComposingNormalizerBorrowed::new_nfkc().normalize(passphrase);
        let mut key = [0; 32];
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        pbkdf2::derive(
            algorithm,
            PBKDF2_ITERATIONS,
            salt,
            passphrase.as_bytes(),
            &mut key,
        );
        Self(key)
    }

    /// Returns a random nonce, the ciphertext and the tag. `label` is authenticated but not
    /// included, so without data the result proves that the key's holder stated `label`.
    pub(crate) fn seal(&self, label: &str, mut data: Vec<u8>) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        self.cipher()
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(label),
                &mut data,
            )
            .expect("the data is far below the size limit of AES-GCM");
        data.splice(..0, nonce);
        data
    }

    /// Reverses [`Self::seal`]. Returns `None` if authentication fails.
    pub(crate) fn unseal(&self, label: &str, mut data: Vec<u8>) -> Option<Vec<u8>> {
        let nonce = Nonce::assume_unique_for_key(*data.first_chunk()?);
        let length = self
            .cipher()
            .open_within(nonce, Aad::from(label), &mut data, NONCE_LEN..)
            .ok()?
            .len();
        data.truncate(length);
        Some(data)
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &self.0).expect("the key has 32 bytes"))
    }
}

impl PrivateKey {
    pub(crate) fn generate() -> Self {
        // One value in 2^32 is not a valid scalar.
        let mut candidates = std::iter::repeat_with(rand::random::<[u8; 32]>).take(8);
        let key = candidates.find(|key| p256::SecretKey::from_slice(key).is_ok());
        Self(key.expect("the random number generator is not broken"))
    }

    /// Returns an uncompressed point (SEC 1, section 2.3.3).
    pub(crate) fn public_key(&self) -> Vec<u8> {
        self.secret().public_key().to_sec1_bytes().into()
    }

    /// Derives a key and the six digits that the user compares, with ECDH and HKDF (RFC 5869).
    /// Returns `None` if `peer_key` is not a point on the curve.
    pub(crate) fn agree(&self, peer_key: &[u8], context: &str) -> Option<(Key, String)> {
        let peer = p256::PublicKey::from_sec1_bytes(peer_key).ok()?;
        let shared =
            p256::ecdh::diffie_hellman(self.secret().to_nonzero_scalar(), peer.as_affine());
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, b"roost history v1")
            .extract(shared.raw_secret_bytes());
        // The second argument of `expand` only selects the output length.
        let info = [context.as_bytes()];
        let mut output = [0; digest::SHA384_OUTPUT_LEN];
        secret
            .expand(&info, hkdf::HKDF_SHA384)
            .ok()?
            .fill(&mut output)
            .ok()?;
        let (key, rest) = output.split_first_chunk()?;
        let number = u32::from_be_bytes(*rest.first_chunk()?) % 1_000_000;
        Some((Key(*key), format!("{number:06}")))
    }

    fn secret(&self) -> p256::SecretKey {
        p256::SecretKey::from_slice(&self.0).expect("the key was validated when it was generated")
    }
}

/// Returns the base64url-encoded SHA-256 of a key.
pub(crate) fn fingerprint(key: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, key))
}
