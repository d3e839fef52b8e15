//! A replica's part in a shard split: copying its state, and opening the child.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::{ReplicaId, ShardId};
use roost_proto::peer::{PrepareSplit, PrepareSplitResponse};
use roost_proto::storage::{LocalReplica, ReplicaState};
use roost_state::storage::{self, Column, keys, value};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Error, Replicas};
use crate::raft::SplitStep;

/// Time for which one request advances the copy.
const COPY_TIME: Duration = Duration::from_millis(500);

/// Interval at which a copy checks whether an earlier one has finished.
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Gives the node's rate limit to the copy that is needed first. Shards split in order, so equal
/// shares would leave the other nodes of the next shard idle.
#[derive(Default)]
pub(super) struct CopyOrder(Mutex<Option<(ShardId, Instant)>>);

impl CopyOrder {
    /// Whether no earlier child has been copied recently. If so, later ones wait for this one.
    fn claim(&self, child: ShardId) -> bool {
        let mut first = self.0.lock();
        let is_first = first.is_none_or(|(id, at)| child <= id || at.elapsed() > COPY_TIME);
        if is_first {
            *first = Some((child, Instant::now()));
        }
        is_first
    }

    fn release(&self, child: ShardId) {
        self.0.lock().take_if(|(id, _)| *id == child);
    }
}

impl Replicas {
    /// Returns the number of user shards as far as this node knows. It exceeds the count in the
    /// placement between a split and the time that the node reads the next placement.
    #[must_use]
    pub fn shard_count(&self) -> u32 {
        let placed = self.context.placements.borrow().shards;
        placed.max(self.seen_shard_count.load(Ordering::Relaxed))
    }

    /// Records a shard count from a shard's committed state.
    pub fn learn_shard_count(&self, shards: u32) {
        self.seen_shard_count.fetch_max(shards, Ordering::Relaxed);
    }

    /// Advances a replica's copy for a split, at the node's rate limit for snapshots.
    ///
    /// # Errors
    /// [`Error::NoReplica`] if the replica is not running, [`Error::DiskLow`] if the disk is nearly
    /// full, or [`Error::Internal`] if the copy does not fit or the state cannot be read.
    pub async fn prepare_split(
        &self,
        request: PrepareSplit,
    ) -> Result<PrepareSplitResponse, Error> {
        let child = ShardId(request.child);
        let started_at = Instant::now();
        let replica = self.by_id(ReplicaId(request.replica));
        let replica = replica.filter(|replica| child.parent() == Some(replica.shard()));
        let replica = replica.ok_or(Error::NoReplica)?;
        // The copy depends on the membership, and so does the proof that this replica predates the
        // split (`LocalReplica.shards_before_snapshot`).
        replica.group().apply_deferred().await;
        while started_at.elapsed() < COPY_TIME {
            if self.context.health.disk_low() {
                return Err(Error::DiskLow);
            }
            let step = replica.group().prepare_split(child, &self.context.space);
            let bytes = match step.map_err(|error| replica.handle_read_error(error))? {
                SplitStep::Copied(bytes) => bytes,
                SplitStep::Waiting(shortage) => return Err(Error::Internal(shortage.to_string())),
                SplitStep::Complete => {
                    self.copy_order.release(child);
                    let (synced, wait) = oneshot::channel();
                    self.context
                        .syncer
                        .request(Box::new(|| _ = synced.send(())));
                    wait.await.map_err(|_| Error::Stopping)?;
                    return Ok(PrepareSplitResponse { is_complete: true });
                }
            };
            self.snapshot_throttle().wait(bytes).await;
            tokio::task::yield_now().await;
            // Each request takes at least one step, so that the copy is not discarded.
            while !self.copy_order.claim(child) && started_at.elapsed() < COPY_TIME {
                tokio::time::sleep(TURN_POLL_INTERVAL).await;
            }
        }
        Ok(PrepareSplitResponse { is_complete: false })
    }

    /// Opens the replicas that were created when a recovery applied the splits of `parent`.
    pub(super) fn open_recovered_children(
        self: &Arc<Self>,
        parent: ShardId,
    ) -> Result<(), storage::Error> {
        for row in self.context.store.scan(Column::Node, keys::replicas()) {
            let (key, bytes) = row?;
            let row: LocalReplica = value::decode("local replica", &key, bytes)?;
            let shard = ShardId(row.shard);
            let is_running =
                self.get(shard).is_some() || self.recoveries.lock().contains_key(&shard);
            if shard.parent() == Some(parent) && row.state() == ReplicaState::Active && !is_running
            {
                self.open_child(row);
            }
        }
        Ok(())
    }

    /// Opens a replica that a split has created, unless it has since been replaced.
    pub(super) fn open_child(self: &Arc<Self>, row: LocalReplica) {
        let shard = ShardId(row.shard);
        let id = ReplicaId(row.replica);
        if !self.context.placement().needs_replica(shard, id) {
            return;
        }
        let replicas = Arc::clone(self);
        self.context.spawn(async move {
            match replicas.open(&row, None).await {
                Ok(_) => replicas.child_opened.notify_one(),
                Err(error) => {
                    tracing::error!(%shard, %error, "failed to open a new shard; shutting down");
                    replicas.context.store_failed.cancel();
                }
            }
        });
    }
}
