//! Copies one shard into a repository: its snapshot, its files, and then their list. Everything is
//! read back. This runs on a node for a bucket, and in the command for a directory.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use rand::seq::SliceRandom as _;
use ring::digest::{Context, SHA256};
use roost_admin_client::AdminError;
use roost_base::ids::ReplicaId;
use roost_client::Code;
use roost_cluster::raft::ExportedRows;
use roost_proto::admin::read_backup_request::Part;
use roost_proto::admin::{CurrentFiles, OwnedFile, ShardSnapshot};
use roost_proto::storage::{FileStatus, ManifestFile, Media, ShardManifest};
use roost_state::rows::{self, Row as _};
use roost_state::shard::read::describe_file;
use roost_state::storage::keys;
use roost_state::storage::keys::StatePrefix;
use tokio::time::{Instant, sleep};

use super::current_files::with_late_files;
use super::repository::file_object;
use super::{FILE_CONCURRENCY, ShardObjects, none_if_corrupt};

/// Maximum number of attempts to take a snapshot, to use a node, and to copy a file.
pub(super) const ATTEMPTS_MAX: u32 = 5;

/// Maximum time to keep retrying while a node or the cluster is unavailable.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// Delay after a failed attempt, so that shards can elect leaders.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Number of a shard's unreadable files after which each remaining file gets only one attempt.
const MISSING_MAX: usize = 16;

/// Total time spent on a shard's unreadable files in the cluster's bucket after which the bucket is
/// assumed to be down, and its remaining files are skipped.
const BUCKET_FAILURE_TIME_MAX: Duration = Duration::from_secs(600);

/// Number of bytes per shard that are read to verify files from earlier backups. The files are
/// chosen at random, and the others only have to exist.
const SAMPLE_BYTES: u64 = 1 << 30;

/// A part's stream ended early or contained the wrong bytes.
#[derive(Debug, thiserror::Error)]
#[error("the cluster sent incomplete data")]
struct Incomplete;

/// Reads from the cluster that is backed up. Its errors are [`AdminError`]s.
pub(crate) trait Source {
    async fn read(&self, part: Part) -> Result<impl Stream<Item = Result<Bytes>>>;

    /// Reports an error that is retried.
    fn warn(&self, error: &anyhow::Error);
}

/// Counts consecutive failures.
#[derive(Default)]
pub(super) struct Retries {
    failures: u32,
    outages: u32,
    outage_start: Option<Instant>,
}

impl Retries {
    /// Returns whether to try again: for up to [`OUTAGE_MAX`] if the cluster is unavailable, and
    /// otherwise up to a total of `attempts`.
    pub(super) fn allow(&mut self, error: &anyhow::Error, attempts: u32) -> bool {
        if matches!(error.downcast_ref(), Some(AdminError::Unavailable(_))) {
            self.outages += 1;
            let start = self.outage_start.get_or_insert_with(Instant::now);
            return self.outages < ATTEMPTS_MAX || start.elapsed() < OUTAGE_MAX;
        }
        self.failures += 1;
        self.failures < attempts
    }

    pub(super) async fn wait() {
        sleep(RETRY_DELAY).await;
    }
}

/// Copies a shard. Files that the cluster cannot read are listed as missing.
///
/// # Errors
/// Fails if the snapshot cannot be read, the cluster remains unavailable, or the repository fails.
pub(crate) async fn copy_shard(
    source: &impl Source,
    snapshot: ShardSnapshot,
    objects: &ShardObjects,
) -> Result<ShardManifest> {
    let mut manifest = ShardManifest::default();
    let mut files = Vec::new();
    let mut is_complete = false;
    let selection = CurrentFiles {
        shard: snapshot.shard,
        shards: snapshot.shards,
        only_lost: false,
    };
    let chunks = inspect_chunks(source.read(Part::Shard(snapshot)).await?, |chunk| {
        let Some(chunk) = chunk else {
            return Ok(is_complete.then_some(()).ok_or(Incomplete)?);
        };
        let chunk = ExportedRows::decode(chunk.clone())?;
        (is_complete, manifest.term, manifest.index) = (chunk.is_last, chunk.term, chunk.index);
        list_files(chunk, &mut files)
    });
    let state_bytes = objects.repository.write(&objects.names[0], chunks).await?;
    objects.open_state(state_bytes).await?.verify().await?;
    let mut files = with_late_files(source, selection, files).await?;
    Ok(ShardManifest {
        state_bytes,
        new_file_bytes: copy_files(source, objects, &mut files).await?,
        files: Some(objects.write_file_list(&files).await?),
        ..manifest
    })
}

/// Copies the files that are missing or corrupt in the repository, and returns their total size in
/// bytes. Marks the files that cannot be copied.
pub(super) async fn copy_files(
    source: &impl Source,
    objects: &ShardObjects,
    files: &mut [ManifestFile],
) -> Result<u64> {
    files.shuffle(&mut rand::rng());
    // Lost files go last, so that they cannot cause others to be skipped.
    files.sort_by_key(|file| file.is_lost);
    let new_bytes = Cell::new(0);
    let sampled_bytes = Cell::new(0);
    let missing_count = Cell::new(0);
    let bucket_failure_time = Cell::new(Duration::ZERO);
    let copies = files.iter_mut().map(async |file| {
        let is_stored = match sampled_bytes.get() < SAMPLE_BYTES {
            true => none_if_corrupt(objects.verify_file(file).await)?.is_some(),
            false => objects.repository.exists(&file_object(&file.id)).await?,
        };
        if is_stored {
            sampled_bytes.update(|bytes| bytes + file.size);
            return Ok(());
        }
        if file.is_in_bucket && bucket_failure_time.get() >= BUCKET_FAILURE_TIME_MAX {
            file.set_status(FileStatus::Missing);
            return Ok(());
        }
        let is_likely_lost = file.is_lost || missing_count.get() >= MISSING_MAX;
        let attempts = if is_likely_lost { 1 } else { ATTEMPTS_MAX };
        let started_at = Instant::now();
        let status = copy_file_with_retries(source, objects, file, attempts).await?;
        match status {
            FileStatus::Stored => new_bytes.update(|bytes| bytes + file.size),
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
    let copies = stream::iter(copies).buffer_unordered(FILE_CONCURRENCY);
    let () = copies.try_collect().await?;
    Ok(new_bytes.get())
}

/// Returns a file's status. If the cluster remains unavailable, the status is unknown, so this
/// fails.
async fn copy_file_with_retries(
    source: &impl Source,
    objects: &ShardObjects,
    file: &ManifestFile,
    attempts: u32,
) -> Result<FileStatus> {
    let mut retries = Retries::default();
    loop {
        let Err(error) = copy_file(source, objects, file).await else {
            return Ok(FileStatus::Stored);
        };
        let code = rejection_code(&error);
        let is_unreadable = error.is::<Incomplete>() || code == Some(Code::NotDelivered);
        let is_outage = matches!(error.downcast_ref(), Some(AdminError::Unavailable(_)));
        match (is_unreadable || is_outage) && retries.allow(&error, attempts) {
            true => source.warn(&error),
            false if is_unreadable => return Ok(FileStatus::Missing),
            false if code == Some(Code::NotFound) => return Ok(FileStatus::Deleted),
            false => return Err(error),
        }
        Retries::wait().await;
    }
}

async fn copy_file(
    source: &impl Source,
    objects: &ShardObjects,
    file: &ManifestFile,
) -> Result<()> {
    let blocks = source.read(Part::File(OwnedFile {
        owner: file.owner.clone(),
        id: file.id.clone(),
    }));
    let mut digest = Context::new(&SHA256);
    let blocks = inspect_chunks(blocks.await?, |block| {
        match block {
            Some(block) => digest.update(block),
            None => ensure!(digest.clone().finish().as_ref() == file.digest, Incomplete),
        }
        Ok(())
    });
    objects.write_file(file, blocks).await?;
    objects.verify_file(file).await
}

pub(super) fn rejection_code(error: &anyhow::Error) -> Option<Code> {
    match error.downcast_ref() {
        Some(AdminError::Rejected(rejection)) => Some(rejection.code),
        _ => None,
    }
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
fn list_files(chunk: ExportedRows, files: &mut Vec<ManifestFile>) -> Result<()> {
    /// An arbitrary value, needed only to form complete keys.
    const STATE_PREFIX: StatePrefix = StatePrefix {
        replica: ReplicaId(0),
        generation: 0,
    };
    let prefix = keys::generation_range(STATE_PREFIX).start;
    let first = rows::Media.range(STATE_PREFIX, ()).start;
    let rows = chunk.rows.into_iter();
    for (key, payload) in rows.filter(|(key, _)| key.starts_with(&first[prefix.len()..])) {
        let key = [&prefix[..], &key].concat();
        let row = Media::decode(payload.unwrap_or_default())?;
        let (owner, id) = rows::Media.decode_key(&key)?;
        files.extend(describe_file(owner, id, row));
    }
    Ok(())
}
