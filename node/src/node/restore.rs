//! Writes an empty data directory from a backup, as the only node of a new cluster. Other nodes join it as always.
//!
//! The cluster has a new id and a new admin token, so the nodes of the old one are strangers to it. It has the same secret, by which rows
//! are found. Its meta shard begins empty, as in every new cluster.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_proto::storage::change_media::Step;
use roost_proto::storage::command::Command;
use roost_proto::storage::{self, ChangeMedia, FileCopy, ListedFile, Plan, outcome};
use roost_proto::v1::Restoration;
use rustix::fs::Mode;

use super::{admin_token, identity, local, rebuild};
use crate::auth::{AdminToken, ClusterSecret};
use crate::backup::{Backup, repeat};
use crate::blobs::{BlobId, Blobs};
use crate::config::Config;
use crate::context::system_wall_clock;
use crate::media::Bucket;
use crate::raft::{Import, View};
use crate::replica::{self, reader};
use crate::shard::{Machine as _, Txn, UserShard};
use crate::storage::keys::Key;
use crate::storage::{Batch, Store};
use crate::types::{NodeId, ReplicaId, ShardId};
use crate::{cluster, versions};

/// This file is in the data directory until the restoration is complete.
const UNFINISHED: &str = "restoring";

/// Files that the store may keep open.
const OPEN_FILES_MAX: usize = 512;

/// Files of users that are written at the same time.
const FILES_AT_ONCE: usize = 4;

/// What a restoration has done.
#[derive(Debug, Default)]
pub struct Restored {
    /// See [`Backup::next_restoration`].
    pub number: u32,
    /// Accounts of all shards.
    pub accounts: u64,
    /// Entries in all queues.
    pub entries: u64,
    /// The origins of the list's lines that were carried out. The others name what the backup does not have.
    pub repeated: BTreeSet<String>,
}

/// Refuses a data directory whose restoration has ended early.
pub(super) fn check_is_over(data_dir: &Path) -> Result<()> {
    ensure!(
        !data_dir.join(UNFINISHED).exists(),
        "{} holds an unfinished restoration: empty it, and run `roost restore` again",
        data_dir.display()
    );
    Ok(())
}

/// Restores a backup into the data directory of these settings, and repeats what the list says. For `after`, see
/// [`Backup::next_restoration`]. With `may_lack_files`, files of users that are damaged or missing are left out.
///
/// # Errors
/// Before anything is written: the directory is not empty, the backup does not fit this program or these settings, or it is damaged.
/// Afterwards: errors of the disk, the bucket and the backup's place. No node starts with the directory then.
pub async fn restore(
    config: &Config,
    backup: &mut Backup<'_>,
    list: &repeat::List,
    after: Option<u32>,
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
    let restorations = backup
        .next_restoration(after, system_wall_clock()())
        .await?;
    let mut restored = Restored {
        number: restorations.last().map_or(0, |last| last.number),
        ..Restored::default()
    };

    let directory = &config.data_dir;
    rustix::process::umask(Mode::from_raw_mode(0o077));
    super::make_data_dir(directory)?;
    File::create_new(directory.join(UNFINISHED)).context("cannot write the data directory")?;
    File::open(directory)?.sync_all()?;
    let (store, _) = rebuild::open(config, OPEN_FILES_MAX)?;
    let token = AdminToken::from_random(rand::random());
    let node = identity::of_store(&*store, None)?.id;
    let plan = plan(config, backup, node, &token, restorations)?;
    for shard in 0..plan.shards {
        let shard = NewShard::import(backup, &store, &plan, shard, restored.number).await?;
        shard.catch_up(config, backup, list, &mut restored)?;
    }
    let bucket = bucket.map(|bucket| bucket.of_cluster(&plan.cluster_id));
    restore_files(backup, Arc::new(super::blobs(config)), bucket.as_ref()).await?;

    let meta = local::active(ShardId::META.0, replica_of(&plan, ShardId::META)?.0);
    let mut batch = Batch::default();
    batch.put_row(&Key::Plan, &plan);
    store.write(batch)?;
    local::write(&*store, &[meta])?;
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

fn plan(
    config: &Config,
    backup: &Backup<'_>,
    node: String,
    token: &AdminToken,
    restorations: Vec<Restoration>,
) -> Result<Plan> {
    let plan = cluster::plan(
        uuid::Uuid::from_bytes(rand::random()).to_string(),
        vec![super::record(config, node)],
        backup.contents.shard_bytes.len() as u32,
        backup.contents.replication_factor,
        token.hash().as_bytes().to_vec().into(),
    )?;
    Ok(Plan {
        secret: backup.contents.secret.clone(),
        active_level: backup.contents.active_level,
        restorations,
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
}

impl NewShard {
    async fn import(
        backup: &Backup<'_>,
        store: &Arc<dyn Store>,
        plan: &Plan,
        shard: u32,
        leaps: u32,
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
        let view = import.finish(NodeId::parse(&plan.nodes[0].id)?, &machine, leaps)?;
        Ok(Self { machine, view })
    }

    /// Deletes the rows of files that the backup lacks, and repeats the list. This happens before the node runs, so that a removed device
    /// never gets in again.
    fn catch_up(
        &self,
        config: &Config,
        backup: &Backup<'_>,
        list: &repeat::List,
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
                step: Some(Step::Forget(true)),
            };
            self.apply(config, Command::ChangeMedia(forget))?;
        }
        for (origin, command) in list.commands(&reader(&self.view), &self.machine.secret)? {
            if self.apply(config, command)? {
                restored.repeated.insert(origin.to_owned());
            }
        }
        let sums = reader(&self.view).applied()?;
        restored.accounts += sums.accounts;
        restored.entries += sums.queued_entries;
        Ok(())
    }

    /// Applies a command at the time of the backup. False if it is refused.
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
            Some(outcome::Outcome::Refused(_))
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
