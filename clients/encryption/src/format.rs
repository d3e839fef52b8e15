//! The bytes that leave the device: device records, bodies and wrapped keys.

use std::collections::BTreeMap;

use chacha20poly1305::aead::Aead as _;
use chacha20poly1305::{ChaCha20Poly1305, KeyInit as _, Nonce};
use prost::Message;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use vodozemac::olm::Account;
use vodozemac::{Curve25519PublicKey, Ed25519PublicKey, Ed25519Signature};
use zeroize::Zeroizing;

/// Olm version 1, ChaCha20-Poly1305 and SHA-256.
const SUITE: u8 = 1;
const SIGNATURE_CONTEXT: &[u8] = b"roost device record";
/// A payload is padded to a multiple of this size.
const PADDING_BYTES: usize = 160;
const PADDING_MARK: u8 = 0x80;
/// The part of a session's id that its wrapped keys repeat. More would need another cipher block.
const SESSION_TAG_BYTES: usize = 15;

pub(crate) type Key = Zeroizing<[u8; 32]>;
pub(crate) type SessionTag = [u8; SESSION_TAG_BYTES];

/// The keys of a chat: `roost.accounts.v1.ChatKeys`.
#[derive(Clone, PartialEq, Message)]
pub struct ChatKeys {
    /// The value for `Send.keys_digest`.
    #[prost(fixed64, tag = "1")]
    pub digest: u64,
    /// A group's members.
    #[prost(string, repeated, tag = "2")]
    pub members: Vec<String>,
    /// The keys of the recipient, or of those members whose keys have changed.
    #[prost(btree_map = "string, message", tag = "3")]
    pub users: BTreeMap<String, UserKeys>,
}

/// The keys of an account: `roost.v1.UserKeys`.
#[derive(Clone, PartialEq, Message)]
pub struct UserKeys {
    /// Changes with the records. It is 0 if the account is not encrypted.
    #[prost(fixed64, tag = "1")]
    pub digest: u64,
    /// One record per device.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub records: Vec<Vec<u8>>,
}

/// A device record whose signature has been verified: the suite, the identity key, the signing key,
/// the prekey, the time and the signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record(#[serde(with = "base64_bytes")] [u8; Self::BYTES]);

/// The SHA-256 of a device's identity key and signing key. A signature does not prove that the
/// signer has the identity key, so only both keys together identify a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Fingerprint(#[serde(with = "base64_bytes")] pub(crate) [u8; 32]);

/// The content of an encrypted body. It repeats everything that a recipient must not take from the
/// server.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Payload {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) record: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(crate) from: String,
    #[prost(uint32, tag = "3")]
    pub(crate) device: u32,
    #[prost(string, tag = "4")]
    pub(crate) to: String,
    #[prost(string, tag = "5")]
    pub(crate) id: String,
    #[prost(uint64, tag = "6")]
    pub(crate) sent_at_ms: u64,
    #[prost(int32, tag = "7")]
    pub(crate) kind: i32,
    #[prost(bool, tag = "8")]
    pub(crate) is_hidden: bool,
    #[prost(bytes = "vec", tag = "9")]
    pub(crate) body: Vec<u8>,
    #[prost(string, tag = "10")]
    pub(crate) file_id: String,
    #[prost(int32, tag = "11")]
    pub(crate) relation: i32,
    #[prost(string, tag = "12")]
    pub(crate) target_author: String,
    #[prost(string, tag = "13")]
    pub(crate) target_id: String,
}

/// A message's wrapped keys for the devices of one user.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct WrappedKeys {
    /// The [`Fingerprint::address`] of the sending device.
    #[prost(fixed64, tag = "1")]
    pub(crate) sender: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) keys: Vec<WrappedKey>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct WrappedKey {
    /// The [`Fingerprint::address`] of the receiving device.
    #[prost(fixed64, tag = "1")]
    pub(crate) recipient: u64,
    /// Olm's message type: 0 for a prekey message, and 1 for a normal one.
    #[prost(uint32, tag = "2")]
    pub(crate) message_type: u32,
    /// An Olm message that contains a [`Secret`].
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) message: Vec<u8>,
}

/// The key and the hash of one body. Every recipient learns the key, so only the hash keeps them
/// from substituting another body.
pub(crate) struct Secret {
    key: Key,
    hash: [u8; 32],
}

impl Record {
    const SIGNED_BYTES: usize = 1 + 3 * 32 + 8;
    const BYTES: usize = Self::SIGNED_BYTES + 64;

    pub(crate) fn sign(account: &Account, prekey: Curve25519PublicKey, time_ms: u64) -> Self {
        let (identity_key, signing_key) = (account.curve25519_key(), account.ed25519_key());
        let signed = [
            &[SUITE][..],
            identity_key.as_bytes(),
            signing_key.as_bytes(),
            prekey.as_bytes(),
            &time_ms.to_be_bytes(),
        ]
        .concat();
        let signature = account.sign([SIGNATURE_CONTEXT, &signed].concat());
        let bytes = [&signed[..], &signature.to_bytes()].concat();
        Self(bytes.try_into().expect("all parts have fixed sizes"))
    }

    /// Returns `None` unless the record is well-formed and signed by its own signing key. The
    /// signature of a `known` record is not verified again.
    pub(crate) fn parse<'a>(
        bytes: &[u8],
        mut known: impl Iterator<Item = &'a Self>,
    ) -> Option<Self> {
        let record = Self(bytes.try_into().ok().filter(|_| bytes[0] == SUITE)?);
        if !known.any(|other| *other == record) {
            let (signed, signature) = bytes.split_at(Self::SIGNED_BYTES);
            let signature = Ed25519Signature::from_slice(signature).ok()?;
            let key = Ed25519PublicKey::from_slice(&record.field(33)).ok()?;
            key.verify(&[SIGNATURE_CONTEXT, signed].concat(), &signature)
                .ok()?;
        }
        Some(record)
    }

    pub(crate) fn to_vec(&self) -> Vec<u8> {
        self.0.to_vec()
    }

    pub(crate) fn identity_key(&self) -> Curve25519PublicKey {
        Curve25519PublicKey::from_bytes(self.field(1))
    }

    pub(crate) fn prekey(&self) -> Curve25519PublicKey {
        Curve25519PublicKey::from_bytes(self.field(65))
    }

    /// Returns a time that increases with each of the device's records.
    pub(crate) fn time_ms(&self) -> u64 {
        u64::from_be_bytes(self.field(97))
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint(Sha256::digest(self.field::<64>(1)).into())
    }

    fn field<const N: usize>(&self, offset: usize) -> [u8; N] {
        std::array::from_fn(|index| self.0[offset + index])
    }
}

impl Fingerprint {
    /// Returns a short form that selects a wrapped key or a session. No trust depends on it.
    pub(crate) fn address(&self) -> u64 {
        u64::from_le_bytes(std::array::from_fn(|index| self.0[index]))
    }
}

impl Secret {
    /// Pads and encrypts a payload. The nonce is zero, so `key` must never be used again.
    pub(crate) fn seal(key: Key, payload: &Payload) -> (Self, Vec<u8>) {
        let mut padded = payload.encode_to_vec();
        padded.push(PADDING_MARK);
        padded.resize(padded.len().next_multiple_of(PADDING_BYTES), 0);
        let body = ChaCha20Poly1305::new((&*key).into())
            .encrypt(&Nonce::default(), &padded[..])
            .expect("a message is far below the cipher's size limit");
        let hash = Sha256::digest(&body).into();
        (Self { key, hash }, body)
    }

    /// Returns `None` unless `body` is the one that this secret was made for.
    pub(crate) fn open(&self, body: &[u8]) -> Option<Payload> {
        if Sha256::digest(body)[..] != self.hash {
            return None;
        }
        let padded = ChaCha20Poly1305::new((&*self.key).into())
            .decrypt(&Nonce::default(), body)
            .ok()?;
        let end = padded.iter().rposition(|byte| *byte != 0)?;
        Payload::decode(padded[..=end].strip_suffix(&[PADDING_MARK])?).ok()
    }

    /// Returns the plaintext of a wrapped key. Olm does not authenticate the keys in the header of
    /// a prekey message, and several encodings give the same secret. Without the tag, a replay
    /// could therefore pass for a new session.
    pub(crate) fn encode(&self, session: SessionTag) -> Zeroizing<Vec<u8>> {
        Zeroizing::new([&self.key[..], &self.hash, &session].concat())
    }

    pub(crate) fn decode(bytes: &[u8], session: SessionTag) -> Option<Self> {
        let (key, rest) = bytes.split_first_chunk()?;
        let (hash, tag) = rest.split_first_chunk()?;
        (tag == session).then(|| Self {
            key: Key::new(*key),
            hash: *hash,
        })
    }
}

/// Returns the start of an Olm session's id, which is unpadded Base64.
pub(crate) fn session_tag(id: &str) -> SessionTag {
    let id = vodozemac::base64_decode(id).expect("vodozemac has encoded the id");
    *id.first_chunk().expect("the id is a SHA-256")
}

/// Serializes bytes as Base64, for `#[serde(with)]`.
pub mod base64_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    /// Encodes bytes.
    pub fn serialize<S: Serializer>(bytes: &impl AsRef<[u8]>, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(bytes))
    }

    /// Decodes a vector or an array.
    pub fn deserialize<'a, D: Deserializer<'a>, T: TryFrom<Vec<u8>>>(
        from: D,
    ) -> Result<T, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(from)?).ok();
        let value = bytes.and_then(|bytes| bytes.try_into().ok());
        value.ok_or_else(|| D::Error::custom("expected Base64 of the right length"))
    }
}
