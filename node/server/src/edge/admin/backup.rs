//! The cluster's side of a backup: the cut through all shards (`replica/backup_snapshot.rs`), and the bytes of its parts. Encryption and storage
//! are the work of the caller ([`crate::backup`]).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::{self, BoxStream};
use roost_base::types::NodeId;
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

/// Time limit for each of the three steps of a cut. Together they are within the time-out of the caller.
const STEP_WITHIN: Duration = Duration::from_millis(1_500);

/// Time limit for a node to send a chunk, which may wait behind snapshots.
const CHUNK_WITHIN: Duration = Duration::from_secs(10);

/// Tries for one chunk.
const CHUNK_TRIES: usize = 3;

type Chunks = BoxStream<'static, Result<Bytes, Error>>;

/// Freezes the states of all user shards.
pub(super) async fn cut(router: &Router) -> Result<BackupSnapshot, Error> {
    let id = rand::random();
    let held = step(router, id, false).await?;
    let frozen = step(router, id, true).await?;
    // Read afterwards, so that no state has a higher level than this one.
    let placement = router.refresh_placement(STEP_WITHIN).await;
    let placement = placement.map_err(|error| client_errors::from_router(&error))?;
    Ok(BackupSnapshot {
        id,
        time_ms: held.iter().map(|it| it.time_ms).min().unwrap_or_default(),
        nodes: frozen.into_iter().map(|it| it.node).collect(),
        cluster_id: placement.cluster_id.clone(),
        fingerprint: placement.secret.fingerprint(),
        active_level: placement.active_level,
        replication_factor: placement.copies,
        restores: placement.restorations.clone(),
    })
}

/// One step of a cut, at all leaders.
async fn step(
    router: &Router,
    cut: u64,
    freezes: bool,
) -> Result<Vec<PrepareBackupResponse>, Error> {
    let steps = router.placement().user_shards().map(|shard| async move {
        let step = shard_request::Request::PrepareBackup(PrepareBackup {
            snapshot_id: cut,
            freeze: freezes,
        });
        match router.request(shard, step, STEP_WITHIN).await {
            Ok(shard_response::Response::PrepareBackup(response)) if !response.node.is_empty() => {
                Ok(response)
            }
            Ok(_) => Err(again(&format!(
                "shard {shard} has got another leader during the cut"
            ))),
            Err(error) => Err(client_errors::from_router(&error)),
        }
    });
    try_join_all(steps).await
}

/// The chunks of a frozen state.
pub(super) fn shard(router: Arc<Router>, frozen: &ShardSnapshot) -> Result<Chunks, Error> {
    let node = NodeId::parse(&frozen.node);
    let node = node.map_err(|error| client_errors::last(Code::Invalid, &error.to_string()))?;
    let (shard, cut) = (frozen.shard, frozen.snapshot_id);
    let chunks = stream::try_unfold((router, 0), move |(router, number)| async move {
        let chunk = chunk(
            &router,
            node,
            ReadSnapshotChunk {
                shard,
                snapshot_id: cut,
                number,
            },
        )
        .await?;
        Ok((!chunk.is_empty()).then_some((chunk, (router, number + 1))))
    });
    Ok(chunks.boxed())
}

async fn chunk(router: &Router, node: NodeId, read: ReadSnapshotChunk) -> Result<Bytes, Error> {
    for _ in 0..CHUNK_TRIES {
        let request = Request {
            request: Some(request::Request::ReadSnapshotChunk(read)),
        };
        let response = router
            .peers
            .call(node, Lane::Bulk, CHUNK_WITHIN, request)
            .await;
        let failure = match response.map(|response| response.response) {
            Ok(Some(response::Response::SnapshotChunk(response))) => return Ok(response.chunk),
            Ok(Some(response::Response::Failure(failure)))
            | Err(peer::Error::Failed(_, failure)) => failure,
            _ => continue,
        };
        if let replica::Error::Internal(why) = failure.into() {
            return Err(client_errors::last(Code::Internal, &why));
        }
    }
    Err(again(&format!(
        "the node that has frozen shard {} has stopped, or cannot be reached",
        read.shard
    )))
}

/// The blocks of a file, at this node's rate for snapshots.
pub(super) async fn file(
    router: Arc<Router>,
    media: Arc<Media>,
    file: &OwnedFile,
) -> Result<Chunks, Error> {
    let file = media.find_any(&file.owner, &file.id).await?;
    let numbers = 0..file.row.size.div_ceil(BLOCK_BYTES as u64);
    let blocks = stream::iter(numbers).then(move |number| {
        let (router, media, file) = (Arc::clone(&router), Arc::clone(&media), file.clone());
        async move {
            // A final code, so that the caller can tell this from an outage of the cluster.
            let unreadable = |error: Error| client_errors::last(Code::NotDelivered, &error.message);
            let block = media.read(&file, number).await.map_err(unreadable)?;
            router.replicas.pace().wait(block.len()).await;
            Ok(block)
        }
    });
    Ok(blocks.boxed())
}

fn again(why: &str) -> Error {
    client_errors::retryable(Code::Unavailable, why, 0)
}
