//! Fetches the files that this node lacks, those with the fewest copies first.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use roost_base::metrics;
use roost_base::rate_limiters::ByteThrottle;

use super::copies;
use super::scan::RequiredFile;
use crate::blobs::BLOCK_BYTES;
use crate::router::Router;
use crate::space::{Request, Work};

/// Maximum number of files that a node fetches concurrently.
const CONCURRENT_FETCHES_MAX: usize = 8;

/// Time for which a file waits for disk space, before a later scan checks that it is still needed.
const SPACE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the inventory's repairs. Never returns.
pub(super) async fn run(router: Arc<Router>) {
    let rate = || router.context.settings().raft.snapshot_bytes_per_second;
    // Snapshots have their own throttle, so that they never wait for files.
    let router = &*router;
    let throttle = &ByteThrottle::new(rate());
    let mut fetches = FuturesUnordered::new();
    let mut active = BTreeSet::new();
    loop {
        throttle.set_rate(rate());
        while active.len() < CONCURRENT_FETCHES_MAX
            && let Some(repair) = router.inventory.next_repair(&active)
        {
            active.insert(repair.file.id);
            fetches.push(async move {
                let result = fetch(router, throttle, repair.file.clone()).await;
                let is_repaired = result.unwrap_or_else(|error| {
                    tracing::warn!(%error, "failed to store a copy of a media file");
                    false
                });
                router.inventory.finish_repair(&repair, is_repaired);
                repair.file.id
            });
        }
        tokio::select! {
            biased;
            Some(id) = fetches.next() => drop(active.remove(&id)),
            () = router.inventory.has_work.notified() => {}
        }
    }
}

/// Copies a file to the local disk. Returns false if it does not fit, or if its holders do not
/// provide an intact copy.
async fn fetch(router: &Router, throttle: &ByteThrottle, file: RequiredFile) -> io::Result<bool> {
    let RequiredFile {
        id,
        size,
        digest,
        mut holders,
        ..
    } = file;
    let blobs = &router.context.blobs;
    let expected = digest.clone();
    if blobs.run(move |blobs| blobs.has(id, &expected)).await? {
        return Ok(true);
    }
    let request = Request::new(Work::FileRepair, size);
    let Ok(_reservation) = router.context.space.reserve(request, SPACE_TIMEOUT).await else {
        return Ok(false);
    };
    // Spread the reads across the holders.
    let first_holder = usize::from(digest.first().copied().unwrap_or_default()) % holders.len();
    holders.rotate_left(first_holder);
    for (number, offset) in (0..).zip((0..size).step_by(BLOCK_BYTES)) {
        let bytes = (size - offset).min(BLOCK_BYTES as u64);
        throttle.wait(bytes as usize).await;
        let Some(block) = copies::read_block(router, &holders, (id, &digest), number).await else {
            return Ok(false);
        };
        blobs
            .run(move |blobs| blobs.write(id, offset, &block))
            .await?;
        metrics::FILE_REPAIR_BYTES.handle().increment(bytes);
    }
    blobs
        .run(move |blobs| blobs.seal(id, size).and_then(|_| blobs.has(id, &digest)))
        .await
}
