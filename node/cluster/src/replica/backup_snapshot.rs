//! A node's side of a backup: keeps a checkpoint in which each shard's state is consistent with
//! that of all other shards, on whichever node they are read.
//!
//! An outbox row is deleted at its source after its destination has applied it. If the destination
//! were read before applying the row and the source after deleting it, the row would be in neither
//! snapshot. A backup therefore takes three steps, while messages keep flowing:
//!
//! 1. Every shard commits a pause of outbox trimming.
//! 2. Every leader then reports its applied index. Any row that is missing from a paused source has
//!    been applied by that index.
//! 3. Every node takes a checkpoint. A replica's state in it is usable if it has reached that index
//!    and is still in the same pause.
//!
//! The pause is in the log, so leader changes do not matter, and any replica can serve its shard.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use roost_base::ids::ShardId;
use roost_base::rate_limiters::ByteThrottle;
use roost_proto::admin::{KeepBackupRequest, UploadShardRequest, UploadShardResponse};
use roost_proto::peer::{
    self, PrepareBackup, PrepareBackupResponse, ReadSnapshotChunk, ShardCut, SnapshotChunk,
    TakeCheckpoint,
};
use roost_proto::storage::{PauseTrimming, command};
use roost_state::shard::read::Reader;
use roost_state::storage::keys::StatePrefix;
use roost_state::storage::{self, Read};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::{Error, Replica, Replicas};
use crate::raft::{Export, View};

/// Time after which outbox trimming resumes if the backup has not resumed it.
const TRIM_PAUSE_MS: u64 = 60_000;

/// Time for which a checkpoint waits for lagging replicas.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum lifetime of a checkpoint. It retains deleted messages, so this is part of contract C5.
const LIFETIME_MAX: Duration = Duration::from_secs(12 * 3_600);

/// Time without a request to keep it after which a checkpoint is deleted.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Interval between checks whether a checkpoint has expired.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of checkpoints. When another is added, the least recently used one is deleted.
const CHECKPOINTS_MAX: usize = 2;

/// Starts or polls an upload.
type Uploader = Box<dyn Fn(UploadShardRequest) -> UploadShardResponse + Send + Sync>;

/// A node's checkpoints.
pub struct Checkpoints {
    by_id: Mutex<BTreeMap<u64, Arc<Checkpoint>>>,
    /// The rate limit for backups. It is separate, so that they do not delay repairs.
    pub throttle: ByteThrottle,
    /// Handles uploads, which need layers above this one.
    pub uploader: OnceLock<Uploader>,
}

struct Checkpoint {
    store: Arc<dyn Read>,
    shards: BTreeMap<ShardId, StatePrefix>,
    used_at: Mutex<Instant>,
    cursor: Mutex<Option<Cursor>>,
    removed: Notify,
}

/// The position of a checkpoint's only reader.
struct Cursor {
    reader: u64,
    export: Export,
    /// Number of chunks read so far. The last chunk is retained in case the response that carried
    /// it is lost.
    chunks_read: u32,
    last_chunk: Bytes,
}

impl Replica {
    /// Whether outbox trimming is paused for a backup.
    #[must_use]
    pub fn is_outbox_trim_paused(&self) -> bool {
        let applied = super::reader(&self.view()).applied();
        let pause = applied.ok().and_then(|applied| applied.trim_pause);
        pause.is_some_and(|pause| self.clock.now_ms() < pause.until_ms)
    }

    /// Pauses outbox trimming, and returns the shard's current cut. Serves the first two steps.
    pub(super) async fn prepare_backup(
        &self,
        request: PrepareBackup,
    ) -> Result<PrepareBackupResponse, Error> {
        self.check_clock_settled()?;
        let time_ms = self.clock.now().client_time_ms(self.dedup_window_ms);
        let pause = command::Command::PauseTrimming(PauseTrimming {
            snapshot_id: request.snapshot_id,
            duration_ms: TRIM_PAUSE_MS,
        });
        self.propose(pause.clone()).await?;
        let read = || {
            let index = self.group.export()?.last_index().unwrap_or_default();
            Ok((index, super::reader(&self.view()).applied()?))
        };
        let (index, applied) = read().map_err(|error| self.handle_read_error(error))?;
        // The repeated command has no effect, but tells the followers that `index` is committed.
        self.propose(pause).await?;
        Ok(PrepareBackupResponse {
            cut: Some(ShardCut {
                shard: self.shard().0,
                index,
                pause: applied.trim_pause,
            }),
            time_ms,
            shards: applied.shards,
        })
    }

    /// Waits for up to [`CATCH_UP_TIMEOUT`] until the state has reached `index`.
    async fn view_at(&self, index: u64) -> View {
        let mut state = self.group.state();
        let caught_up = state.wait_for(|state| state.last_applied >= Some(index));
        // The checkpoint is validated afterward.
        drop(timeout(CATCH_UP_TIMEOUT, caught_up).await);
        self.group.apply_deferred().await;
        self.view()
    }
}

impl Replicas {
    /// Takes a checkpoint for a backup, and returns the shards that it can serve.
    ///
    /// # Errors
    /// [`Error::DiskLow`] if the disk is nearly full, or [`Error::Internal`] if it fails.
    pub async fn take_checkpoint(
        self: &Arc<Self>,
        request: TakeCheckpoint,
    ) -> Result<peer::Checkpoint, Error> {
        if self.lacks_space_for_checkpoints() {
            return Err(Error::DiskLow);
        }
        // Each view keeps its generation on disk until the checkpoint has it.
        let views = request.cuts.iter().map(async |cut| {
            let replica = self.get(ShardId(cut.shard))?;
            Some((*cut, replica.view_at(cut.index).await))
        });
        let views: Vec<_> = join_all(views).await.into_iter().flatten().collect();
        let store = Arc::clone(&self.context.store);
        let create = spawn_blocking(move || {
            let store = store.checkpoint()?;
            let usable = views.iter().filter(|(cut, view)| {
                matches_cut(&store, view.prefix(), cut, request.shards).unwrap_or(false)
            });
            let shards = usable.map(|(cut, view)| (ShardId(cut.shard), view.prefix()));
            Ok::<_, storage::Error>(Checkpoint {
                shards: shards.collect(),
                store,
                used_at: Mutex::new(Instant::now()),
                cursor: Mutex::default(),
                removed: Notify::new(),
            })
        });
        let checkpoint = Arc::new(create.await.map_err(internal)?.map_err(internal)?);
        let shards = checkpoint.shards.keys().map(|shard| shard.0).collect();
        let id = request.snapshot_id;
        self.checkpoints.insert(id, Arc::clone(&checkpoint));
        let replicas = Arc::clone(self);
        self.context
            .spawn(async move { replicas.expire(id, checkpoint).await });
        Ok(peer::Checkpoint { shards })
    }

    /// A checkpoint takes no space at first, and more with each file that the store replaces. It
    /// cannot reserve that, so it gives up its space before messages are rejected.
    fn lacks_space_for_checkpoints(&self) -> bool {
        self.context.health.disk_low() || self.context.space.is_exhausted()
    }

    /// Deletes a checkpoint once it is removed, idle or too old, or the disk is nearly full.
    async fn expire(&self, id: u64, checkpoint: Arc<Checkpoint>) {
        let created_at = Instant::now();
        while created_at.elapsed() < LIFETIME_MAX
            && checkpoint.used_at.lock().elapsed() < IDLE_TIMEOUT
            && !self.lacks_space_for_checkpoints()
        {
            tokio::select! {
                () = checkpoint.removed.notified() => break,
                () = sleep(EXPIRY_INTERVAL) => {}
            }
        }
        self.checkpoints.remove(id);
        spawn_blocking(move || drop(checkpoint));
    }
}

impl Checkpoints {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self {
            by_id: Mutex::default(),
            throttle: ByteThrottle::new(bytes_per_second),
            uploader: OnceLock::new(),
        }
    }

    /// Whether there is no checkpoint, so that files that the store deletes free their space.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_id.lock().is_empty()
    }

    /// Extends a checkpoint's idle timeout, or deletes the checkpoint.
    pub fn keep(&self, request: &KeepBackupRequest) {
        if !request.is_needed {
            self.remove(request.snapshot_id);
        } else if let Some(checkpoint) = self.by_id.lock().get(&request.snapshot_id) {
            *checkpoint.used_at.lock() = Instant::now();
        }
    }

    /// Returns a chunk of a shard in a checkpoint, subject to the rate limit.
    ///
    /// # Errors
    /// [`Error::NoReplica`] if the checkpoint no longer exists, [`Error::Unknown`] if another
    /// reader has replaced this one, or [`Error::Internal`] if the checkpoint is corrupt.
    pub async fn read(&self, request: ReadSnapshotChunk) -> Result<SnapshotChunk, Error> {
        let checkpoint = self.by_id.lock().get(&request.snapshot_id).cloned();
        let chunk = checkpoint.ok_or(Error::NoReplica)?.read(&request)?;
        self.throttle.wait(chunk.len()).await;
        Ok(SnapshotChunk { chunk })
    }

    fn insert(&self, id: u64, checkpoint: Arc<Checkpoint>) {
        let mut by_id = self.by_id.lock();
        let oldest = by_id.iter().min_by_key(|(_, it)| *it.used_at.lock());
        let evicted = oldest.filter(|_| by_id.len() >= CHECKPOINTS_MAX);
        if let Some(evicted) = evicted.map(|(id, _)| *id).and_then(|id| by_id.remove(&id)) {
            evicted.removed.notify_one();
        }
        by_id.insert(id, checkpoint);
    }

    fn remove(&self, id: u64) {
        if let Some(checkpoint) = self.by_id.lock().remove(&id) {
            checkpoint.removed.notify_one();
        }
    }
}

impl Checkpoint {
    fn read(&self, request: &ReadSnapshotChunk) -> Result<Bytes, Error> {
        let mut cursor = self.cursor.lock();
        let is_own = |cursor: &Cursor| cursor.reader == request.reader;
        if request.chunk_index == 0 && !cursor.as_ref().is_some_and(is_own) {
            let prefix = self.shards.get(&ShardId(request.shard));
            let prefix = *prefix.ok_or(Error::NoReplica)?;
            *cursor = Some(Cursor {
                reader: request.reader,
                export: Export::of_checkpoint(Arc::clone(&self.store), prefix).map_err(internal)?,
                chunks_read: 0,
                last_chunk: Bytes::new(),
            });
        }
        let cursor = cursor.as_mut().filter(|cursor| is_own(cursor));
        let cursor = cursor.ok_or(Error::Unknown)?;
        if request.chunk_index == cursor.chunks_read {
            let chunk = cursor.export.next_chunk().map_err(internal)?;
            cursor.last_chunk = chunk.unwrap_or_default();
            cursor.chunks_read += 1;
        }
        match request.chunk_index.checked_add(1) == Some(cursor.chunks_read) {
            true => Ok(cursor.last_chunk.clone()),
            false => Err(Error::Unknown),
        }
    }
}

/// Whether the state at `prefix` may be part of a backup with this cut and number of shards.
fn matches_cut(
    store: &Arc<dyn Read>,
    prefix: StatePrefix,
    cut: &ShardCut,
    shards: u32,
) -> Result<bool, storage::Error> {
    let index = Export::of_checkpoint(Arc::clone(store), prefix)?.last_index();
    let applied = Reader::new(store.as_ref(), prefix).applied()?;
    Ok(index >= Some(cut.index)
        && applied.shards <= shards
        && applied.trim_pause == cut.pause
        && (cut.pause).is_some_and(|pause| applied.time_ms < pause.until_ms))
}

fn internal(error: impl ToString) -> Error {
    Error::Internal(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::ExportedRows;
    use crate::replica::ReplicaConfig;
    use crate::replica::clock::ShardClock;
    use crate::testing::{NOON_MS, add, leader, replica_config};

    async fn replica() -> Arc<Replica> {
        let group = leader().await;
        let start = Instant::now();
        let wall_clock = Arc::new(move || NOON_MS + start.elapsed().as_millis() as u64);
        let config = ReplicaConfig {
            clock: Arc::new(ShardClock::new(wall_clock, |_| true)),
            ..replica_config(&group)
        };
        let replica = Replica::start(group.replica(), config);
        // Let the replica observe that it is the leader.
        tokio::task::yield_now().await;
        replica
    }

    async fn cut(replica: &Replica, snapshot_id: u64) -> ShardCut {
        let response = replica.prepare_backup(PrepareBackup { snapshot_id }).await;
        let response = response.expect("the replica should be the leader");
        response.cut.unwrap_or_default()
    }

    async fn add_user(replica: &Replica, user: &str) {
        let result = replica.propose(add(user)).await;
        result.expect("the replica should be the leader");
    }

    fn is_usable(replica: &Replica, cut: &ShardCut) -> bool {
        let view = replica.view();
        matches_cut(&view.store().snapshot(), view.prefix(), cut, u32::MAX)
            .expect("the state should be readable")
    }

    #[tokio::test(start_paused = true)]
    async fn state_is_usable_only_from_its_cut_until_its_pause_ends() {
        let replica = replica().await;
        let first = cut(&replica, 1).await;
        assert!(replica.is_outbox_trim_paused() && is_usable(&replica, &first));
        assert_eq!(cut(&replica, 1).await.pause, first.pause);
        let index = u64::MAX;
        assert!(!is_usable(&replica, &ShardCut { index, ..first }));

        let second = cut(&replica, 2).await;
        assert!(!is_usable(&replica, &first) && is_usable(&replica, &second));
        sleep(Duration::from_millis(TRIM_PAUSE_MS)).await;
        add_user(&replica, "alice").await;
        assert!(!replica.is_outbox_trim_paused() && !is_usable(&replica, &second));
        cut(&replica, 2).await;
        assert!(!is_usable(&replica, &second), "the pause was interrupted");
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_newest_reader_gets_chunks_and_may_repeat_the_last() {
        let replica = replica().await;
        add_user(&replica, "alice").await;
        let checkpoint = Checkpoint {
            store: replica.view().store().snapshot(),
            shards: BTreeMap::from([(ShardId(0), replica.view().prefix())]),
            used_at: Mutex::new(Instant::now()),
            cursor: Mutex::default(),
            removed: Notify::new(),
        };
        add_user(&replica, "bob").await;
        let read = |reader, chunk_index| {
            let request = ReadSnapshotChunk {
                reader,
                chunk_index,
                ..ReadSnapshotChunk::default()
            };
            checkpoint.read(&request).ok()
        };
        let first = read(1, 0).expect("the first chunk should exist");
        assert_eq!(read(1, 0).as_ref(), Some(&first));
        let chunk = ExportedRows::decode(first).expect("the chunk should decode");
        let contains = |name: &[u8]| chunk.rows.iter().any(|(key, _)| key.ends_with(name));
        assert!(chunk.is_last && contains(b"alice\0") && !contains(b"bob\0"));
        assert!(read(2, 0).is_some() && read(1, 1).is_none() && read(2, 2).is_none());
        assert_eq!(read(2, 1), Some(Bytes::new()));
    }
}
