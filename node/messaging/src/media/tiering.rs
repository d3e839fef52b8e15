//! Moves complete files from the nodes' disks to the cluster's bucket, and deletes objects that are
//! not referenced by any row. The shard's leader does both. While the bucket is unavailable, files
//! stay on a majority of disks and clients are unaffected.
//!
//! A file whose object is missing or damaged counts as not moved. It is then repaired from any
//! remaining copy, or reported as lost until the object is intact again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use ring::digest::{Context, SHA256};
use roost_base::ids::ShardId;
use roost_base::metrics;
use roost_base::problems::{self, Code};
use roost_cluster::blobs::{BLOCK_BYTES, BlobId};
use roost_cluster::replica::{Replica, reader};
use roost_cluster::router::files::pass_interval;
use roost_proto::storage::{self, ChangeMedia, change_media, command};
use tokio::time::{Instant, sleep};

use super::bucket::{Bucket, Origin};
use super::bucket_writer::Writer;
use super::{File, Media, cleaner};
use crate::limiter::Caller;

/// Maximum number of files that are moved to the bucket concurrently.
const CONCURRENT_MOVES_MAX: usize = 4;

/// Maximum number of objects per shard that are deleted concurrently.
const CONCURRENT_DELETES_MAX: usize = 8;

/// Runs until the node stops.
pub(super) async fn run(media: Arc<Media>) {
    let Some(bucket) = &media.bucket else {
        return;
    };
    // None of these may wait for another, or depend on its success. In particular, a full bucket
    // rejects moves until a sweep has deleted something.
    tokio::join!(
        bucket.write_heartbeats(),
        run_moves(&media, bucket),
        run_sweeps(&media, bucket)
    );
}

async fn run_moves(media: &Media, bucket: &Bucket) {
    loop {
        sleep(pass_interval(media.context())).await;
        report("moves", &move_all(media, bucket).await);
    }
}

/// Moves the complete files of the shards that this node leads. Stops at the first failure, because
/// further uploads would probably fail too.
async fn move_all(media: &Media, bucket: &Bucket) -> Result<()> {
    ensure!(
        media.router.placement().agrees_on_bucket(),
        "media.bucket differs between nodes"
    );
    for replica in media.router.replicas.all() {
        if replica.is_serving() {
            update_files(media, bucket, &replica, None).await?;
        }
    }
    Ok(())
}

/// Sweeps each shard twice per purge deadline, and as soon as this node leads it. Restarts and
/// leader changes therefore cannot postpone a sweep.
async fn run_sweeps(media: &Media, bucket: &Bucket) {
    let deadline = cleaner::purge_deadline(media);
    let mut due_at: BTreeMap<ShardId, Instant> = BTreeMap::new();
    loop {
        sleep(pass_interval(media.context())).await;
        let now = Instant::now();
        due_at.retain(|_, at| *at > now);
        let mut replicas = media.router.replicas.all();
        replicas.retain(|replica| replica.is_serving() && !due_at.contains_key(&replica.shard()));
        let sweeps = replicas.into_iter().map(|replica| async move {
            let result = sweep(media, bucket, &replica).await;
            let result = result.with_context(|| format!("shard {}", replica.shard()));
            report(&replica.shard().to_string(), &result);
            let delay = match result {
                Ok(()) => deadline / 2,
                Err(_) => deadline / 12,
            };
            (replica.shard(), now + delay)
        });
        let sweeps = stream::iter(sweeps).buffer_unordered(cleaner::CONCURRENT_SHARDS_MAX);
        due_at.extend(sweeps.collect::<Vec<_>>().await);
    }
}

/// Deletes a shard's objects that have no row, and then checks the rows against the objects.
async fn sweep(media: &Media, bucket: &Bucket, replica: &Replica) -> Result<()> {
    let placement = media.router.placement();
    let objects = bucket.list(replica.shard(), placement.shards).await;
    let objects = objects.context("failed to list objects")?;
    let deleted = delete_orphan_objects(bucket, replica, objects.keys().copied().collect()).await;
    // An object that is not in this node's bucket may be in another node's.
    if placement.agrees_on_bucket() {
        update_files(media, bucket, replica, Some(&objects)).await?;
    }
    deleted
}

fn report(subject: &str, result: &Result<()>) {
    let Err(error) = result else {
        return problems::record_success(Code::BucketFailing, subject);
    };
    metrics::TIERING_FAILURES.handle().increment(1);
    let description = format!("failed to use the media bucket: {error:#}");
    tracing::warn!("{description}");
    problems::record_failure(Code::BucketFailing, subject, description);
}

/// Moves the complete files of the shard that this replica leads to the bucket. Given the sizes of
/// the shard's `objects`, instead records those that have disappeared or reappeared.
async fn update_files(
    media: &Media,
    bucket: &Bucket,
    replica: &Replica,
    objects: Option<&BTreeMap<BlobId, u64>>,
) -> Result<()> {
    let mut after = None;
    loop {
        let page = cleaner::next_page(replica, &mut after)?;
        if page.is_empty() {
            return Ok(());
        }
        let applied = reader(&replica.view()).applied();
        let applied = applied.map_err(|error| replica.handle_read_error(error))?;
        let recoveries = applied.skipped_seq_count;
        let updates = page.into_iter().map(|(owner, id, row)| async move {
            let Some(id) = BlobId::parse(&id).filter(|_| row.is_complete) else {
                return Ok(());
            };
            let is_listed = objects.map(|objects| objects.get(&id) == Some(&row.size));
            let checksums = match (row.is_in_bucket, row.is_lost, is_listed) {
                (false, false, None) => {
                    let record = row.upload_record.unwrap_or_default();
                    let writer = bucket.write(id, Origin { record, recoveries });
                    tokio::select! {
                        checksums = copy_to_bucket(media, writer, id, &row) => checksums?,
                        () = wait_until_deleted(media, replica, id) => None,
                    }
                }
                (false, true, Some(true)) => verify_object(bucket, id, &row).await,
                // Look again, because the object may be newer than the listing.
                (true, _, Some(false)) if bucket.has(id, row.size).await == Some(false) => {
                    Some(Vec::new())
                }
                _ => None,
            };
            if let Some(checksums) = checksums {
                record_object(media, &owner, id, checksums).await;
            }
            anyhow::Ok(())
        });
        stream::iter(updates)
            .buffer_unordered(CONCURRENT_MOVES_MAX)
            .try_collect::<()>()
            .await?;
        tokio::task::yield_now().await;
    }
}

/// Completes once a file has no row. An upload whose responses are lost is retried for minutes, and
/// each attempt could bring back an object that a sweep has deleted.
async fn wait_until_deleted(media: &Media, replica: &Replica, id: BlobId) {
    loop {
        sleep(pass_interval(media.context())).await;
        let orphans = replica.find_orphan_media([id].into()).await;
        if orphans.is_ok_and(|orphans| !orphans.is_empty()) {
            return;
        }
    }
}

/// Records an object's block checksums or, if there are none, that it is missing or damaged.
async fn record_object(media: &Media, owner: &str, id: BlobId, checksums: Vec<u8>) {
    if checksums.is_empty() {
        tracing::warn!("a media file in the bucket is missing or damaged");
    }
    let change = command::Command::ChangeMedia(ChangeMedia {
        user: owner.to_owned(),
        by_device: 0,
        id: id.to_string(),
        step: Some(change_media::Step::MarkInBucket(checksums.into())),
    });
    let shard = ShardId::of_str(owner, media.router.placement().shards);
    if let Err(error) = media.limiter.propose(Caller::Trusted, shard, change).await {
        tracing::debug!(
            reason = error.message,
            "failed to record the state of an object"
        );
    }
}

/// Reads a block from the bucket. Returns `None` if it is unavailable or damaged.
pub(super) async fn read_block(
    media: &Media,
    bucket: &Bucket,
    file: &File,
    number: u64,
) -> Option<Bytes> {
    let block = bucket.read_block(file.id, number).await?;
    // A row has no checksums if it was read before the file moved.
    let expected = file
        .row
        .block_checksums
        .chunks(size_of::<u32>())
        .nth(number as usize);
    if expected.is_none_or(|expected| expected == checksum(&block)) {
        return Some(block);
    }
    if file.row.is_in_bucket {
        record_object(media, file.owner.as_str(), file.id, Vec::new()).await;
    }
    None
}

fn checksum(block: &[u8]) -> [u8; 4] {
    crc32c::crc32c(block).to_le_bytes()
}

/// Copies a file to the bucket, and returns its block checksums. Returns `None` if none of the
/// nodes that have the file responds.
async fn copy_to_bucket(
    media: &Media,
    mut writer: Writer,
    id: BlobId,
    row: &storage::Media,
) -> Result<Option<Vec<u8>>> {
    let mut checksums = Vec::new();
    for number in 0..row.size.div_ceil(BLOCK_BYTES as u64) {
        let Some(block) = media.read_from_nodes(id, row, number).await else {
            return Ok(None);
        };
        checksums.extend(checksum(&block));
        writer.put(block).await.context("failed to upload a file")?;
    }
    writer
        .finish()
        .await
        .context("failed to complete an upload")?;
    Ok(Some(checksums))
}

/// Returns an object's block checksums if it can be read and has the row's SHA-256.
pub(super) async fn verify_object(
    bucket: &Bucket,
    id: BlobId,
    row: &storage::Media,
) -> Option<Vec<u8>> {
    let mut digest = Context::new(&SHA256);
    let mut checksums = Vec::new();
    for number in 0..row.size.div_ceil(BLOCK_BYTES as u64) {
        let block = bucket.read_block(id, number).await?;
        digest.update(&block);
        checksums.extend(checksum(&block));
    }
    (digest.finish().as_ref() == row.digest).then_some(checksums)
}

/// Whether a file without a row was deleted, has expired, or was given up in a recovery.
fn is_deleted(replica: &Replica, id: BlobId, origin: Origin) -> Result<bool> {
    let view = replica.view();
    let check = || {
        let has_seen_upload = reader(&view).has_seen_upload(&id.to_string(), origin.record)?;
        let applied = reader(&view).applied()?;
        Ok(has_seen_upload
            || applied.time_ms >= origin.record.due_ms
            || applied.skipped_seq_count > origin.recoveries)
    };
    Ok(check().map_err(|error| replica.handle_read_error(error))?)
}

/// Deletes a shard's objects whose rows no longer exist. Spares those of uploads that the shard has
/// never seen, because its nodes may have been started from outdated disks. Tries every object
/// before it reports a failure.
async fn delete_orphan_objects(
    bucket: &Bucket,
    replica: &Replica,
    objects: BTreeSet<BlobId>,
) -> Result<()> {
    let shard = replica.shard();
    if objects.is_empty() {
        return Ok(());
    }
    let orphans = replica.find_orphan_media(objects).await?;
    let deletions = orphans.into_iter().map(|id| async move {
        let origin = bucket.origin(id).await;
        if is_deleted(
            replica,
            id,
            origin.context("failed to read an object's metadata")?,
        )? {
            return bucket.delete(id).await;
        }
        tracing::warn!(%shard, "an object is newer than the shard's data");
        Ok(())
    });
    let results = stream::iter(deletions).buffer_unordered(CONCURRENT_DELETES_MAX);
    results
        .fold(Ok(()), |first: Result<()>, next| async { first.and(next) })
        .await
}
