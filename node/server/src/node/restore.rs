//! Restores a backup into an empty data directory, as the only node of a new cluster. Other nodes
//! then join as usual.
//!
//! The cluster gets a new id and a new admin token, so it rejects the nodes of the old cluster. It
//! keeps the old secret, which is needed to look up rows. Its meta shard starts empty, as in any
//! new cluster.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_base::audit_log::{Action, AuditLog, AuditRecord, Position};
use roost_base::auth::{AdminToken, ClusterSecret};
use roost_base::config::Config;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::versions;
use roost_cluster::blobs::{BlobId, Blobs};
use roost_cluster::context::system_wall_clock;
use roost_cluster::raft::{Import, View};
use roost_cluster::replica;
use roost_cluster::replica::reader;
use roost_messaging::media::Bucket;
use roost_proto::storage::change_media::Step;
use roost_proto::storage::command::Command;
use roost_proto::storage::{
    self, BackupManifest, BootstrapPlan, ChangeMedia, FileStatus, ManifestFile, outcome,
};
use roost_proto::v1::RestoreInfo;
use roost_state::placement;
use roost_state::shard::{Leap, Machine as _, SKIPPED_MAX, Txn, UserShard};
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, Store};
use rustix::fs::Mode;

use super::{admin_secret_files, identity, rebuild, replica_records};
use crate::backup::Backup;
use crate::backup::audit_log_replay::Replay;

/// Marker file that stays in the data directory until the restore is complete.
const IN_PROGRESS_MARKER: &str = "restoring";

/// Maximum number of files that the store keeps open.
const OPEN_FILES_MAX: usize = 512;

/// Number of media files written concurrently.
const FILE_CONCURRENCY: usize = 4;

/// Maximum number of restores that a cluster reports to its clients.
const RESTORES_MAX: usize = 16;

/// The result of a restore.
#[derive(Debug, Default)]
pub struct RestoreSummary {
    /// The id of the new cluster.
    pub cluster_id: String,
    /// Number of accounts across all shards.
    pub accounts: u64,
    /// Number of entries across all queues.
    pub entries: u64,
}

/// Fails if the data directory contains an interrupted restore.
pub(super) fn check_no_incomplete_restore(data_dir: &Path) -> Result<()> {
    ensure!(
        !data_dir.join(IN_PROGRESS_MARKER).exists(),
        "{} contains an incomplete restore: empty it and run `roost restore` again",
        data_dir.display()
    );
    Ok(())
}

/// Restores a backup into the configured data directory and replays later changes. With
/// `allow_missing_files`, corrupt or missing media files are skipped.
///
/// # Errors
/// Fails without writing anything if the directory is not empty, or if the backup is corrupt or
/// incompatible with this version or these settings. May also fail partway through on a disk,
/// bucket or repository error, in which case a node cannot start from the directory.
pub async fn restore(
    config: &Config,
    backup: &mut Backup<'_>,
    replay: &mut Replay,
    allow_missing_files: bool,
) -> Result<RestoreSummary> {
    let bucket = check_compatible(config, backup)?;
    let damage = backup.verify().await.context("nothing was restored")?;
    let file_count = damage.files.len();
    if let Some(first_error) = damage.snapshots.into_iter().next() {
        let advice = backup.repository.suggest_alternative(&backup.name).await;
        return Err(first_error.context(format!("nothing was restored; {advice}")));
    }
    if let (Some(first_error), false) = (damage.files.into_iter().next(), allow_missing_files) {
        let advice = backup.repository.suggest_alternative(&backup.name).await;
        return Err(first_error.context(format!(
            "nothing was restored, because {file_count} media files are missing or corrupt; use \
             --without-lost-files to restore without them; {advice}"
        )));
    }
    let result = write_data_dir(config, backup, replay, bucket).await;
    result.with_context(|| {
        let directory = config.data_dir.display();
        format!(
            "the restore into {directory} is incomplete; fix the cause, empty the directory and \
             restore again"
        )
    })
}

/// Writes the data directory from a verified backup.
async fn write_data_dir(
    config: &Config,
    backup: &Backup<'_>,
    replay: &mut Replay,
    bucket: Option<Bucket>,
) -> Result<RestoreSummary> {
    let id = rand::random();
    let restores = restore_history(config, &backup.manifest, id);
    backup
        .repository
        .progress
        .start("restoring", Some(backup.bytes()));

    let directory = &config.data_dir;
    rustix::process::umask(Mode::from_raw_mode(0o077));
    super::create_data_dir(directory)?;
    File::create_new(directory.join(IN_PROGRESS_MARKER))
        .context("failed to write to the data directory")?;
    File::open(directory)?.sync_all()?;
    let (store, _) = rebuild::open(config, OPEN_FILES_MAX)?;
    let token = AdminToken::from_random(rand::random());
    let node = identity::load_or_create(&*store, None)?.id;
    let plan = new_plan(config, backup, node, &token, restores)?;
    let mut summary = RestoreSummary {
        cluster_id: plan.cluster_id.clone(),
        ..RestoreSummary::default()
    };
    for shard in 0..plan.shards {
        let shard = RestoredShard::import(backup, &store, &plan, shard, Leap::restore(id)).await?;
        shard.apply_post_backup_changes(config, backup, replay, &mut summary)?;
    }
    let bucket = bucket.map(|bucket| bucket.for_cluster(&plan.cluster_id));
    restore_files(backup, Arc::new(super::blobs(config)), bucket.as_ref()).await?;

    let meta = replica_records::active(ShardId::META.0, replica_of(&plan, ShardId::META)?.0);
    let mut batch = Batch::default();
    batch.put_row(&Key::Plan, &plan);
    store.write(batch)?;
    replica_records::write(&*store, &[meta])?;
    token.write_new_file(&admin_secret_files::path(directory))?;
    fs::remove_file(directory.join(IN_PROGRESS_MARKER))?;
    File::open(directory)?.sync_all()?;
    Ok(summary)
}

/// Checks that the backup can be restored on this node. Returns the media bucket, if one is
/// configured.
fn check_compatible(config: &Config, backup: &Backup<'_>) -> Result<Option<Bucket>> {
    super::check_cpu_features()?;
    let (manifest, directory) = (&backup.manifest, config.data_dir.display());
    ensure!(
        is_empty(&config.data_dir).with_context(|| format!("failed to read {directory}"))?,
        "{directory} is not empty; a backup can only be restored into a new data directory"
    );
    let (min, max) = (versions::FEATURE_LEVEL_MIN, versions::feature_level());
    versions::check_active_level(manifest.active_level, min, max).map_err(anyhow::Error::msg)?;
    let cluster = &config.cluster;
    cluster.check_immutable(
        manifest.shard_bytes.len() as u32,
        manifest.replication_factor,
    )?;
    let bucket = Bucket::open(&config.media).context("failed to open media.bucket")?;
    ensure!(
        bucket.is_some() || !manifest.files.iter().any(|file| file.is_in_bucket),
        "the backed-up cluster stored files in a bucket: set media.bucket"
    );
    Ok(bucket)
}

/// Whether a directory is missing or contains at most `lost+found`.
fn is_empty(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory) {
        Ok(mut entries) => {
            Ok(entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// Returns the new cluster's restore history, oldest first.
fn restore_history(config: &Config, manifest: &BackupManifest, id: u64) -> Vec<RestoreInfo> {
    let now_ms = system_wall_clock()();
    // A backup time in the future indicates a wrong clock. In that case, have clients resend every
    // message that is still within the dedup window.
    let backup_ms = match manifest.time_ms {
        time_ms if time_ms <= now_ms => time_ms,
        _ => now_ms.saturating_sub(config.queue.dedup_window_ms),
    };
    let mut history = manifest.restores.clone();
    history.push(RestoreInfo {
        id,
        backup_ms,
        restored_ms: now_ms,
    });
    history.split_off(history.len().saturating_sub(RESTORES_MAX))
}

fn new_plan(
    config: &Config,
    backup: &Backup<'_>,
    node: String,
    token: &AdminToken,
    restores: Vec<RestoreInfo>,
) -> Result<BootstrapPlan> {
    let plan = placement::plan(
        uuid::Uuid::from_bytes(rand::random()).to_string(),
        vec![super::node_record(config, node)],
        backup.manifest.shard_bytes.len() as u32,
        backup.manifest.replication_factor,
        token.hash().as_bytes().to_vec().into(),
    )?;
    Ok(BootstrapPlan {
        secret: backup.manifest.secret.clone(),
        active_level: backup.manifest.active_level,
        restores,
        ..plan
    })
}

fn replica_of(plan: &BootstrapPlan, shard: ShardId) -> Result<ReplicaId> {
    let shard_placement = plan
        .placement
        .iter()
        .find(|shard_placement| shard_placement.shard == shard.0);
    let first = shard_placement.and_then(|shard_placement| shard_placement.replicas.first());
    Ok(ReplicaId(
        first.context("a shard is missing from the plan")?.replica,
    ))
}

/// The state of a restored shard, before any node has opened it.
struct RestoredShard {
    machine: UserShard,
    view: View,
    /// The end of the shard's log in the backup.
    backup_end: Position,
    /// The start of the shard's log in the new cluster.
    restored_start: Position,
}

impl RestoredShard {
    async fn import(
        backup: &Backup<'_>,
        store: &Arc<dyn Store>,
        plan: &BootstrapPlan,
        shard: u32,
        leap: Leap,
    ) -> Result<Self> {
        let machine = UserShard {
            shard: ShardId(shard),
            shards: plan.shards,
            secret: ClusterSecret::new(&plan.secret),
        };
        let replica = replica_of(plan, machine.shard)?;
        let mut import = Import::new(Arc::clone(store), machine.shard, replica)?;
        let mut chunks = backup.open_shard(shard).await?;
        while let Some(chunk) = chunks.next().await? {
            import.accept(chunk)?;
        }
        let node = NodeId::parse(&plan.nodes[0].id)?;
        let (view, (term, index)) = import.finish(node, &machine, leap)?;
        ensure!(
            reader(&view).applied()?.skipped_seq_count <= SKIPPED_MAX,
            "this cluster has been restored too many times: its sequence numbers are exhausted"
        );
        ensure!(
            reader(&view).applied()?.shards <= plan.shards,
            "the backup is inconsistent: shard {shard} refers to a shard that is not in it"
        );
        let position = |cluster: &str, term| Position {
            cluster: cluster.to_owned(),
            shard,
            term,
            index,
        };
        Ok(Self {
            machine,
            view,
            backup_end: position(&backup.manifest.cluster_id, term),
            restored_start: position(&plan.cluster_id, term + leap.distance),
        })
    }

    /// Deletes the rows of files that are missing from the backup, and replays later changes. This
    /// happens before the node runs, so that a removed device can never log in again.
    fn apply_post_backup_changes(
        &self,
        config: &Config,
        backup: &Backup<'_>,
        replay: &mut Replay,
        summary: &mut RestoreSummary,
    ) -> Result<()> {
        let files = backup.manifest.files.iter();
        for file in files.filter(|item| {
            item.shard == self.machine.shard.0 && item.status() != FileStatus::Stored
        }) {
            let delete = ChangeMedia {
                user: file.owner.clone(),
                by_device: 0,
                id: file.id.clone(),
                step: Some(Step::Delete(true)),
            };
            self.apply(config, Command::ChangeMedia(delete))?;
        }
        let apply = |command| self.apply(config, command);
        let applied_lines = replay.run(
            &reader(&self.view),
            (&self.backup_end, self.machine.shards),
            &self.machine.secret,
            apply,
        )?;
        // Copy the replayed lines to the new audit log, because the new cluster may be lost before
        // its first backup and the old logs may be gone by then. Lines that block a user are
        // omitted because they contain a phone number.
        let mut log = AuditLog::new(&config.data_dir);
        for line in applied_lines
            .into_iter()
            .filter(|line| line.command != Action::Block)
        {
            let line = AuditRecord {
                replayed_at: Some(self.restored_start.clone()),
                ..line
            };
            log.append(&[line]).context("failed to write admin.log")?;
        }
        let totals = reader(&self.view).applied()?;
        summary.accounts += totals.accounts;
        summary.entries += totals.queued_entries;
        Ok(())
    }

    /// Applies a command with the backup's timestamp. Returns false if it is rejected.
    fn apply(&self, config: &Config, command: Command) -> Result<bool> {
        let totals = reader(&self.view).applied()?;
        let batch = storage::Batch {
            time_ms: totals.time_ms,
            time_ahead_ms: totals.time_ahead_ms,
            feature_level: totals.feature_level,
            shards: self.machine.shards,
            limits: Some(replica::limits(config)),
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

/// Writes each file to the location recorded in its row: the disk, or the new cluster's part of the
/// bucket.
async fn restore_files(
    backup: &Backup<'_>,
    blobs: Arc<Blobs>,
    bucket: Option<&Bucket>,
) -> Result<()> {
    let files = backup
        .manifest
        .files
        .iter()
        .filter(|file| file.status() == FileStatus::Stored);
    let writes =
        files.map(|file| restore_file(backup, file, &blobs, bucket.filter(|_| file.is_in_bucket)));
    stream::iter(writes)
        .buffer_unordered(FILE_CONCURRENCY)
        .try_collect()
        .await
}

async fn restore_file(
    backup: &Backup<'_>,
    file: &ManifestFile,
    blobs: &Arc<Blobs>,
    bucket: Option<&Bucket>,
) -> Result<()> {
    const BUCKET_ERROR: &str = "failed to write a file to media.bucket";
    let size = file.size;
    let id = BlobId::parse(&file.id).context("the backup contains an invalid file id")?;
    let mut blocks = backup.open_file(file).await?;
    if let Some(bucket) = bucket {
        let mut writer = bucket.write(id, Default::default());
        while let Some(block) = blocks.next().await? {
            writer.put(block).await.context(BUCKET_ERROR)?;
        }
        return writer.finish().await.context(BUCKET_ERROR);
    }
    let mut offset = 0;
    while let Some(block) = blocks.next().await? {
        let blobs = Arc::clone(blobs);
        offset = tokio::task::spawn_blocking(move || blobs.write(id, offset, &block)).await??;
    }
    let blobs = Arc::clone(blobs);
    let digest = tokio::task::spawn_blocking(move || blobs.seal(id, size)).await??;
    ensure!(
        digest == file.digest,
        "a restored file does not match its digest"
    );
    Ok(())
}
