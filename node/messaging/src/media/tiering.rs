//! Moves complete files from the nodes' disks to the cluster's bucket, and deletes objects that are
//! not referenced by any row. The shard's leader does both. While the bucket is unavailable, files
//! stay on a majority of disks and clients are unaffected.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_base::metrics;
use roost_cluster::blobs::{BLOCK_BYTES, BlobId};
use roost_cluster::replica::Replica;
use roost_cluster::router::files::pass_interval;
use roost_proto::storage::{self, ChangeMedia, change_media, command};
use roost_state::shard::read::MediaPage;
use tokio::time::{Instant, sleep};

use super::bucket::Bucket;
use super::{Media, cleaner};

/// Maximum number of files that are moved to the bucket concurrently.
const CONCURRENT_MOVES_MAX: usize = 4;

/// Runs until the node stops.
pub(super) async fn run(media: Arc<Media>) {
    let Some(bucket) = &media.bucket else {
        return;
    };
    // Heartbeats must not wait for a round, which can be slow or infrequent.
    tokio::join!(bucket.write_heartbeats(), run_rounds(&media, bucket));
}

async fn run_rounds(media: &Media, bucket: &Bucket) {
    let mut last_sweep = Instant::now();
    loop {
        sleep(pass_interval(media.context())).await;
        let should_sweep = last_sweep.elapsed() >= cleaner::purge_deadline(media) / 2;
        if should_sweep {
            last_sweep = Instant::now();
        }
        if let Err(error) = run_round(media, bucket, should_sweep).await {
            metrics::TIERING_FAILURES.handle().increment(1);
            tracing::warn!("failed to use the media bucket: {error:#}");
        }
    }
}

/// Runs one tiering round. Stops at the first failure, because further requests to the bucket would
/// probably fail too.
async fn run_round(media: &Media, bucket: &Bucket, should_sweep: bool) -> Result<()> {
    for replica in media.router.replicas.all() {
        if !replica.is_serving() {
            continue;
        }
        move_files(media, bucket, &replica).await?;
        if should_sweep {
            delete_orphan_objects(media, bucket, &replica).await?;
        }
    }
    Ok(())
}

/// Moves the complete files of the shard that this replica leads to the bucket.
async fn move_files(media: &Media, bucket: &Bucket, replica: &Replica) -> Result<()> {
    let mut after = None;
    loop {
        let page = cleaner::next_page(replica, &mut after)?;
        if page.is_empty() {
            return Ok(());
        }
        move_page(media, bucket, replica, page).await?;
    }
}

async fn move_page(
    media: &Media,
    bucket: &Bucket,
    replica: &Replica,
    page: MediaPage,
) -> Result<()> {
    let pending = page.into_iter();
    let pending =
        pending.filter(|(_, _, row)| row.is_complete && !row.is_in_bucket && !row.is_lost);
    let moves = pending.map(|(owner, id, row)| async move {
        let Some(blob) = BlobId::parse(&id) else {
            return Ok(());
        };
        if !copy_to_bucket(media, bucket, blob, &row).await? {
            return Ok(());
        }
        let change = command::Command::ChangeMedia(ChangeMedia {
            user: owner,
            by_device: 0,
            id,
            step: Some(change_media::Step::MarkInBucket(true)),
        });
        if let Err(error) = replica.propose(change).await {
            tracing::debug!(
                %error,
                "failed to record that a media file was moved to the bucket; will retry later"
            );
        }
        anyhow::Ok(())
    });
    stream::iter(moves)
        .buffer_unordered(CONCURRENT_MOVES_MAX)
        .try_collect()
        .await
}

/// Copies a file to the bucket. Returns false if none of the nodes that have the file responds.
async fn copy_to_bucket(
    media: &Media,
    bucket: &Bucket,
    id: BlobId,
    row: &storage::Media,
) -> Result<bool> {
    let mut writer = bucket.write(id);
    for number in 0..row.size.div_ceil(BLOCK_BYTES as u64) {
        let Some(block) = media.read_from_nodes(id, row, number).await else {
            return Ok(false);
        };
        writer.put(block).await.context("failed to upload a file")?;
    }
    writer
        .finish()
        .await
        .context("failed to complete an upload")?;
    Ok(true)
}

/// Deletes a shard's objects whose rows no longer exist.
async fn delete_orphan_objects(media: &Media, bucket: &Bucket, replica: &Replica) -> Result<()> {
    let shard = replica.shard();
    let objects = bucket.list(shard, media.router.placement().shards).await;
    let objects = objects.context("failed to list objects")?;
    if objects.is_empty() {
        return Ok(());
    }
    match replica.find_orphan_media(objects).await {
        Ok(orphans) => {
            for id in orphans {
                bucket.delete(id).await;
            }
        }
        // This is not a failure of the bucket, so the round continues with the other shards.
        Err(error) => {
            tracing::warn!(%shard, %error, "deferring the cleanup of the shard's objects");
        }
    }
    Ok(())
}
