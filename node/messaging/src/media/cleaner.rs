//! Deletes the files that this node no longer needs: those without a row, those in the bucket, and
//! those that a shard's new nodes have copied.
//!
//! All intervals are derived from `storage.purge_deadline_ms`, the deadline for removing deleted
//! files.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, stream};
use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::ShardId;
use roost_cluster::blobs::{BlobId, Blobs};
use roost_cluster::context::Placement;
use roost_cluster::replica;
use roost_cluster::replica::{Replica, reader};
use roost_cluster::router::files::{copies, pass_interval};
use roost_proto::peer::{FindRequiredMedia, MediaLookupResponse, shard_request, shard_response};
use roost_proto::storage::{self, NodeState};
use roost_state::shard::read::MediaPage;
use tokio::time::{Instant, sleep, timeout};

use super::{Media, tiering};
use crate::limiter::Caller;

/// After a round, the cleaner sleeps for this multiple of the round's duration, which limits the
/// overhead on nodes with many files. The sleep is capped at `SLEEP_INTERVALS_MAX`
/// [intervals](pass_interval), so that deletions meet the purge deadline.
const SLEEP_TO_WORK_RATIO: u32 = 10;
const SLEEP_INTERVALS_MAX: u32 = 5;

/// Interval between rounds on a leaving node, whose removal waits until it has no files.
const LEAVING_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the minimum age at which a file may be deleted: ten minutes by default. The upload of a
/// newer file may have begun after the shard was queried, so the file could wrongly appear
/// unreferenced.
fn grace_period(media: &Media) -> Duration {
    purge_deadline(media) / 6
}

/// Returns `storage.purge_deadline_ms`.
pub(super) fn purge_deadline(media: &Media) -> Duration {
    Duration::from_millis(media.context().config.storage.purge_deadline_ms)
}

/// Maximum number of files in one query to a shard's leader.
const QUERY_FILES_MAX: usize = 16_384;
/// Maximum number of objects that are read back from the bucket concurrently.
const CONCURRENT_CHECKS_MAX: usize = 32;
/// Maximum number of files that a node is asked to look for at a time.
const SEARCH_FILES_MAX: usize = 1_024;

/// Runs until the node stops.
pub(super) async fn run(media: Arc<Media>) {
    let context = media.context();
    let mut last_duration = Duration::ZERO;
    let interval = pass_interval(context);
    let mut placements = context.placements.subscribe();
    loop {
        let is_leaving =
            |it: &Arc<Placement>| it.node_state(context.node_id) == Some(NodeState::Leaving);
        let rest = (last_duration * SLEEP_TO_WORK_RATIO).clamp(
            LEAVING_INTERVAL.min(interval),
            interval * SLEEP_INTERVALS_MAX,
        );
        sleep(rest).await;
        let _ = timeout(
            interval.saturating_sub(rest),
            placements.wait_for(is_leaving),
        )
        .await;
        let started = Instant::now();
        if let Err(error) = delete_orphans(&media).await {
            tracing::warn!(%error, "failed to delete unreferenced media files");
        }
        last_duration = started.elapsed();
    }
}

/// Deletes files that are not referenced by any row, and files whose shard has moved to other
/// nodes. Only a shard's leader can confirm that a file is unreferenced, because the local replica
/// may lag.
async fn delete_orphans(media: &Media) -> io::Result<()> {
    let blobs = &media.context().blobs;
    let placement = media.router.placement();
    let hosts_shard = |shard| hosts_shard(media, shard);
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
    let mut moved_files = Vec::new();
    for (shard, ids) in candidates {
        let ids = if hosts_shard(shard) {
            locally_unreferenced(media, shard, ids).await
        } else {
            ids
        };
        for ids in ids.chunks(QUERY_FILES_MAX) {
            let Some(response) = query_referenced(media, shard, ids).await else {
                tracing::warn!(
                    %shard,
                    "shard is not responding or has split; deferring the cleanup of its files"
                );
                break;
            };
            let required = BTreeSet::from_iter(response.ids);
            let mut referenced = Vec::new();
            for &id in ids {
                match response.in_bucket.get(&id.to_string()) {
                    Some(row) => moved_files.push((id, row.clone())),
                    None if required.contains(&id.to_string()) => referenced.push(id),
                    None => delete(media, id).await,
                }
            }
            for ids in referenced.chunks(SEARCH_FILES_MAX) {
                delete_handed_over(media, shard, ids).await;
            }
        }
    }
    delete_moved(media, moved_files).await;
    blobs.run(Blobs::refresh_has_files).await
}

/// Deletes the copies of the files that this node can read back intact from the bucket. The leader
/// may have used another endpoint, or an object may have been changed since.
async fn delete_moved(media: &Media, files: Vec<(BlobId, storage::Media)>) {
    let Some(bucket) = &media.bucket else {
        return;
    };
    // A slow bucket must not delay the next round's deletions. That round continues the work.
    let deadline = Instant::now() + grace_period(media);
    let files = files.into_iter().take_while(|_| Instant::now() < deadline);
    let deletions =
        stream::iter(files).for_each_concurrent(CONCURRENT_CHECKS_MAX, |(id, row)| async move {
            if tiering::verify_object(bucket, id, &row).await.is_some() {
                delete(media, id).await;
            }
        });
    deletions.await;
}

fn hosts_shard(media: &Media, shard: ShardId) -> bool {
    media
        .router
        .placement()
        .hosts(shard)
        .any(|node| node == media.context().node_id)
        || media.router.replicas.get(shard).is_some()
}

async fn delete(media: &Media, id: BlobId) {
    if let Err(error) = media
        .context()
        .blobs
        .run(move |blobs| blobs.delete(id))
        .await
    {
        tracing::warn!(%error, "failed to delete a media file; will retry later");
    }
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
) -> Option<MediaLookupResponse> {
    let request = shard_request::Request::FindRequiredMedia(FindRequiredMedia {
        ids: ids.iter().map(ToString::to_string).collect(),
        owners: Vec::new(),
    });
    match media.limiter.query(&Caller::Trusted, shard, request).await {
        Ok(shard_response::Response::MediaLookupResponse(response)) => Some(response),
        _ => None,
    }
}

/// Deletes those of the files of another node's shard that all of the shard's nodes have, and those
/// whose local copy is unusable. Returns `None` if that cannot be confirmed now.
async fn delete_handed_over(media: &Media, shard: ShardId, ids: &[BlobId]) -> Option<()> {
    if hosts_shard(media, shard) {
        return None;
    }
    let router = &media.router;
    let context = media.context();
    // With a stale placement, two former hosts could each rely on the other's copy.
    let placement = router
        .refresh_placement(context.request_timeout)
        .await
        .ok()?;
    let find = |node| {
        copies::find(
            router,
            node,
            ids.iter().copied().map(copies::any_content).collect(),
        )
    };
    let hosts: Option<Vec<_>> = join_all(placement.hosts(shard).map(find))
        .await
        .into_iter()
        .collect();
    let hosts = hosts.filter(|hosts| !hosts.is_empty())?;
    let local = find(context.node_id).await?;
    for (index, id) in ids.iter().enumerate() {
        // The shard may have split, or started to move, since the round began.
        let current = router.placement();
        let is_settled = ShardId::of_hash(id.owner_hash(), current.shards) == shard
            && current.replicas(shard) == placement.replicas(shard)
            && current.move_of(shard).is_none()
            && !hosts_shard(media, shard);
        if is_settled && (!local[index] || hosts.iter().all(|has_copy| has_copy[index])) {
            delete(media, *id).await;
        }
    }
    Some(())
}
