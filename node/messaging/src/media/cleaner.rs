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
use roost_cluster::space::Pressure;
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

/// Minimum interval between rounds while disk space is scarce.
const SCARCE_SPACE_INTERVAL: Duration = Duration::from_secs(10);

/// Returns `storage.purge_deadline_ms`.
pub(super) fn purge_deadline(media: &Media) -> Duration {
    Duration::from_millis(media.context().config.storage.purge_deadline_ms)
}

/// Maximum number of shards whose files are cleaned up concurrently.
pub(super) const CONCURRENT_SHARDS_MAX: usize = 16;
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
        let scheduled = async {
            sleep(rest).await;
            let remaining = interval.saturating_sub(rest);
            let _ = timeout(remaining, placements.wait_for(is_leaving)).await;
        };
        tokio::select! {
            biased;
            () = scheduled => {}
            () = wait_until_space_is_scarce(&media) => {}
        }
        let started = Instant::now();
        if let Err(error) = delete_orphans(&media).await {
            tracing::warn!(%error, "failed to delete unreferenced media files");
        }
        last_duration = started.elapsed();
    }
}

/// Waits for at least [`SCARCE_SPACE_INTERVAL`], and until the node needs the space of deleted
/// files (contract C12).
async fn wait_until_space_is_scarce(media: &Media) {
    loop {
        sleep(SCARCE_SPACE_INTERVAL).await;
        if media.context().space.pressure() != Pressure::None {
            return;
        }
    }
}

/// Deletes files that are not referenced by any row, and files whose shard has moved to other
/// nodes. A directory or a shard that fails does not keep the others from being cleaned up.
///
/// A file's row is committed before its first byte is written, and the files are listed before the
/// rows are read. New files therefore need no grace period, which would depend on the wall clock.
async fn delete_orphans(media: &Media) -> io::Result<()> {
    let blobs = &media.context().blobs;
    let shards = if failpoints::is_enabled(Failpoint::CleanerIgnoresSplits) {
        1
    } else {
        media.router.placement().shards
    };
    let mut candidates: BTreeMap<ShardId, Vec<BlobId>> = BTreeMap::new();
    // The error of an unreadable directory is reported at the end, by `refresh_has_files`.
    let partitions = blobs.run(Blobs::list_partitions).await?;
    for id in partitions.into_iter().flatten().flatten() {
        let shard = ShardId::of_hash(id.owner_hash(), shards);
        candidates.entry(shard).or_default().push(id);
    }
    let cleanups = stream::iter(candidates).map(|(shard, ids)| clean_up_shard(media, shard, ids));
    let moved_files = cleanups.buffer_unordered(CONCURRENT_SHARDS_MAX).concat();
    delete_moved(media, moved_files.await).await;
    blobs.run(Blobs::refresh_has_files).await
}

/// Deletes those of a shard's files that this node does not need, and returns those that have moved
/// to the bucket. Only the shard's leader can confirm that a file is unreferenced, because the
/// local replica may lag.
async fn clean_up_shard(
    media: &Media,
    shard: ShardId,
    mut ids: Vec<BlobId>,
) -> Vec<(BlobId, storage::Media)> {
    if hosts_shard(media, shard) {
        ids = locally_unreferenced(media, shard, ids).await;
    }
    let mut moved_files = Vec::new();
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
    moved_files
}

/// Deletes the copies of the files that this node can read back intact from the bucket. The leader
/// may have used another endpoint, or an object may have been changed since.
async fn delete_moved(media: &Media, files: Vec<(BlobId, storage::Media)>) {
    let Some(bucket) = &media.bucket else {
        return;
    };
    // A slow bucket must not delay the next round's deletions. That round continues the work.
    let started = Instant::now();
    let time_limit = || match media.context().space.pressure() {
        Pressure::None => purge_deadline(media) / 6,
        Pressure::Tight | Pressure::Short => 2 * SCARCE_SPACE_INTERVAL,
    };
    let files = (files.into_iter()).take_while(|_| started.elapsed() < time_limit());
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
