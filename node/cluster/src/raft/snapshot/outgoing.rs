//! The sending side of snapshots.

use std::sync::Arc;
use std::time::Duration;

use roost_base::metrics;
use roost_base::rate_limiters::ByteThrottle;
use roost_proto::peer::raft_request;
use roost_state::shard::read::Reader;
use roost_state::storage::keys::generation_range;
use roost_state::storage::{self, Column};
use tokio::time::Instant;

use super::super::replication::{CallError, Remote, empty_append};
use super::super::timing::CHUNK_ATTEMPTS_MAX;
use super::super::types::codec::encode_message;
use super::super::types::{AppendResponse, LogId, StateSnapshot, Vote};
use super::split_hold::SplitHold;
use super::throttle::{SNAPSHOTS_MAX, SnapshotLimits};
use super::transfer::{ChunkReader, ChunkResponse, SentChunk};
use crate::peer::Lane;
use crate::space;

/// Sends snapshots to one replica, one at a time.
pub(crate) struct SnapshotSender {
    remote: Remote,
    limits: Arc<SnapshotLimits>,
    split_hold: SplitHold,
    /// Number of snapshots to the other replica that have timed out.
    timeouts: u32,
}

/// Error returned when a snapshot cannot be sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("the snapshot was rejected: {0}")]
    Rejected(String),
    #[error(
        "the snapshot transfer timed out (the limit is one sixth of storage.purge_deadline_ms)"
    )]
    Expired,
    #[error("this node is already sending {SNAPSHOTS_MAX} snapshots")]
    Busy,
    #[error("the shard has split, and its child has not elected a leader yet")]
    Splitting,
    /// The local state cannot be read, so the group must stop.
    #[error(transparent)]
    Read(storage::Error),
}

impl SnapshotSender {
    pub(crate) fn new(remote: Remote, limits: Arc<SnapshotLimits>, split_hold: SplitHold) -> Self {
        Self {
            split_hold,
            remote,
            limits,
            timeouts: 0,
        }
    }

    /// Sends a snapshot, unless the other replica is already up to date. Returns the other
    /// replica's vote.
    pub(crate) async fn send(
        &mut self,
        vote: Vote,
        snapshot: StateSnapshot,
        deadline: Duration,
    ) -> Result<Vote, SendError> {
        let last_log_id = snapshot.progress.applied;
        if let Some(vote) = self.probe_up_to_date(vote, last_log_id, deadline).await? {
            return Ok(vote);
        }
        let applied = Reader::new(snapshot.view.as_ref(), snapshot.prefix).applied();
        if self
            .split_hold
            .applies(applied.map_err(SendError::Read)?.shards)
        {
            return Err(SendError::Splitting);
        }
        let limits = Arc::clone(&self.limits);
        let permit = limits.try_acquire().ok_or(SendError::Busy)?;
        let retry_limiter =
            (self.timeouts > 0).then(|| limits.rate_limiter.for_retry(self.timeouts));
        let rate_limiter = retry_limiter.as_ref().unwrap_or(&limits.rate_limiter);
        let expires_at = Instant::now() + self.remote.timing.snapshot_lifetime;
        let state_bytes = (snapshot.view).size(Column::State, generation_range(snapshot.prefix));
        let mut chunks = ChunkReader::new(snapshot, vote, expires_at);
        let mut chunk = chunks.next_with(Vec::new());
        loop {
            let sent = SentChunk { state_bytes, chunk };
            match self.send_chunk(&sent, rate_limiter, deadline).await? {
                ChunkResponse::Next => {}
                ChunkResponse::Installed(vote) | ChunkResponse::HigherVote(vote) => {
                    return Ok(vote);
                }
                ChunkResponse::Rejected(reason) => {
                    if sent.chunk.number == 0 {
                        // The receiver waits for space. Do not pin rows or block other snapshots.
                        drop((chunks, permit));
                        tokio::time::sleep(space::RETRY_INTERVAL).await;
                    }
                    return Err(SendError::Rejected(reason));
                }
            }
            if chunks.is_expired() {
                self.record_timeout(chunks.bytes());
                return Err(SendError::Expired);
            }
            // The receiver's response to the last chunk always ends the transfer.
            chunk = chunks.next().map_err(SendError::Read)?.ok_or_else(|| {
                let reason = "the receiver expected more chunks after the last one";
                SendError::Rejected(reason.to_owned())
            })?;
        }
    }

    /// Probes whether the other replica already has everything in the snapshot. If it does, or if
    /// it follows another leader, returns the vote to report to openraft without starting the
    /// transfer.
    ///
    /// This works around openraft 0.9, which finds the match index by sending entries. A leader
    /// that restarts quickly with a fully purged log does not have any entries to send, so it would
    /// send a snapshot to every follower of every shard even though all of them are up to date. An
    /// empty append finds the match index just as well.
    async fn probe_up_to_date(
        &self,
        vote: Vote,
        last_log_id: Option<LogId>,
        deadline: Duration,
    ) -> Result<Option<Vote>, CallError> {
        let probe = empty_append(vote, last_log_id, last_log_id);
        Ok(match self.remote.append_empty(&probe, deadline).await? {
            AppendResponse::Success => Some(vote),
            AppendResponse::HigherVote(higher_vote) => Some(higher_vote),
            AppendResponse::PartialSuccess(_) | AppendResponse::Conflict => None,
        })
    }

    async fn send_chunk(
        &self,
        chunk: &SentChunk,
        rate_limiter: &ByteThrottle,
        deadline: Duration,
    ) -> Result<ChunkResponse, CallError> {
        let body = encode_message(chunk);
        rate_limiter.wait(body.len()).await;
        metrics::SENT_SNAPSHOT_BYTES
            .handle()
            .increment(body.len() as u64);
        let mut attempts = 0;
        loop {
            attempts += 1;
            let body = raft_request::Body::SnapshotChunk(body.clone());
            match self.remote.call(Lane::Bulk, deadline, body).await {
                Err(CallError::Peer(_)) if attempts < CHUNK_ATTEMPTS_MAX => {
                    tokio::time::sleep(self.remote.timing.backoff()).await;
                }
                response => return response,
            }
        }
    }

    /// Records a timeout, so that the next attempt uses a higher rate. That may delay messages, but
    /// a snapshot that never arrives would leave the shard one replica short.
    fn record_timeout(&mut self, bytes: u64) {
        self.timeouts += 1;
        metrics::EXPIRED_SNAPSHOTS.handle().increment(1);
        tracing::warn!(
            replica = self.remote.replica.0,
            node = %self.remote.node,
            sent_bytes = bytes,
            attempts = self.timeouts,
            "snapshot transfer timed out at the rate set by raft.snapshot_bytes_per_second (the \
             time limit is one sixth of storage.purge_deadline_ms); restarting it at twice the \
             rate"
        );
    }
}
