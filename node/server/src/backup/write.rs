//! Copies a running cluster into a repository: first the shard snapshots, then the files, and
//! finally the manifest. Every part is read back from the repository before the manifest lists it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use ring::digest::{Context, SHA256};
use roost_admin_client::{Admin, AdminError, BackupChunks};
use roost_base::auth::ClusterSecret;
use roost_base::ids::ReplicaId;
use roost_client::Code;
use roost_cluster::raft::ExportedRows;
use roost_proto::admin::read_backup_request::Part;
use roost_proto::admin::{BackupSnapshot, OwnedFile, ShardSnapshot};
use roost_proto::storage::{BackupManifest, FileStatus, ManifestFile, Media};
use roost_state::storage::keys::{Key, StatePrefix};
use roost_state::storage::{Column, keys};
use tokio::time::{Instant, sleep};

use super::read::{parts, verify_object};
use super::repository::{BACKUPS, FILES, Repository, file_object, shard_object, unfinished_object};
use super::verify::none_if_corrupt;
use super::{Lock, Name, PART_CONCURRENCY, Plan, Verifier};

/// Maximum number of attempts to copy the shards (each attempt takes a new backup snapshot), and to
/// copy each file.
const ATTEMPTS_MAX: u32 = 5;

/// Maximum time to keep retrying while the cluster is unavailable, for example because the node
/// that serves the command is restarting.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// Delay after a failed attempt, so that shards can elect leaders.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Number of unreadable files after which each remaining file gets only one attempt.
const MISSING_MAX: usize = 16;

/// Total time spent on unreadable files in the cluster's bucket after which the bucket is assumed
/// to be down, and its remaining files are skipped.
const BUCKET_FAILURE_TIME_MAX: Duration = Duration::from_secs(600);

/// A backup whose manifest has been written.
pub struct CompletedBackup {
    /// The backup's name in the repository.
    pub name: Name,
    /// The backup's manifest.
    pub manifest: BackupManifest,
    /// Total size of the files that were missing or corrupt in the repository, in bytes.
    pub new_file_bytes: u64,
    /// Whether the backup is intact. If not, the cluster could not read some files.
    pub is_intact: bool,
}

/// A part's stream ended early or contained the wrong bytes.
#[derive(Debug, thiserror::Error)]
#[error("the cluster sent incomplete data")]
struct Incomplete;

/// The cluster to back up. Tests substitute a fake.
pub(super) trait Source {
    async fn take_snapshot(&self) -> Result<BackupSnapshot>;

    /// Streams a shard's snapshot, and appends the files that it references to `files`.
    async fn read_shard(
        &self,
        snapshot: ShardSnapshot,
        files: &RefCell<Vec<ManifestFile>>,
    ) -> Result<impl Stream<Item = Result<Bytes>>>;

    async fn read_file(&self, file: OwnedFile) -> Result<impl Stream<Item = Result<Bytes>>>;
}

/// The state of one call to [`write()`].
pub(super) struct Writer<'a, S> {
    pub(super) source: &'a S,
    pub(super) repository: &'a Repository,
    pub(super) warn: &'a dyn Fn(&anyhow::Error),
}

/// Creates a backup. The first backup in a repository reads the cluster secret from `secret_file`.
/// `warn` is called with each error that is retried.
///
/// # Errors
/// Fails if the repository contains backups of an unrelated cluster or is not writable, or if the
/// cluster remains unavailable ([`AdminError`]).
pub async fn write(
    admin: &Admin,
    repository: &Repository,
    lock: &Lock,
    secret_file: &Path,
    warn: &dyn Fn(&anyhow::Error),
) -> Result<CompletedBackup> {
    let cluster_id = admin.status().await?.cluster_id;
    Plan::for_failed_runs(repository)
        .await?
        .execute(repository, lock)
        .await?;
    repository.repair_config().await?;
    let writer = Writer {
        source: admin,
        repository,
        warn,
    };
    let result = writer.write(&cluster_id, secret_file).await;
    if result.is_err() {
        // Clean up to free space in a full repository. If this also fails, the next command cleans
        // up.
        let cleanup = async {
            Plan::for_failed_runs(repository)
                .await?
                .execute(repository, lock)
                .await
        };
        drop(cleanup.await);
    }
    result
}

impl Source for Admin {
    async fn take_snapshot(&self) -> Result<BackupSnapshot> {
        Ok(self.begin_backup().await?)
    }

    async fn read_shard(
        &self,
        snapshot: ShardSnapshot,
        files: &RefCell<Vec<ManifestFile>>,
    ) -> Result<impl Stream<Item = Result<Bytes>>> {
        let (shard, mut is_complete) = (snapshot.shard, false);
        let chunks = into_stream(self.read_backup(Part::Shard(snapshot)).await?);
        Ok(inspect_chunks(chunks, move |chunk| {
            let Some(chunk) = chunk else {
                return Ok(is_complete.then_some(()).ok_or(Incomplete)?);
            };
            let chunk = ExportedRows::decode(chunk.clone())?;
            is_complete = chunk.is_last;
            list_files(shard, chunk, &mut files.borrow_mut())
        }))
    }

    async fn read_file(&self, file: OwnedFile) -> Result<impl Stream<Item = Result<Bytes>>> {
        Ok(into_stream(self.read_backup(Part::File(file)).await?))
    }
}

impl<S: Source> Writer<'_, S> {
    pub(super) async fn write(
        &self,
        cluster_id: &str,
        secret_file: &Path,
    ) -> Result<CompletedBackup> {
        let repository = self.repository;
        let previous_backups = repository.list_backups().await?;
        let sequence = previous_backups
            .last()
            .map_or(1, |last_backup| last_backup.sequence.saturating_add(1));
        let (last_manifest, mismatch_message) = match latest_manifest(
            repository,
            previous_backups,
            cluster_id,
        )
        .await?
        {
            Some(last_manifest) => (
                last_manifest,
                "this repository contains backups of an unrelated cluster; restore one of them, \
                 or create another repository",
            ),
            None => (
                initial_manifest(secret_file)?,
                "the file next to the admin token contains the secret of another cluster",
            ),
        };
        let copy_snapshot = async || {
            repository.progress.start("copying shards", None);
            let snapshot = self.source.take_snapshot().await?;
            ensure!(
                snapshot.secret_fingerprint
                    == ClusterSecret::new(&last_manifest.secret).fingerprint(),
                mismatch_message
            );
            let name = Name::new(sequence, snapshot.time_ms, &snapshot.cluster_id);
            repository.mark_unfinished(&name).await?;
            Ok((self.copy_shards(&name, snapshot).await?, name))
        };
        let (mut manifest, name) = self.with_retries(ATTEMPTS_MAX, copy_snapshot).await?;
        manifest.secret = last_manifest.secret.clone();
        self.verify_shards(&name, &manifest).await?;
        let new_file_bytes = self.copy_files(&mut manifest.files, &last_manifest).await?;
        ensure_parts_exist(repository, &name, &manifest).await?;
        repository.write_manifest(&name, &manifest).await?;
        repository.read_manifest(&name).await?;
        repository.delete(&unfinished_object(&name)).await?;
        let mut verifier = Verifier::new(repository);
        verifier.trust(&name, &manifest);
        Ok(CompletedBackup {
            is_intact: verifier.is_intact(&name).await?,
            name,
            manifest,
            new_file_bytes,
        })
    }

    /// Runs `work` with retries: up to `attempts` times if a part is unreadable, and for up to
    /// [`OUTAGE_MAX`] if the cluster is unavailable.
    async fn with_retries<T>(&self, attempts: u32, work: impl AsyncFn() -> Result<T>) -> Result<T> {
        let (mut unreadable_count, mut unavailable_count, mut outage_start) = (0, 0, None);
        loop {
            let error = match work().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let may_retry = if matches!(error.downcast_ref(), Some(AdminError::Unavailable(_))) {
                unavailable_count += 1;
                let start = outage_start.get_or_insert_with(Instant::now);
                unavailable_count < ATTEMPTS_MAX || start.elapsed() < OUTAGE_MAX
            } else {
                unreadable_count += 1;
                is_unreadable(&error) && unreadable_count < attempts
            };
            if !may_retry {
                return Err(error);
            }
            (self.warn)(&error);
            sleep(RETRY_DELAY).await;
        }
    }

    /// Copies every shard of a backup snapshot. The returned manifest lists the files that the
    /// shards reference.
    async fn copy_shards(&self, name: &Name, snapshot: BackupSnapshot) -> Result<BackupManifest> {
        let (files, shards) = (RefCell::new(Vec::new()), 0..snapshot.nodes.len() as u32);
        let copies = shards
            .clone()
            .map(|shard| self.copy_shard(name, &snapshot, shard, &files));
        let shard_bytes = stream::iter(copies)
            .buffered(PART_CONCURRENCY)
            .try_collect()
            .await;
        if shard_bytes.is_err() {
            for shard in shards {
                self.repository.delete(&shard_object(name, shard)).await?;
            }
            self.repository.delete(&unfinished_object(name)).await?;
        }
        Ok(BackupManifest {
            shard_bytes: shard_bytes?,
            files: files.into_inner(),
            time_ms: snapshot.time_ms,
            cluster_id: snapshot.cluster_id,
            secret: Bytes::new(),
            active_level: snapshot.active_level,
            restores: snapshot.restores,
            replication_factor: snapshot.replication_factor,
        })
    }

    async fn copy_shard(
        &self,
        name: &Name,
        snapshot: &BackupSnapshot,
        shard: u32,
        files: &RefCell<Vec<ManifestFile>>,
    ) -> Result<u64> {
        let snapshot = ShardSnapshot {
            snapshot_id: snapshot.id,
            shard,
            node: snapshot.nodes[shard as usize].clone(),
        };
        let chunks = self.source.read_shard(snapshot, files).await?;
        self.repository
            .write(&shard_object(name, shard), chunks)
            .await
    }

    async fn verify_shards(&self, name: &Name, manifest: &BackupManifest) -> Result<()> {
        let bytes = manifest.shard_bytes.iter().sum();
        self.repository
            .progress
            .start("verifying shards", Some(bytes));
        let shard_parts = parts(name, manifest).take(manifest.shard_bytes.len());
        let checks =
            shard_parts.map(|(object, bytes)| verify_object(self.repository, object, bytes));
        stream::iter(checks)
            .buffered(PART_CONCURRENCY)
            .try_collect()
            .await
    }

    /// Copies the files that are missing or corrupt in the repository, and returns their total size
    /// in bytes. Marks the files that cannot be copied.
    async fn copy_files(
        &self,
        files: &mut [ManifestFile],
        last_manifest: &BackupManifest,
    ) -> Result<u64> {
        let repository = self.repository;
        let (existing_files, absent_files) =
            (repository.list(FILES).await?, absent_files(last_manifest));
        // A new file counts twice, because it is written and then read back.
        let pass_count =
            |file: &ManifestFile| 2 - u64::from(existing_files.contains_key(&file_object(file)));
        let total = files.iter().map(|file| file.size * pass_count(file)).sum();
        repository
            .progress
            .start("copying and verifying files", Some(total));
        // Missing and then lost files go last, so that they cannot cause others to be skipped.
        files.sort_by_cached_key(|file| absent_files.get(file.id.as_str()).copied());
        let (bytes, missing_count) = (Cell::new(0), Cell::new(0));
        let bucket_failure_time = Cell::new(Duration::ZERO);
        let copies = files.iter_mut().map(async |file| {
            let object = file_object(file);
            if existing_files.contains_key(&object)
                && none_if_corrupt(verify_object(repository, object.clone(), file.size).await)?
                    .is_some()
            {
                return Ok(());
            }
            let last_status = absent_files.get(file.id.as_str()).copied();
            if file.is_in_bucket && bucket_failure_time.get() >= BUCKET_FAILURE_TIME_MAX {
                file.set_status(FileStatus::Missing);
                return Ok(());
            }
            let is_likely_lost = last_status.is_some() || missing_count.get() >= MISSING_MAX;
            let attempts = if is_likely_lost { 1 } else { ATTEMPTS_MAX };
            let started_at = Instant::now();
            let result = self.with_retries(attempts, || self.copy_file(file)).await;
            let status = match classify(result)? {
                FileStatus::Missing if file.is_lost && last_status.is_some() => FileStatus::Lost,
                status => status,
            };
            match status {
                FileStatus::Stored => bytes.update(|bytes| bytes + file.size),
                FileStatus::Missing | FileStatus::Lost => {
                    missing_count.update(|files| files + 1);
                    if file.is_in_bucket {
                        bucket_failure_time.update(|time| time + started_at.elapsed());
                    }
                }
                FileStatus::Deleted => {}
            }
            file.set_status(status);
            anyhow::Ok(())
        });
        let () = stream::iter(copies)
            .buffer_unordered(PART_CONCURRENCY)
            .try_collect()
            .await?;
        Ok(bytes.get())
    }

    async fn copy_file(&self, file: &ManifestFile) -> Result<()> {
        let blocks = self.source.read_file(OwnedFile {
            owner: file.owner.clone(),
            id: file.id.clone(),
        });
        let mut digest = Context::new(&SHA256);
        let blocks = inspect_chunks(blocks.await?, |block| {
            match block {
                Some(block) => digest.update(block),
                None => ensure!(digest.clone().finish().as_ref() == file.digest, Incomplete),
            }
            Ok(())
        });
        self.repository.write(&file_object(file), blocks).await?;
        verify_object(self.repository, file_object(file), file.size).await
    }
}

/// Returns the newest readable manifest, preferring those of this cluster.
async fn latest_manifest(
    repository: &Repository,
    mut backups: Vec<Name>,
    cluster_id: &str,
) -> Result<Option<BackupManifest>> {
    backups.sort_by_key(|name| name.belongs_to(cluster_id));
    for name in backups.iter().rev() {
        if let Some(manifest) = none_if_corrupt(repository.read_manifest(name).await)? {
            return Ok(Some(manifest));
        }
    }
    Ok(None)
}

fn initial_manifest(secret_file: &Path) -> Result<BackupManifest> {
    let secret = std::fs::read(secret_file).with_context(|| {
        let file = secret_file.display();
        format!(
            "the first backup in a repository requires {file}, which can be found in each node's \
             data directory"
        )
    })?;
    Ok(BackupManifest {
        secret: secret.into(),
        ..BackupManifest::default()
    })
}

/// Returns the status of the files that the cluster could not read for this backup, by id.
fn absent_files(manifest: &BackupManifest) -> BTreeMap<&str, FileStatus> {
    let files = manifest.files.iter();
    files
        .map(|file| (file.id.as_str(), file.status()))
        .filter(|(_, status)| matches!(status, FileStatus::Missing | FileStatus::Lost))
        .collect()
}

/// Returns whether a node responded but could not deliver the part.
fn is_unreadable(error: &anyhow::Error) -> bool {
    error.is::<Incomplete>() || rejection_code(error) == Some(Code::NotDelivered)
}

fn rejection_code(error: &anyhow::Error) -> Option<Code> {
    match error.downcast_ref() {
        Some(AdminError::Rejected(rejection)) => Some(rejection.code),
        _ => None,
    }
}

/// Returns a file's state in the backup after the final attempt. If the cluster is unavailable, the
/// file's state is unknown, so the backup fails.
fn classify(result: Result<()>) -> Result<FileStatus> {
    match result {
        Ok(()) => Ok(FileStatus::Stored),
        Err(error) if rejection_code(&error) == Some(Code::NotFound) => Ok(FileStatus::Deleted),
        Err(error) if is_unreadable(&error) => Ok(FileStatus::Missing),
        Err(error) => Err(error),
    }
}

fn into_stream(chunks: BackupChunks) -> impl Stream<Item = Result<Bytes>> {
    stream::try_unfold(chunks, async |mut chunks| {
        Ok(chunks.next().await?.map(|chunk| (chunk, chunks)))
    })
}

/// Calls `inspect` with each chunk, and with `None` at the end.
fn inspect_chunks(
    chunks: impl Stream<Item = Result<Bytes>>,
    inspect: impl FnMut(Option<&Bytes>) -> Result<()>,
) -> impl Stream<Item = Result<Bytes>> {
    let chunks = Box::pin(chunks);
    stream::try_unfold((chunks, inspect), async |(mut chunks, mut inspect)| {
        let chunk = chunks.try_next().await?;
        inspect(chunk.as_ref())?;
        Ok(chunk.map(|chunk| (chunk, (chunks, inspect))))
    })
}

/// Appends the fully uploaded files in these rows to `files`. Incomplete uploads restart after a
/// restore.
fn list_files(shard: u32, chunk: ExportedRows, files: &mut Vec<ManifestFile>) -> Result<()> {
    /// An arbitrary value, needed only to form complete keys.
    const STATE_PREFIX: StatePrefix = StatePrefix {
        replica: ReplicaId(0),
        generation: 0,
    };
    let (prefix, first) = (
        keys::generation_range(STATE_PREFIX).start,
        keys::media(STATE_PREFIX, None).start,
    );
    let rows = chunk.rows.into_iter();
    for (key, payload) in rows.filter(|(key, _)| key.starts_with(&first[prefix.len()..])) {
        let (key, row) = (
            [&prefix[..], &key].concat(),
            Media::decode(payload.unwrap_or_default())?,
        );
        if let (Key::Media(_, owner, id), true) =
            (Key::decode(Column::State, &key)?, row.is_complete)
        {
            files.push(ManifestFile {
                shard,
                owner: owner.to_owned(),
                id: id.to_owned(),
                size: row.size,
                // Copy the digest, because the row shares its buffer with the entire chunk.
                digest: Bytes::copy_from_slice(&row.digest),
                is_in_bucket: row.is_in_bucket,
                is_lost: row.is_lost,
                status: FileStatus::Stored.into(),
            });
        }
    }
    Ok(())
}

/// Checks that no part has been deleted in the meantime, manually or by a command that took over
/// the lease.
async fn ensure_parts_exist(
    repository: &Repository,
    name: &Name,
    manifest: &BackupManifest,
) -> Result<()> {
    let mut objects = repository.list(BACKUPS).await?;
    objects.append(&mut repository.list(FILES).await?);
    ensure!(
        parts(name, manifest).all(|(object, _)| objects.contains_key(&object)),
        "parts of this backup were deleted while it was being written; run the command again"
    );
    Ok(())
}
