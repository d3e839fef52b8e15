//! Encrypts the objects of a backup, and finds every change to them.
//!
//! This is the STREAM construction (Hoang, Reyhanitabar, Rogaway and Vizár, 2015) with AES-256-GCM. An object begins with [`MAGIC`] and a
//! random salt, from which HKDF-SHA-256 (RFC 5869) derives its own key, together with its name. Frames follow: four bytes of length, and
//! the ciphertext. The nonce of a frame is its number, and whether it is the last one, which is empty. So no frame can be left out or
//! moved, and no object can be cut short or take the place of another.

use std::io;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The first bytes of an object. The last one is the version of this format.
const MAGIC: &[u8; 8] = b"roostbk1";
const SALT_BYTES: usize = 32;
const TAG_BYTES: usize = 16;

/// The largest frame: several times a chunk of a snapshot with the largest row. It bounds what a damaged length can allocate.
const FRAME_BYTES_MAX: usize = 32 << 20;

/// Lasting damage to an object, as opposed to an error of the disk or the network that may pass.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Corruption {
    #[error("it is missing")]
    Missing,
    #[error("it is truncated or damaged")]
    Length,
    #[error("it is damaged, or was written by a newer version")]
    Header,
    #[error("it is damaged, or was written with another key")]
    Content,
}

/// The secret of all backups in a repository.
#[derive(Clone)]
pub struct Key([u8; 32]);

impl Key {
    /// Reads a secret as `roost token` prints it.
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
                    .expect("32 bytes are within the limit of HKDF")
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
    /// Also returns the first bytes of the object.
    pub(super) fn new(key: &Key, name: &str) -> (Self, Bytes) {
        let salt: [u8; SALT_BYTES] = rand::random();
        (
            Self(Cipher::new(key, &salt, name)),
            [&MAGIC[..], &salt].concat().into(),
        )
    }

    /// The next frame. An empty one ends the object.
    pub(super) fn encrypt(&mut self, plaintext: &[u8]) -> Result<Bytes> {
        ensure!(
            plaintext.len() <= FRAME_BYTES_MAX,
            "a chunk is too large for a backup"
        );
        let mut frame = Vec::with_capacity(4 + plaintext.len() + TAG_BYTES);
        frame.extend((plaintext.len() as u32).to_be_bytes());
        frame.extend_from_slice(plaintext);
        let nonce = self.0.next_nonce(plaintext.is_empty());
        let tag = self
            .0
            .0
            .seal_in_place_separate_tag(nonce, Aad::empty(), &mut frame[4..]);
        frame.extend_from_slice(tag.expect("a frame is within the limit of GCM").as_ref());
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

    /// The next frame. `None` at the end of the object; only then is it known to be complete.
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
        _ => anyhow::Error::new(error).context("it cannot be read"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key([7; 32]);

    /// The header and the frames of an object.
    fn encrypted_parts() -> Vec<Bytes> {
        let (mut encryptor, header) = Encryptor::new(&KEY, "name");
        let frames = ["one", "two", ""]
            .map(|plaintext| encryptor.encrypt(plaintext.as_bytes()).expect("small"));
        std::iter::once(header).chain(frames).collect()
    }

    async fn decrypt(key: &Key, name: &str, object: &[u8]) -> Result<Vec<Bytes>> {
        let (mut decryptor, mut frames) = (Decryptor::new(key, name, object).await?, Vec::new());
        while let Some(frame) = decryptor.next().await? {
            frames.push(frame);
        }
        Ok(frames)
    }

    #[tokio::test]
    async fn decryption_requires_matching_key_and_name() {
        let object = encrypted_parts().concat();
        assert_eq!(
            decrypt(&KEY, "name", &object).await.expect("whole"),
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
