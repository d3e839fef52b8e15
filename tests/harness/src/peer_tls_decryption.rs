//! Decrypts the traffic between nodes.
//!
//! In test builds, nodes write their TLS secrets to the file named by `SSLKEYLOGFILE`, in the same
//! format as browsers. Every [`TestCluster`](crate::test_cluster::TestCluster) sets this variable.
//! Only the cipher suite that two nodes negotiate is supported: TLS 1.3 with AES-256-GCM and
//! SHA-384 (RFC 8446).

use std::fs;
use std::path::PathBuf;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, HKDF_SHA384, Prk};

const HEADER_BYTES: usize = 5;
/// Record types.
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
/// Offset of the client random in the first record, after the record header, the message header and
/// the version.
const RANDOM_OFFSET: usize = HEADER_BYTES + 4 + 2;
const RANDOM_BYTES: usize = 32;

/// One side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Side {
    /// The node that opened the connection.
    Client,
    /// The node that accepted the connection.
    Server,
}

/// Extracts the client random, which identifies a connection, from the first bytes that the client
/// sent.
#[must_use]
pub fn client_random(bytes: &[u8]) -> Option<[u8; RANDOM_BYTES]> {
    let random = bytes.get(RANDOM_OFFSET..RANDOM_OFFSET + RANDOM_BYTES)?;
    let is_handshake = bytes[0] == HANDSHAKE;
    is_handshake.then(|| random.try_into().ok()).flatten()
}

/// The key log file for all connections of a cluster.
#[derive(Clone, Debug, Default)]
pub struct KeyLog(PathBuf);

impl KeyLog {
    /// Creates a key log backed by `file`.
    pub fn new(file: impl Into<PathBuf>) -> Self {
        Self(file.into())
    }

    /// Returns the keys for the data that one side of a connection sends, or `None` until the
    /// handshake completes.
    #[must_use]
    pub fn keys(&self, random: &[u8; RANDOM_BYTES], from: Side) -> Option<TrafficKeys> {
        let label = match from {
            Side::Client => "CLIENT_TRAFFIC_SECRET_0",
            Side::Server => "SERVER_TRAFFIC_SECRET_0",
        };
        let prefix = format!("{label} {} ", hex::encode(random));
        let log = fs::read_to_string(&self.0).ok()?;
        let secret = log.lines().find_map(|line| line.strip_prefix(&prefix))?;
        TrafficKeys::new(&hex::decode(secret.trim()).ok()?)
    }
}

/// The keys for one direction of a connection.
#[derive(Debug)]
pub struct TrafficKeys {
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
    /// Number of records processed so far.
    records: u64,
}

impl TrafficKeys {
    fn new(secret: &[u8]) -> Option<Self> {
        let secret = Prk::new_less_safe(HKDF_SHA384, secret);
        let key = hkdf_label("key", AES_256_GCM.key_len());
        let key = [key.as_slice()];
        let key: UnboundKey = secret.expand(&key, &AES_256_GCM).ok()?.into();
        let iv = hkdf_label("iv", NONCE_LEN);
        // The leading bytes of the HKDF output do not depend on the requested length.
        let mut bytes = [0; 32];
        let iv = [iv.as_slice()];
        secret
            .expand(&iv, HKDF_SHA256)
            .ok()?
            .fill(&mut bytes)
            .ok()?;
        Some(Self {
            key: LessSafeKey::new(key),
            iv: bytes[..NONCE_LEN].try_into().ok()?,
            records: 0,
        })
    }

    /// Decrypts the next record. Returns `None` if it uses different keys, as handshake records do.
    fn decrypt(&mut self, header: &[u8], payload: &[u8]) -> Option<Vec<u8>> {
        let mut nonce = self.iv;
        let number = self.records.to_be_bytes();
        for (byte, number) in nonce.iter_mut().rev().zip(number.iter().rev()) {
            *byte ^= number;
        }
        let mut payload = payload.to_vec();
        let nonce = Nonce::assume_unique_for_key(nonce);
        let plaintext = self
            .key
            .open_in_place(nonce, Aad::from(header), &mut payload);
        let mut plaintext = plaintext.ok()?.to_vec();
        self.records += 1;
        // The data is followed by its content type and zero padding.
        while plaintext.last() == Some(&0) {
            plaintext.pop();
        }
        Some(match plaintext.pop() {
            Some(APPLICATION_DATA) => plaintext,
            _ => Vec::new(),
        })
    }
}

/// Decrypts one direction of a connection.
#[derive(Debug, Default)]
pub struct Decryptor {
    bytes: Vec<u8>,
    keys: Option<TrafficKeys>,
}

impl Decryptor {
    /// Appends bytes to the stream and returns the plaintext of any records that are now complete.
    /// `keys` is called for each record until it returns `Some`.
    pub fn feed(&mut self, bytes: &[u8], keys: impl Fn() -> Option<TrafficKeys>) -> Vec<u8> {
        self.bytes.extend_from_slice(bytes);
        let mut data = Vec::new();
        let mut consumed = 0;
        while let Some(header) = self.bytes.get(consumed..consumed + HEADER_BYTES) {
            let length = usize::from(u16::from_be_bytes([header[3], header[4]]));
            let start = consumed + HEADER_BYTES;
            let Some(payload) = self.bytes.get(start..start + length) else {
                break;
            };
            if header[0] == APPLICATION_DATA {
                self.keys = self.keys.take().or_else(&keys);
                let plaintext = self
                    .keys
                    .as_mut()
                    .and_then(|keys| keys.decrypt(header, payload));
                data.extend(plaintext.unwrap_or_default());
            }
            consumed = start + length;
        }
        self.bytes.drain(..consumed);
        data
    }
}

/// Encodes the label for a derived key (HKDF-Expand-Label in RFC 8446).
fn hkdf_label(purpose: &str, length: usize) -> Vec<u8> {
    let purpose = format!("tls13 {purpose}");
    let mut label = vec![0, length as u8, purpose.len() as u8];
    label.extend(purpose.as_bytes());
    // Empty context.
    label.push(0);
    label
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Encrypts a record as a node would.
    fn seal(keys: &mut TrafficKeys, data: &[u8], kind: u8) -> Vec<u8> {
        let mut record = [data, &[kind, 0, 0]].concat();
        let length = (record.len() + AES_256_GCM.tag_len()) as u16;
        let mut header = vec![APPLICATION_DATA, 3, 3];
        header.extend(length.to_be_bytes());
        let mut nonce = keys.iv;
        nonce[NONCE_LEN - 1] ^= keys.records as u8;
        keys.records += 1;
        let nonce = Nonce::assume_unique_for_key(nonce);
        let result = keys
            .key
            .seal_in_place_append_tag(nonce, Aad::from(&header), &mut record);
        result.unwrap();
        [header, record].concat()
    }

    /// Only application data is returned, regardless of how the stream is chunked. The stream
    /// starts with handshake records encrypted with other keys and has a TLS message between two
    /// data records.
    #[test]
    fn decrypts_only_application_data() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("keys");
        let secret = [7; 48];
        let line = |name: &str, secret: &[u8]| {
            format!("{name} {} {}\n", hex::encode([1; 32]), hex::encode(secret))
        };
        let log =
            line("SERVER_TRAFFIC_SECRET_0", &[8; 48]) + &line("CLIENT_TRAFFIC_SECRET_0", &secret);
        fs::write(&file, log).unwrap();
        let mut hello = vec![HANDSHAKE, 3, 1, 0, 38, 1, 0, 0, 34, 3, 3];
        hello.extend([1; 32]);
        let random = client_random(&hello).unwrap();
        let mut stream = hello;
        stream.extend(seal(
            &mut TrafficKeys::new(&[9; 48]).unwrap(),
            b"certificate",
            HANDSHAKE,
        ));
        let mut keys = TrafficKeys::new(&secret).unwrap();
        stream.extend(seal(&mut keys, b"first, ", APPLICATION_DATA));
        stream.extend(seal(&mut keys, b"ticket", HANDSHAKE));
        stream.extend(seal(&mut keys, b"second", APPLICATION_DATA));
        let log = KeyLog::new(file);
        let mut decryptor = Decryptor::default();
        let chunks = stream.chunks(10);
        let plaintext =
            chunks.flat_map(|chunk| decryptor.feed(chunk, || log.keys(&random, Side::Client)));
        assert_eq!(plaintext.collect::<Vec<u8>>(), b"first, second");
    }
}
