//! Authenticated encryption of backup objects, which detects any modification.
//!
//! This is the STREAM construction (Hoang, Reyhanitabar, Rogaway and Vizár, 2015) with AES-256-GCM.
//! An object starts with [`MAGIC`] and a random salt. HKDF-SHA-256 (RFC 5869) derives a per-object
//! key from the salt and the object's name. Frames follow, each a four-byte length and the
//! ciphertext. A frame's nonce consists of its number and a flag that marks the final frame, which
//! is empty. Frames therefore cannot be dropped or reordered, and objects cannot be truncated or
//! swapped.

use std::io;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The first bytes of an object. The last byte is the format version.
const MAGIC: &[u8; 8] = b"roostbk1";
const SALT_BYTES: usize = 32;
const TAG_BYTES: usize = 16;

/// Maximum frame size, several times the size of a snapshot chunk that holds the largest possible
/// row. It limits the allocation that a corrupt length can cause.
const FRAME_BYTES_MAX: usize = 32 << 20;

/// Permanent corruption of an object, as opposed to a possibly transient disk or network error.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Corruption {
    #[error("the object is missing")]
    Missing,
    #[error("the object is truncated or corrupt")]
    Length,
    #[error("the object is corrupt or was written by a newer version")]
    Header,
    #[error("the object is corrupt or was written with a different key")]
    Content,
}

/// The secret key of a repository, a backup or a file.
#[derive(Clone)]
pub struct Key(pub(super) [u8; 32]);

impl Key {
    /// Parses a secret in the format that `roost token` prints.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text.trim()).ok()?;
        bytes.try_into().ok().map(Self)
    }
}

/// The key of one object, and the number of its next frame.
struct Cipher(LessSafeKey, u64);

impl Cipher {
    fn new(key: &Key, salt: &[u8], name: &str) -> Self {
        let secret = Salt::new(HKDF_SHA256, salt).extract(&key.0);
        let info = [&MAGIC[..], name.as_bytes()];
        let derived = secret.expand(&info, &AES_256_GCM);
        Self(
            LessSafeKey::new(
                derived
                    .expect("32 bytes is within the HKDF output limit")
                    .into(),
            ),
            0,
        )
    }

    fn next_nonce(&mut self, is_last: bool) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.1.to_be_bytes());
        nonce[NONCE_LEN - 1] = is_last.into();
        self.1 += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Encrypts one object.
pub(super) struct Encryptor(Cipher);

impl Encryptor {
    /// Returns the encryptor and the object's header.
    pub(super) fn new(key: &Key, name: &str) -> (Self, Bytes) {
        let salt: [u8; SALT_BYTES] = rand::random();
        (
            Self(Cipher::new(key, &salt, name)),
            [&MAGIC[..], &salt].concat().into(),
        )
    }

    /// Encrypts the next frame. An empty frame terminates the object.
    pub(super) fn encrypt(&mut self, plaintext: &[u8]) -> Result<Bytes> {
        ensure!(
            plaintext.len() <= FRAME_BYTES_MAX,
            "chunk exceeds the maximum backup frame size"
        );
        let mut frame = Vec::with_capacity(4 + plaintext.len() + TAG_BYTES);
        frame.extend((plaintext.len() as u32).to_be_bytes());
        frame.extend_from_slice(plaintext);
        let nonce = self.0.next_nonce(plaintext.is_empty());
        let tag = self
            .0
            .0
            .seal_in_place_separate_tag(nonce, Aad::empty(), &mut frame[4..]);
        frame.extend_from_slice(tag.expect("a frame is within the GCM size limit").as_ref());
        Ok(frame.into())
    }
}

/// Decrypts one object.
pub(super) struct Decryptor<R> {
    cipher: Cipher,
    reader: R,
}

impl<R: AsyncRead + Unpin> Decryptor<R> {
    pub(super) async fn new(key: &Key, name: &str, mut reader: R) -> Result<Self> {
        let mut header = [0; MAGIC.len() + SALT_BYTES];
        reader.read_exact(&mut header).await.map_err(read_error)?;
        let (magic, salt) = header.split_at(MAGIC.len());
        ensure!(magic == MAGIC, Corruption::Header);
        let cipher = Cipher::new(key, salt, name);
        Ok(Self { cipher, reader })
    }

    /// Returns the next frame, or `None` at the end of the object. Only then is the object known to
    /// be complete.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>> {
        let length = self.reader.read_u32().await.map_err(read_error)? as usize;
        ensure!(length <= FRAME_BYTES_MAX, Corruption::Length);
        let mut frame = vec![0; length + TAG_BYTES];
        self.reader
            .read_exact(&mut frame)
            .await
            .map_err(read_error)?;
        let nonce = self.cipher.next_nonce(length == 0);
        let decrypted = self.cipher.0.open_in_place(nonce, Aad::empty(), &mut frame);
        decrypted.map_err(|_| Corruption::Content)?;
        if length == 0 {
            ensure!(self.reader.read(&mut [0]).await? == 0, Corruption::Length);
            return Ok(None);
        }
        frame.truncate(length);
        Ok(Some(frame.into()))
    }
}

fn read_error(error: io::Error) -> anyhow::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => Corruption::Length.into(),
        _ => anyhow::Error::new(error).context("failed to read the object"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key([7; 32]);

    /// Returns the header and the frames of an encrypted object.
    fn encrypted_parts() -> Vec<Bytes> {
        let (mut encryptor, header) = Encryptor::new(&KEY, "name");
        let frames = ["one", "two", ""].map(|plaintext| {
            encryptor
                .encrypt(plaintext.as_bytes())
                .expect("the chunk should fit in a frame")
        });
        std::iter::once(header).chain(frames).collect()
    }

    async fn decrypt(key: &Key, name: &str, object: &[u8]) -> Result<Vec<Bytes>> {
        let mut decryptor = Decryptor::new(key, name, object).await?;
        let mut frames = Vec::new();
        while let Some(frame) = decryptor.next().await? {
            frames.push(frame);
        }
        Ok(frames)
    }

    #[tokio::test]
    async fn decryption_requires_matching_key_and_name() {
        let object = encrypted_parts().concat();
        assert_eq!(
            decrypt(&KEY, "name", &object)
                .await
                .expect("an intact object should decrypt"),
            ["one", "two"]
        );
        assert!(!object.windows(3).any(|bytes| bytes == b"one"));
        assert!(decrypt(&Key([8; 32]), "name", &object).await.is_err());
        assert!(decrypt(&KEY, "other", &object).await.is_err());
    }

    #[tokio::test]
    async fn detects_bit_flips_truncation_and_reordering() {
        let parts = encrypted_parts();
        let object = parts.concat();
        let flipped = (0..object.len() * 8).map(|bit| {
            let mut flipped = object.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        });
        let truncated = (0..object.len()).map(|end| object[..end].to_vec());
        let orders: [&[usize]; 3] = [&[0, 2, 1, 3], &[0, 1, 3], &[0, 1, 2, 3, 3]];
        let reordered = orders.map(|order| {
            order
                .iter()
                .flat_map(|index| parts[*index].clone())
                .collect()
        });
        for corrupt in flipped.chain(truncated).chain(reordered) {
            let decrypted = decrypt(&KEY, "name", &corrupt).await;
            assert!(
                decrypted.is_err_and(|error| error.is::<Corruption>()),
                "{corrupt:?}"
            );
        }
    }
}
