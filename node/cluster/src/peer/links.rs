//! A node's links to all nodes, including itself. A link is opened on first use, kept open, and
//! reopened when it breaks.
//!
//! One task per node and lane dials the link and reads from it. While a link is being dialed, on
//! first use or right after a break, calls are queued in order, subject to their deadlines. After a
//! failed attempt, calls fail fast until an attempt succeeds, so that a dead node does not delay
//! callers. A node's calls to itself have the same limits but go directly to its own [`Service`].
//! Its attachments to itself are the exception: they use a loopback link without a socket.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_base::ids::NodeId;
use roost_base::metrics;
use roost_proto::peer::request::Request as RequestKind;
use roost_proto::peer::response::Response as ResponseKind;
use roost_proto::peer::{
    AttachRequest, AttachResponse, Detach, Failure, Frame, GrantCredits, Request, Response,
};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::callee::Callee;
use super::caller::Caller;
use super::frame_queue::{FrameQueue, GaugeGuard};
use super::open_call_limits::Credits;
use super::{AttachmentId, Error, Lane, LinkId, LinkLimits, Peers, PushSink, Service};

/// Opens streams to other nodes.
pub trait Dial: Send + Sync + 'static {
    /// Opens one stream: sends `frames` to the node and returns the frames that the node sends. The
    /// returned stream ends when the link breaks.
    fn dial(
        &self,
        node: NodeId,
        lane: Lane,
        frames: FrameQueue,
    ) -> BoxFuture<'_, Result<BoxStream<'static, Frame>, DialError>>;
}

/// Error returned when a stream cannot be opened. The next attempt may succeed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The node has no known address.
    #[error("the node's address is unknown")]
    UnknownAddress,
    /// The connection failed.
    #[error("failed to connect to {address}: {reason}")]
    NoConnection {
        /// The dialed address.
        address: String,
        /// The transport error.
        reason: String,
    },
    /// The node at the address rejected the link.
    #[error("{address} rejected the link: {reason}")]
    Rejected {
        /// The dialed address.
        address: String,
        /// The reason given by the other node.
        reason: String,
    },
}

/// All links of a node. Cheap to clone.
#[derive(Clone)]
pub struct Links(Arc<Inner>);

struct Inner {
    local_node: NodeId,
    limits: LinkLimits,
    dial: Arc<dyn Dial>,
    local_service: OnceLock<Arc<dyn Service>>,
    /// One link for each node and lane that has ever been called, so at most three per node in the
    /// cluster.
    links: Mutex<BTreeMap<(NodeId, Lane), Arc<Link>>>,
    next_id: AtomicU64,
    /// See [`Peers::unreachable_nodes`].
    unreachable: watch::Sender<BTreeSet<NodeId>>,
    seed: u64,
    shutdown: CancellationToken,
}

struct Link {
    /// The calling side of the link. `None` from a failed dial attempt until the next successful
    /// one.
    caller: Mutex<Option<Arc<Caller>>>,
    /// Whether the last dial attempt failed.
    has_failed: AtomicBool,
    credits: Arc<Credits>,
    open_calls: ::metrics::Gauge,
}

impl Links {
    /// Creates the links of `local_node`. `seed` seeds the backoff jitter. Canceling `shutdown`
    /// closes the links permanently.
    #[must_use]
    pub fn new(
        local_node: NodeId,
        limits: LinkLimits,
        dial: Arc<dyn Dial>,
        seed: u64,
        shutdown: CancellationToken,
    ) -> Self {
        Self(Arc::new(Inner {
            local_node,
            limits,
            dial,
            local_service: OnceLock::new(),
            links: Mutex::default(),
            next_id: AtomicU64::new(1),
            unreachable: watch::Sender::default(),
            seed,
            shutdown,
        }))
    }

    /// Sets the service that handles this node's calls to itself. Until it is set, those calls fail
    /// with [`Error::Unreachable`]. The service can only be set once; later attempts are ignored.
    pub fn set_local_service(&self, service: Arc<dyn Service>) {
        let _ = self.0.local_service.set(service);
    }

    fn link(&self, node: NodeId, lane: Lane) -> Arc<Link> {
        let mut links = self.0.links.lock();
        let link = links.entry((node, lane)).or_insert_with(|| {
            let (caller, frames) = self.0.new_caller(node);
            let link = Arc::new(Link {
                caller: Mutex::new(Some(Arc::clone(&caller))),
                has_failed: AtomicBool::new(false),
                credits: Credits::new(self.0.limits.open_calls_max),
                open_calls: metrics::OPEN_CALLS.of(lane.as_str()),
            });
            let redialer = Redialer {
                inner: Arc::clone(&self.0),
                link: Arc::clone(&link),
                node,
                lane,
            };
            tokio::spawn(redialer.run(caller, frames));
            link
        });
        Arc::clone(link)
    }

    /// Returns the calling side of the link, if the link is open.
    fn open_caller(&self, node: NodeId, lane: Lane) -> Option<Arc<Caller>> {
        let links = self.0.links.lock();
        links.get(&(node, lane))?.caller.lock().clone()
    }

    fn allocate_id(&self) -> u64 {
        self.0.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Calls this node's own service, with the same limits as a call over a link.
    async fn call_local(
        &self,
        service: &dyn Service,
        lane: Lane,
        deadline: Duration,
        request: Request,
    ) -> Result<Response, Error> {
        let local_node = self.0.local_node;
        let link = self.link(local_node, lane);
        let _credit = link
            .credits
            .try_acquire(&request)
            .ok_or(Error::Overloaded(local_node))?;
        let _open_call = GaugeGuard::new(&link.open_calls);
        let deadline = self.0.limits.extend(deadline, lane);
        let response = tokio::time::timeout(deadline, service.call(local_node, request));
        match self.0.shutdown.run_until_cancelled(response).await {
            Some(response) => response.map_err(|_| Error::TimedOut(local_node)),
            None => Err(Error::Unreachable(local_node)),
        }
    }

    /// Calls a node over its link. `setup` runs on the link before the request is sent.
    async fn call_over_link<T>(
        &self,
        node: NodeId,
        lane: Lane,
        deadline: Duration,
        request: Request,
        setup: impl FnOnce(&Arc<Caller>) -> Result<T, Error> + Send,
    ) -> Result<(T, Response), Error> {
        let link = self.link(node, lane);
        let credit = link.credits.try_acquire(&request);
        let credit = credit.ok_or(Error::Overloaded(node))?;
        let _open_call = GaugeGuard::new(&link.open_calls);
        let caller = link.caller.lock().clone().ok_or(Error::Unreachable(node))?;
        let setup = setup(&caller)?;
        let deadline = self.0.limits.extend(deadline, lane);
        let response = caller
            .call(self.allocate_id(), deadline, request, credit)
            .await?;
        Ok((setup, response))
    }
}

impl Peers for Links {
    fn call(
        &self,
        node: NodeId,
        lane: Lane,
        deadline: Duration,
        request: Request,
    ) -> BoxFuture<'_, Result<Response, Error>> {
        Box::pin(async move {
            let outcome = match self
                .0
                .local_service
                .get()
                .filter(|_| node == self.0.local_node)
            {
                Some(service) => {
                    self.call_local(service.as_ref(), lane, deadline, request)
                        .await
                }
                None => {
                    let result = self
                        .call_over_link(node, lane, deadline, request, |_| Ok(()))
                        .await;
                    result.map(|((), response)| response)
                }
            };
            outcome.inspect_err(count_failure)
        })
    }

    fn attach(
        &self,
        node: NodeId,
        deadline: Duration,
        mut request: AttachRequest,
        pushes: PushSink,
    ) -> BoxFuture<'_, Result<(AttachmentId, AttachResponse), Error>> {
        Box::pin(async move {
            let attachment_id = self.allocate_id();
            request.attachment = attachment_id;
            let detach = Detach {
                attachment: attachment_id,
                shard: request.shard,
            };
            let request = Request {
                request: Some(RequestKind::Attach(request)),
            };
            let result = self
                .call_over_link(node, Lane::Traffic, deadline, request, |caller| {
                    caller.open_attachment(detach, pushes)
                })
                .await;
            let (attachment, response) = result.inspect_err(count_failure)?;
            let response = match response.response {
                Some(ResponseKind::Attach(response)) => response,
                Some(ResponseKind::Failure(failure)) => return Err(Error::Failed(node, failure)),
                _ => return Err(Error::Failed(node, Failure::default())),
            };
            if response.error.is_none() {
                attachment.keep();
            }
            Ok((AttachmentId(attachment_id), response))
        })
    }

    fn grant(&self, node: NodeId, grant: GrantCredits) {
        if let Some(caller) = self.open_caller(node, Lane::Traffic) {
            caller.grant(grant);
        }
    }

    fn detach(&self, node: NodeId, detach: Detach) {
        if let Some(caller) = self.open_caller(node, Lane::Traffic) {
            caller.detach(detach);
        }
    }

    fn unreachable_nodes(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.0.unreachable.subscribe()
    }
}

impl Inner {
    /// Creates the calling side of a link that has not been dialed yet. Calls can be queued on it
    /// right away.
    fn new_caller(&self, node: NodeId) -> (Arc<Caller>, FrameQueue) {
        Caller::new(node, &self.limits, self.shutdown.child_token())
    }

    async fn dial(
        &self,
        node: NodeId,
        lane: Lane,
        frames: FrameQueue,
    ) -> Result<BoxStream<'static, Frame>, DialError> {
        metrics::REDIALS.of(lane.as_str()).increment(1);
        if node != self.local_node {
            return self.dial.dial(node, lane, frames).await;
        }
        let service = self.local_service.get().ok_or(DialError::UnknownAddress)?;
        let link = LinkId::loopback(lane);
        let closed = self.shutdown.child_token();
        let (callee, responses) =
            Callee::new(node, lane, link, Arc::clone(service), &self.limits, closed);
        tokio::spawn(callee.run(frames));
        Ok(responses.boxed())
    }
}

/// Task that keeps one link open by redialing it.
struct Redialer {
    inner: Arc<Inner>,
    link: Arc<Link>,
    node: NodeId,
    lane: Lane,
}

impl Redialer {
    /// Runs until shutdown.
    async fn run(self, caller: Arc<Caller>, frames: FrameQueue) {
        let shutdown = self.inner.shutdown.clone();
        shutdown
            .run_until_cancelled(self.maintain(caller, frames))
            .await;
        if let Some(caller) = self.publish(None) {
            caller.close();
        }
    }

    /// Dials, reads until the link breaks, and redials.
    async fn maintain(&self, mut caller: Arc<Caller>, mut frames: FrameQueue) {
        let mut backoff = Backoff::new(&self.inner, self.node, self.lane);
        loop {
            match self.inner.dial(self.node, self.lane, frames).await {
                Ok(incoming) => {
                    let opened_at = Instant::now();
                    self.set_unreachable(false);
                    self.publish(Some(Arc::clone(&caller)));
                    self.read(&caller, incoming).await;
                    if opened_at.elapsed() >= backoff.max() {
                        backoff.reset();
                        let (next_caller, next_frames) = self.inner.new_caller(self.node);
                        // Publish the new link first, so that callers that wake up when the old
                        // link closes find the new one.
                        self.publish(Some(Arc::clone(&next_caller)));
                        caller.close();
                        (caller, frames) = (next_caller, next_frames);
                        continue;
                    }
                    // The link broke soon after it opened: back off here too, to avoid a tight
                    // loop.
                    self.publish(None);
                }
                Err(error) => {
                    self.set_unreachable(true);
                    // Log only the first failure in a row.
                    if self.publish(None).is_some() {
                        let node = self.node;
                        let lane = self.lane.as_str();
                        tracing::warn!(%node, lane, %error, "failed to open a peer link");
                    }
                }
            }
            caller.close();
            backoff.wait().await;
            (caller, frames) = self.inner.new_caller(self.node);
        }
    }

    async fn read(&self, caller: &Caller, mut incoming: BoxStream<'static, Frame>) {
        let _open_link = GaugeGuard::new(&metrics::LINKS.of(self.lane.as_str()));
        while let Some(frame) = incoming.next().await {
            caller.handle_frame(frame);
        }
    }

    /// Records the result of a dial attempt (see [`Peers::unreachable_nodes`]).
    fn set_unreachable(&self, has_failed: bool) {
        let links = self.inner.links.lock();
        self.link.has_failed.store(has_failed, Ordering::Relaxed);
        let is_unreachable = [Lane::Control, Lane::Traffic].into_iter().any(|lane| {
            let link = links.get(&(self.node, lane));
            link.is_some_and(|link| link.has_failed.load(Ordering::Relaxed))
        });
        self.inner.unreachable.send_if_modified(|nodes| {
            if is_unreachable {
                nodes.insert(self.node)
            } else {
                nodes.remove(&self.node)
            }
        });
    }

    /// Sets the link that callers use, and returns the previous one.
    fn publish(&self, caller: Option<Arc<Caller>>) -> Option<Arc<Caller>> {
        std::mem::replace(&mut *self.link.caller.lock(), caller)
    }
}

/// Exponential backoff between dial attempts, capped at `redial_max_ms`. Half of each delay is
/// jitter, so that the other nodes do not all dial a restarted node at the same time.
struct Backoff {
    next_ms: u64,
    min_ms: u64,
    max_ms: u64,
    rng: SmallRng,
}

impl Backoff {
    fn new(inner: &Inner, node: NodeId, lane: Lane) -> Self {
        let node_hash = node.as_bytes().iter().fold(0, |sum: u64, &byte| {
            sum.wrapping_mul(31).wrapping_add(byte.into())
        });
        Self {
            next_ms: inner.limits.redial_min_ms,
            min_ms: inner.limits.redial_min_ms,
            max_ms: inner.limits.redial_max_ms,
            rng: SmallRng::seed_from_u64(inner.seed ^ node_hash ^ lane as u64),
        }
    }

    fn max(&self) -> Duration {
        Duration::from_millis(self.max_ms)
    }

    fn reset(&mut self) {
        self.next_ms = self.min_ms;
    }

    async fn wait(&mut self) {
        let wait_ms = self
            .rng
            .random_range(self.next_ms.div_ceil(2)..=self.next_ms);
        self.next_ms = (self.next_ms * 2).min(self.max_ms);
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
    }
}

fn count_failure(error: &Error) {
    let reason = match error {
        Error::Unreachable(_) => "unreachable",
        Error::TimedOut(_) => "timed_out",
        Error::Overloaded(_) => "overloaded",
        Error::TooLarge(_) => "too_large",
        Error::Failed(..) => "failed",
    };
    metrics::FAILED_CALLS.of(reason).increment(1);
}
