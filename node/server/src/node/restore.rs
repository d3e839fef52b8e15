//! Writes an empty data directory from a backup, as the only node of a new cluster. Other nodes join it as always.
//!
//! The cluster has a new id and a new admin token, so the nodes of the old one are strangers to it. It has the same secret, by which rows
//! are found. Its meta shard begins empty, as in every new cluster.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_base::audit_log::{Action, AdminLog, Line, Position};
use roost_base::auth::{AdminToken, ClusterSecret};
use roost_base::config::Config;
use roost_base::types::{NodeId, ReplicaId, ShardId};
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
    self, BackupManifest, ChangeMedia, FileCopy, ListedFile, Plan, outcome,
};
use roost_proto::v1::RestoreInfo;
use roost_state::placement;
use roost_state::shard::{Leap, Machine as _, SKIPPED_MAX, Txn, UserShard};
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, Store};
use rustix::fs::Mode;

use super::{admin_token, identity, local_replicas, rebuild};
use crate::backup::Backup;
use crate::backup::replay::Replay;

/// This file is in the data directory until the restoration is complete.
const UNFINISHED: &str = "restoring";

/// Files that the store may keep open.
const OPEN_FILES_MAX: usize = 512;

/// Files of users that are written at the same time.
const FILES_AT_ONCE: usize = 4;

/// Maximum number of restores that a cluster reports to its clients.
const RESTORES_MAX: usize = 16;

/// The result of a restore.
#[derive(Debug, Default)]
pub struct Restored {
    /// The id of the new cluster.
    pub cluster_id: String,
    /// Accounts of all shards.
    pub accounts: u64,
    /// Entries in all queues.
    pub entries: u64,
}

/// Rejects a data directory whose restoration has ended early.
pub(super) fn check_is_over(data_dir: &Path) -> Result<()> {
    ensure!(
        !data_dir.join(UNFINISHED).exists(),
        "{} holds an unfinished restoration: empty it, and run `roost restore` again",
        data_dir.display()
    );
    Ok(())
}

/// Restores a backup into the data directory of these settings, and replays later changes. With
/// `may_lack_files`, files of users that are damaged or missing are left out.
///
/// # Errors
/// Before anything is written: the directory is not empty, the backup does not fit this program or these settings, or it is damaged.
/// Afterwards: errors of the disk, the bucket and the repository. No node starts with the directory
/// then.
pub async fn restore(
    config: &Config,
    backup: &mut Backup<'_>,
    replay: &mut Replay,
    may_lack_files: bool,
) -> Result<Restored> {
    let bucket = check(config, backup)?;
    let flaws = backup.verify().await;
    let files = flaws.files.len();
    if let Some(first) = flaws.states.into_iter().next() {
        return Err(first.context("nothing is restored; choose an older backup with --backup"));
    }
    if let (Some(first), false) = (flaws.files.into_iter().next(), may_lack_files) {
        return Err(first.context(format!(
            "nothing is restored, because {files} files of users are lost; see --without-lost-files"
        )));
    }
    let written = write(config, backup, replay, bucket).await;
    written.with_context(|| {
        let directory = config.data_dir.display();
        format!(
            "the restore into {directory} is incomplete; fix the cause, empty it, and restore again"
        )
    })
}

/// Writes the data directory from a backup that has been verified.
async fn write(
    config: &Config,
    backup: &Backup<'_>,
    replay: &mut Replay,
    bucket: Option<Bucket>,
) -> Result<Restored> {
    let id = rand::random();
    let restores = restores(config, &backup.contents, id);
    backup
        .repository
        .progress
        .start("restoring", Some(backup.bytes()));

    let directory = &config.data_dir;
    rustix::process::umask(Mode::from_raw_mode(0o077));
    super::make_data_dir(directory)?;
    File::create_new(directory.join(UNFINISHED)).context("cannot write the data directory")?;
    File::open(directory)?.sync_all()?;
    let (store, _) = rebuild::open(config, OPEN_FILES_MAX)?;
    let token = AdminToken::from_random(rand::random());
    let node = identity::of_store(&*store, None)?.id;
    let plan = plan(config, backup, node, &token, restores)?;
    let mut restored = Restored {
        cluster_id: plan.cluster_id.clone(),
        ..Restored::default()
    };
    for shard in 0..plan.shards {
        let shard = NewShard::import(backup, &store, &plan, shard, Leap::restore(id)).await?;
        shard.catch_up(config, backup, replay, &mut restored)?;
    }
    let bucket = bucket.map(|bucket| bucket.of_cluster(&plan.cluster_id));
    restore_files(backup, Arc::new(super::blobs(config)), bucket.as_ref()).await?;

    let meta = local_replicas::active(ShardId::META.0, replica_of(&plan, ShardId::META)?.0);
    let mut batch = Batch::default();
    batch.put_row(&Key::Plan, &plan);
    store.write(batch)?;
    local_replicas::write(&*store, &[meta])?;
    token.write_new(&admin_token::path(directory))?;
    fs::remove_file(directory.join(UNFINISHED))?;
    File::open(directory)?.sync_all()?;
    Ok(restored)
}

/// Checks that the backup fits this node. Returns the bucket for files, if there is one.
fn check(config: &Config, backup: &Backup<'_>) -> Result<Option<Bucket>> {
    super::check_processor()?;
    let (contents, directory) = (&backup.contents, config.data_dir.display());
    ensure!(
        is_empty(&config.data_dir).with_context(|| format!("cannot read {directory}"))?,
        "{directory} is not empty; a backup is only restored into a new data directory"
    );
    let (min, max) = (versions::FEATURE_LEVEL_MIN, versions::feature_level());
    versions::check_active(contents.active_level, min, max).map_err(anyhow::Error::msg)?;
    let cluster = &config.cluster;
    cluster.check_fixed(
        contents.shard_bytes.len() as u32,
        contents.replication_factor,
    )?;
    let bucket = Bucket::open(&config.media).context("cannot use media.bucket")?;
    ensure!(
        bucket.is_some() || !contents.files.iter().any(|file| file.is_in_bucket),
        "the cluster of this backup had files in a bucket: set media.bucket"
    );
    Ok(bucket)
}

/// Whether a directory is missing, or as a new file system has it.
fn is_empty(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory) {
        Ok(mut entries) => Ok(entries.all(|it| it.is_ok_and(|it| it.file_name() == "lost+found"))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// Returns the restores of the new cluster, oldest first.
fn restores(config: &Config, contents: &BackupManifest, id: u64) -> Vec<RestoreInfo> {
    let now_ms = system_wall_clock()();
    // A time in the future is from a wrong clock. Clients then resend all that they still can.
    let backup_ms = match contents.time_ms {
        time_ms if time_ms <= now_ms => time_ms,
        _ => now_ms.saturating_sub(config.queue.dedup_window_ms),
    };
    let mut all = contents.restores.clone();
    all.push(RestoreInfo {
        id,
        backup_ms,
        restored_ms: now_ms,
    });
    all.split_off(all.len().saturating_sub(RESTORES_MAX))
}

fn plan(
    config: &Config,
    backup: &Backup<'_>,
    node: String,
    token: &AdminToken,
    restores: Vec<RestoreInfo>,
) -> Result<Plan> {
    let plan = placement::plan(
        uuid::Uuid::from_bytes(rand::random()).to_string(),
        vec![super::record(config, node)],
        backup.contents.shard_bytes.len() as u32,
        backup.contents.replication_factor,
        token.hash().as_bytes().to_vec().into(),
    )?;
    Ok(Plan {
        secret: backup.contents.secret.clone(),
        active_level: backup.contents.active_level,
        restores,
        ..plan
    })
}

fn replica_of(plan: &Plan, shard: ShardId) -> Result<ReplicaId> {
    let placed = plan.placement.iter().find(|placed| placed.shard == shard.0);
    let first = placed.and_then(|placed| placed.replicas.first());
    Ok(ReplicaId(first.context("the plan lacks a shard")?.replica))
}

/// The state of a restored shard, before any node has opened it.
struct NewShard {
    machine: UserShard,
    view: View,
    /// The end of the shard's log in the backup.
    end: Position,
    /// The start of its log in the new cluster.
    start: Position,
}

impl NewShard {
    async fn import(
        backup: &Backup<'_>,
        store: &Arc<dyn Store>,
        plan: &Plan,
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
        let mut chunks = backup.shard(shard).await?;
        while let Some(chunk) = chunks.next().await? {
            import.accept(chunk)?;
        }
        let node = NodeId::parse(&plan.nodes[0].id)?;
        let (view, (term, index)) = import.finish(node, &machine, leap)?;
        ensure!(
            reader(&view).applied()?.skipped_numbers <= SKIPPED_MAX,
            "this cluster has been restored too often: its sequence numbers are exhausted"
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
            end: position(&backup.contents.cluster_id, term),
            start: position(&plan.cluster_id, term + leap.distance),
        })
    }

    /// Deletes the rows of files that the backup lacks, and replays later changes. This happens
    /// before the node runs, so that a removed device never gets in again.
    fn catch_up(
        &self,
        config: &Config,
        backup: &Backup<'_>,
        replay: &mut Replay,
        restored: &mut Restored,
    ) -> Result<()> {
        let files = backup.contents.files.iter();
        for file in
            files.filter(|it| it.shard == self.machine.shard.0 && it.copy() != FileCopy::Stored)
        {
            let forget = ChangeMedia {
                user: file.owner.clone(),
                by_device: 0,
                id: file.id.clone(),
                step: Some(Step::Delete(true)),
            };
            self.apply(config, Command::ChangeMedia(forget))?;
        }
        let apply = |command| self.apply(config, command);
        let applied = replay.run(&reader(&self.view), &self.end, &self.machine.secret, apply)?;
        // The new cluster may be lost before its first backup, and the old logs may be gone by
        // then. Blocks are left out, because they name a phone number.
        let log = AdminLog::new(&config.data_dir);
        for line in applied
            .into_iter()
            .filter(|line| line.command != Action::Block)
        {
            let line = Line {
                replayed_at: Some(self.start.clone()),
                ..line
            };
            log.append(&line).context("cannot write admin.log")?;
        }
        let sums = reader(&self.view).applied()?;
        restored.accounts += sums.accounts;
        restored.entries += sums.queued_entries;
        Ok(())
    }

    /// Applies a command at the time of the backup. False if it is rejected.
    fn apply(&self, config: &Config, command: Command) -> Result<bool> {
        let sums = reader(&self.view).applied()?;
        let batch = storage::Batch {
            time_ms: sums.time_ms,
            ahead_ms: sums.ahead_ms,
            feature_level: sums.level,
            limits: Some(replica::limits(config)),
            commands: vec![storage::Command {
                command: Some(command),
            }],
        };
        let mut txn = Txn::new(self.view.store().as_ref(), self.view.home());
        let outcome = self.machine.apply(&mut txn, &batch)?.outcomes.pop();
        self.view.store().write(Batch(txn.into_ops()))?;
        Ok(!matches!(
            outcome.and_then(|it| it.outcome),
            Some(outcome::Outcome::Rejected(_))
        ))
    }
}

/// Writes each file where its row says: to the disk, or to the new cluster's part of the bucket.
async fn restore_files(
    backup: &Backup<'_>,
    blobs: Arc<Blobs>,
    bucket: Option<&Bucket>,
) -> Result<()> {
    let files = backup
        .contents
        .files
        .iter()
        .filter(|file| file.copy() == FileCopy::Stored);
    let written =
        files.map(|file| restore_file(backup, file, &blobs, bucket.filter(|_| file.is_in_bucket)));
    stream::iter(written)
        .buffer_unordered(FILES_AT_ONCE)
        .try_collect()
        .await
}

async fn restore_file(
    backup: &Backup<'_>,
    file: &ListedFile,
    blobs: &Arc<Blobs>,
    bucket: Option<&Bucket>,
) -> Result<()> {
    const BUCKET: &str = "media.bucket takes no files";
    let (shard, size) = (ShardId(file.shard), file.size);
    let id = BlobId::parse(&file.id).context("the backup names an invalid file")?;
    let mut blocks = backup.file(file).await?;
    if let Some(bucket) = bucket {
        let mut writer = bucket.write((shard, id));
        while let Some(block) = blocks.next().await? {
            writer.put(block).await.context(BUCKET)?;
        }
        return writer.finish().await.context(BUCKET);
    }
    let mut offset = 0;
    while let Some(block) = blocks.next().await? {
        let blobs = Arc::clone(blobs);
        offset =
            tokio::task::spawn_blocking(move || blobs.write(shard, id, offset, &block)).await??;
    }
    let blobs = Arc::clone(blobs);
    let digest = tokio::task::spawn_blocking(move || blobs.seal(shard, id, size)).await??;
    ensure!(
        digest == file.digest,
        "a file has changed on its way to the disk"
    );
    Ok(())
}
