//! Writes one replica and its files from a backup. Every replica of a shard does exactly the same,
//! so they start with identical states.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_base::audit_log::{Action, AuditLog, AuditRecord, Position};
use roost_base::auth::ClusterSecret;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_cluster::blobs::BlobId;
use roost_cluster::raft::{Import, View};
use roost_cluster::replica::reader;
use roost_messaging::media::Bucket;
use roost_proto::peer::{RestoreShard, RestoredShard};
use roost_proto::storage::command::Command;
use roost_proto::storage::{
    self, BootstrapPlan, FileStatus, FileTotals, Limits, ManifestFile, outcome,
};
use roost_state::shard::{Leap, Machine as _, SKIPPED_MAX, Txn, UserShard};
use roost_state::storage::Batch;

use super::Target;
use crate::backup::{
    FILE_CONCURRENCY, ShardObjects, audit_log_replay, count_file, none_if_corrupt, restore_commands,
};

/// The state of a restored shard, before any node has opened it.
struct State {
    machine: UserShard,
    view: View,
    limits: Option<Limits>,
}

/// Writes the files of one shard.
struct Files<'a> {
    target: &'a Target,
    shard: ShardId,
    objects: &'a ShardObjects,
    /// The new cluster's part of the media bucket.
    bucket: Option<Bucket>,
    /// Whether this replica writes to the bucket. The others only verify those files.
    fills_bucket: bool,
}

/// Returns a shard's replicas in the plan.
pub(super) fn replicas(plan: &BootstrapPlan, shard: u32) -> Result<Vec<(ReplicaId, NodeId)>> {
    let placement = plan.placement.iter().find(|it| it.shard == shard);
    let replicas = &placement.context("the plan lacks the shard")?.replicas;
    let replicas = replicas.iter();
    replicas
        .map(|it| Ok((ReplicaId(it.replica), NodeId::parse(&it.node)?)))
        .collect()
}

/// Restores the target's replica of a shard, without syncing its state.
pub(super) async fn restore_shard(
    target: &Target,
    plan: &BootstrapPlan,
    request: RestoreShard,
) -> Result<RestoredShard> {
    let parts = request.location.as_ref().zip(request.manifest);
    let (location, manifest) = parts.context("the request is incomplete")?;
    let machine = UserShard {
        shard: ShardId(location.shard),
        shards: plan.shards,
        secret: ClusterSecret::new(&plan.secret),
    };
    let objects = ShardObjects::connect(location, machine.secret.clone(), Arc::default())?;
    let members = replicas(plan, location.shard)?;
    let node = NodeId::parse(&target.record.id)?;
    let rank = members.iter().position(|(_, host)| *host == node);
    let rank = rank.context("the node was emptied during the restore")?;

    let mut import = Import::new(Arc::clone(&target.store), machine.shard, members[rank].0)?;
    let reservation = target.reserve(machine.shard, manifest.state_bytes).await?;
    let mut chunks = objects.open_state(manifest.state_bytes).await?;
    while let Some(chunk) = chunks.next().await? {
        target.throttle.wait(chunk.len()).await;
        reservation.check()?;
        import.accept(chunk)?;
    }
    drop(reservation);
    let leap = Leap::restore(plan.restores.last().context("the plan has no restore")?.id);
    let state = State {
        view: import.finish(&members, &machine, leap)?,
        machine,
        limits: request.limits,
    };
    state.check()?;

    let bucket = Bucket::open(&target.config.media).context("failed to open media.bucket")?;
    let writer = Files {
        target,
        shard: state.machine.shard,
        objects: &objects,
        bucket: bucket.map(|bucket| bucket.for_cluster(&plan.cluster_id)),
        fills_bucket: rank == 0,
    };
    let files = writer.restore_all(request.allows_missing_files).await?;
    // A late upload has passed the quota once, perhaps thanks to a deletion that is now undone.
    let without_quota = state.limits.map(|limits| Limits {
        media_bytes_max: u64::MAX,
        ..limits
    });
    for command in files.iter().flat_map(restore_commands) {
        state.apply(command, without_quota)?;
    }
    let start = Position {
        cluster: plan.cluster_id.clone(),
        shard: location.shard,
        term: manifest.term + leap.distance,
        index: manifest.index,
    };
    let log = AuditLog::new(&target.config.data_dir);
    let verdicts = state.replay(&request.replay, log, &start)?;
    let totals = reader(&state.view).applied()?;
    Ok(RestoredShard {
        accounts: totals.accounts,
        queued_entries: totals.queued_entries,
        files: Some(files.iter().fold(FileTotals::default(), count_file)),
        verdicts,
    })
}

impl State {
    fn check(&self) -> Result<()> {
        let applied = reader(&self.view).applied()?;
        ensure!(
            applied.skipped_seq_count <= SKIPPED_MAX,
            "this cluster has been restored too many times: its sequence numbers are exhausted"
        );
        ensure!(
            applied.shards <= self.machine.shards,
            "the backup is inconsistent: the shard refers to a shard that is not in it"
        );
        Ok(())
    }

    /// Replays later changes, and returns their verdicts. This happens before the node runs, so
    /// that a removed device can never log in again. The shard's new log begins at `start`.
    fn replay(&self, lines: &[String], mut log: AuditLog, start: &Position) -> Result<Vec<String>> {
        let lines = lines.iter().map(|line| serde_json::from_str(line));
        let mut lines: Vec<AuditRecord> = lines.collect::<Result<_, _>>()?;
        let shard = reader(&self.view);
        let apply = |command| self.apply(command, self.limits);
        let verdicts = audit_log_replay::run(&mut lines, &shard, &self.machine.secret, apply)?;
        // Copy the replayed lines to the new audit log, because the new cluster may be lost before
        // its first backup and the old logs may be gone by then. Lines that block a user are
        // omitted because they contain a phone number.
        for (mut line, verdict) in lines.into_iter().zip(&verdicts) {
            if verdict.is_applied() && line.command != Action::Block {
                line.replayed_at = Some(start.clone());
                log.append(&[line]).context("failed to write admin.log")?;
            }
        }
        let verdicts = verdicts.iter().map(serde_json::to_string);
        Ok(verdicts.collect::<Result<_, _>>()?)
    }

    /// Applies a command with the backup's timestamp. Returns false if it is rejected.
    fn apply(&self, command: Command, limits: Option<Limits>) -> Result<bool> {
        let totals = reader(&self.view).applied()?;
        let batch = storage::Batch {
            time_ms: totals.time_ms,
            time_ahead_ms: totals.time_ahead_ms,
            clock_step_ms: 0,
            feature_level: totals.feature_level,
            shards: self.machine.shards,
            limits,
            commands: vec![storage::Command {
                command: Some(command),
            }],
            cleanup: None,
        };
        let mut txn = Txn::new(self.view.store().as_ref(), self.view.prefix());
        let outcome = self.machine.apply(&mut txn, &batch)?.outcomes.pop();
        self.view.store().write(Batch(txn.into_ops()))?;
        Ok(!matches!(
            outcome.and_then(|result| result.outcome),
            Some(outcome::Outcome::Rejected(_))
        ))
    }
}

impl Files<'_> {
    /// Restores the listed files, and returns them with their actual status.
    async fn restore_all(&self, allows_missing: bool) -> Result<Vec<ManifestFile>> {
        let mut files = self.objects.read_file_list().await?;
        let _reservation = (self.target.reserve(self.shard, self.missing_bytes(&files))).await?;
        let needed = files
            .iter_mut()
            .filter(|it| it.status() != FileStatus::Deleted);
        let writes = needed.map(async |file| {
            let id = BlobId::parse(&file.id).context("the backup contains an invalid file id")?;
            if none_if_corrupt(self.restore(id, file).await)?.is_some() {
                file.set_status(FileStatus::Stored);
                return Ok(());
            }
            self.target.blobs.delete(id)?;
            if file.status() != FileStatus::Lost {
                ensure!(
                    allows_missing,
                    "media files are missing or corrupt; use --without-lost-files to restore \
                     without them, or choose another backup"
                );
                file.set_status(FileStatus::Missing);
            }
            Ok(())
        });
        let writes = stream::iter(writes).buffer_unordered(FILE_CONCURRENCY);
        let () = writes.try_collect().await?;
        Ok(files)
    }

    /// Returns the size of the files that belong on the disk and are not there yet.
    fn missing_bytes(&self, files: &[ManifestFile]) -> u64 {
        let is_local = |it: &&ManifestFile| !it.is_in_bucket && it.status() != FileStatus::Deleted;
        let missing_bytes = |file: &ManifestFile| {
            let stat = BlobId::parse(&file.id).and_then(|id| self.target.blobs.stat(id).ok());
            file.size.saturating_sub(stat.unwrap_or_default().bytes)
        };
        files.iter().filter(is_local).map(missing_bytes).sum()
    }

    /// Writes a file to the location recorded in its row: the disk or the bucket.
    async fn restore(&self, id: BlobId, file: &ManifestFile) -> Result<()> {
        const BUCKET_ERROR: &str = "failed to write a file to media.bucket";
        const NO_BUCKET: &str = "the backed-up cluster stored files in a bucket: set media.bucket";
        let mut blocks = self.objects.open_file(file).await?;
        if file.is_in_bucket {
            let bucket = self.bucket.as_ref().context(NO_BUCKET)?;
            let mut writer = (self.fills_bucket).then(|| bucket.write(id, Default::default()));
            let copy = async {
                while let Some(block) = blocks.next().await? {
                    self.target.throttle.wait(block.len()).await;
                    if let Some(writer) = &mut writer {
                        writer.put(block).await.context(BUCKET_ERROR)?;
                    }
                }
                anyhow::Ok(())
            };
            let result = copy.await;
            match (writer, &result) {
                (Some(writer), Ok(())) => writer.finish().await.context(BUCKET_ERROR)?,
                (Some(writer), Err(_)) => writer.abort().await.context(BUCKET_ERROR)?,
                (None, _) => {}
            }
            return result;
        }
        let mut offset = 0;
        while let Some(block) = blocks.next().await? {
            self.target.throttle.wait(block.len()).await;
            self.target.blobs.write(id, offset, &block)?;
            offset += block.len() as u64;
        }
        let digest = self.target.blobs.seal(id, file.size)?;
        ensure!(digest == file.digest, "a file does not match its digest");
        Ok(())
    }
}
