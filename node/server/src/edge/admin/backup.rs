//! The cluster's side of a backup: takes a snapshot across all shards
//! (`replica/backup_snapshot.rs`) and streams its parts. The caller is responsible for encryption
//! and storage ([`crate::backup`]).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use roost_base::ids::{NodeId, ShardId};
use roost_cluster::blobs::BLOCK_BYTES;
use roost_cluster::peer::Lane;
use roost_cluster::router::{Router, client_errors};
use roost_cluster::{peer, replica};
use roost_messaging::media::Media;
use roost_messaging::service_handle::ServiceHandle;
use roost_proto::admin::read_backup_request::Part;
use roost_proto::admin::{
    BackupSnapshot, KeepBackupRequest, OwnedFile, ShardSnapshot, SnapshotHolder,
    UploadShardRequest, UploadShardResponse,
};
use roost_proto::peer::{
    PrepareBackup, PrepareBackupResponse, ReadSnapshotChunk, Request, ShardCut, TakeCheckpoint,
    request, response, shard_request, shard_response,
};
use roost_proto::storage::{PauseTrimming, command};
use roost_proto::v1::{Code, Error};

use super::STATUS_TIMEOUT;

/// Timeout for a shard to complete one step of a snapshot. Long enough for an election.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of shards that are in the same step at a time.
const SHARD_CONCURRENCY: usize = 256;

/// Timeout for a node to take a checkpoint, which flushes its memtables.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for a node to send a chunk, which may be queued behind snapshot transfers.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of attempts per chunk.
const CHUNK_ATTEMPTS_MAX: usize = 3;

pub(super) type Chunks = BoxStream<'static, Result<Bytes, Error>>;

/// Takes a backup snapshot of all user shards.
pub(super) async fn take_snapshot(router: Arc<Router>) -> Result<BackupSnapshot, Error> {
    let snapshot_id = rand::random();
    let result = take_checkpoints(&router, snapshot_id).await;
    let resume = command::Command::PauseTrimming(PauseTrimming {
        snapshot_id,
        duration_ms: 0,
    });
    let shards = stream::iter(0..router.replicas.shard_count());
    // A pause that is not ended expires.
    let resume_shard = |shard| {
        let proposal = router.propose(ShardId(shard), resume.clone(), STEP_TIMEOUT);
        async { drop(proposal.await) }
    };
    (shards.for_each_concurrent(SHARD_CONCURRENCY, resume_shard)).await;
    if result.is_err() {
        let is_needed = false;
        keep(
            &router,
            KeepBackupRequest {
                snapshot_id,
                is_needed,
            },
        )
        .await;
    }
    result
}

async fn take_checkpoints(router: &Router, id: u64) -> Result<BackupSnapshot, Error> {
    // Paused shards do not split, so this ends even during a doubling.
    let mut pauses = Vec::new();
    while pauses.len() < router.replicas.shard_count() as usize {
        let shards = pauses.len() as u32..router.replicas.shard_count();
        pauses.append(&mut prepare(router, id, shards).await?);
    }
    let shards = pauses.len() as u32;
    let positions = prepare(router, id, 0..shards).await?;
    let cuts = pauses
        .iter()
        .zip(positions)
        .map(|(first, second)| ShardCut {
            pause: first.cut.and_then(|cut| cut.pause),
            ..second.cut.unwrap_or_default()
        });
    let cuts: Vec<ShardCut> = cuts.collect();
    let refresh = async || {
        let placement = router.refresh_placement(STEP_TIMEOUT).await;
        placement.map_err(|error| client_errors::from_router(&error))
    };
    let placement = refresh().await?;
    let checkpoints = placement.nodes().iter().map(|(&node, record)| {
        let is_hosted = |cut: &&ShardCut| {
            let shard = ShardId(cut.shard).or_ancestor(placement.shards);
            placement.hosts(shard).any(|host| host == node)
        };
        let take = TakeCheckpoint {
            snapshot_id: id,
            cuts: cuts.iter().filter(is_hosted).copied().collect(),
            shards,
        };
        take_checkpoint(router, node, record.name.clone(), take)
    });
    let holders = join_all(checkpoints.collect::<Vec<_>>()).await;
    let holders: Vec<SnapshotHolder> = holders.into_iter().flatten().collect();
    if let Some(shard) = (0..shards).find(|it| !holders.iter().any(|node| node.shards.contains(it)))
    {
        return Err(unavailable(&format!(
            "no node has a snapshot of shard {shard}: it has just split, another backup is \
             starting, or its nodes are down or low on disk space"
        )));
    }
    // Read the placement last, so that no shard snapshot has a higher feature level than the
    // placement.
    let placement = refresh().await?;
    Ok(BackupSnapshot {
        id,
        time_ms: pauses.iter().map(|it| it.time_ms).min().unwrap_or_default(),
        shards,
        holders,
        cluster_id: placement.cluster_id.clone(),
        secret_fingerprint: placement.secret.fingerprint(),
        active_level: placement.active_level,
        replication_factor: placement.replication_factor,
        restores: placement.restores.clone(),
    })
}

/// Pauses outbox trimming on these shards, and returns their cuts in order.
async fn prepare(
    router: &Router,
    snapshot_id: u64,
    shards: std::ops::Range<u32>,
) -> Result<Vec<PrepareBackupResponse>, Error> {
    let requests = shards.map(|shard| async move {
        let request = shard_request::Request::PrepareBackup(PrepareBackup { snapshot_id });
        match router.request(ShardId(shard), request, STEP_TIMEOUT).await {
            Ok(shard_response::Response::PrepareBackup(response)) => {
                router.replicas.learn_shard_count(response.shards);
                Ok(response)
            }
            Ok(_) => Err(super::outcome_error(None)),
            Err(error) => Err(client_errors::from_router(&error)),
        }
    });
    let requests = stream::iter(requests.collect::<Vec<_>>());
    requests.buffered(SHARD_CONCURRENCY).try_collect().await
}

/// Returns the node's part of the snapshot, if it has any.
async fn take_checkpoint(
    router: &Router,
    node: NodeId,
    name: String,
    take: TakeCheckpoint,
) -> Option<SnapshotHolder> {
    if take.cuts.is_empty() {
        return None;
    }
    let request = request::Request::TakeCheckpoint(take);
    match call(router, node, Lane::Bulk, CHECKPOINT_TIMEOUT, request).await {
        Ok(response::Response::Checkpoint(checkpoint)) => Some(SnapshotHolder {
            node: node.to_string(),
            name,
            shards: checkpoint.shards,
        }),
        other => {
            let reason = other.err().flatten().map(|error| error.to_string());
            tracing::warn!(name, reason, "a node is not taking part in a backup");
            None
        }
    }
}

/// Has all nodes keep or delete a snapshot. A node that misses this deletes it after a timeout.
pub(super) async fn keep(router: &Router, keep: KeepBackupRequest) {
    let placement = router.placement();
    let calls = placement.nodes().keys().map(|node| {
        let request = request::Request::KeepBackup(keep);
        call(router, *node, Lane::Control, STATUS_TIMEOUT, request)
    });
    join_all(calls.collect::<Vec<_>>()).await;
}

/// Passes an upload request to the node that it names.
pub(super) async fn upload(
    router: &Router,
    upload: UploadShardRequest,
) -> Result<UploadShardResponse, Error> {
    let node = parse_node(&upload.snapshot.clone().unwrap_or_default())?;
    let request = request::Request::UploadShard(Box::new(upload));
    match call(router, node, Lane::Control, STATUS_TIMEOUT, request).await {
        Ok(response::Response::UploadShard(response)) => Ok(response),
        _ => Err(unavailable(NODE_DOWN)),
    }
}

/// Streams a shard's snapshot, a list of files, or a file.
pub(super) async fn stream_part(services: &ServiceHandle, part: Part) -> Result<Chunks, Error> {
    let router = Arc::clone(&services.sessions()?.router);
    match (part, services.media()) {
        (Part::Shard(shard), _) => stream_shard(router, &shard),
        (Part::Files(files), _) => Ok(super::files::stream_list(router, files)),
        (Part::File(file), Some(media)) => stream_file(router, Arc::clone(media), &file).await,
        (Part::File(_), None) => Err(unavailable("the node is starting")),
    }
}

fn stream_shard(router: Arc<Router>, snapshot: &ShardSnapshot) -> Result<Chunks, Error> {
    let node = parse_node(snapshot)?;
    let first = ReadSnapshotChunk {
        shard: snapshot.shard,
        snapshot_id: snapshot.snapshot_id,
        chunk_index: 0,
        reader: rand::random(),
    };
    let chunks = stream::try_unfold((router, first), move |(router, mut read)| async move {
        let chunk = fetch_chunk(&router, node, read).await?;
        read.chunk_index += 1;
        Ok((!chunk.is_empty()).then_some((chunk, (router, read))))
    });
    Ok(chunks.boxed())
}

async fn fetch_chunk(
    router: &Router,
    node: NodeId,
    read: ReadSnapshotChunk,
) -> Result<Bytes, Error> {
    for _ in 0..CHUNK_ATTEMPTS_MAX {
        let request = request::Request::ReadSnapshotChunk(read);
        match call(router, node, Lane::Bulk, CHUNK_TIMEOUT, request).await {
            Ok(response::Response::SnapshotChunk(response)) => return Ok(response.chunk),
            Err(Some(replica::Error::Internal(reason))) => {
                return Err(client_errors::permanent(Code::Internal, &reason));
            }
            Err(Some(replica::Error::NoReplica)) => {
                let reason = "the node no longer has the snapshot, because it has restarted or is \
                     low on disk space, or the backup has taken 12 hours";
                return Err(client_errors::permanent(Code::NotFound, reason));
            }
            _ => {}
        }
    }
    Err(unavailable(NODE_DOWN))
}

const NODE_DOWN: &str = "the node that holds the snapshot is down or unreachable";

/// Returns a node's response. The error is `None` if the node did not respond.
async fn call(
    router: &Router,
    node: NodeId,
    lane: Lane,
    timeout: Duration,
    request: request::Request,
) -> Result<response::Response, Option<replica::Error>> {
    let request = Request {
        request: Some(request),
    };
    let response = router.peers.call(node, lane, timeout, request).await;
    match response.map(|response| response.response) {
        Ok(Some(response::Response::Failure(failure))) | Err(peer::Error::Failed(_, failure)) => {
            Err(Some(failure.into()))
        }
        response => response.ok().flatten().ok_or(None),
    }
}

fn parse_node(snapshot: &ShardSnapshot) -> Result<NodeId, Error> {
    let node = NodeId::parse(&snapshot.node);
    node.map_err(|error| client_errors::permanent(Code::Invalid, &error.to_string()))
}

/// Streams the blocks of a file, throttled to this node's rate for backups.
async fn stream_file(
    router: Arc<Router>,
    media: Arc<Media>,
    file: &OwnedFile,
) -> Result<Chunks, Error> {
    let file = media.find_any(&file.owner, &file.id).await?;
    let block_numbers = 0..file.row.size.div_ceil(BLOCK_BYTES as u64);
    let blocks = stream::iter(block_numbers).then(move |number| {
        let router = Arc::clone(&router);
        let media = Arc::clone(&media);
        let file = file.clone();
        async move {
            // Use a non-retryable code, so that the caller can distinguish this from a cluster
            // outage.
            let to_unreadable_error =
                |error: Error| client_errors::permanent(Code::NotDelivered, &error.message);
            let block = media
                .read_block(&file, number)
                .await
                .map_err(to_unreadable_error)?;
            router.replicas.checkpoints.throttle.wait(block.len()).await;
            Ok(block)
        }
    });
    Ok(blocks.boxed())
}

fn unavailable(reason: &str) -> Error {
    client_errors::retryable(Code::Unavailable, reason, 0)
}
