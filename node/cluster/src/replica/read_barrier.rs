//! Confirmed reads: a quorum confirms that this replica is still the leader. All reads that arrive
//! while a confirmation is in progress share the next confirmation.

use std::sync::Arc;
use std::time::Duration;

use roost_base::failpoints::Failpoint;
use roost_base::ids::ShardId;
use roost_base::{failpoints, metrics};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::error::Error;
use crate::raft::RaftGroup;

/// Maximum number of pending reads. Additional reads are rejected with a retry delay.
const PENDING_READS_MAX: usize = 16 * 1024;

/// Backoff for rejected reads, in milliseconds.
const OVERLOAD_RETRY_MS: u64 = 50;

/// Average interval between confirmations under sustained reads, for example when thousands of
/// clients reconnect simultaneously.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(20);
/// Amount by which confirmations may run ahead of the average rate after an idle period. A login
/// makes two consecutive reads and must not be delayed.
const BURST_ALLOWANCE: Duration = CONFIRM_INTERVAL.saturating_mul(2);

/// Confirms the reads of one shard.
pub(super) struct ReadBarrier {
    sender: mpsc::Sender<oneshot::Sender<Result<(), Error>>>,
}

impl ReadBarrier {
    /// Starts the confirmation task, which runs until `stop` is canceled.
    pub(super) fn start(shard: ShardId, group: Arc<RaftGroup>, stop: CancellationToken) -> Self {
        let (sender, queue) = mpsc::channel(PENDING_READS_MAX);
        let gauge = metrics::PENDING_READS.of(shard);
        tokio::spawn(async move { stop.run_until_cancelled(run(group, queue, gauge)).await });
        Self { sender }
    }

    /// Returns once a quorum has confirmed this replica's leadership after the start of the call,
    /// and everything committed before then is applied locally.
    ///
    /// # Errors
    /// [`Error::NotLeader`], [`Error::Overloaded`] or [`Error::Stopping`].
    pub(super) async fn confirm(&self) -> Result<(), Error> {
        if failpoints::is_enabled(Failpoint::StaleReads) {
            return Ok(());
        }
        let (reply, response) = oneshot::channel();
        self.sender.try_send(reply).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Error::Overloaded {
                retry_after_ms: OVERLOAD_RETRY_MS,
            },
            mpsc::error::TrySendError::Closed(_) => Error::Stopping,
        })?;
        response.await.unwrap_or(Err(Error::Stopping))
    }
}

async fn run(
    group: Arc<RaftGroup>,
    mut queue: mpsc::Receiver<oneshot::Sender<Result<(), Error>>>,
    gauge: ::metrics::Gauge,
) {
    let mut readers = Vec::new();
    let mut next_confirm_at = Instant::now();
    while queue.recv_many(&mut readers, PENDING_READS_MAX).await > 0 {
        // Reads that arrive during the confirmation are counted in the next round.
        gauge.set(readers.len() as f64);
        let result = group.confirm_read().await.map_err(Error::from);
        for reader in readers.drain(..) {
            // Sending fails if the caller has stopped waiting.
            drop(reader.send(result.clone()));
        }
        gauge.set(queue.len() as f64);
        next_confirm_at = next_confirm_at.max(Instant::now()) + CONFIRM_INTERVAL;
        tokio::time::sleep_until(next_confirm_at - BURST_ALLOWANCE).await;
    }
}
