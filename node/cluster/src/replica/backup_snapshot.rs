//! The leader's side of a backup: takes a snapshot of its state that is consistent with the
//! snapshots of all other shards.
//!
//! An outbox row is deleted at its source after its destination has applied it. If the destination
//! took its snapshot before applying the row and the source took its snapshot after deleting it,
//! the row would be in neither snapshot. A backup snapshot therefore has two phases. First, all
//! leaders pause outbox trimming. Only then does each leader freeze its state by taking a snapshot,
//! and resume trimming. Any row missing from a source's snapshot was therefore applied before any
//! snapshot was taken. Messages keep flowing throughout.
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

/// Maximum time that a leader pauses outbox trimming while it waits for the second phase.
const TRIM_PAUSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of backup snapshots that a replica tracks. When another is added, the oldest is
/// dropped.
const BACKUP_SNAPSHOTS_MAX: usize = 4;

/// A replica's most recent backup snapshots, with their ids.
#[derive(Default)]
pub(super) struct BackupSnapshots(Mutex<VecDeque<(u64, SnapshotPhase)>>);

#[derive(Clone)]
enum SnapshotPhase {
    /// Outbox trimming is paused.
    TrimPaused {
        term: u64,
        expires_at: Instant,
    },
    Frozen(Arc<Mutex<Frozen>>),
}

struct Frozen {
    /// The snapshot being read. `None` after the last chunk has been read, or once the snapshot has
    /// expired.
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
        let is_paused = |phase: &SnapshotPhase| {
            matches!(
                phase,
                SnapshotPhase::TrimPaused { expires_at, .. } if Instant::now() < *expires_at
            )
        };
        self.backup_snapshots
            .0
            .lock()
            .iter()
            .any(|(_, phase)| is_paused(phase))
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
            request.take_snapshot,
        ) {
            (None, false) => {
                let expires_at = Instant::now() + TRIM_PAUSE_TIMEOUT;
                self.backup_snapshots.set(
                    request.snapshot_id,
                    SnapshotPhase::TrimPaused { term, expires_at },
                );
                true
            }
            (Some(SnapshotPhase::TrimPaused { term, expires_at }), true) => {
                self.freeze(request.snapshot_id, term, expires_at)?
            }
            (existing, _) => existing.is_some(),
        };
        let node = self.leader.borrow().ok_or_else(|| self.not_leader())?;
        let applied = super::reader(&self.view()).applied();
        Ok(PrepareBackupResponse {
            node: if is_done {
                node.to_string()
            } else {
                String::new()
            },
            shards: applied
                .map_err(|error| self.handle_read_error(error))?
                .shards,
            time_ms: self.clock.now().client_time_ms(self.dedup_window_ms),
        })
    }

    /// Takes the snapshot. Returns false if the outbox may have been trimmed since the first phase.
    fn freeze(&self, id: u64, term: u64, pause_expires_at: Instant) -> Result<bool, Error> {
        let export = self
            .group
            .export()
            .map_err(|error| self.handle_read_error(error))?;
        let is_still_paused =
            self.backup_snapshots.get(id).is_some() && Instant::now() < pause_expires_at;
        if !is_still_paused || export.leader() != Some((term, self.id)) {
            return Ok(false);
        }
        let expires_at = export.expires_at();
        let snapshot = Arc::new(Mutex::new(Frozen {
            export: Some(export),
            chunks_read: 0,
            last_chunk: Bytes::new(),
        }));
        let (stop, weak_snapshot) = (self.stop.clone(), Arc::downgrade(&snapshot));
        tokio::spawn(async move {
            stop.run_until_cancelled(sleep_until(expires_at)).await;
            if let Some(snapshot) = weak_snapshot.upgrade() {
                snapshot.lock().export = None;
            }
        });
        self.backup_snapshots
            .set(id, SnapshotPhase::Frozen(snapshot));
        Ok(true)
    }

    fn read_snapshot_chunk(&self, request: &ReadSnapshotChunk) -> Result<Bytes, Error> {
        let Some(SnapshotPhase::Frozen(snapshot)) = self.backup_snapshots.get(request.snapshot_id)
        else {
            return Err(Error::NoReplica);
        };
        let snapshot = &mut *snapshot.lock();
        if request.chunk_index.checked_add(1) == Some(snapshot.chunks_read) {
            return Ok(snapshot.last_chunk.clone());
        }
        if request.chunk_index != snapshot.chunks_read {
            return Err(Error::NoReplica);
        }
        let Some(export) = &mut snapshot.export else {
            let reason = "the backup snapshots expired before they were fully read (the limit is \
                 one sixth of storage.purge_deadline_ms); raise that setting or \
                 raft.snapshot_bytes_per_second, or write the backup to a faster repository";
            return Err(Error::Internal(reason.to_owned()));
        };
        let chunk = export
            .next_chunk()
            .map_err(|error| self.handle_read_error(error))?;
        if chunk.is_none() {
            snapshot.export = None;
        }
        snapshot.chunks_read += 1;
        snapshot.last_chunk = chunk.unwrap_or_default();
        Ok(snapshot.last_chunk.clone())
    }
}

impl Replicas {
    /// Returns a chunk of a local backup snapshot, throttled to the node's snapshot rate. The
    /// replica does not have to be the leader anymore.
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
                take_snapshot: freeze,
            })
            .await;
        !response
            .expect("the replica should be the leader")
            .node
            .is_empty()
    }

    fn chunk(replica: &Replica, number: u32) -> Result<Bytes, Error> {
        replica.read_snapshot_chunk(&ReadSnapshotChunk {
            shard: 0,
            snapshot_id: 1,
            chunk_index: number,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_trimming_between_phases_and_excludes_later_commands() {
        let replica = replica().await;
        assert!(prepare(&replica, 1, false).await && replica.is_outbox_trim_paused());
        replica
            .propose(add("alice"))
            .await
            .expect("the replica should be the leader");
        assert!(prepare(&replica, 1, true).await && !replica.is_outbox_trim_paused());
        replica
            .propose(add("bob"))
            .await
            .expect("the replica should be the leader");
        assert!(
            prepare(&replica, 1, true).await,
            "a retry after a lost response should succeed"
        );

        let first = chunk(&replica, 0).expect("the snapshot should exist");
        assert_eq!(
            chunk(&replica, 0).expect("a retry after a lost response should succeed"),
            first
        );
        let exported_rows = ExportedRows::decode(first).expect("the chunk should decode");
        let contains = |name: &[u8]| {
            exported_rows
                .rows
                .iter()
                .any(|(key, _)| key.ends_with(name))
        };
        assert!(exported_rows.is_last && contains(b"alice\0") && !contains(b"bob\0"));
        assert!(
            chunk(&replica, 1)
                .expect("reading the end of the snapshot should succeed")
                .is_empty()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn freeze_requires_uninterrupted_trim_pause() {
        let replica = replica().await;
        assert!(
            !prepare(&replica, 1, true).await,
            "freezing should fail if this leader did not pause trimming"
        );
        assert!(prepare(&replica, 2, false).await);
        tokio::time::sleep(TRIM_PAUSE_TIMEOUT).await;
        assert!(!replica.is_outbox_trim_paused() && !prepare(&replica, 2, true).await);
        let (term, expires_at) = (
            replica
                .leader_term()
                .expect("the replica should be the leader")
                - 1,
            Instant::now() + TRIM_PAUSE_TIMEOUT,
        );
        replica
            .backup_snapshots
            .set(3, SnapshotPhase::TrimPaused { term, expires_at });
        assert!(
            !prepare(&replica, 3, true).await,
            "freezing should fail after the term has changed"
        );
    }

    /// An abandoned backup does not keep deleted messages on disk (contract C5).
    #[tokio::test(start_paused = true)]
    async fn backup_snapshot_expires_after_snapshot_lifetime() {
        let replica = replica().await;
        assert!(prepare(&replica, 1, false).await && prepare(&replica, 1, true).await);
        tokio::time::sleep(crate::raft::Timing::LOCAL.snapshot_lifetime + TRIM_PAUSE_TIMEOUT).await;
        assert!(matches!(chunk(&replica, 0), Err(Error::Internal(_))));
    }
}
