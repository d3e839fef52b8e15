//! Snapshots for higher layers, used for backups and consistency checks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use roost_proto::peer::Checksum;
use roost_state::storage::keys::StatePrefix;
use roost_state::storage::{Error, Read};
use tokio::time::Instant;

use super::super::apply::read_progress;
use super::super::types::codec::{decode_message, encode_message};
use super::super::types::{LogId, StateSnapshot, Vote};
use super::transfer::{Chunk, ChunkReader};

/// A snapshot of the state that is read once, from the first row to the last. It keeps deleted rows
/// on disk, so drop it no later than [`Export::expires_at`].
pub struct Export {
    chunks: ChunkReader,
    last: Option<LogId>,
    expires_at: Instant,
    prefix: StatePrefix,
}

impl Export {
    pub(in crate::raft) fn new(snapshot: StateSnapshot, ttl: Duration) -> Self {
        let expires_at = Instant::now() + ttl;
        Self {
            last: snapshot.progress.applied,
            prefix: snapshot.prefix,
            chunks: ChunkReader::new(snapshot, Vote::default(), expires_at),
            expires_at,
        }
    }

    /// Reads the state at `prefix` from a checkpoint, whose owner limits its lifetime.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    pub fn of_checkpoint(view: Arc<dyn Read>, prefix: StatePrefix) -> Result<Self, Error> {
        let snapshot = StateSnapshot {
            progress: read_progress(view.as_ref(), prefix)?,
            view,
            prefix,
        };
        Ok(Self::new(snapshot, Duration::ZERO))
    }

    /// Returns the time at which the snapshot expires
    /// ([`Timing::snapshot_lifetime`](crate::raft::Timing::snapshot_lifetime)).
    #[must_use]
    pub fn expires_at(&self) -> Instant {
        self.expires_at
    }

    /// Returns the state's replica and generation.
    #[must_use]
    pub fn prefix(&self) -> StatePrefix {
        self.prefix
    }

    /// Returns the index of the last applied entry.
    #[must_use]
    pub fn last_index(&self) -> Option<u64> {
        self.last.map(|last| last.index)
    }

    /// Returns the next chunk of about 256 KiB for an [`Import`](crate::raft::Import), or `None`
    /// after the last.
    ///
    /// # Errors
    /// Fails if the store cannot be read or a row is corrupt.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        Ok(self.chunks.next()?.as_ref().map(encode_message))
    }

    /// Reads and discards the next chunk, which updates [`Export::checksum`]. Returns the chunk's
    /// size in bytes, or `None` after the last chunk.
    ///
    /// # Errors
    /// Same as [`Export::next_chunk`].
    pub fn skip_chunk(&mut self) -> Result<Option<u64>, Error> {
        let previous_bytes = self.chunks.bytes();
        Ok(self
            .chunks
            .next()?
            .map(|_| self.chunks.bytes() - previous_bytes))
    }

    /// Returns the checksum of the rows read so far. It does not depend on which replica holds
    /// them.
    #[must_use]
    pub fn checksum(&self) -> Checksum {
        let total = self.chunks.total();
        Checksum {
            index: self.last.map_or(0, |last| last.index),
            rows: total.rows,
            checksum: total.checksum,
            matched_last_check: false,
        }
    }
}

/// The contents of one [`Export`] chunk.
pub struct ExportedRows {
    /// Pairs of key (without the state prefix) and payload (without its checksum).
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// Whether this is the last chunk of the state.
    pub is_last: bool,
    /// The term of the last log entry that the state includes.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
}

impl ExportedRows {
    /// Decodes a chunk.
    ///
    /// # Errors
    /// Fails if the chunk is corrupt or has a newer format.
    pub fn decode(chunk: Bytes) -> Result<Self, Error> {
        let chunk: Chunk = decode_message("snapshot chunk", chunk)?;
        let last = chunk.progress.applied.unwrap_or_default();
        Ok(Self {
            term: last.leader_id.term,
            index: last.index,
            rows: chunk.rows,
            is_last: chunk.total.is_some(),
        })
    }
}
