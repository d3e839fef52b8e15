//! Reconciles the files on this node's disk with the shards' metadata rows: deletes unreferenced
//! files and fetches missing copies.
//!
//! All intervals are derived from `storage.purge_deadline_ms`, the deadline for removing deleted
//! files.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::ShardId;
use roost_base::metrics;
use roost_cluster::blobs::{BLOCK_BYTES, BlobId, Blobs};
use roost_cluster::replica;
use roost_cluster::replica::{Replica, reader};
use roost_proto::peer::media_request::Step;
use roost_proto::peer::{FindRequiredMedia, shard_request, shard_response};
use roost_proto::storage;
use roost_state::shard::read::MediaPage;
use tokio::time::{Instant, sleep};

use super::{BLOCK_TIMEOUT, Media};
use crate::limiter::Caller;

/// After a round, the reconciler sleeps for this multiple of the round's duration, which limits the
/// overhead on nodes with many files. The sleep is capped at `SLEEP_INTERVALS_MAX`
/// [intervals](interval), so that deletions meet the purge deadline and missing copies are restored
/// promptly.
const SLEEP_TO_WORK_RATIO: u32 = 10;
const SLEEP_INTERVALS_MAX: u32 = 5;

/// Returns the interval between rounds: one minute by default.
pub(super) fn interval(media: &Media) -> Duration {
    purge_deadline(media) / 60
}

/// Returns the minimum age at which a file may be deleted: ten minutes by default. The upload of a
/// newer file may have begun after the shard was queried, so the file could wrongly appear
/// unreferenced.
fn grace_period(media: &Media) -> Duration {
    purge_deadline(media) / 6
}

/// Returns the time limit for fetching copies in one round: five minutes by default. The limit
/// ensures that the next round's deletions are not delayed.
fn fetch_time_limit(media: &Media) -> Duration {
    purge_deadline(media) / 12
}

/// Returns `storage.purge_deadline_ms`.
pub(super) fn purge_deadline(media: &Media) -> Duration {
    Duration::from_millis(media.context().config.storage.purge_deadline_ms)
}

/// Maximum number of files in one query to a shard's leader.
const QUERY_FILES_MAX: usize = 16_384;

/// Runs until the node stops.
pub(super) async fn run(media: Arc<Media>) {
    let mut last_duration = Duration::ZERO;
    loop {
        let interval = interval(&media);
        sleep(
            (last_duration * SLEEP_TO_WORK_RATIO).clamp(interval, interval * SLEEP_INTERVALS_MAX),
        )
        .await;
        let started = Instant::now();
        if let Err(error) = delete_orphans(&media).await {
            tracing::warn!(%error, "failed to delete unreferenced media files");
        }
        fetch_missing(&media).await;
        last_duration = started.elapsed();
    }
}

/// Deletes files that are not referenced by any row, and files whose shard has moved to other
/// nodes. Only a shard's leader can confirm that a file is unreferenced, because the local replica
/// may lag.
async fn delete_orphans(media: &Media) -> io::Result<()> {
    let blobs = &media.context().blobs;
    let placement = media.router.placement();
    let hosts_shard = |shard| {
        let mut replicas = placement.replicas(shard).iter();
        replicas.any(|(_, node)| *node == media.context().node_id)
    };
    let mut candidates: BTreeMap<ShardId, Vec<BlobId>> = BTreeMap::new();
    let shards = if failpoints::is_enabled(Failpoint::CleanerIgnoresSplits) {
        1
    } else {
        placement.shards
    };
    for blob in blobs.run(Blobs::list).await? {
        let shard = ShardId::of_hash(blob.id.owner_hash(), shards);
        // No grace period is needed once this node no longer hosts the shard.
        if blob.age > grace_period(media) || !hosts_shard(shard) {
            candidates.entry(shard).or_default().push(blob.id);
        }
    }
    for (shard, ids) in candidates {
        let ids = if hosts_shard(shard) {
            locally_unreferenced(media, shard, ids).await
        } else {
            ids
        };
        for ids in ids.chunks(QUERY_FILES_MAX) {
            let Some(referenced_ids) = query_referenced(media, shard, ids).await else {
                tracing::warn!(
                    %shard,
                    "shard is not responding or has split; deferring the cleanup of its files"
                );
                break;
            };
            for id in ids.iter().copied() {
                let is_needed = referenced_ids.contains(&id)
                    && (hosts_shard(shard) || !is_fully_replicated(media, id).await);
                if is_needed {
                    continue;
                }
                if let Err(error) = blobs.run(move |blobs| blobs.delete(id)).await {
                    tracing::warn!(%error, "failed to delete a media file; will retry later");
                }
            }
        }
    }
    blobs.run(Blobs::refresh_has_files).await
}

/// Returns the files in `ids` that the local replica of the shard does not reference. There is no
/// need to query the leader about the other files: if the replica is merely lagging, they are
/// deleted in a later round.
async fn locally_unreferenced(media: &Media, shard: ShardId, ids: Vec<BlobId>) -> Vec<BlobId> {
    let replicas = media.router.replicas.all();
    let Some(replica) = replicas.iter().find(|replica| replica.shard() == shard) else {
        return ids;
    };
    let (mut ids, mut after): (BTreeSet<_>, _) = (ids.into_iter().collect(), None);
    while let Ok(page) = next_page(replica, &mut after) {
        if page.is_empty() {
            break;
        }
        for (_, id, _) in page.iter().filter(|(.., row)| !row.is_in_bucket) {
            if let Some(id) = BlobId::parse(id) {
                ids.remove(&id);
            }
        }
        tokio::task::yield_now().await;
    }
    ids.into_iter().collect()
}

/// Returns the next page of a replica's files, or an empty page after the last one.
pub(super) fn next_page(
    replica: &Replica,
    after: &mut Option<(String, String)>,
) -> Result<MediaPage, replica::Error> {
    let page = reader(&replica.view()).media_page(after);
    page.map_err(|error| replica.handle_read_error(error))
}

/// Returns the files in `ids` that must remain on disk, or `None` if the shard's leader does not
/// respond.
async fn query_referenced(
    media: &Media,
    shard: ShardId,
    ids: &[BlobId],
) -> Option<BTreeSet<BlobId>> {
    let request = shard_request::Request::FindRequiredMedia(FindRequiredMedia {
        ids: ids.iter().map(ToString::to_string).collect(),
    });
    match media.limiter.query(&Caller::Trusted, shard, request).await {
        Ok(shard_response::Response::MediaLookupResponse(response)) => {
            let ids = response.ids.iter().filter_map(|id| BlobId::parse(id));
            Some(ids.collect())
        }
        _ => None,
    }
}

/// Whether every node that should hold this file has a complete copy.
async fn is_fully_replicated(media: &Media, id: BlobId) -> bool {
    let nodes = media.replica_nodes(id);
    let stat_calls = nodes
        .iter()
        .map(|node| media.call(*node, id, Step::Stat(true), BLOCK_TIMEOUT));
    let mut responses = join_all(stat_calls).await.into_iter();
    // This node may have become one of them since the round began.
    !nodes.is_empty()
        && !nodes.contains(&media.context().node_id)
        && responses.all(|response| response.is_some_and(|response| response.is_complete))
}

/// Fetches files that this node's replicas reference but that are missing from its disk.
async fn fetch_missing(media: &Media) {
    let (started, mut missing_count) = (Instant::now(), 0);
    for replica in media.router.replicas.all() {
        let mut after = None;
        // Skip a replica that cannot be read; it will be replaced.
        while let Ok(page) = next_page(&replica, &mut after) {
            if page.is_empty() {
                break;
            }
            for (_, id, row) in page {
                let is_expired = row.expires_ms <= (media.context().wall_clock)();
                let Some(blob) = BlobId::parse(&id).filter(|_| !is_expired && !row.is_in_bucket)
                else {
                    continue;
                };
                let may_fetch = started.elapsed() < fetch_time_limit(media)
                    && !media.context().health.file_space_low();
                match ensure_local_copy(media, blob, &row, may_fetch).await {
                    Ok(true) => {}
                    Ok(false) => missing_count += 1,
                    Err(error) => {
                        missing_count += 1;
                        tracing::warn!(%error, "failed to store a copy of a media file");
                    }
                }
            }
        }
    }
    metrics::MISSING_FILES
        .handle()
        .set(f64::from(missing_count));
}

async fn ensure_local_copy(
    media: &Media,
    id: BlobId,
    row: &storage::Media,
    may_fetch: bool,
) -> io::Result<bool> {
    let stat = move |blobs: &Blobs| blobs.stat(id);
    let status = media.context().blobs.run(stat).await?;
    if status.is_complete || !row.is_complete {
        return Ok(true);
    }
    Ok(may_fetch && fetch(media, id, row).await?)
}

/// Copies a file from another node. Returns false if no node currently has it.
async fn fetch(media: &Media, id: BlobId, row: &storage::Media) -> io::Result<bool> {
    let blobs = &media.context().blobs;
    for number in 0..row.size.div_ceil(BLOCK_BYTES as u64) {
        let Some(block) = media.read_from_nodes(id, number).await else {
            return Ok(false);
        };
        let offset = number * BLOCK_BYTES as u64;
        blobs.run(move |blobs| blobs.write(id, offset, &block)).await?;
    }
    let size = row.size;
    let digest = blobs.run(move |blobs| blobs.seal(id, size)).await?;
    if digest == row.digest {
        return Ok(true);
    }
    blobs.run(move |blobs| blobs.delete(id)).await?;
    Ok(false)
}

