//! Answers the requests of other nodes, at the replicas of this node. If another node cannot reach a shard's leader, this
//! node passes the request on to the leader.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use roost_base::metrics;
use roost_base::metrics::Exposition;
use roost_base::types::{NodeId, ReplicaId, ShardId};
use roost_proto::peer::media_request::Step;
use roost_proto::peer::request::Request as Ask;
use roost_proto::peer::response::Response as Answer;
use roost_proto::peer::{
    AttachRequest, ClockResponse, Detach, Grant, MediaRequest, Request, Response, ShardRequest,
    StatusResponse, TransferLeaderResponse,
};

use super::Router;
use crate::blobs;
use crate::context::NodeContext;
use crate::peer::{Lane, LinkId, LinkPushes, Peers, Service};
use crate::replica::{Error, Replicas, Target};

/// Time-out of a request that this node makes to a leader on behalf of another node.
const RELAY_MAX: Duration = Duration::from_secs(3);

/// The service behind the peer listener. Calls of this node to itself use it, too.
pub struct PeerService(pub Arc<Router>);

impl Service for PeerService {
    fn call(&self, from: NodeId, request: Request) -> BoxFuture<'static, Response> {
        let (router, context) = (&*self.0, &*self.0.context);
        let replicas = Arc::clone(&router.replicas);
        match request.request {
            Some(Ask::Raft(raft)) => {
                answer(async move { replicas.raft(raft).await.map(Answer::Raft) }).boxed()
            }
            Some(Ask::Heartbeats(heartbeats)) => {
                answer(async move { Ok(Answer::Heartbeats(replicas.hear(&heartbeats))) }).boxed()
            }
            // Another node cannot reach the leader and asks for help. This node's own requests are not relayed here.
            Some(Ask::Shard(shard)) if !shard.unreachable.is_empty() && from != context.me => {
                let peers = Arc::clone(&router.peers);
                answer(async move { relay(&*peers, &replicas, shard).await }).boxed()
            }
            Some(Ask::Shard(shard)) => {
                answer(async move { handle(&replicas, shard).await }).boxed()
            }
            // The asking leader may not know yet that this node is stopping. Leadership would have to move again at once.
            Some(Ask::TransferLeader(_)) if context.health.is_stopping() => {
                answer(async { Err(Error::NoReplica) }).boxed()
            }
            Some(Ask::TransferLeader(hand_over)) => answer(async move {
                replicas.elect(ReplicaId(hand_over.replica)).await?;
                Ok(Answer::TransferLeader(TransferLeaderResponse {}))
            })
            .boxed(),
            Some(Ask::Clock(_)) => {
                let sync = context.syncer.stats().usual;
                let clock = ClockResponse {
                    wall_ms: (context.wall)(),
                    disk_low: context.health.disk_low(),
                    leaving: context.health.is_stopping(),
                    sync_count: Some(context.ages.now()),
                    sync_us: sync.as_micros() as u64,
                    disk_slow: replicas.vitals.is_slow(sync),
                    has_files: context.blobs.has_files(),
                    sessions: router
                        .readiness()
                        .is_ok()
                        .then(|| context.health.sessions()),
                };
                answer(async move { Ok(Answer::Clock(clock)) }).boxed()
            }
            Some(Ask::Status(_)) => {
                let status = StatusResponse {
                    ready: router.readiness().is_ok(),
                    replicas: replicas.status(),
                    warnings: context.warnings(),
                    load: context.metrics.as_ref().map(Exposition::load),
                    has_files: context.blobs.has_files(),
                };
                answer(async move { Ok(Answer::Status(status)) }).boxed()
            }
            Some(Ask::Media(media)) => {
                let context = Arc::clone(&router.context);
                answer(async move { handle_file(&context, media).await }).boxed()
            }
            Some(Ask::Recover(request)) => {
                let router = Arc::clone(&self.0);
                answer(async move { router.recover(&request).await.map(Answer::Recover) }).boxed()
            }
            Some(Ask::ReadSnapshotChunk(read)) => {
                answer(async move { replicas.read_frozen(read).await.map(Answer::SnapshotChunk) })
                    .boxed()
            }
            Some(Ask::ReadChecksum(read)) => {
                answer(async move { replicas.checksum(read).map(Answer::Checksum) }).boxed()
            }
            Some(Ask::Attach(_)) | None => answer(async { Err(unknown_request()) }).boxed(),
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
        answer(async move {
            replicas
                .attach(request, Target { link, pushes })
                .await
                .map(Answer::Attach)
        })
        .boxed()
    }

    fn grant(&self, link: LinkId, grant: Grant) {
        self.0.replicas.grant(link, &grant);
    }

    fn detach(&self, link: LinkId, detach: Detach) {
        self.0.replicas.detach(link, &detach);
    }

    fn link_closed(&self, link: LinkId) {
        self.0.replicas.link_closed(link);
    }
}

async fn handle(replicas: &Replicas, shard: ShardRequest) -> Result<Answer, Error> {
    let request = shard.request.ok_or_else(unknown_request)?;
    let response = replicas.handle(ShardId(shard.shard), request).await?;
    Ok(Answer::Shard(response))
}

async fn handle_file(context: &NodeContext, request: MediaRequest) -> Result<Answer, Error> {
    if matches!(request.step, Some(Step::Write(_))) && context.health.files_low() {
        return Err(Error::DiskLow);
    }
    let done = blobs::answer(&context.blobs, request).await;
    done.map(Answer::Media).map_err(|error| {
        tracing::warn!(%error, "a user's file cannot be read or written");
        Error::Internal(format!("a file: {error}"))
    })
}

/// Answers the request, or passes it on to the leader if the asking node cannot reach it but a majority can.
async fn relay(
    peers: &dyn Peers,
    replicas: &Replicas,
    mut shard: ShardRequest,
) -> Result<Answer, Error> {
    let unreachable = std::mem::take(&mut shard.unreachable);
    let leader = match handle(replicas, shard.clone()).await {
        Err(Error::NotLeader {
            leader: Some(leader),
        }) if unreachable.contains(&leader.to_string()) => leader,
        response => return response,
    };
    metrics::FORWARDS.of("relayed").increment(1);
    let known = replicas.get(ShardId(shard.shard));
    let mut leaders = known.ok_or(Error::NoReplica)?.leader();
    let request = Request {
        request: Some(Ask::Shard(shard)),
    };
    let response = tokio::select! {
        response = peers.call(leader, Lane::Traffic, RELAY_MAX, request) => response.ok(),
        Ok(_) = leaders.wait_for(|next| next.is_some_and(|next| next != leader)) => None,
    };
    // Without an answer, the fate of the request is unknown.
    response
        .and_then(|response| response.response)
        .ok_or(Error::Unknown)
}

/// Not an `async fn`: that would store the awaited future twice, and there is one such future for every call.
fn answer(answered: impl Future<Output = Result<Answer, Error>>) -> impl Future<Output = Response> {
    answered.map(|response| Response {
        response: Some(response.unwrap_or_else(|error| Answer::Failure(error.into()))),
    })
}

/// The error for a request of a later version.
fn unknown_request() -> Error {
    Error::Internal("this node does not know this type of request".to_owned())
}
