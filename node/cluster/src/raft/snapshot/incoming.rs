//! The receiving side of snapshots.

use std::sync::Arc;

use bytes::Bytes;
use roost_base::metrics;
use roost_proto::peer::Failure;
use roost_state::storage;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::super::apply::States;
use super::super::error::{rejected, stopped};
use super::super::replication::Local;
use super::super::types::codec::{decode_message, encode_message};
use super::super::types::{ReceivedState, Snapshot, SnapshotData, Vote};
use super::transfer::{self, Chunk, ChunkAnswer, ChunkWriter};

/// Receives and installs the snapshots for one replica.
pub(crate) struct SnapshotReceiver {
    local: Local,
    states: Arc<States>,
    /// There is one incoming snapshot at a time. A newer transfer replaces an older one.
    incoming: Mutex<Incoming>,
    /// The progress of `incoming`, readable while a chunk is being written.
    receiving: parking_lot::Mutex<Option<Receiving>>,
}

/// The progress of a snapshot that this replica is receiving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receiving {
    /// Bytes received so far.
    pub bytes: u64,
    /// When the last chunk arrived.
    pub heard: Instant,
}

#[derive(Default)]
struct Incoming {
    receiver: Option<ChunkWriter>,
    /// The stream id of the last completed transfer, and its answer.
    ended: Option<(u64, ChunkAnswer)>,
}

impl SnapshotReceiver {
    pub(crate) fn new(local: Local, states: Arc<States>) -> Self {
        Self {
            local,
            states,
            incoming: Mutex::default(),
            receiving: parking_lot::Mutex::default(),
        }
    }

    /// The current transfer, unless its sender has given up.
    pub(crate) fn receiving(&self) -> Option<Receiving> {
        let receiving = *self.receiving.lock();
        let silence_max = self.local.timing.snapshot_silence_max();
        receiving.filter(|receiving| receiving.heard.elapsed() < silence_max)
    }

    /// Removes the rows of a transfer whose sender has given up. Nothing else would delete them: a replica that can catch up
    /// from the leader's log gets no other snapshot to replace them.
    pub(crate) async fn forget_silent(&self) -> Result<(), storage::Error> {
        if self.receiving.lock().is_none() || self.receiving().is_some() {
            return Ok(());
        }
        self.give_up(&mut *self.incoming.lock().await)
    }

    /// Answers a chunk of a snapshot.
    pub(crate) async fn chunk(&self, bytes: Bytes) -> Result<Bytes, Failure> {
        Ok(encode_message(&self.accept(bytes).await?))
    }

    async fn accept(&self, bytes: Bytes) -> Result<ChunkAnswer, Failure> {
        // If the chunk is damaged, the sender gets this failure and starts the snapshot again.
        let bytes_long = bytes.len() as u64;
        let chunk = decode_message("chunk of a snapshot", bytes).inspect_err(note_damage);
        let chunk: Chunk = chunk.map_err(rejected)?;
        let own = self.local.raft.metrics().borrow().vote;
        // Votes are only partially ordered. A vote is rejected unless it is greater or equal.
        if chunk
            .vote
            .partial_cmp(&own)
            .is_none_or(|order| order.is_lt())
        {
            return Ok(ChunkAnswer::HigherVote(own));
        }
        self.local.contact.note_leader();
        let mut incoming = self.incoming.lock().await;
        if let Some((stream, response)) = &incoming.ended
            && *stream == chunk.stream
        {
            return Ok(response.clone());
        }
        let stream = chunk.stream;
        metrics::RECEIVED_SNAPSHOT_BYTES
            .handle()
            .increment(bytes_long);
        let received = self.receive(&mut incoming, chunk).await;
        if incoming.receiver.is_some() {
            self.note(bytes_long)
        } else {
            *self.receiving.lock() = None
        }
        let response = received?;
        if response != ChunkAnswer::Next {
            incoming.ended = Some((stream, response.clone()));
        }
        Ok(response)
    }

    async fn receive(&self, incoming: &mut Incoming, chunk: Chunk) -> Result<ChunkAnswer, Failure> {
        let repeated = incoming.receiver.as_ref();
        if repeated.is_some_and(|receiver| receiver.is_repeated(&chunk)) {
            return Ok(ChunkAnswer::Next);
        }
        if chunk.number == 0 {
            self.give_up(incoming).map_err(stopped)?;
            incoming.receiver = Some(ChunkWriter::new(self.states.reserve(), &chunk));
        }
        let Some(receiver) = &mut incoming.receiver else {
            return Ok(ChunkAnswer::Rejected(
                "its first chunk is missing".to_owned(),
            ));
        };
        let vote = chunk.vote;
        match receiver.accept(&self.states, chunk) {
            Ok(None) => Ok(ChunkAnswer::Next),
            Ok(Some(received)) => {
                incoming.receiver = None;
                self.install(vote, received).await
            }
            Err(error @ storage::Error::Corrupt { .. }) => {
                note_damage(&error);
                self.give_up(incoming).map_err(stopped)?;
                Ok(ChunkAnswer::Rejected(error.to_string()))
            }
            Err(error) => Err(stopped(error)),
        }
    }

    fn note(&self, bytes: u64) {
        let mut receiving = self.receiving.lock();
        let before = receiving.map_or(0, |receiving| receiving.bytes);
        *receiving = Some(Receiving {
            bytes: before + bytes,
            heard: Instant::now(),
        });
    }

    async fn install(&self, vote: Vote, received: ReceivedState) -> Result<ChunkAnswer, Failure> {
        let home = received.home;
        let snapshot = Snapshot {
            meta: transfer::meta(&received.progress),
            snapshot: Box::new(SnapshotData::Received(received)),
        };
        self.local.log.begin_install(snapshot.meta.last_log_id);
        let installed = self.local.raft.install_full_snapshot(vote, snapshot).await;
        self.local.log.end_install();
        let response = installed.map_err(stopped)?;
        // openraft may have found that it does not need the snapshot. Then its rows are removed.
        self.states.abandon(home).map_err(stopped)?;
        Ok(ChunkAnswer::Installed(response.vote))
    }

    fn give_up(&self, incoming: &mut Incoming) -> Result<(), storage::Error> {
        *self.receiving.lock() = None;
        match incoming.receiver.take() {
            Some(receiver) => self.states.abandon(receiver.home()),
            None => Ok(()),
        }
    }
}

fn note_damage(error: &storage::Error) {
    metrics::REJECTED_SNAPSHOTS.handle().increment(1);
    tracing::warn!(%error, "a received snapshot is damaged; it is rejected, and must be sent again");
}
