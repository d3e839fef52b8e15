//! Snapshot chunks: a point-in-time view of the state is sent in size-limited chunks and received
//! into a new generation.
//!
//! A snapshot is not built in advance: it is the state at the moment it is needed. The sender
//! verifies every row's checksum, so corruption never propagates. The receiver recomputes each
//! row's checksum for its new key. Each chunk has its own checksum and number, and the last chunk
//! carries the count and checksum of all rows. A chunk that is missing, corrupt or in an unknown
//! format aborts the transfer. The received state is rejected unless its last applied log id and
//! membership match what the sender announced.

use bytes::{Bytes, BytesMut};
use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_state::storage::keys::{StatePrefix, generation_range};
use roost_state::storage::{Batch, Column, Error, value};
use tokio::time::Instant;

use super::super::apply::{StateGenerations, read_progress};
use super::super::types::codec::{Codec, fields};
use super::super::types::{
    Progress, ReceivedState, Snapshot, SnapshotData, SnapshotMeta, StateSnapshot, Vote, random_id,
};

/// Size limit for the rows in a chunk, in bytes. A chunk ends with the row that reaches the limit.
pub(crate) const CHUNK_BYTES_MAX: usize = 256 << 10;

const ROW_KIND: &str = "snapshot row";

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Chunk {
    /// Random id of the transfer.
    pub stream: u64,
    /// Zero-based position within the transfer.
    pub number: u32,
    /// The vote of the leader that sends the snapshot.
    pub vote: Vote,
    /// The progress of the state in the snapshot.
    pub progress: Progress,
    /// Pairs of key (without the state prefix) and payload (without its checksum). The payload is
    /// `None` for key-only rows.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// The row count and checksum of the entire snapshot. Set only in the last chunk.
    pub total: Option<Total>,
}

/// A chunk on its way to another replica.
pub(crate) struct SentChunk {
    /// Estimated size of the entire state on disk, in bytes.
    pub state_bytes: u64,
    pub chunk: Chunk,
}

/// The count and checksum of all rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Total {
    pub rows: u64,
    pub checksum: u32,
}

/// The receiver's response to a chunk.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ChunkResponse {
    /// Send the next chunk.
    Next,
    /// The snapshot was installed, or was not needed.
    Installed(Vote),
    /// The receiver has seen a newer leader.
    HigherVote(Vote),
    /// The receiver rejected the snapshot, which ends the transfer.
    Rejected(String),
}

/// Takes a snapshot of the current state.
pub(crate) fn current(generations: &StateGenerations) -> Result<Snapshot, Error> {
    let snapshot = generations.snapshot()?;
    Ok(Snapshot {
        meta: meta(&snapshot.progress),
        snapshot: Box::new(SnapshotData::Local(snapshot)),
    })
}

/// Returns openraft's snapshot metadata for a state.
pub(crate) fn meta(progress: &Progress) -> SnapshotMeta {
    let applied = progress.applied.map(|id| id.to_string());
    SnapshotMeta {
        last_log_id: progress.applied,
        last_membership: progress.membership.clone(),
        snapshot_id: applied.unwrap_or_default(),
    }
}

/// Splits a snapshot into chunks.
pub(crate) struct ChunkReader {
    snapshot: StateSnapshot,
    stream: u64,
    vote: Vote,
    number: u32,
    /// First key of the next chunk.
    next_key: Bytes,
    total: Total,
    bytes: u64,
    is_done: bool,
    expires_at: Instant,
}

impl ChunkReader {
    /// Starts a transfer, which must finish before `expires_at` because its view keeps deleted rows
    /// on disk.
    pub(crate) fn new(snapshot: StateSnapshot, vote: Vote, expires_at: Instant) -> Self {
        Self {
            stream: random_id(),
            vote,
            number: 0,
            next_key: generation_range(snapshot.prefix).start,
            total: Total::default(),
            bytes: 0,
            is_done: false,
            expires_at,
            snapshot,
        }
    }

    pub(crate) fn is_expired(&self) -> bool {
        Instant::now() >= self.expires_at
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the count and checksum of the rows read so far.
    pub(crate) fn total(&self) -> Total {
        self.total
    }

    /// Returns the next chunk, or `None` after the last.
    pub(crate) fn next(&mut self) -> Result<Option<Chunk>, Error> {
        if self.is_done {
            return Ok(None);
        }
        let rows = self.next_rows()?;
        Ok(Some(self.next_with(rows)))
    }

    /// Returns the next chunk with these rows. A transfer starts with an empty one, so that little
    /// is wasted if the receiver has no space.
    pub(crate) fn next_with(&mut self, rows: Vec<(Bytes, Option<Bytes>)>) -> Chunk {
        let chunk = Chunk {
            stream: self.stream,
            number: self.number,
            vote: self.vote,
            progress: self.snapshot.progress.clone(),
            rows,
            total: self.is_done.then_some(self.total),
        };
        self.number += 1;
        chunk
    }

    fn next_rows(&mut self) -> Result<Vec<(Bytes, Option<Bytes>)>, Error> {
        let range = generation_range(self.snapshot.prefix);
        let prefix_len = encoded_prefix_len(self.snapshot.prefix);
        let mut rows = Vec::new();
        let mut bytes = 0;
        for row in self
            .snapshot
            .view
            .scan(Column::State, self.next_key.clone()..range.end)
        {
            let (key, value) = row?;
            if bytes >= CHUNK_BYTES_MAX {
                self.next_key = key;
                return Ok(rows);
            }
            let payload = if value.is_empty() {
                None
            } else {
                Some(value::decode_raw(ROW_KIND, &key, value)?)
            };
            let key = key.slice(prefix_len..);
            self.total.add(&key, payload.as_ref());
            let row_bytes = key.len() + payload.as_ref().map_or(0, Bytes::len);
            bytes += row_bytes;
            self.bytes += row_bytes as u64;
            rows.push((key, payload));
        }
        self.is_done = true;
        Ok(rows)
    }
}

impl Total {
    fn add(&mut self, key: &[u8], payload: Option<&Bytes>) {
        let checksum = crc32c::crc32c_append(self.checksum, key);
        self.checksum =
            payload.map_or(checksum, |payload| crc32c::crc32c_append(checksum, payload));
        self.rows += 1;
    }
}

/// Receives the chunks of one transfer.
pub(crate) struct ChunkWriter {
    prefix: StatePrefix,
    stream: u64,
    vote: Vote,
    progress: Progress,
    next_number: u32,
    total: Total,
}

impl ChunkWriter {
    /// Starts a transfer into the generation at `prefix`, using the fields of the first chunk. That
    /// chunk must also be passed to [`ChunkWriter::accept`].
    pub(crate) fn new(prefix: StatePrefix, first: &Chunk) -> Self {
        Self {
            prefix,
            stream: first.stream,
            vote: first.vote,
            progress: first.progress.clone(),
            next_number: 0,
            total: Total::default(),
        }
    }

    /// Returns the prefix of the generation that receives the rows.
    pub(crate) fn prefix(&self) -> StatePrefix {
        self.prefix
    }

    /// Whether this chunk is a retransmission of the last accepted chunk, whose response was lost.
    pub(crate) fn is_duplicate(&self, chunk: &Chunk) -> bool {
        self.stream == chunk.stream && chunk.number.checked_add(1) == Some(self.next_number)
    }

    /// Writes a chunk's rows without syncing. Returns the complete state after the last chunk.
    pub(crate) fn accept(
        &mut self,
        generations: &StateGenerations,
        chunk: Chunk,
    ) -> Result<Option<ReceivedState>, Error> {
        if (chunk.stream, chunk.number, chunk.vote) != (self.stream, self.next_number, self.vote) {
            return Err(corrupt_snapshot("a chunk is missing"));
        }
        if chunk.progress != self.progress {
            return Err(corrupt_snapshot("the chunks belong to different states"));
        }
        let mut batch = Batch::default();
        let prefix = generation_range(self.prefix).start;
        for (suffix, payload) in chunk.rows {
            self.total.add(&suffix, payload.as_ref());
            let mut key = BytesMut::with_capacity(prefix.len() + suffix.len());
            key.extend_from_slice(&prefix);
            key.extend_from_slice(&suffix);
            let key = key.freeze();
            let value = payload.map_or(Bytes::new(), |payload| value::encode_raw(&key, &payload));
            batch.put(Column::State, key, value);
        }
        generations.write(batch)?;
        self.next_number += 1;
        match chunk.total {
            None => Ok(None),
            Some(total) => self.finish(generations, total).map(Some),
        }
    }

    fn finish(&self, generations: &StateGenerations, total: Total) -> Result<ReceivedState, Error> {
        if total != self.total && !failpoints::is_enabled(Failpoint::SnapshotUnchecked) {
            return Err(corrupt_snapshot("row count or checksum mismatch"));
        }
        if read_progress(generations.view().store().as_ref(), self.prefix)? != self.progress {
            return Err(corrupt_snapshot(
                "the snapshot's state does not match its metadata",
            ));
        }
        Ok(ReceivedState {
            prefix: self.prefix,
            progress: self.progress.clone(),
        })
    }
}

/// Copies a snapshot into another generation on the same node.
pub(crate) fn copy(
    snapshot: StateSnapshot,
    prefix: StatePrefix,
    generations: &StateGenerations,
) -> Result<ReceivedState, Error> {
    let mut reader = ChunkReader::new(snapshot, Vote::default(), Instant::now());
    let mut writer = None;
    while let Some(chunk) = reader.next()? {
        let writer = writer.get_or_insert_with(|| ChunkWriter::new(prefix, &chunk));
        if let Some(received) = writer.accept(generations, chunk)? {
            return Ok(received);
        }
    }
    Err(corrupt_snapshot("the last chunk is missing"))
}

/// Returns the length of an encoded state prefix, in bytes.
fn encoded_prefix_len(prefix: StatePrefix) -> usize {
    generation_range(prefix).start.len()
}

pub(crate) fn corrupt_snapshot(detail: &str) -> Error {
    Error::Corrupt {
        row_kind: "snapshot",
        detail: detail.to_owned(),
    }
}

fields!(SentChunk: state_bytes, chunk);
fields!(Total: rows, checksum);
fields!(Chunk: stream, number, vote, progress, total, rows);

impl Codec for ChunkResponse {
    fn put(&self, out: &mut BytesMut) {
        match self {
            Self::Next => 0_u8.put(out),
            Self::Installed(vote) => {
                1_u8.put(out);
                vote.put(out);
            }
            Self::HigherVote(vote) => {
                2_u8.put(out);
                vote.put(out);
            }
            Self::Rejected(reason) => {
                3_u8.put(out);
                Bytes::copy_from_slice(reason.as_bytes()).put(out);
            }
        }
    }
    fn read(input: &mut Bytes) -> Option<Self> {
        Some(match u8::read(input)? {
            0 => Self::Next,
            1 => Self::Installed(Vote::read(input)?),
            2 => Self::HigherVote(Vote::read(input)?),
            3 => Self::Rejected(String::from_utf8(Bytes::read(input)?.to_vec()).ok()?),
            _ => return None,
        })
    }
}

#[cfg(test)]
#[path = "transfer_tests.rs"]
mod tests;
