//! Disk and wire encoding of Raft values: a format byte followed by a fixed big-endian layout.
//!
//! On disk, [`roost_state::storage::value`] adds a checksum that also covers the key. Wire messages
//! have their own checksum, which is verified before anything is written. A value in a newer format
//! yields [`Error::UnknownFormat`]. Any other value that does not match the layout, including one
//! with trailing bytes, yields [`Error::Corrupt`]. Commands are not re-encoded: they remain the
//! bytes that the proposer produced.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use openraft::CommittedLeaderId;
use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_base::ids::NodeId;
use roost_state::storage::keys::Key;
use roost_state::storage::{Error, Read, value};

use super::{
    AppendRequest, AppendResponse, BatchBytes, Entry, LogId, Membership, Payload, Progress,
    StoredMembership, Vote, VoteRequest, VoteResponse,
};

/// The format that this build writes, and the newest that it reads.
pub(crate) const FORMAT: u8 = 1;

const CHECKSUM_BYTES: usize = 4;

/// A value that can be encoded in this format.
pub(crate) trait Codec: Sized {
    /// Appends the encoded value to `out`.
    fn put(&self, out: &mut BytesMut);
    /// Reads a value from the front of `input`. Returns `None` if the bytes do not match the
    /// layout.
    fn read(input: &mut Bytes) -> Option<Self>;
}

/// Encodes a value for storage, prefixed with the format byte.
pub(crate) fn encode(value: &impl Codec) -> Bytes {
    encode_with_capacity(value, 0).freeze()
}

/// Decodes the output of [`encode`].
pub(crate) fn decode<T: Codec>(kind: &'static str, mut bytes: Bytes) -> Result<T, Error> {
    let corruption_error = |detail: &str| Error::Corrupt {
        row_kind: kind,
        detail: detail.to_owned(),
    };
    match u8::read(&mut bytes) {
        None => return Err(corruption_error("empty value")),
        Some(FORMAT) => {}
        Some(version) => {
            return Err(Error::UnknownFormat {
                row_kind: kind,
                version: version.into(),
                newest_supported: FORMAT.into(),
            });
        }
    }
    let value = T::read(&mut bytes)
        .ok_or_else(|| corruption_error("the bytes do not match the expected layout"))?;
    if bytes.is_empty() {
        Ok(value)
    } else {
        Err(corruption_error("trailing bytes"))
    }
}

/// Reads and decodes a value from the store or from a snapshot of it.
pub(crate) fn read_row<T: Codec>(
    store: &(impl Read + ?Sized),
    key: &Key<'_>,
) -> Result<Option<T>, Error> {
    let bytes = key.encode();
    let Some(value) = store.get(key.column(), &bytes)? else {
        return Ok(None);
    };
    let payload = value::decode_raw(key.kind_name(), &bytes, value)?;
    decode(key.kind_name(), payload).map(Some)
}

/// Encodes a value for the wire: format byte, value, checksum.
pub(crate) fn encode_message(value: &impl Codec) -> Bytes {
    let mut bytes = encode_with_capacity(value, CHECKSUM_BYTES);
    let checksum = crc32c::crc32c(&bytes);
    bytes.put_u32(checksum);
    bytes.freeze()
}

/// Decodes the output of [`encode_message`].
pub(crate) fn decode_message<T: Codec>(kind: &'static str, mut bytes: Bytes) -> Result<T, Error> {
    let verified_end = bytes.len().checked_sub(CHECKSUM_BYTES).filter(|&end| {
        let stored = bytes.slice(end..).get_u32();
        stored == crc32c::crc32c(&bytes[..end])
            || failpoints::is_enabled(Failpoint::SnapshotUnchecked)
    });
    let Some(end) = verified_end else {
        return Err(Error::Corrupt {
            row_kind: kind,
            detail: "checksum mismatch".to_owned(),
        });
    };
    bytes.truncate(end);
    decode(kind, bytes)
}

fn encode_with_capacity(value: &impl Codec, extra_bytes: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(64 + extra_bytes);
    out.put_u8(FORMAT);
    value.put(&mut out);
    out
}

macro_rules! integers {
    ($($type:ident $put:ident $read:ident),*) => {$(
        impl Codec for $type {
            fn put(&self, out: &mut BytesMut) {
                out.$put(*self);
            }
            fn read(input: &mut Bytes) -> Option<Self> {
                input.$read().ok()
            }
        }
    )*};
}

integers!(u8 put_u8 try_get_u8, u32 put_u32 try_get_u32, u64 put_u64 try_get_u64);

/// Encodes a struct as its fields, in the given order.
macro_rules! fields {
    ($type:ident: $($field:ident),*) => {
        impl $crate::raft::types::codec::Codec for $type {
            fn put(&self, out: &mut ::bytes::BytesMut) {
                $(self.$field.put(out);)*
            }
            fn read(input: &mut ::bytes::Bytes) -> Option<Self> {
                // The read order is correct, because the fields of a struct expression are
                // evaluated in source order.
                Some(Self { $($field: $crate::raft::types::codec::Codec::read(input)?),* })
            }
        }
    };
}
pub(crate) use fields;

fields!(Progress: applied, membership);
fields!(VoteRequest: vote, last_log_id);
fields!(VoteResponse: vote, vote_granted, last_log_id);

impl Codec for bool {
    fn put(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(*self));
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        match u8::read(input)? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}

impl Codec for Bytes {
    fn put(&self, out: &mut BytesMut) {
        let length = u32::try_from(self.len()).expect("a value should be smaller than 4 GiB");
        out.put_u32(length);
        out.put_slice(self);
    }
    /// Returns a slice of the input, which keeps the entire input in memory.
    fn read(input: &mut Bytes) -> Option<Self> {
        let length = usize::try_from(u32::read(input)?).ok()?;
        (length <= input.len()).then(|| input.split_to(length))
    }
}

impl<T: Codec> Codec for Option<T> {
    fn put(&self, out: &mut BytesMut) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        if bool::read(input)? {
            T::read(input).map(Some)
        } else {
            Some(None)
        }
    }
}

impl<A: Codec, B: Codec> Codec for (A, B) {
    fn put(&self, out: &mut BytesMut) {
        self.0.put(out);
        self.1.put(out);
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        Some((A::read(input)?, B::read(input)?))
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn put(&self, out: &mut BytesMut) {
        put_all(self.iter(), out);
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        // Do not preallocate: the count cannot be trusted until all values have been read.
        (0..u32::read(input)?).map(|_| T::read(input)).collect()
    }
}

fn put_all<'a, T: Codec + 'a>(values: impl ExactSizeIterator<Item = &'a T>, out: &mut BytesMut) {
    u32::try_from(values.len())
        .expect("a list should have fewer than 2^32 items")
        .put(out);
    values.for_each(|value| value.put(out));
}

impl Codec for NodeId {
    fn put(&self, out: &mut BytesMut) {
        out.put_slice(self.as_bytes());
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        let mut bytes = [0; 16];
        input.try_copy_to_slice(&mut bytes).ok()?;
        Some(Self::from_bytes(bytes))
    }
}

impl Codec for LogId {
    fn put(&self, out: &mut BytesMut) {
        self.leader_id.term.put(out);
        self.leader_id.node_id.put(out);
        self.index.put(out);
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        let leader = CommittedLeaderId::new(u64::read(input)?, u64::read(input)?);
        Some(Self::new(leader, u64::read(input)?))
    }
}

impl Codec for Vote {
    fn put(&self, out: &mut BytesMut) {
        self.leader_id.term.put(out);
        self.leader_id.node_id.put(out);
        self.committed.put(out);
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        let mut vote = Self::new(u64::read(input)?, u64::read(input)?);
        vote.committed = bool::read(input)?;
        Some(vote)
    }
}

impl Codec for Membership {
    fn put(&self, out: &mut BytesMut) {
        let voters: Vec<Vec<u64>> = self
            .get_joint_config()
            .iter()
            .map(|config| config.iter().copied().collect())
            .collect();
        let nodes: Vec<(u64, NodeId)> = self.nodes().map(|(id, node)| (*id, *node)).collect();
        voters.put(out);
        nodes.put(out);
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        let voters = Vec::<Vec<u64>>::read(input)?;
        let configs: Vec<BTreeSet<u64>> = voters
            .into_iter()
            .map(|config| config.into_iter().collect())
            .collect();
        let nodes: BTreeMap<u64, NodeId> = Vec::<(u64, NodeId)>::read(input)?.into_iter().collect();
        // Reject a voter without a node, because openraft would silently assign it a default node.
        let all_voters_have_nodes = configs.iter().flatten().all(|id| nodes.contains_key(id));
        all_voters_have_nodes.then(|| Self::new(configs, nodes))
    }
}

impl Codec for StoredMembership {
    fn put(&self, out: &mut BytesMut) {
        self.log_id().put(out);
        self.membership().put(out);
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        Some(Self::new(Option::read(input)?, Membership::read(input)?))
    }
}

impl Codec for Entry {
    fn put(&self, out: &mut BytesMut) {
        self.log_id.put(out);
        match &self.payload {
            Payload::Blank => out.put_u8(0),
            Payload::Normal(BatchBytes(bytes)) => {
                out.put_u8(1);
                bytes.put(out);
            }
            Payload::Membership(membership) => {
                out.put_u8(2);
                membership.put(out);
            }
        }
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        let log_id = LogId::read(input)?;
        let payload = match u8::read(input)? {
            0 => Payload::Blank,
            // Copy the bytes so that a cached entry does not keep the entire received frame in
            // memory.
            1 => Payload::Normal(BatchBytes(Bytes::copy_from_slice(&Bytes::read(input)?))),
            2 => Payload::Membership(Membership::read(input)?),
            _ => return None,
        };
        Some(Self { log_id, payload })
    }
}

impl Codec for AppendRequest {
    fn put(&self, out: &mut BytesMut) {
        self.vote.put(out);
        self.prev_log_id.put(out);
        self.leader_commit.put(out);
        out.reserve(self.entries.iter().map(entry_bytes).sum());
        self.entries.put(out);
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        Some(Self {
            vote: Vote::read(input)?,
            prev_log_id: Option::read(input)?,
            leader_commit: Option::read(input)?,
            entries: Vec::read(input)?,
        })
    }
}

impl Codec for AppendResponse {
    fn put(&self, out: &mut BytesMut) {
        match self {
            Self::Success => out.put_u8(0),
            Self::PartialSuccess(matching) => {
                out.put_u8(1);
                matching.put(out);
            }
            Self::Conflict => out.put_u8(2),
            Self::HigherVote(vote) => {
                out.put_u8(3);
                vote.put(out);
            }
        }
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        Some(match u8::read(input)? {
            0 => Self::Success,
            1 => Self::PartialSuccess(Option::read(input)?),
            2 => Self::Conflict,
            3 => Self::HigherVote(Vote::read(input)?),
            _ => return None,
        })
    }
}

/// Returns the size of an entry for the purpose of byte limits: its payload plus a small fixed
/// overhead.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    const OVERHEAD_BYTES: usize = 64;
    OVERHEAD_BYTES
        + match &entry.payload {
            Payload::Normal(BatchBytes(bytes)) => bytes.len(),
            Payload::Blank => 0,
            Payload::Membership(membership) => membership.nodes().count() * 32,
        }
}

#[cfg(test)]
#[path = "codec_tests.rs"]
mod tests;
