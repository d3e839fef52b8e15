//! The receiving side of snapshots.

use std::sync::Arc;

use bytes::Bytes;
use roost_base::metrics;
use roost_proto::peer::Failure;
use roost_state::storage;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::super::apply::StateGenerations;
use super::super::error::{decode_failure, stopped_failure};
use super::super::replication::Local;
use super::super::types::codec::{decode_message, encode_message};
use super::super::types::{ReceivedState, Snapshot, SnapshotData, Vote};
use super::transfer::{self, Chunk, ChunkResponse, ChunkWriter, SentChunk};
use crate::space::{Budget, Request, Reservation, Work};

/// Receives and installs the snapshots for one replica.
pub(crate) struct SnapshotReceiver {
    local: Local,
    generations: Arc<StateGenerations>,
    space: Arc<Budget>,
    /// The current incoming transfer. There is at most one: a newer transfer replaces an older one.
    incoming: Mutex<Incoming>,
    /// The progress of `incoming`, readable while a chunk is being written.
    progress: parking_lot::Mutex<Option<ReceiveProgress>>,
}

/// Progress of a snapshot that this replica is receiving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiveProgress {
    /// Bytes received so far.
    pub bytes: u64,
    /// Arrival time of the last chunk.
    pub last_chunk_at: Instant,
}

#[derive(Default)]
struct Incoming {
    writer: Option<(ChunkWriter, Reservation)>,
    /// Stream id and final response of the last completed transfer.
    completed: Option<(u64, ChunkResponse)>,
}

impl SnapshotReceiver {
    pub(crate) fn new(
        local: Local,
        generations: Arc<StateGenerations>,
        space: Arc<Budget>,
    ) -> Self {
        Self {
            local,
            generations,
            space,
            incoming: Mutex::default(),
            progress: parking_lot::Mutex::default(),
        }
    }

    /// Returns the progress of the current transfer, unless its sender has abandoned it.
    pub(crate) fn progress(&self) -> Option<ReceiveProgress> {
        let progress = *self.progress.lock();
        let idle_timeout = self.local.timing.snapshot_idle_timeout();
        progress.filter(|progress| progress.last_chunk_at.elapsed() < idle_timeout)
    }

    /// Removes the rows of a transfer that its sender has abandoned. Nothing else would delete
    /// them, because a replica that can catch up from the leader's log never receives another
    /// snapshot to replace them.
    pub(crate) async fn discard_stalled(&self) -> Result<(), storage::Error> {
        if self.progress.lock().is_none() || self.progress().is_some() {
            return Ok(());
        }
        self.abort_transfer(&mut *self.incoming.lock().await)
    }

    /// Handles a snapshot chunk.
    pub(crate) async fn handle_chunk(&self, bytes: Bytes) -> Result<Bytes, Failure> {
        Ok(encode_message(&self.accept(bytes).await?))
    }

    async fn accept(&self, bytes: Bytes) -> Result<ChunkResponse, Failure> {
        // If the chunk is corrupt, the sender gets this failure and restarts the snapshot.
        let chunk_bytes = bytes.len() as u64;
        let chunk = decode_message("snapshot chunk", bytes).inspect_err(report_corruption);
        let SentChunk { state_bytes, chunk } = chunk.map_err(decode_failure)?;
        let local_vote = self.local.raft.metrics().borrow().vote;
        // Votes are only partially ordered, so reject any vote that is not greater than or equal to
        // the local one.
        if chunk
            .vote
            .partial_cmp(&local_vote)
            .is_none_or(|order| order.is_lt())
        {
            return Ok(ChunkResponse::HigherVote(local_vote));
        }
        self.local.contact.record_leader_contact();
        let mut incoming = self.incoming.lock().await;
        if let Some((stream, response)) = &incoming.completed
            && *stream == chunk.stream
        {
            return Ok(response.clone());
        }
        let stream = chunk.stream;
        metrics::RECEIVED_SNAPSHOT_BYTES
            .handle()
            .increment(chunk_bytes);
        let received = self.receive(&mut incoming, chunk, state_bytes).await;
        if incoming.writer.is_some() {
            self.record_progress(chunk_bytes)
        } else {
            *self.progress.lock() = None
        }
        let response = received?;
        if response != ChunkResponse::Next {
            incoming.completed = Some((stream, response.clone()));
        }
        Ok(response)
    }

    async fn receive(
        &self,
        incoming: &mut Incoming,
        chunk: Chunk,
        state_bytes: u64,
    ) -> Result<ChunkResponse, Failure> {
        let current = incoming.writer.as_ref();
        if current.is_some_and(|(writer, _)| writer.is_duplicate(&chunk)) {
            return Ok(ChunkResponse::Next);
        }
        if chunk.number == 0 {
            self.abort_transfer(incoming).map_err(stopped_failure)?;
            let reservation = match self.space.try_reserve(Request {
                work: Work::Snapshot(self.generations.shard()),
                bytes: state_bytes,
                replaced_bytes: self.generations.view().size(),
            }) {
                Ok(reservation) => reservation,
                Err(shortage) => return Ok(ChunkResponse::Rejected(shortage.to_string())),
            };
            let writer = ChunkWriter::new(self.generations.reserve(), &chunk);
            incoming.writer = Some((writer, reservation));
        }
        let Some((writer, reservation)) = &mut incoming.writer else {
            return Ok(ChunkResponse::Rejected(
                "the first chunk is missing".to_owned(),
            ));
        };
        if let Err(shortage) = reservation.check() {
            tracing::warn!(reason = %shortage, "aborting a snapshot transfer");
            self.abort_transfer(incoming).map_err(stopped_failure)?;
            return Ok(ChunkResponse::Rejected(shortage.to_string()));
        }
        let vote = chunk.vote;
        match writer.accept(&self.generations, chunk) {
            Ok(None) => Ok(ChunkResponse::Next),
            Ok(Some(received)) => {
                // The reservation lasts until the old state is deleted.
                let _transfer = incoming.writer.take();
                self.install(vote, received).await
            }
            Err(error @ storage::Error::Corrupt { .. }) => {
                report_corruption(&error);
                self.abort_transfer(incoming).map_err(stopped_failure)?;
                Ok(ChunkResponse::Rejected(error.to_string()))
            }
            Err(error) => Err(stopped_failure(error)),
        }
    }

    fn record_progress(&self, bytes: u64) {
        let mut progress = self.progress.lock();
        let previous_bytes = progress.map_or(0, |progress| progress.bytes);
        *progress = Some(ReceiveProgress {
            bytes: previous_bytes + bytes,
            last_chunk_at: Instant::now(),
        });
    }

    async fn install(&self, vote: Vote, received: ReceivedState) -> Result<ChunkResponse, Failure> {
        let prefix = received.prefix;
        let snapshot = Snapshot {
            meta: transfer::meta(&received.progress),
            snapshot: Box::new(SnapshotData::Received(received)),
        };
        self.local.log.begin_install(snapshot.meta.last_log_id);
        let result = self.local.raft.install_full_snapshot(vote, snapshot).await;
        self.local.log.end_install();
        let response = result.map_err(stopped_failure)?;
        // openraft may have decided that it does not need the snapshot, in which case this removes
        // its rows.
        self.generations.abandon(prefix).map_err(stopped_failure)?;
        Ok(ChunkResponse::Installed(response.vote))
    }

    fn abort_transfer(&self, incoming: &mut Incoming) -> Result<(), storage::Error> {
        *self.progress.lock() = None;
        match incoming.writer.take() {
            Some((writer, _)) => self.generations.abandon(writer.prefix()),
            None => Ok(()),
        }
    }
}

fn report_corruption(error: &storage::Error) {
    metrics::REJECTED_SNAPSHOTS.handle().increment(1);
    tracing::warn!(%error, "rejected a corrupt snapshot; it must be resent");
}
