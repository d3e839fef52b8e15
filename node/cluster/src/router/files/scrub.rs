//! Slowly reads every file on this node. A read quarantines a corrupt copy, which is then repaired.

use std::io;
use std::sync::Arc;

use roost_base::ids::ShardId;
use roost_base::rate_limiters::ByteThrottle;
use rustix::io::Errno;
use tokio::time::sleep;

use super::{copies, pass_interval};
use crate::blobs::{BLOCK_BYTES, BlobId, Blobs};
use crate::router::Router;

/// Ratio of the repair rate to the scrub rate. By default, a terabyte takes six days.
const RATE_DIVISOR: u64 = 16;
/// Minimum number of bytes that a read is charged, which accounts for the seek.
const CHARGED_BYTES_MIN: usize = 32 << 10;

/// Scrubs the disk repeatedly. Never returns.
pub(super) async fn run(router: Arc<Router>) {
    let context = &router.context;
    let rate = || context.settings().raft.snapshot_bytes_per_second / RATE_DIVISOR;
    let throttle = ByteThrottle::new(rate());
    loop {
        sleep(pass_interval(context)).await;
        let mut files = context
            .blobs
            .run(Blobs::list)
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to list the media files");
                Vec::new()
            });
        // Start anywhere, so that frequent restarts do not exempt some files.
        let start = rand::random_range(0..=files.len());
        files.rotate_left(start);
        for id in files {
            throttle.set_rate(rate());
            if let Err(error) = scrub(&router, &throttle, id).await {
                tracing::warn!(%error, "failed to verify a media file");
            }
        }
    }
}

async fn scrub(router: &Router, throttle: &ByteThrottle, id: BlobId) -> io::Result<()> {
    let blobs = &router.context.blobs;
    for number in 0.. {
        let bytes = match blobs.run(move |blobs| blobs.read(id, number)).await {
            Ok(block) => block.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            // The error may be transient, so never give up the last copy because of it.
            Err(error)
                if Errno::from_io_error(&error) == Some(Errno::IO)
                    && has_other_copy(router, id).await =>
            {
                return blobs
                    .run(move |blobs| blobs.quarantine(id, &error.to_string()))
                    .await;
            }
            Err(error) => return Err(error),
        };
        throttle.wait(bytes.max(CHARGED_BYTES_MIN)).await;
        if bytes < BLOCK_BYTES {
            break;
        }
    }
    Ok(())
}

async fn has_other_copy(router: &Router, id: BlobId) -> bool {
    let placement = router.placement();
    for (_, node) in placement.replicas(ShardId::of_hash(id.owner_hash(), placement.shards)) {
        if *node != router.context.node_id
            && copies::find(router, *node, vec![copies::any_content(id)]).await == Some(vec![true])
        {
            return true;
        }
    }
    false
}
