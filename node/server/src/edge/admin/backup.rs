//! The cluster's side of a backup: takes a backup snapshot across all shards
//! (`replica/backup_snapshot.rs`) and streams its parts. The caller is responsible for encryption
//! and storage ([`crate::backup`]).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::{self, BoxStream};
use roost_base::ids::{NodeId, ShardId};
use roost_cluster::blobs::BLOCK_BYTES;
use roost_cluster::peer::Lane;
use roost_cluster::router::{Router, client_errors};
use roost_cluster::{peer, replica};
use roost_messaging::media::Media;
use roost_proto::admin::{BackupSnapshot, OwnedFile, ShardSnapshot};
use roost_proto::peer::{
    PrepareBackup, PrepareBackupResponse, ReadSnapshotChunk, Request, request, response,
    shard_request, shard_response,
};
use roost_proto::v1::{Code, Error};

/// Timeout for each of the three phases of a backup snapshot. Together they fit within the caller's
/// timeout.
const PHASE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Timeout for a node to send a chunk, which may be queued behind snapshot transfers.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of attempts per chunk.
const CHUNK_ATTEMPTS_MAX: usize = 3;

type Chunks = BoxStream<'static, Result<Bytes, Error>>;

/// Takes a backup snapshot of all user shards.
pub(super) async fn take_snapshot(router: &Router) -> Result<BackupSnapshot, Error> {
    let id = rand::random();
    let shards = router.replicas.shard_count();
    let hold_responses = run_phase(router, id, shards, false).await?;
    let freeze_responses = run_phase(router, id, shards, true).await?;
    if let Some(response) = freeze_responses.iter().find(|it| it.shards > shards) {
        router.replicas.learn_shard_count(response.shards);
        return Err(unavailable("a shard split during the backup snapshot"));
    }
    // Read the placement last, so that no shard snapshot has a higher feature level than the
    // placement.
    let placement = router.refresh_placement(PHASE_TIMEOUT).await;
    let placement = placement.map_err(|error| client_errors::from_router(&error))?;
    Ok(BackupSnapshot {
        id,
        time_ms: hold_responses
            .iter()
            .map(|response| response.time_ms)
            .min()
            .unwrap_or_default(),
        nodes: freeze_responses
            .into_iter()
            .map(|response| response.node)
            .collect(),
        cluster_id: placement.cluster_id.clone(),
        secret_fingerprint: placement.secret.fingerprint(),
        active_level: placement.active_level,
        replication_factor: placement.replication_factor,
        restores: placement.restores.clone(),
    })
}

/// Runs one phase of a backup snapshot on all shard leaders.
async fn run_phase(
    router: &Router,
    snapshot_id: u64,
    shards: u32,
    freeze: bool,
) -> Result<Vec<PrepareBackupResponse>, Error> {
    let requests = (0..shards).map(ShardId).map(|shard| async move {
        let request = shard_request::Request::PrepareBackup(PrepareBackup {
            snapshot_id,
            take_snapshot: freeze,
        });
        match router.request(shard, request, PHASE_TIMEOUT).await {
            Ok(shard_response::Response::PrepareBackup(response)) if !response.node.is_empty() => {
                Ok(response)
            }
            Ok(_) => Err(unavailable(&format!(
                "shard {shard} changed leaders during the backup snapshot"
            ))),
            Err(error) => Err(client_errors::from_router(&error)),
        }
    });
    try_join_all(requests).await
}

/// Streams the chunks of a shard's snapshot.
pub(super) fn stream_shard(router: Arc<Router>, snapshot: &ShardSnapshot) -> Result<Chunks, Error> {
    let node = NodeId::parse(&snapshot.node);
    let node = node.map_err(|error| client_errors::permanent(Code::Invalid, &error.to_string()))?;
    let (shard, snapshot_id) = (snapshot.shard, snapshot.snapshot_id);
    let chunks = stream::try_unfold((router, 0), move |(router, number)| async move {
        let chunk = fetch_chunk(
            &router,
            node,
            ReadSnapshotChunk {
                shard,
                snapshot_id,
                chunk_index: number,
            },
        )
        .await?;
        Ok((!chunk.is_empty()).then_some((chunk, (router, number + 1))))
    });
    Ok(chunks.boxed())
}

async fn fetch_chunk(
    router: &Router,
    node: NodeId,
    chunk_request: ReadSnapshotChunk,
) -> Result<Bytes, Error> {
    for _ in 0..CHUNK_ATTEMPTS_MAX {
        let request = Request {
            request: Some(request::Request::ReadSnapshotChunk(chunk_request)),
        };
        let response = router
            .peers
            .call(node, Lane::Bulk, CHUNK_TIMEOUT, request)
            .await;
        let failure = match response.map(|response| response.response) {
            Ok(Some(response::Response::SnapshotChunk(response))) => return Ok(response.chunk),
            Ok(Some(response::Response::Failure(failure)))
            | Err(peer::Error::Failed(_, failure)) => failure,
            _ => continue,
        };
        if let replica::Error::Internal(reason) = failure.into() {
            return Err(client_errors::permanent(Code::Internal, &reason));
        }
    }
    Err(unavailable(&format!(
        "the node that holds the snapshot of shard {} is down or unreachable",
        chunk_request.shard
    )))
}

/// Streams the blocks of a file, throttled to this node's snapshot rate.
pub(super) async fn stream_file(
    router: Arc<Router>,
    media: Arc<Media>,
    file: &OwnedFile,
) -> Result<Chunks, Error> {
    let file = media.find_any(&file.owner, &file.id).await?;
    let block_numbers = 0..file.row.size.div_ceil(BLOCK_BYTES as u64);
    let blocks = stream::iter(block_numbers).then(move |number| {
        let (router, media, file) = (Arc::clone(&router), Arc::clone(&media), file.clone());
        async move {
            // Use a non-retryable code, so that the caller can distinguish this from a cluster
            // outage.
            let to_unreadable_error =
                |error: Error| client_errors::permanent(Code::NotDelivered, &error.message);
            let block = media
                .read_block(&file, number)
                .await
                .map_err(to_unreadable_error)?;
            router.replicas.snapshot_throttle().wait(block.len()).await;
            Ok(block)
        }
    });
    Ok(blocks.boxed())
}

fn unavailable(reason: &str) -> Error {
    client_errors::retryable(Code::Unavailable, reason, 0)
}
