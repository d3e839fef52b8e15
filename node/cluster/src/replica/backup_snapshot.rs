//! The leader's side of a backup: takes a snapshot of its state that is consistent with the
//! snapshots of all other shards.
//!
//! An outbox row is deleted at its source after its destination has applied it. If the destination
//! were frozen before applying the row and the source after deleting it, the row would be in
//! neither snapshot. A backup snapshot therefore has two phases. First, all leaders stop trimming
//! their outboxes. Only then does each one freeze its state and resume trimming. Any row missing
//! from a source's snapshot was therefore applied before any state was frozen. Messages keep
//! flowing throughout.
//!
//! The phase is tracked only in the leader's memory. If another leader may have trimmed the outbox
//! between the phases, the snapshot fails and the backup starts over.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use roost_base::ids::ShardId;
use roost_proto::peer::{PrepareBackup, PrepareBackupResponse, ReadSnapshotChunk, SnapshotChunk};
use tokio::time::{Instant, sleep_until};

use super::{Error, Replica, Replicas};
use crate::raft::Export;

/// Maximum time that a leader waits for the second phase.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of backup snapshots that a replica tracks. Adding another drops the oldest.
const BACKUP_SNAPSHOTS_MAX: usize = 4;

/// A replica's most recent backup snapshots, with their ids.
#[derive(Default)]
pub(super) struct BackupSnapshots(Mutex<VecDeque<(u64, SnapshotPhase)>>);

#[derive(Clone)]
enum SnapshotPhase {
    /// Outbox trimming is paused.
    Holding {
        term: u64,
        until: Instant,
    },
    Frozen(Arc<Mutex<Frozen>>),
}

struct Frozen {
    /// `None` after the last chunk, or once the snapshot has expired.
    export: Option<Export>,
    /// Number of chunks read so far. The last chunk is retained in case the response that carried
    /// it is lost.
    chunks_read: u32,
    last_chunk: Bytes,
}

impl BackupSnapshots {
    fn get(&self, id: u64) -> Option<SnapshotPhase> {
        let snapshots = self.0.lock();
        let entry = snapshots.iter().find(|(other_id, _)| *other_id == id);
        entry.map(|(_, phase)| phase.clone())
    }

    fn set(&self, id: u64, phase: SnapshotPhase) {
        let mut snapshots = self.0.lock();
        snapshots.retain(|(other_id, _)| *other_id != id);
        if snapshots.len() == BACKUP_SNAPSHOTS_MAX {
            snapshots.pop_front();
        }
        snapshots.push_back((id, phase));
    }
}

impl Replica {
    /// Whether outbox trimming is paused for a backup.
    #[must_use]
    pub fn is_outbox_trim_paused(&self) -> bool {
        let is_holding = |phase: &SnapshotPhase| matches!(phase, SnapshotPhase::Holding { until, .. } if Instant::now() < *until);
        self.backup_snapshots
            .0
            .lock()
            .iter()
            .any(|(_, phase)| is_holding(phase))
    }

    /// Runs one phase of a backup snapshot. Idempotent.
    pub(super) async fn prepare_backup(
        &self,
        request: PrepareBackup,
    ) -> Result<PrepareBackupResponse, Error> {
        self.barrier.confirm().await?;
        self.check_clock_settled()?;
        let term = self.leader_term()?;
        let is_done = match (
            self.backup_snapshots.get(request.snapshot_id),
            request.freeze,
        ) {
            (None, false) => {
                let until = Instant::now() + HOLD_TIMEOUT;
                self.backup_snapshots
                    .set(request.snapshot_id, SnapshotPhase::Holding { term, until });
                true
            }
            (Some(SnapshotPhase::Holding { term, until }), true) => {
                self.freeze(request.snapshot_id, term, until)?
            }
            (existing, _) => existing.is_some(),
        };
        let node = self.leader.borrow().ok_or_else(|| self.not_leader())?;
        Ok(PrepareBackupResponse {
            node: if is_done {
                node.to_string()
            } else {
                String::new()
            },
            time_ms: self.clock.now().client_time_ms(self.dedup_window_ms),
        })
    }

    /// Freezes the state. Returns false if it may include trims made after the first phase.
    fn freeze(&self, id: u64, term: u64, until: Instant) -> Result<bool, Error> {
        let export = self
            .group
            .export()
            .map_err(|error| self.handle_read_error(error))?;
        let is_held = self.backup_snapshots.get(id).is_some() && Instant::now() < until;
        if !is_held || export.leader() != Some((term, self.id)) {
            return Ok(false);
        }
        let expires_at = export.expires_at();
        let frozen = Arc::new(Mutex::new(Frozen {
            export: Some(export),
            chunks_read: 0,
            last_chunk: Bytes::new(),
        }));
        let (stop, weak_snapshot) = (self.stop.clone(), Arc::downgrade(&frozen));
        tokio::spawn(async move {
            stop.run_until_cancelled(sleep_until(expires_at)).await;
            if let Some(frozen) = weak_snapshot.upgrade() {
                frozen.lock().export = None;
            }
        });
        self.backup_snapshots.set(id, SnapshotPhase::Frozen(frozen));
        Ok(true)
    }

    fn read_snapshot_chunk(&self, request: &ReadSnapshotChunk) -> Result<Bytes, Error> {
        let Some(SnapshotPhase::Frozen(frozen)) = self.backup_snapshots.get(request.snapshot_id)
        else {
            return Err(Error::NoReplica);
        };
        let frozen = &mut *frozen.lock();
        if request.number.checked_add(1) == Some(frozen.chunks_read) {
            return Ok(frozen.last_chunk.clone());
        }
        if request.number != frozen.chunks_read {
            return Err(Error::NoReplica);
        }
        let Some(export) = &mut frozen.export else {
            let reason = "the snapshots were not read within a sixth of storage.purge_deadline_ms; raise \
                 that or raft.snapshot_bytes_per_second, or write the backup to a faster \
                 repository";
            return Err(Error::Internal(reason.to_owned()));
        };
        let chunk = export
            .next_chunk()
            .map_err(|error| self.handle_read_error(error))?;
        if chunk.is_none() {
            frozen.export = None;
        }
        frozen.chunks_read += 1;
        frozen.last_chunk = chunk.unwrap_or_default();
        Ok(frozen.last_chunk.clone())
    }
}

impl Replicas {
    /// Returns a chunk of a local backup snapshot, throttled to the node's snapshot rate. The
    /// replica need not be the leader anymore.
    ///
    /// # Errors
    /// [`Error::NoReplica`] if the snapshot no longer exists, for example after a restart.
    /// [`Error::Internal`] if it has expired or is corrupt.
    pub async fn read_snapshot_chunk(
        &self,
        request: ReadSnapshotChunk,
    ) -> Result<SnapshotChunk, Error> {
        let replica = self.get(ShardId(request.shard)).ok_or(Error::NoReplica)?;
        let chunk = replica.read_snapshot_chunk(&request)?;
        self.snapshot_throttle().wait(chunk.len()).await;
        Ok(SnapshotChunk { chunk })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::ExportedRows;
    use crate::testing::{add, leader, replica_config};

    async fn replica() -> Arc<Replica> {
        let group = leader().await;
        let replica = Replica::start(group.replica(), replica_config(&group));
        // Let the replica observe that it is the leader.
        tokio::task::yield_now().await;
        replica
    }

    async fn prepare(replica: &Replica, snapshot_id: u64, freeze: bool) -> bool {
        let response = replica
            .prepare_backup(PrepareBackup {
                snapshot_id,
                freeze,
            })
            .await;
        !response.expect("the replica leads").node.is_empty()
    }

    fn chunk(replica: &Replica, number: u32) -> Result<Bytes, Error> {
        replica.read_snapshot_chunk(&ReadSnapshotChunk {
            shard: 0,
            snapshot_id: 1,
            number,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_trimming_between_phases_and_excludes_later_commands() {
        let replica = replica().await;
        assert!(prepare(&replica, 1, false).await && replica.is_outbox_trim_paused());
        replica
            .propose(add("alice"))
            .await
            .expect("the replica leads");
        assert!(prepare(&replica, 1, true).await && !replica.is_outbox_trim_paused());
        replica
            .propose(add("bob"))
            .await
            .expect("the replica leads");
        assert!(
            prepare(&replica, 1, true).await,
            "a retry after a lost response must succeed"
        );

        let first = chunk(&replica, 0).expect("the snapshot exists");
        assert_eq!(
            chunk(&replica, 0).expect("a retry after a lost response must succeed"),
            first
        );
        let exported_rows = ExportedRows::decode(first).expect("a chunk");
        let contains = |name: &[u8]| {
            exported_rows
                .rows
                .iter()
                .any(|(key, _)| key.ends_with(name))
        };
        assert!(exported_rows.is_last && contains(b"alice\0") && !contains(b"bob\0"));
        assert!(chunk(&replica, 1).expect("end of the snapshot").is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn freeze_requires_uninterrupted_hold() {
        let replica = replica().await;
        assert!(!prepare(&replica, 1, true).await, "another leader has held");
        assert!(prepare(&replica, 2, false).await);
        tokio::time::sleep(HOLD_TIMEOUT).await;
        assert!(!replica.is_outbox_trim_paused() && !prepare(&replica, 2, true).await);
        let (term, until) = (
            replica.leader_term().expect("the replica leads") - 1,
            Instant::now() + HOLD_TIMEOUT,
        );
        replica
            .backup_snapshots
            .set(3, SnapshotPhase::Holding { term, until });
        assert!(!prepare(&replica, 3, true).await, "the term has changed");
    }

    /// An abandoned backup does not keep deleted messages on disk (contract C5).
    #[tokio::test(start_paused = true)]
    async fn backup_snapshot_expires_after_snapshot_lifetime() {
        let replica = replica().await;
        assert!(prepare(&replica, 1, false).await && prepare(&replica, 1, true).await);
        tokio::time::sleep(crate::raft::Timing::LOCAL.snapshot_lifetime + HOLD_TIMEOUT).await;
        assert!(matches!(chunk(&replica, 0), Err(Error::Internal(_))));
    }
}
