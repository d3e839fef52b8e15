//! Coordinates a backup: takes a snapshot of the cluster, assigns each shard to a node that has it,
//! and finally writes the manifest. If a node fails, its shard is assigned to another one.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{Stream, stream};
use roost_admin_client::{Admin, AdminError};
use roost_base::auth::ClusterSecret;
use roost_client::{Code, ServerError};
use roost_proto::admin::read_backup_request::Part;
use roost_proto::admin::{
    BackupSnapshot, ShardSnapshot, SnapshotHolder, UploadShardRequest, upload_shard_response,
};
use roost_proto::storage::{BackupManifest, FileStatus, ShardLocation, ShardManifest};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::copy::{ATTEMPTS_MAX, Retries, rejection_code};
use super::repository::{BACKUPS, Repository};
use super::{Backup, Lock, Name, Plan, ShardObjects, Source, copy_shard, none_if_corrupt};

/// Interval between checks whether an upload has finished or a shard needs another node.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between requests to keep the snapshot.
const KEEP_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of concurrent polls. Each needs a connection to the admin port.
const POLLS_MAX: usize = 16;

/// Maximum number of shards that the command itself copies concurrently.
const LOCAL_COPIES_MAX: usize = 3;

/// The cluster to back up. Tests substitute a fake.
pub(super) trait Cluster {
    async fn take_snapshot(&self) -> Result<BackupSnapshot>;

    /// Keeps the snapshot for a while, or deletes it. If this fails, the snapshot expires.
    async fn keep_snapshot(&self, id: u64, is_needed: bool);

    /// Copies a shard from one node. Fails with an [`AdminError`] if another node may succeed.
    async fn copy(
        &self,
        snapshot: ShardSnapshot,
        location: &ShardLocation,
        objects: &ShardObjects,
    ) -> Result<ShardManifest>;

    /// Reports an error that is retried.
    fn warn(&self, error: &anyhow::Error);
}

/// A cluster that is reached through its admin API.
pub(super) struct Remote<'a> {
    admin: &'a Admin,
    warn: &'a dyn Fn(&anyhow::Error),
    permits: Semaphore,
}

/// The state of one call to [`write()`].
pub(super) struct Writer<'a, C> {
    pub(super) cluster: &'a C,
    pub(super) repository: &'a Repository,
    pub(super) lock: &'a Lock,
}

/// The shards of one snapshot.
struct Schedule {
    /// The shards that no node has copied or is copying.
    waiting: BTreeSet<u32>,
    copied: Vec<Option<ShardManifest>>,
    /// For each shard, the number of nodes that may still copy it.
    holders: Vec<usize>,
}

/// Creates a backup, which is intact unless it has [missing](FileStatus::Missing) files. The first
/// backup in a repository reads the cluster secret from `secret_file`. `warn` is called with each
/// error that is retried.
///
/// # Errors
/// Fails if the repository contains backups of an unrelated cluster or is not writable, or if the
/// cluster remains unavailable ([`AdminError`]).
pub async fn write<'r>(
    admin: &Admin,
    repository: &'r Repository,
    lock: &Lock,
    secret_file: &Path,
    warn: &dyn Fn(&anyhow::Error),
) -> Result<Backup<'r>> {
    let cluster_id = admin.status().await?.cluster_id;
    let clean_up = async || {
        let plan = Plan::for_failed_runs(repository).await?;
        plan.execute(repository, lock).await
    };
    clean_up().await?;
    repository.repair_config().await?;
    let permits = match repository.directory {
        Some(_) => LOCAL_COPIES_MAX,
        None => POLLS_MAX,
    };
    let cluster = &Remote::new(admin, warn, permits);
    let writer = Writer {
        cluster,
        repository,
        lock,
    };
    match writer.write(&cluster_id, secret_file).await {
        Ok(Backup { name, manifest, .. }) => Ok(Backup {
            repository,
            name,
            manifest,
        }),
        Err(error) => {
            // Free space in a full repository. If this also fails, the next command cleans up.
            drop(clean_up().await);
            Err(error)
        }
    }
}

impl<'a> Remote<'a> {
    /// `permits` is the maximum number of concurrent copies or polls.
    pub(super) fn new(admin: &'a Admin, warn: &'a dyn Fn(&anyhow::Error), permits: usize) -> Self {
        Self {
            admin,
            warn,
            permits: Semaphore::new(permits),
        }
    }
}

impl Source for Remote<'_> {
    async fn read(&self, part: Part) -> Result<impl Stream<Item = Result<Bytes>>> {
        let chunks = self.admin.read_backup(part).await?;
        Ok(stream::try_unfold(chunks, async |mut chunks| {
            Ok(chunks.next().await?.map(|chunk| (chunk, chunks)))
        }))
    }

    fn warn(&self, error: &anyhow::Error) {
        (self.warn)(error);
    }
}

impl Cluster for Remote<'_> {
    async fn take_snapshot(&self) -> Result<BackupSnapshot> {
        Ok(self.admin.begin_backup().await?)
    }

    async fn keep_snapshot(&self, id: u64, is_needed: bool) {
        drop(self.admin.keep_backup(id, is_needed).await);
    }

    async fn copy(
        &self,
        snapshot: ShardSnapshot,
        location: &ShardLocation,
        objects: &ShardObjects,
    ) -> Result<ShardManifest> {
        if objects.repository.directory.is_some() {
            let _permit = self.permits.acquire().await?;
            return copy_shard(self, snapshot, objects).await;
        }
        let request = UploadShardRequest {
            snapshot: Some(snapshot),
            location: Some(location.clone()),
        };
        let mut bytes = 0;
        loop {
            let permit = self.permits.acquire().await?;
            let response = self.admin.upload_shard(request.clone()).await?;
            drop(permit);
            (objects.repository.progress).add(response.bytes.saturating_sub(bytes));
            bytes = response.bytes;
            match response.result {
                Some(upload_shard_response::Result::Shard(shard)) => return Ok(shard),
                Some(upload_shard_response::Result::Error(error)) => {
                    return Err(AdminError::from(ServerError::from(error)).into());
                }
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn warn(&self, error: &anyhow::Error) {
        (self.warn)(error);
    }
}

impl<'a, C: Cluster> Writer<'a, C> {
    pub(super) async fn write(&self, cluster_id: &str, secret_file: &Path) -> Result<Backup<'a>> {
        let previous_names = self.repository.list_backups().await?;
        let sequence = (previous_names.last()).map_or(1, |last| last.sequence.saturating_add(1));
        let previous = latest_backup(self.repository, previous_names, cluster_id).await?;
        let (secret, mismatch_message) = match &previous {
            Some(backup) => (
                backup.manifest.secret.clone(),
                "this repository contains backups of an unrelated cluster; restore one of them, \
                 or create another repository",
            ),
            None => (
                read_secret(secret_file)?,
                "the file next to the admin token contains the secret of another cluster",
            ),
        };
        let attempt = async || {
            self.repository.progress.start("taking a snapshot", None);
            let snapshot = self.cluster.take_snapshot().await?;
            let copy = async {
                let fingerprint = ClusterSecret::new(&secret).fingerprint();
                ensure!(snapshot.secret_fingerprint == fingerprint, mismatch_message);
                self.copy_snapshot(sequence, &snapshot, &secret).await
            };
            let result = tokio::select! {
                result = copy => result,
                never = self.keep(snapshot.id) => match never {},
            };
            self.cluster.keep_snapshot(snapshot.id, false).await;
            result
        };
        let mut retries = Retries::default();
        let mut backup = loop {
            match attempt().await {
                Ok(backup) => break backup,
                Err(error) if needs_new_snapshot(&error) && retries.allow(&error, ATTEMPTS_MAX) => {
                    self.cluster.warn(&error.context("starting over"));
                    Retries::wait().await;
                }
                Err(error) => return Err(error),
            }
        };
        if let Some(previous) = &previous {
            excuse_lost_files(&mut backup, previous).await?;
        }
        self.ensure_shards_exist(&backup).await?;
        self.lock.ensure_held()?;
        (self
            .repository
            .write_manifest(&backup.name, &backup.manifest))
        .await?;
        Ok(backup)
    }

    async fn keep(&self, snapshot_id: u64) -> Infallible {
        loop {
            sleep(KEEP_INTERVAL).await;
            self.cluster.keep_snapshot(snapshot_id, true).await;
        }
    }

    async fn copy_snapshot(
        &self,
        sequence: u64,
        snapshot: &BackupSnapshot,
        secret: &Bytes,
    ) -> Result<Backup<'a>> {
        let mut backup = Backup {
            repository: self.repository,
            name: Name::new(sequence, snapshot.time_ms, &snapshot.cluster_id),
            manifest: BackupManifest {
                time_ms: snapshot.time_ms,
                cluster_id: snapshot.cluster_id.clone(),
                active_level: snapshot.active_level,
                restores: snapshot.restores.clone(),
                replication_factor: snapshot.replication_factor,
                secret: secret.clone(),
                key: rand::random::<[u8; 32]>().to_vec().into(),
                shards: vec![ShardManifest::default(); snapshot.shards as usize],
            },
        };
        let holders = |shard| {
            snapshot
                .holders
                .iter()
                .filter(move |it| it.shards.contains(&shard))
        };
        let schedule = RefCell::new(Schedule {
            waiting: (0..snapshot.shards).collect(),
            copied: vec![None; snapshot.shards as usize],
            holders: (0..snapshot.shards).map(|it| holders(it).count()).collect(),
        });
        self.repository
            .progress
            .start("copying and verifying", None);
        let nodes = snapshot.holders.iter();
        try_join_all(nodes.map(|node| self.copy_from(&backup, snapshot.id, node, &schedule)))
            .await?;
        let shards: Option<_> = schedule.into_inner().copied.into_iter().collect();
        backup.manifest.shards = shards.context("no node has a snapshot of one of the shards")?;
        Ok(backup)
    }

    /// Copies one waiting shard at a time from a node, until all of the node's shards are copied.
    /// Fails if the node keeps failing and was the last one to have a shard.
    async fn copy_from(
        &self,
        backup: &Backup<'_>,
        snapshot_id: u64,
        node: &SnapshotHolder,
        schedule: &RefCell<Schedule>,
    ) -> Result<()> {
        let mut retries = Retries::default();
        while schedule.borrow().needs(node) {
            let Some(shard) = schedule.borrow_mut().take(node) else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let error = match self.copy_once(backup, snapshot_id, node, shard).await {
                Ok(manifest) => {
                    schedule.borrow_mut().copied[shard as usize] = Some(manifest);
                    retries = Retries::default();
                    continue;
                }
                Err(error) if error.is::<AdminError>() => error,
                Err(error) => return Err(error),
            };
            let error = error.context(format!("{} failed to copy shard {shard}", node.name));
            schedule.borrow_mut().waiting.insert(shard);
            let is_gone = rejection_code(&error) == Some(Code::NotFound);
            let is_dropped = is_gone || !retries.allow(&error, ATTEMPTS_MAX);
            if is_dropped && !schedule.borrow_mut().drop_node(node) {
                return Err(error);
            }
            self.cluster.warn(&error);
            if is_dropped {
                break;
            }
            Retries::wait().await;
        }
        Ok(())
    }

    async fn copy_once(
        &self,
        backup: &Backup<'_>,
        snapshot_id: u64,
        node: &SnapshotHolder,
        shard: u32,
    ) -> Result<ShardManifest> {
        self.lock.ensure_held()?;
        let snapshot = ShardSnapshot {
            snapshot_id,
            shard,
            node: node.node.clone(),
            shards: backup.manifest.shards.len() as u32,
        };
        // An abandoned attempt may still be writing, so each attempt has its own objects.
        let location = ShardLocation {
            attempt: rand::random(),
            ..backup.location(shard as usize)
        };
        let secret = ClusterSecret::new(&backup.manifest.secret);
        let objects = ShardObjects::new(self.repository, &location, secret)?;
        Ok(ShardManifest {
            attempt: location.attempt,
            ..self.cluster.copy(snapshot, &location, &objects).await?
        })
    }

    /// Checks that the nodes have written to this repository, and that nothing has been deleted.
    async fn ensure_shards_exist(&self, backup: &Backup<'_>) -> Result<()> {
        let objects = self.repository.list(BACKUPS).await?;
        for shard in 0..backup.manifest.shards.len() {
            ensure!(
                (backup.shard(shard)?.names.iter()).all(|name| objects.contains_key(name)),
                "shard {shard} is missing from the repository: it was deleted during the backup, \
                 or a node reaches another S3 server than this command"
            );
        }
        Ok(())
    }
}

impl Schedule {
    /// Whether one of the node's shards has not been copied yet.
    fn needs(&self, node: &SnapshotHolder) -> bool {
        let mut shards = node.shards.iter();
        shards.any(|shard| self.copied[*shard as usize].is_none())
    }

    fn take(&mut self, node: &SnapshotHolder) -> Option<u32> {
        let mut shards = node.shards.iter().copied();
        shards.find(|shard| self.waiting.remove(shard))
    }

    /// Gives up on a node. Returns false if no other node can copy one of its remaining shards.
    fn drop_node(&mut self, node: &SnapshotHolder) -> bool {
        let mut shards = node.shards.iter().map(|shard| *shard as usize);
        shards.all(|shard| {
            self.holders[shard] -= 1;
            self.holders[shard] > 0 || self.copied[shard].is_some()
        })
    }
}

/// Whether the cluster is unavailable, or all snapshots of a shard are gone.
fn needs_new_snapshot(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(AdminError::Unavailable(_)))
        || rejection_code(error) == Some(Code::NotFound)
}

/// Marks missing files as lost if the cluster has confirmed their loss and `previous` lacks them
/// too.
async fn excuse_lost_files(backup: &mut Backup<'_>, previous: &Backup<'_>) -> Result<()> {
    let mut absent = BTreeSet::new();
    for (number, shard) in previous.manifest.shards.iter().enumerate() {
        if shard.files.is_some_and(|it| it.missing + it.lost > 0) {
            let files = none_if_corrupt(previous.shard(number)?.read_file_list().await)?;
            let files = files.into_iter().flatten();
            let files =
                files.filter(|it| matches!(it.status(), FileStatus::Missing | FileStatus::Lost));
            absent.extend(files.map(|file| file.id));
        }
    }
    for number in 0..backup.manifest.shards.len() {
        if backup.manifest.shards[number]
            .files
            .is_none_or(|it| it.missing == 0)
        {
            continue;
        }
        let objects = backup.shard(number)?;
        let mut files = objects.read_file_list().await?;
        for file in &mut files {
            if file.status() == FileStatus::Missing && file.is_lost && absent.contains(&file.id) {
                file.set_status(FileStatus::Lost);
            }
        }
        backup.manifest.shards[number].files = Some(objects.write_file_list(&files).await?);
    }
    Ok(())
}

/// Returns the newest backup with a readable manifest, preferring those of this cluster.
pub(super) async fn latest_backup<'r>(
    repository: &'r Repository,
    mut names: Vec<Name>,
    cluster_id: &str,
) -> Result<Option<Backup<'r>>> {
    names.sort_by_key(|name| name.belongs_to(cluster_id));
    for name in names.into_iter().rev() {
        if let Some(backup) = none_if_corrupt(Backup::open(repository, name).await)? {
            return Ok(Some(backup));
        }
    }
    Ok(None)
}

fn read_secret(secret_file: &Path) -> Result<Bytes> {
    let secret = std::fs::read(secret_file).with_context(|| {
        let file = secret_file.display();
        format!(
            "the first backup in a repository requires {file}, which can be found in each node's \
             data directory"
        )
    })?;
    Ok(secret.into())
}
