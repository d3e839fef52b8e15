//! Peer links over gRPC and TLS. There is a separate connection for each node and lane, to avoid
//! head-of-line blocking between lanes.
//!
//! A connection on which nothing arrives is closed (see [`Timeouts`]); calls have their own
//! deadlines. [`introduce`] works without a link, because nodes use it to discover their cluster.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use hyper::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prost::Message as _;
use roost_base::ids::NodeId;
use roost_base::logging::Throttle;
use roost_base::versions;
use roost_connector::Connector;
use roost_proto::peer::peer_client::PeerClient;
use roost_proto::peer::{Frame, Introduction, RestoreRequest, RestoreResponse};
use roost_proto::status::is_malformed;
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, ClientConfig, Error as TlsError};
use tokio::io::AsyncBufReadExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::Service;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use super::{Dial, DialError, FrameQueue, Lane, MESSAGE_BYTES_MAX, SyncCounts, Timeouts};
use crate::listener::read_timeout::{READ_AHEAD_BYTES_MAX, ReadTimeout};
use crate::tls::peer_mtls;

/// Stream metadata key for the cluster id.
pub const CLUSTER_KEY: &str = "roost-cluster";
/// Stream metadata key for the sync count of the caller's store at the time its process opened it.
pub const STORE_KEY: &str = "roost-store-bin";
/// Stream metadata key for the caller's last known sync count of the target node's store.
pub const LAST_KNOWN_KEY: &str = "roost-remembered-bin";
/// Response metadata key for the instance id of the target node's process.
pub(super) const INSTANCE_KEY: &str = "roost-instance";
/// Stream metadata key for the caller's [`versions::PEER_WIRE_VERSION`].
pub const VERSION_KEY: &str = "roost-wire-version";
/// Stream metadata keys for the oldest and newest feature levels that the caller supports.
pub const LEVEL_KEYS: [&str; 2] = ["roost-feature-level-min", "roost-feature-level"];

/// HTTP/2 flow-control window per stream. It fits eight typical frames, so that a high round-trip
/// time does not throttle a busy link.
pub(super) const WINDOW_BYTES: u32 = 8 * 1024 * 1024;
const _: () = assert!(2 * WINDOW_BYTES as usize <= READ_AHEAD_BYTES_MAX);

/// Timeout for HTTP/2 pings, which keep a call without frames, such as a restore, from falling
/// silent. On a busy link, a ping may take long.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for the connection of a restore and for its silence. The command does not know the nodes'
/// election timeout, so this suits the longest.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a node's known peer addresses (`host:port`), most likely first.
pub type Resolve = Arc<dyn Fn(NodeId) -> Vec<String> + Send + Sync>;

/// Dials the other nodes of a cluster.
pub struct Dialer {
    cluster_id: String,
    tls: Arc<ClientConfig>,
    resolve: Resolve,
    sync_counts: Arc<SyncCounts>,
    timeouts: Timeouts,
    /// Index of the address to try next, per node and lane. A failed attempt advances it.
    next_address: Mutex<BTreeMap<(NodeId, Lane), usize>>,
}

impl Dialer {
    /// Creates a dialer for this cluster with the node's TLS configuration. `resolve` returns the
    /// addresses of other nodes.
    #[must_use]
    pub fn new(
        cluster_id: String,
        tls: Arc<ClientConfig>,
        resolve: Resolve,
        sync_counts: Arc<SyncCounts>,
        timeouts: Timeouts,
    ) -> Self {
        Self {
            cluster_id,
            tls,
            resolve,
            sync_counts,
            timeouts,
            next_address: Mutex::default(),
        }
    }

    async fn open(
        &self,
        node: NodeId,
        lane: Lane,
        frames: FrameQueue,
    ) -> Result<BoxStream<'static, Frame>, DialError> {
        let addresses = (self.resolve)(node);
        let index = self.next_address.lock().get(&(node, lane)).copied();
        let address_index = index.unwrap_or(0) % addresses.len().max(1);
        let address = addresses
            .get(address_index)
            .ok_or(DialError::UnknownAddress)?;
        let result = self.open_with_timeout(address, node, lane, frames).await;
        if result.is_err() {
            *self.next_address.lock().entry((node, lane)).or_default() = address_index + 1;
        }
        result
    }

    async fn open_with_timeout(
        &self,
        address: &str,
        node: NodeId,
        lane: Lane,
        frames: FrameQueue,
    ) -> Result<BoxStream<'static, Frame>, DialError> {
        let open_future = self.open_at(address, node, lane, frames);
        match tokio::time::timeout(self.timeouts.open, open_future).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(ConnectError::Rejected { address, reason })) => {
                Err(DialError::Rejected { address, reason })
            }
            Ok(Err(ConnectError::NoConnection { address, reason })) => {
                Err(DialError::NoConnection { address, reason })
            }
            Ok(Err(ConnectError::TokenMismatch { address })) => Err(DialError::Rejected {
                address,
                reason: TOKEN_MISMATCH.to_owned(),
            }),
            Err(_) => Err(DialError::NoConnection {
                address: address.to_owned(),
                reason: format!("timed out after {} ms", self.timeouts.open.as_millis()),
            }),
        }
    }

    async fn open_at(
        &self,
        address: &str,
        node: NodeId,
        lane: Lane,
        frames: FrameQueue,
    ) -> Result<BoxStream<'static, Frame>, ConnectError> {
        let mut client = self.connect(address, node).await?;
        let mut request = self.open_request(node, self.timeouts.keep_alive(frames));
        lane.pad(request.metadata_mut());
        let response = match lane {
            Lane::Control => client.control(request).await,
            Lane::Traffic => client.traffic(request).await,
            Lane::Bulk => client.bulk(request).await,
        };
        let response = response.map_err(to_rejected_error(address))?;
        let instance = response.metadata().get(INSTANCE_KEY);
        let instance = instance.and_then(|it| it.to_str().ok()?.parse().ok());
        let claim = (self.sync_counts.instances).claim(node, instance.unwrap_or_default());
        let claim = claim.await.map_err(|error| no_connection(address, error))?;
        let frames = response.into_inner().take_until(claim.revoked());
        let frames = frames.inspect_err(move |status| log_link_closed(node, lane, status));
        // The connection closes when its client is dropped, so keep the client alive inside the
        // stream.
        Ok(frames
            .scan((client, claim), |_, frame| std::future::ready(frame.ok()))
            .boxed())
    }

    /// Connects to `node`. Fails if a different node now listens at the address.
    pub(super) async fn connect(
        &self,
        address: &str,
        node: NodeId,
    ) -> Result<PeerClient<Channel>, ConnectError> {
        connect(self.timeouts, &self.tls, address, Some(node)).await
    }

    /// Builds the request that opens a stream to `target`.
    pub(super) fn open_request<S>(&self, target: NodeId, frames: S) -> Request<S> {
        let mut request = Request::new(frames);
        let metadata = request.metadata_mut();
        // A valid cluster id consists of hex digits and dashes, so the conversion succeeds. The
        // remote node rejects any other id.
        if let Ok(cluster) = MetadataValue::try_from(&self.cluster_id) {
            metadata.insert(CLUSTER_KEY, cluster);
        }
        for (key, sync_count) in [
            (STORE_KEY, self.sync_counts.at_open()),
            (LAST_KNOWN_KEY, self.sync_counts.last_known(target)),
        ] {
            metadata.insert_bin(key, MetadataValue::from_bytes(&sync_count.encode_to_vec()));
        }
        let [level_min, level] = LEVEL_KEYS;
        metadata.insert(VERSION_KEY, versions::PEER_WIRE_VERSION.into());
        metadata.insert(level_min, versions::FEATURE_LEVEL_MIN.into());
        metadata.insert(level, versions::feature_level().into());
        request
    }
}

impl Dial for Dialer {
    fn dial(
        &self,
        node: NodeId,
        lane: Lane,
        frames: FrameQueue,
    ) -> BoxFuture<'_, Result<BoxStream<'static, Frame>, DialError>> {
        Box::pin(self.open(node, lane, frames))
    }
}

/// Error message for a node that does not accept the other node's certificate.
const TOKEN_MISMATCH: &str =
    "one of the two nodes does not accept the other's token (cluster.tokens)";

/// Error returned when dialing an address does not produce a usable response.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// One of the two nodes does not accept the other's token.
    #[error("{address}: {TOKEN_MISMATCH}")]
    TokenMismatch {
        /// The dialed address.
        address: String,
    },
    /// The connection failed or timed out.
    #[error("no response from {address}: {reason}")]
    NoConnection {
        /// The dialed address.
        address: String,
        /// The transport error.
        reason: String,
    },
    /// The node at the address returned an error.
    #[error("{address} rejected the request: {reason}")]
    Rejected {
        /// The dialed address.
        address: String,
        /// The reason given by the other node.
        reason: String,
    },
}

/// Introduces this node to the node at `address`, and returns that node's introduction.
///
/// # Errors
/// Fails if there is no response in time, or if the address does not belong to a Roost node.
pub async fn introduce(
    tls: &Arc<ClientConfig>,
    address: &str,
    timeouts: Timeouts,
    introduction: Introduction,
) -> Result<Introduction, ConnectError> {
    with_timeout(address, timeouts.open, async {
        let mut client = connect(timeouts, tls, address, None).await?;
        let response = client.introduce(introduction).await;
        Ok(response.map_err(to_rejected_error(address))?.into_inner())
    })
    .await
}

/// Has the node at `address` run one step of a restore, which may take hours.
///
/// # Errors
/// [`ConnectError::Rejected`] if the step fails, or [`ConnectError::NoConnection`] if the node
/// cannot be reached or stops responding.
pub async fn restore(
    tls: &Arc<ClientConfig>,
    address: &str,
    request: RestoreRequest,
) -> Result<RestoreResponse, ConnectError> {
    let timeouts = Timeouts {
        connect: RESTORE_TIMEOUT,
        keep_alive_timeout: RESTORE_TIMEOUT,
        ..Timeouts::LOCAL
    };
    let connection = connect(timeouts, tls, address, None);
    let mut client = with_timeout(address, RESTORE_TIMEOUT, connection).await?;
    match client.restore(request).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::FailedPrecondition => {
            Err(to_rejected_error(address)(status))
        }
        Err(status) => Err(no_connection(address, status.message())),
    }
}

async fn with_timeout<T>(
    address: &str,
    timeout: Duration,
    future: impl Future<Output = Result<T, ConnectError>>,
) -> Result<T, ConnectError> {
    tokio::time::timeout(timeout, future)
        .await
        .unwrap_or_else(|_| Err(no_connection(address, "timed out")))
}

/// Connects to `target`, or to any node in the cluster if `target` is `None`.
async fn connect(
    timeouts: Timeouts,
    tls: &Arc<ClientConfig>,
    address: &str,
    target: Option<NodeId>,
) -> Result<PeerClient<Channel>, ConnectError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| no_connection(address, error))?
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .http2_keep_alive_interval(timeouts.keep_alive_timeout / 2)
        .keep_alive_timeout(PING_TIMEOUT);
    let connector = PeerConnector {
        tcp: Connector::new(timeouts.connect),
        read_timeout: timeouts.keep_alive_timeout,
        tls: Arc::clone(tls).into(),
        name: peer_mtls::server_name(target),
        address: address.into(),
    };
    let channel = endpoint.connect_with_connector(connector).await;
    let channel = channel.map_err(|error| {
        if is_token_mismatch(&error) {
            ConnectError::TokenMismatch {
                address: address.to_owned(),
            }
        } else {
            no_connection(address, format_with_sources(&error))
        }
    })?;
    Ok(PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX))
}

/// Opens TLS connections to one address.
#[derive(Clone)]
struct PeerConnector {
    tcp: Connector,
    read_timeout: Duration,
    tls: TlsConnector,
    name: ServerName<'static>,
    address: Arc<str>,
}

impl Service<Uri> for PeerConnector {
    type Response = TokioIo<ReadTimeout<TlsStream<TcpStream>>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let stream = connector.tcp.connect(&connector.address).await?;
            let mut stream = connector.tls.connect(connector.name, stream).await?;
            // The client's handshake completes before the server verifies the client certificate.
            // Wait for the server's first bytes, or an error, to learn whether the certificate was
            // accepted.
            stream.fill_buf().await?;
            Ok(TokioIo::new(ReadTimeout::new(
                stream,
                connector.read_timeout,
            )))
        })
    }
}

/// Whether either side rejected the other's certificate for any reason other than a node name
/// mismatch.
fn is_token_mismatch(error: &(dyn std::error::Error + 'static)) -> bool {
    use AlertDescription::{BadCertificate, DecryptError, UnknownCA};
    use CertificateError::{NotValidForName, NotValidForNameContext};
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let cause = causes.find_map(|cause| {
        let cause = cause.downcast_ref::<io::Error>()?.get_ref()?;
        cause.downcast_ref::<TlsError>()
    });
    match cause {
        Some(TlsError::InvalidCertificate(reason)) => {
            !matches!(reason, NotValidForName | NotValidForNameContext { .. })
        }
        Some(TlsError::AlertReceived(alert)) => {
            matches!(alert, BadCertificate | DecryptError | UnknownCA)
        }
        _ => false,
    }
}

/// Logs that a link has closed. A broken connection is routine, but a frame that one of the nodes
/// cannot decode gets a warning.
fn log_link_closed(node: NodeId, lane: Lane, status: &Status) {
    static MALFORMED_LOG: Throttle = Throttle::new();
    let lane = lane.as_str();
    if !is_malformed(status) {
        tracing::debug!(%node, lane, %status, "link closed");
    } else if let Some(links) = MALFORMED_LOG.record() {
        let code = status.code();
        tracing::warn!(%node, lane, links, %code, "links closed because a frame cannot be decoded");
    }
}

fn no_connection(address: &str, reason: impl ToString) -> ConnectError {
    ConnectError::NoConnection {
        address: address.to_owned(),
        reason: reason.to_string(),
    }
}

fn to_rejected_error(address: &str) -> impl Fn(Status) -> ConnectError {
    let address = address.to_owned();
    move |status| ConnectError::Rejected {
        address: address.clone(),
        reason: status.message().to_owned(),
    }
}

/// Formats an error with its sources. The transport's own message is just "transport error".
fn format_with_sources(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}
