//! The value format: a version byte, the payload, and a checksum over the key, version and payload.
//!
//! Because the checksum covers the key, a value found under the wrong key is rejected as corrupt.
//! The version byte and the four checksum bytes keep their position and meaning in all future
//! versions, so that a newer format can be distinguished from corruption.

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message;
use roost_base::failpoints;
use roost_base::failpoints::Failpoint;

use super::keys::Key;
use super::{Error, Read};

/// The format version that this build writes, and the newest that it can read.
pub const VERSION: u8 = 1;

const VERSION_BYTES: usize = 1;
const CHECKSUM_BYTES: usize = 4;

/// Encodes a message as the value of a key.
#[must_use]
pub fn encode(key: &[u8], message: &impl Message) -> Bytes {
    encode_with(key, message.encoded_len(), |value| {
        message
            .encode(value)
            .expect("encoding into a growable buffer cannot fail");
    })
}

/// Decodes a key's value as a message. Its byte fields are slices of `value`, not copies.
///
/// # Errors
/// [`Error::Corrupt`] if the checksum does not match or the payload is not a valid `M`;
/// [`Error::UnknownFormat`] if a newer version wrote the value.
pub fn decode<M: Message + Default>(
    row_kind: &'static str,
    key: &[u8],
    value: Bytes,
) -> Result<M, Error> {
    // Protobuf decode errors contain only field names, never field values.
    M::decode(decode_raw(row_kind, key, value)?)
        .map_err(|error| corruption_error(row_kind, error.to_string()))
}

/// Reads a key and decodes its value.
///
/// # Errors
/// Returns the errors of [`Read::get`] and [`decode`].
pub fn get<M: Message + Default>(
    store: &(impl Read + ?Sized),
    key: &Key<'_>,
) -> Result<Option<M>, Error> {
    let bytes = key.encode();
    let value = store.get(key.column(), &bytes)?;
    value
        .map(|value| decode(key.kind_name(), &bytes, value))
        .transpose()
}

/// Encodes a non-protobuf payload as the value of a key.
#[must_use]
pub fn encode_raw(key: &[u8], payload: &[u8]) -> Bytes {
    encode_with(key, payload.len(), |value| value.put_slice(payload))
}

/// Verifies a key's value and returns its payload as a slice.
///
/// # Errors
/// [`Error::Corrupt`] if the checksum does not match; [`Error::UnknownFormat`] if a newer version
/// wrote the value.
pub fn decode_raw(row_kind: &'static str, key: &[u8], value: Bytes) -> Result<Bytes, Error> {
    let payload_end = value.len().checked_sub(CHECKSUM_BYTES);
    let Some(payload_end) = payload_end.filter(|&end| end >= VERSION_BYTES) else {
        return Err(corruption_error(
            row_kind,
            "value is too short to hold a checksum".to_owned(),
        ));
    };
    let (content, stored_checksum) = value.split_at(payload_end);
    if stored_checksum != checksum(key, content) && !failpoints::is_enabled(Failpoint::RowUnchecked)
    {
        return Err(corruption_error(row_kind, "checksum mismatch".to_owned()));
    }
    match value[0] {
        VERSION => Ok(value.slice(VERSION_BYTES..payload_end)),
        version => Err(Error::UnknownFormat {
            row_kind,
            version: version.into(),
            newest_supported: VERSION.into(),
        }),
    }
}

fn encode_with(
    key: &[u8],
    payload_bytes: usize,
    write_payload: impl FnOnce(&mut BytesMut),
) -> Bytes {
    let mut value = BytesMut::with_capacity(VERSION_BYTES + payload_bytes + CHECKSUM_BYTES);
    value.put_u8(VERSION);
    write_payload(&mut value);
    let checksum = checksum(key, &value);
    value.put_slice(&checksum);
    value.freeze()
}

fn checksum(key: &[u8], content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c::crc32c_append(crc32c::crc32c(key), content).to_be_bytes()
}

fn corruption_error(row_kind: &'static str, detail: String) -> Error {
    Error::Corrupt { row_kind, detail }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;
    use roost_proto::storage::{Entry, Number};
    use roost_proto::v1::Envelope;

    use super::*;

    fn is_corrupt<T>(result: Result<T, Error>) -> bool {
        matches!(result, Err(Error::Corrupt { .. }))
    }

    /// Golden bytes that guard against accidental changes to the on-disk format.
    #[test]
    fn layout_is_version_payload_checksum() {
        let value = encode_raw(b"key", b"payload");
        assert_eq!(value[0], 1);
        assert_eq!(&value[1..8], b"payload");
        assert_eq!(
            u32::from_be_bytes(value[8..].try_into().unwrap()),
            crc32c::crc32c(b"key\x01payload")
        );
        // The RFC 3720 test vector for 32 zero bytes confirms the polynomial.
        assert_eq!(crc32c::crc32c(&[0; 32]), 0x8a91_36aa);
    }

    #[test]
    fn distinguishes_newer_version_from_corruption() {
        let mut value = vec![2];
        value.extend_from_slice(b"whatever");
        value.extend_from_slice(&checksum(b"key", &value));
        assert!(matches!(
            decode_raw("thing", b"key", value.into()),
            Err(Error::UnknownFormat {
                row_kind: "thing",
                version: 2,
                newest_supported: 1
            })
        ));
    }

    #[test]
    fn wrong_type_with_valid_checksum_is_corrupt() {
        let value = encode_raw(b"key", &[0xff; 9]);
        assert!(is_corrupt(decode::<Number>("number", b"key", value)));
    }

    #[test]
    fn byte_fields_are_slices_of_the_value() {
        let entry = Entry {
            envelope: Some(Envelope {
                body: Bytes::from(vec![7; 1000]),
                ..Envelope::default()
            }),
            ..Entry::default()
        };
        let value = encode(b"key", &entry);
        let value_range = value.as_ptr_range();
        let decoded: Entry = decode("entry", b"key", value.clone()).unwrap();
        assert!(value_range.contains(&decoded.envelope.as_ref().unwrap().body.as_ptr()));
        assert_eq!(decoded, entry);
    }

    proptest! {
        #[test]
        fn raw_value_round_trips(key: Vec<u8>, payload: Vec<u8>) {
            prop_assert_eq!(
                &decode_raw("x", &key, encode_raw(&key, &payload)).unwrap()[..],
                &payload[..]
            );
        }

        #[test]
        fn any_flipped_bit_is_rejected(key: Vec<u8>, payload: Vec<u8>, bit: prop::sample::Index) {
            let mut value = encode_raw(&key, &payload).to_vec();
            let bit = bit.index(value.len() * 8);
            value[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(is_corrupt(decode_raw("x", &key, value.into())));
        }

        #[test]
        fn any_truncation_is_rejected(key: Vec<u8>, payload: Vec<u8>, end: prop::sample::Index) {
            let value = encode_raw(&key, &payload);
            prop_assert!(is_corrupt(decode_raw("x", &key, value.slice(..end.index(value.len())))));
        }

        #[test]
        fn wrong_key_is_rejected(key: Vec<u8>, other: Vec<u8>, payload: Vec<u8>) {
            prop_assume!(key != other);
            prop_assert!(is_corrupt(decode_raw("x", &other, encode_raw(&key, &payload))));
        }
    }
}
