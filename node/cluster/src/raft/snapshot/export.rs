//! A frozen state as the layers above read it: for a backup, and for a comparison with other replicas.

use std::time::Duration;

use bytes::Bytes;
use roost_base::types::ReplicaId;
use roost_proto::peer::Checksum;
use roost_state::storage::Error;
use roost_state::storage::keys::Home;
use tokio::time::Instant;

use super::super::types::codec::{decode_message, encode_message};
use super::super::types::{FrozenState, LogId, Vote};
use super::transfer::{Chunk, ChunkReader};

/// A frozen state, read once from its first row to its last. It keeps deleted rows on the disk, so drop it by [`Export::expires`].
pub struct Export {
    chunks: ChunkReader,
    last: Option<LogId>,
    expires_at: Instant,
    home: Home,
}

impl Export {
    pub(in crate::raft) fn new(snapshot: FrozenState, ttl: Duration) -> Self {
        let expires_at = Instant::now() + ttl;
        Self {
            last: snapshot.progress.applied,
            home: snapshot.home,
            chunks: ChunkReader::new(snapshot, Vote::default(), expires_at),
            expires_at,
        }
    }

    /// When the time of a snapshot is over ([`Timing::snapshot_life`](crate::raft::Timing::snapshot_life)).
    #[must_use]
    pub fn expires_at(&self) -> Instant {
        self.expires_at
    }

    /// The replica and the generation of the state.
    #[must_use]
    pub fn home(&self) -> Home {
        self.home
    }

    /// The term and the leader of the last entry in the state.
    #[must_use]
    pub fn leader(&self) -> Option<(u64, ReplicaId)> {
        let leader = self.last?.leader_id;
        Some((leader.term, ReplicaId(leader.node_id)))
    }

    /// The next chunk of about 256 KiB, for an [`Import`](crate::raft::Import); `None` after the last.
    ///
    /// # Errors
    /// Errors of the store, and damage to a row.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        Ok(self.chunks.next()?.as_ref().map(encode_message))
    }

    /// Reads the next chunk only for [`Export::checksum`]. Returns its bytes; `None` after the last.
    ///
    /// # Errors
    /// As [`Export::next_chunk`].
    pub fn skip_chunk(&mut self) -> Result<Option<u64>, Error> {
        let before = self.chunks.bytes();
        Ok(self.chunks.next()?.map(|_| self.chunks.bytes() - before))
    }

    /// The checksum of the rows so far. It does not depend on the replica.
    #[must_use]
    pub fn checksum(&self) -> Checksum {
        let total = self.chunks.total();
        Checksum {
            index: self.last.map_or(0, |last| last.index),
            rows: total.rows,
            checksum: total.checksum,
            was_equal: false,
        }
    }
}

/// The content of a chunk of an [`Export`].
pub struct ExportedRows {
    /// Pairs of a key without its replica's prefix and a payload without its seal.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// The state ends with this chunk.
    pub is_last: bool,
}

impl ExportedRows {
    /// Decodes a chunk.
    ///
    /// # Errors
    /// It is damaged, or of a newer format.
    pub fn decode(chunk: Bytes) -> Result<Self, Error> {
        let chunk: Chunk = decode_message("chunk of a snapshot", chunk)?;
        Ok(Self {
            rows: chunk.rows,
            is_last: chunk.total.is_some(),
        })
    }
}
