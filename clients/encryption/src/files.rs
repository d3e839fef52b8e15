//! The encryption of a file's content: STREAM (Hoang, Reyhanitabar, Rogaway and Vizár, 2015,
//! section 7) with ChaCha20-Poly1305. Chunks are independent, so a transfer can resume at any of
//! them, and a changed, reordered or truncated file fails to decrypt.
//!
//! A key must encrypt only one content. Encrypting that again gives the same bytes.

use aead_stream::{NewStream as _, StreamBE32, StreamPrimitive as _};
use chacha20poly1305::{ChaCha20Poly1305, KeyInit as _};

/// Size of every plaintext chunk but the last, which has 1 to this many bytes.
pub const CHUNK_BYTES: usize = 64 << 10;
/// Size of a full chunk after encryption.
pub const SEALED_CHUNK_BYTES: usize = CHUNK_BYTES + TAG_BYTES;
const TAG_BYTES: usize = 16;

/// Returns a random key for a file.
#[must_use]
pub fn generate_key() -> [u8; 32] {
    rand::random()
}

/// Returns the size that a file of `size` bytes has after encryption.
#[must_use]
pub fn sealed_size(size: u64) -> u64 {
    size.saturating_add(size.div_ceil(CHUNK_BYTES as u64) * TAG_BYTES as u64)
}

/// Encrypts the chunk with this index, of a file that has `size` bytes. Returns `None` if that
/// chunk does not exist or has another length.
#[must_use]
pub fn seal_chunk(key: &[u8; 32], size: u64, index: u64, chunk: &[u8]) -> Option<Vec<u8>> {
    let (position, is_last) = locate(size, index, chunk.len())?;
    stream(key).encrypt(position, is_last, chunk).ok()
}

/// Reverses [`seal_chunk`]. Returns `None` unless `sealed` is exactly that chunk.
#[must_use]
pub fn open_chunk(key: &[u8; 32], size: u64, index: u64, sealed: &[u8]) -> Option<Vec<u8>> {
    let (position, is_last) = locate(size, index, sealed.len().checked_sub(TAG_BYTES)?)?;
    stream(key).decrypt(position, is_last, sealed).ok()
}

/// Returns the counter of a chunk and whether it is the last, if it has the given length.
fn locate(size: u64, index: u64, length: usize) -> Option<(u32, bool)> {
    let position = u32::try_from(index).ok()?;
    let rest = size.checked_sub(index * CHUNK_BYTES as u64)?;
    let is_valid = length > 0 && length as u64 == rest.min(CHUNK_BYTES as u64);
    is_valid.then_some((position, rest == length as u64))
}

fn stream(key: &[u8; 32]) -> StreamBE32<ChaCha20Poly1305> {
    StreamBE32::from_aead(ChaCha20Poly1305::new(key.into()), &Default::default())
}
