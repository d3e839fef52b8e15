//! Serves requests from other nodes using this node's replicas. If another node cannot reach a
//! shard's leader, this node forwards the request to the leader.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::metrics;
use roost_proto::admin::KeepBackupResponse;
use roost_proto::peer::media_request::Step;
use roost_proto::peer::request::Request as PeerRequest;
use roost_proto::peer::response::Response as PeerResponse;
use roost_proto::peer::{
    AttachRequest, Detach, GrantCredits, HealthProbeResponse, MediaRequest,
    RefreshPlacementResponse, Request, Response, ShardRequest, TransferLeaderResponse,
};

use super::{Router, health};
use crate::blobs;
use crate::context::NodeContext;
use crate::peer::{Lane, LinkId, LinkPushes, Peers, Service};
use crate::replica::{DeliveryTarget, Error, Replicas};

/// Timeout for a request that this node forwards to a leader on behalf of another node.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);

/// The service behind the peer listener. It also handles this node's calls to itself.
pub struct PeerService(pub Arc<Router>);

impl Service for PeerService {
    fn call(&self, from: NodeId, request: Request) -> BoxFuture<'static, Response> {
        let router = &*self.0;
        let context = &*self.0.context;
        let replicas = Arc::clone(&router.replicas);
        match request.request {
            Some(PeerRequest::Raft(raft)) => {
                respond(async move { replicas.handle_raft(raft).await.map(PeerResponse::Raft) })
                    .boxed()
            }
            Some(PeerRequest::Heartbeats(heartbeats)) => respond(async move {
                Ok(PeerResponse::Heartbeats(
                    replicas.handle_heartbeats(from, &heartbeats),
                ))
            })
            .boxed(),
            // The caller cannot reach the leader and needs a relay. This node's own requests are
            // not relayed.
            Some(PeerRequest::Shard(shard))
                if !shard.unreachable_nodes.is_empty() && from != context.node_id =>
            {
                let peers = Arc::clone(&router.peers);
                respond(async move { relay(&*peers, &replicas, shard).await }).boxed()
            }
            Some(PeerRequest::Shard(shard)) => {
                respond(async move { handle_shard_request(&replicas, shard).await }).boxed()
            }
            // Reject the transfer. The requesting leader may not know yet that this node is
            // shutting down, and leadership would have to move again immediately.
            Some(PeerRequest::TransferLeader(_)) if context.health.is_stopping() => {
                respond(async { Err(Error::NoReplica) }).boxed()
            }
            Some(PeerRequest::TransferLeader(transfer)) => respond(async move {
                replicas.start_election(ReplicaId(transfer.replica)).await?;
                Ok(PeerResponse::TransferLeader(TransferLeaderResponse {}))
            })
            .boxed(),
            Some(PeerRequest::HealthProbe(_)) => {
                let sync_latency = context.syncer.stats().median_latency;
                let clock = HealthProbeResponse {
                    wall_ms: (context.wall_clock)(),
                    disk_low: context.health.disk_low(),
                    is_shutting_down: context.health.is_stopping(),
                    sync_count: Some(context.sync_counts.current()),
                    sync_latency_us: sync_latency.as_micros() as u64,
                    disk_slow: replicas.peer_health.is_disk_slow(sync_latency),
                    has_files: context.blobs.has_files(),
                    cannot_reach_caller: router.peers.unreachable_nodes().borrow().contains(&from),
                    is_on_probation: context.health.is_on_probation(),
                    sessions: router
                        .readiness()
                        .is_ok()
                        .then(|| context.health.sessions()),
                };
                respond(async move { Ok(PeerResponse::HealthProbeResponse(clock)) }).boxed()
            }
            Some(PeerRequest::CheckExchange(check)) => respond(async move {
                let response = replicas.check_exchange(&check).await;
                Ok(PeerResponse::CheckExchange(response))
            })
            .boxed(),
            Some(PeerRequest::TestEntry(entry)) => respond(async move {
                let response = replicas.handle_test_entry(&entry).await;
                response.map(PeerResponse::TestEntry)
            })
            .boxed(),
            Some(PeerRequest::ListClaims(request)) => {
                let claims = context.sync_counts.instances.list(&request);
                respond(async move { Ok(PeerResponse::Claims(claims)) }).boxed()
            }
            Some(PeerRequest::Status(request)) => {
                let router = Arc::clone(&self.0);
                respond(async move {
                    Ok(PeerResponse::Status(
                        health::local_status(&router, request).await,
                    ))
                })
                .boxed()
            }
            Some(PeerRequest::FindCopies(request)) => {
                let blobs = Arc::clone(&context.blobs);
                respond(async move {
                    let result = blobs::find_copies(&blobs, request).await;
                    result.map(PeerResponse::FoundCopies).map_err(file_error)
                })
                .boxed()
            }
            Some(PeerRequest::Media(media)) => {
                let context = Arc::clone(&router.context);
                respond(async move { handle_media_request(&context, media).await }).boxed()
            }
            Some(PeerRequest::Recover(request)) => {
                let router = Arc::clone(&self.0);
                respond(async move { router.recover(&request).await.map(PeerResponse::Recover) })
                    .boxed()
            }
            Some(PeerRequest::ReadSnapshotChunk(read)) => respond(async move {
                let chunk = replicas.checkpoints.read(read).await;
                chunk.map(PeerResponse::SnapshotChunk)
            })
            .boxed(),
            Some(PeerRequest::TakeCheckpoint(take)) => respond(async move {
                let checkpoint = replicas.take_checkpoint(take).await;
                checkpoint.map(PeerResponse::Checkpoint)
            })
            .boxed(),
            Some(PeerRequest::KeepBackup(keep)) => {
                replicas.checkpoints.keep(&keep);
                respond(async { Ok(PeerResponse::KeepBackup(KeepBackupResponse {})) }).boxed()
            }
            Some(PeerRequest::UploadShard(upload)) => respond(async move {
                let uploader = replicas.checkpoints.uploader.get();
                let uploader = uploader.ok_or(Error::Stopping)?;
                Ok(PeerResponse::UploadShard(uploader(*upload)))
            })
            .boxed(),
            Some(PeerRequest::PrepareSplit(prepare)) => respond(async move {
                replicas
                    .prepare_split(prepare)
                    .await
                    .map(PeerResponse::PrepareSplit)
            })
            .boxed(),
            Some(PeerRequest::ReadChecksum(read)) => {
                respond(async move { replicas.checksum(read).map(PeerResponse::Checksum) }).boxed()
            }
            Some(PeerRequest::RefreshPlacement(_)) => {
                let router = Arc::clone(&self.0);
                respond(async move {
                    let result = router.refresh_placement(RELAY_TIMEOUT).await;
                    result.map_err(|error| Error::Internal(error.to_string()))?;
                    Ok(PeerResponse::RefreshPlacement(RefreshPlacementResponse {}))
                })
                .boxed()
            }
            Some(PeerRequest::Attach(_)) | None => {
                respond(async { Err(unknown_request()) }).boxed()
            }
        }
    }

    fn attach(
        &self,
        _from: NodeId,
        link: LinkId,
        pushes: LinkPushes,
        request: AttachRequest,
    ) -> BoxFuture<'static, Response> {
        let replicas = Arc::clone(&self.0.replicas);
        respond(async move {
            replicas
                .attach(request, DeliveryTarget { link, pushes })
                .await
                .map(PeerResponse::Attach)
        })
        .boxed()
    }

    fn grant(&self, link: LinkId, grant: GrantCredits) {
        self.0.replicas.grant(link, &grant);
    }

    fn detach(&self, link: LinkId, detach: Detach) {
        self.0.replicas.detach(link, &detach);
    }

    fn link_closed(&self, link: LinkId) {
        self.0.replicas.handle_link_closed(link);
    }
}

async fn handle_shard_request(
    replicas: &Replicas,
    shard: ShardRequest,
) -> Result<PeerResponse, Error> {
    let request = shard.request.ok_or_else(unknown_request)?;
    let response = replicas.handle(ShardId(shard.shard), request).await?;
    Ok(PeerResponse::Shard(response))
}

async fn handle_media_request(
    context: &NodeContext,
    request: MediaRequest,
) -> Result<PeerResponse, Error> {
    if matches!(request.step, Some(Step::Write(_))) && context.health.file_space_low() {
        return Err(Error::DiskLow);
    }
    let result = blobs::handle_request(&context.blobs, request).await;
    result.map(PeerResponse::Media).map_err(file_error)
}

fn file_error(error: std::io::Error) -> Error {
    tracing::warn!(%error, "failed to read or write a media file");
    Error::Internal(format!("file operation failed: {error}"))
}

/// Handles the request locally, or forwards it to the leader if the requesting node cannot reach
/// the leader but a majority can.
async fn relay(
    peers: &dyn Peers,
    replicas: &Replicas,
    mut shard: ShardRequest,
) -> Result<PeerResponse, Error> {
    let unreachable = std::mem::take(&mut shard.unreachable_nodes);
    let leader = match handle_shard_request(replicas, shard.clone()).await {
        Err(Error::NotLeader {
            leader: Some(leader),
        }) if unreachable.contains(&leader.to_string()) => leader,
        response => return response,
    };
    metrics::FORWARDS.of("relayed").increment(1);
    let replica = replicas.get(ShardId(shard.shard));
    let mut leaders = replica.ok_or(Error::NoReplica)?.leader();
    let request = Request {
        request: Some(PeerRequest::Shard(shard)),
    };
    let response = tokio::select! {
        response = peers.call(leader, Lane::Traffic, RELAY_TIMEOUT, request) => response.ok(),
        Ok(_) = leaders.wait_for(|next| next.is_some_and(|next| next != leader)) => None,
    };
    // Without a response, the outcome of the request is unknown.
    response
        .and_then(|response| response.response)
        .ok_or(Error::Unknown)
}

/// Converts a result into a response. This is not an `async fn`, which would store the awaited
/// future twice for every call.
fn respond(
    result: impl Future<Output = Result<PeerResponse, Error>>,
) -> impl Future<Output = Response> {
    result.map(|response| Response {
        response: Some(response.unwrap_or_else(|error| PeerResponse::Failure(error.into()))),
    })
}

/// Returns the error for an unknown request type, which a node running a newer version may send.
fn unknown_request() -> Error {
    Error::Internal("this node does not support this request type".to_owned())
}
