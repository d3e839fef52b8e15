//! gRPC server for peer nodes. It handles introductions as soon as it starts, and accepts links
//! once the node is serving.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, Stream, StreamExt as _};
use hyper::server::conn::http2::Builder;
use hyper_util::rt::TokioTimer;
use prost::Message as _;
use roost_base::ids::NodeId;
use roost_base::logging::Throttle;
use roost_base::versions;
use roost_base::versions::{PEER_WIRE_VERSION, PEER_WIRE_VERSION_MIN};
use roost_proto::peer::peer_server::{Peer, PeerServer};
use roost_proto::peer::{Frame, Introduction, RestoreRequest, RestoreResponse};
use roost_proto::status::is_malformed;
use roost_proto::storage::SyncCount;
use rustls::ServerConfig;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::callee::Callee;
use super::grpc::{
    CLUSTER_KEY, INSTANCE_KEY, LAST_KNOWN_KEY, LEVEL_KEYS, PING_TIMEOUT, STORE_KEY, VERSION_KEY,
    WINDOW_BYTES,
};
use super::instances::{Claim, Instances};
use super::{Lane, LinkId, LinkLimits, MESSAGE_BYTES_MAX, Service, Timeouts};
use crate::listener::http2::{Http2Server, StreamExecutor};
use crate::listener::{Connection, Listener};

/// Decides which nodes may open links, based on the cluster that this node belongs to. TLS has
/// already verified that each caller has an accepted token and the node id that it claims.
pub trait AdmissionPolicy: Send + Sync + 'static {
    /// Checks whether a node from the given cluster may open a link to this node.
    ///
    /// # Errors
    /// Returns the reason for the rejection, which the other node logs.
    fn admit(&self, cluster_id: &str, node: NodeId) -> Result<(), String>;

    /// Checks that neither node's store is a stale copy. The caller's store is checked using the
    /// sync count that it had when it was opened. This node's store is checked against the last
    /// sync count that the caller received from this node.
    ///
    /// # Errors
    /// Returns the reason for the rejection, which the other node logs.
    fn check_stores(
        &self,
        node: NodeId,
        count_at_open: SyncCount,
        last_known: SyncCount,
    ) -> Result<(), String>;

    /// Returns the processes that this node has links with.
    fn instances(&self) -> &Instances;

    /// Handles a node's introduction and returns this node's introduction.
    fn introduce(&self, node: NodeId, introduction: Introduction) -> BoxFuture<'_, Introduction>;

    /// Runs one step of a restore, or returns a message for the operator.
    fn restore(&self, request: RestoreRequest) -> BoxFuture<'_, Result<RestoreResponse, String>>;
}

/// The gRPC server for peer nodes. Cheap to clone.
#[derive(Clone)]
pub struct Server(Arc<Inner>);

struct Inner {
    policy: Arc<dyn AdmissionPolicy>,
    service: OnceLock<Arc<dyn Service>>,
    limits: LinkLimits,
    timeouts: Timeouts,
    next_link: AtomicU64,
    shutdown: CancellationToken,
}

impl Server {
    /// Creates a server that rejects links until [`Server::serve`] is called. Canceling `shutdown`
    /// closes all links.
    #[must_use]
    pub fn new(
        policy: Arc<dyn AdmissionPolicy>,
        limits: LinkLimits,
        timeouts: Timeouts,
        shutdown: CancellationToken,
    ) -> Self {
        Self(Arc::new(Inner {
            policy,
            service: OnceLock::new(),
            limits,
            timeouts,
            next_link: AtomicU64::new(LinkId::FIRST_REMOTE),
            shutdown,
        }))
    }

    /// Starts accepting links. Only the first call has an effect.
    pub fn serve(&self, service: Arc<dyn Service>) {
        let _ = self.0.service.set(service);
    }

    /// Serves with this TLS configuration until shutdown, then waits for all links to close.
    pub async fn run(self, listener: Listener, tls: Arc<ServerConfig>) {
        let timeouts = self.0.timeouts;
        let mut http2 = Builder::new(StreamExecutor);
        http2
            .timer(TokioTimer::new())
            .keep_alive_interval(timeouts.keep_alive_timeout / 2)
            .keep_alive_timeout(PING_TIMEOUT)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        let peers = PeerServer::new(self.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let routes = Routes::new(peers).prepare();
        let http2 = Http2Server::new(http2, routes, Some(tls), self.0.shutdown.clone());
        let http2 = http2.with_read_timeout(timeouts.keep_alive_timeout);
        Arc::new(http2).serve(listener).await;
    }

    async fn open(
        &self,
        lane: Lane,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<FrameStream>, Status> {
        let from = caller_id(&request)?;
        let claim = self.admit(from, request.metadata()).await?;
        let service = self.0.service.get().ok_or_else(not_serving)?;
        let link = LinkId(self.0.next_link.fetch_add(1, Ordering::Relaxed));
        Connection::from_extensions(request.extensions()).trust();
        tracing::debug!(node = %from, lane = lane.as_str(), "link opened");
        let (callee, frames) = Callee::new(
            from,
            lane,
            link,
            Arc::clone(service),
            &self.0.limits,
            self.0.shutdown.child_token(),
        );
        let (incoming, rejection) = split_at_decode_error(from, request.into_inner());
        let incoming = incoming.take_until(Box::pin(claim.revoked()));
        tokio::spawn(callee.run(incoming).map(move |()| drop(claim)));
        let frames = self.0.timeouts.keep_alive(frames);
        let mut response = Response::new(frames.map(Ok).chain(rejection).boxed());
        let instance = self.0.policy.instances().own();
        response
            .metadata_mut()
            .insert(INSTANCE_KEY, instance.into());
        lane.pad(response.metadata_mut());
        Ok(response)
    }

    /// Validates the metadata of a new link.
    async fn admit(&self, from: NodeId, metadata: &MetadataMap) -> Result<Arc<Claim>, Status> {
        let get_text = |key| {
            let value = metadata.get(key).and_then(|value| value.to_str().ok());
            value.ok_or_else(|| Status::invalid_argument(format!("missing metadata key {key}")))
        };
        let get_number = |key| {
            let value = get_text(key)?.parse::<u32>();
            value.map_err(|_| {
                Status::invalid_argument(format!("metadata key {key} must be a number"))
            })
        };
        let get_sync_count = |key| {
            let value = metadata.get_bin(key);
            let value = value.and_then(|value| value.to_bytes().ok());
            value
                .and_then(|value| SyncCount::decode(value).ok())
                .ok_or_else(|| format!("missing or invalid metadata key {key}"))
        };
        let wire_version = get_number(VERSION_KEY)?;
        if wire_version < PEER_WIRE_VERSION_MIN {
            return Err(Status::failed_precondition(format!(
                "wire version {wire_version} is too old: this node supports versions \
                 {PEER_WIRE_VERSION_MIN} to {PEER_WIRE_VERSION}"
            )));
        }
        let [level_min, level] = LEVEL_KEYS;
        versions::check_levels(get_number(level_min)?, get_number(level)?).map_err(|reason| {
            Status::failed_precondition(format!("incompatible caller: {reason}"))
        })?;
        let policy = &self.0.policy;
        let cluster_id = get_text(CLUSTER_KEY)?;
        let admission = async {
            policy.admit(cluster_id, from)?;
            let count_at_open = get_sync_count(STORE_KEY)?;
            let claim = policy.instances().claim(from, count_at_open.instance);
            let claim = claim.await.map_err(|error| error.to_string())?;
            policy.check_stores(from, count_at_open, get_sync_count(LAST_KNOWN_KEY)?)?;
            Ok::<_, String>(claim)
        };
        admission.await.map_err(Status::permission_denied)
    }
}

/// Returns the node id in the caller's certificate.
fn caller_id<T>(request: &Request<T>) -> Result<NodeId, Status> {
    let node = Connection::from_extensions(request.extensions()).node;
    node.ok_or_else(|| Status::unauthenticated("the caller's certificate does not identify a node"))
}

type FrameStream = BoxStream<'static, Result<Frame, Status>>;

#[tonic::async_trait]
impl Peer for Server {
    type ControlStream = FrameStream;
    type TrafficStream = FrameStream;
    type BulkStream = FrameStream;

    async fn introduce(
        &self,
        request: Request<Introduction>,
    ) -> Result<Response<Introduction>, Status> {
        let from = caller_id(&request)?;
        Connection::from_extensions(request.extensions()).trust();
        let response = self.0.policy.introduce(from, request.into_inner());
        Ok(Response::new(response.await))
    }

    async fn restore(
        &self,
        request: Request<RestoreRequest>,
    ) -> Result<Response<RestoreResponse>, Status> {
        caller_id(&request)?;
        Connection::from_extensions(request.extensions()).trust();
        let result = self.0.policy.restore(request.into_inner()).await;
        result
            .map(Response::new)
            .map_err(Status::failed_precondition)
    }

    async fn control(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<FrameStream>, Status> {
        self.open(Lane::Control, request).await
    }

    async fn traffic(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<FrameStream>, Status> {
        self.open(Lane::Traffic, request).await
    }

    async fn bulk(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<FrameStream>, Status> {
        self.open(Lane::Bulk, request).await
    }
}

/// Splits a stream in two. The first stream yields the caller's frames until one cannot be decoded.
/// The second then yields the error to send back, which the calling node also logs.
fn split_at_decode_error(
    from: NodeId,
    frames: Streaming<Frame>,
) -> (
    impl Stream<Item = Frame> + Unpin,
    impl Stream<Item = Result<Frame, Status>>,
) {
    static MALFORMED_LOG: Throttle = Throttle::new();
    let (rejection_tx, rejection_rx) = oneshot::channel();
    let frames = frames.scan(Some(rejection_tx), move |rejection_tx, frame| {
        if frame.as_ref().is_err_and(is_malformed) {
            if let Some(frames) = MALFORMED_LOG.record() {
                tracing::warn!(node = %from, frames, "received peer frames that cannot be decoded");
            }
            let rejection = Status::invalid_argument("a frame cannot be decoded");
            // Sending fails if the link has already closed.
            let _ = rejection_tx
                .take()
                .map(|rejection_tx| rejection_tx.send(Err(rejection)));
        }
        std::future::ready(frame.ok())
    });
    let rejection_rx = rejection_rx.into_stream();
    (
        frames,
        rejection_rx.filter_map(|rejection| std::future::ready(rejection.ok())),
    )
}

fn not_serving() -> Status {
    Status::unavailable("this node is not serving yet")
}
