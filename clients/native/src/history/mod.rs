//! History archives, and the protocol that moves them between a user's devices. See
//! `docs/build/history.md`. This module does not use the network.

pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod signals;
pub(crate) mod transfer;

use prost::Message as _;
use roost_api::history::Part;

use crate::crypto::Key;

/// Bounds the memory that a damaged or forged part can claim.
pub(crate) const PART_BYTES_MAX: usize = 64 << 20;

/// Encrypts a part. The index is authenticated, so parts cannot be reordered.
pub(crate) fn seal_part(key: &Key, index: u32, part: &Part) -> Vec<u8> {
    key.seal(&format!("part {index}"), part.encode_to_vec())
}

/// Decrypts a part. Returns `None` if it is not authentic or is malformed.
pub(crate) fn unseal_part(key: &Key, index: u32, sealed: Vec<u8>) -> Option<Part> {
    let part = Part::decode(bytes::Bytes::from(
        key.unseal(&format!("part {index}"), sealed)?,
    ))
    .ok()?;
    // JSON cannot represent NaN.
    let progress = if (0.0..=1.0).contains(&part.progress) {
        part.progress
    } else {
        0.0
    };
    Some(Part { progress, ..part })
}
