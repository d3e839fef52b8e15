//! Simulated in-process network that runs on tokio's clock. Tests can add latency, block or degrade
//! traffic in one direction, or crash nodes.
//!
//! Links behave like real connections: messages arrive in order, or the link breaks. A partition
//! holds frames back. If it lasts longer than [`Network::BREAK_AFTER`], all links between the two
//! nodes break in both directions, as real links do when pings time out. With a paused clock, a
//! single thread and a fixed seed, runs are deterministic.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_base::ids::NodeId;
use roost_proto::peer::{Frame, Message, message, raft_request, request};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::callee::Callee;
use super::{Dial, DialError, FrameQueue, Lane, LinkId, LinkLimits, Links, Service, Timeouts};

/// Size of the largest frame that passes [`Degradation::DropsLargePackets`].
const SMALL_FRAME_BYTES_MAX: usize = 1_400;

/// A fault under which the path from one node to another half works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Degradation {
    /// Log entries vanish. Heartbeats and all other messages pass, and the links stay open.
    DropsEntries,
    /// A path MTU black hole: a frame that needs a full-size packet stalls its link until the link
    /// breaks.
    DropsLargePackets,
    /// Each link carries this many bytes per second.
    Narrow(u32),
}

/// The simulated network. Cheap to clone.
#[derive(Clone)]
pub struct Network(Arc<Inner>);

struct Inner {
    state: Mutex<Topology>,
    /// Releases held frames when a partition heals. It wakes waiters in order, which keeps the
    /// simulation deterministic.
    healed: Notify,
    limits: LinkLimits,
}

struct Topology {
    nodes: BTreeMap<NodeId, Arc<dyn Service>>,
    blocked: BTreeSet<(NodeId, NodeId)>,
    degraded: BTreeMap<(NodeId, NodeId), Degradation>,
    delay_ms: RangeInclusive<u64>,
    /// Fraction of snapshot chunks to corrupt with a bit flip, and the number corrupted so far.
    bit_flips: (f64, u64),
    /// Open links: the dialing node, the dialed node, and the token that closes the link.
    links: Vec<(NodeId, NodeId, CancellationToken)>,
    next_link: u64,
    rng: SmallRng,
}

impl Network {
    /// Time that a partition must last before links break. It models the ping timeout of real
    /// links.
    pub const BREAK_AFTER: Duration = Duration::from_millis(1500);

    /// Creates a network with no nodes and no delay.
    #[must_use]
    pub fn new(seed: u64, limits: LinkLimits) -> Self {
        Self(Arc::new(Inner {
            state: Mutex::new(Topology {
                nodes: BTreeMap::new(),
                blocked: BTreeSet::new(),
                degraded: BTreeMap::new(),
                delay_ms: 0..=0,
                bit_flips: (0.0, 0),
                links: Vec::new(),
                next_link: LinkId::FIRST_REMOTE,
                rng: SmallRng::seed_from_u64(seed),
            }),
            healed: Notify::new(),
            limits,
        }))
    }

    /// Creates a node's links. [`Network::serve`] sets the service that handles requests from other
    /// nodes.
    #[must_use]
    pub fn links(&self, local_node: NodeId, shutdown: CancellationToken) -> Links {
        let dialer = MemoryDialer {
            local_node,
            network: self.clone(),
        };
        let seed = self.0.state.lock().rng.random();
        Links::new(local_node, self.0.limits, Arc::new(dialer), seed, shutdown)
    }

    /// Makes a node reachable. Must be called again after a crash.
    pub fn serve(&self, node: NodeId, service: Arc<dyn Service>) {
        self.0.state.lock().nodes.insert(node, service);
    }

    /// Crashes a node: its links break immediately, and it is unreachable until [`Network::serve`]
    /// is called again.
    pub fn crash(&self, node: NodeId) {
        self.0.state.lock().nodes.remove(&node);
        self.break_links(|from, to| from == node || to == node);
    }

    /// Delays each subsequent frame by a random time in this range. Frames on a link stay in order.
    pub fn set_delay(&self, delay_ms: RangeInclusive<u64>) {
        self.0.state.lock().delay_ms = delay_ms;
    }

    /// Flips a bit in this fraction of subsequent snapshot chunks.
    pub fn corrupt_snapshots(&self, fraction: f64) {
        self.0.state.lock().bit_flips.0 = fraction;
    }

    /// Returns the number of snapshot chunks that arrived with a flipped bit.
    #[must_use]
    pub fn flipped_bits(&self) -> u64 {
        self.0.state.lock().bit_flips.1
    }

    /// Holds back all frames from `from` to `to` until [`Network::heal`] is called. The other
    /// direction keeps working until the links break.
    pub fn block(&self, from: NodeId, to: NodeId) {
        if !self.0.state.lock().blocked.insert((from, to)) {
            return;
        }
        let network = self.clone();
        tokio::spawn(async move {
            let healed = network.wait_until_unblocked(from, to);
            if tokio::time::timeout(Self::BREAK_AFTER, healed)
                .await
                .is_err()
            {
                network.break_links(|a, b| (a, b) == (from, to) || (a, b) == (to, from));
            }
        });
    }

    /// Blocks traffic in both directions.
    pub fn partition(&self, a: NodeId, b: NodeId) {
        self.block(a, b);
        self.block(b, a);
    }

    /// Degrades the path from `from` to `to` until [`Network::heal`] is called.
    pub fn degrade(&self, from: NodeId, to: NodeId, degradation: Degradation) {
        self.0.state.lock().degraded.insert((from, to), degradation);
    }

    /// Heals all partitions and degraded paths.
    pub fn heal(&self) {
        let degraded = std::mem::take(&mut self.0.state.lock().degraded);
        // A link that has lost messages must not stay open.
        self.break_links(|from, to| degraded.get(&(from, to)) == Some(&Degradation::DropsEntries));
        self.0.state.lock().blocked.clear();
        self.0.healed.notify_waiters();
    }

    /// Breaks all current links between two nodes. The nodes can redial immediately.
    pub fn reset(&self, a: NodeId, b: NodeId) {
        self.break_links(|from, to| (from, to) == (a, b) || (from, to) == (b, a));
    }

    fn is_blocked(&self, from: NodeId, to: NodeId) -> bool {
        self.0.state.lock().blocked.contains(&(from, to))
    }

    fn degradation(&self, from: NodeId, to: NodeId) -> Option<Degradation> {
        self.0.state.lock().degraded.get(&(from, to)).copied()
    }

    fn break_links(&self, matches: impl Fn(NodeId, NodeId) -> bool) {
        let mut broken_links = Vec::new();
        self.0.state.lock().links.retain(|(from, to, closed)| {
            let should_break = matches(*from, *to);
            if should_break {
                broken_links.push(closed.clone());
            }
            !should_break && !closed.is_cancelled()
        });
        for closed in broken_links {
            closed.cancel();
        }
    }

    fn random_delay(&self) -> Duration {
        let mut state = self.0.state.lock();
        let delay_ms = state.delay_ms.clone();
        Duration::from_millis(state.rng.random_range(delay_ms))
    }

    /// Delivers the frames of one direction of a link, each at its arrival time.
    fn forward(
        &self,
        from: NodeId,
        to: NodeId,
        lane: Lane,
        closed: CancellationToken,
        frames: impl Stream<Item = Frame> + Send + Unpin + 'static,
    ) -> BoxStream<'static, Frame> {
        let arrivals = self.schedule_arrivals(from, to, lane, frames, closed.clone());
        let network = self.clone();
        stream::unfold(
            (arrivals, network, closed),
            move |(mut arrivals, network, closed)| async move {
                let arrival = closed.run_until_cancelled(async {
                    let (arrival_time, frame) = arrivals.recv().await?;
                    tokio::time::sleep_until(arrival_time).await;
                    network.wait_until_unblocked(from, to).await;
                    Some(frame)
                });
                let frame = arrival.await.flatten()?;
                Some((frame, (arrivals, network, closed)))
            },
        )
        .boxed()
    }

    /// Assigns each sent frame an arrival time, never earlier than that of the previous frame.
    fn schedule_arrivals(
        &self,
        from: NodeId,
        to: NodeId,
        lane: Lane,
        mut frames: impl Stream<Item = Frame> + Send + Unpin + 'static,
        closed: CancellationToken,
    ) -> mpsc::UnboundedReceiver<(Instant, Frame)> {
        // The channel is bounded by the permits and flow-control windows that limit the messages in
        // these frames.
        let (sender, arrivals) = mpsc::unbounded_channel();
        let network = self.clone();
        tokio::spawn(async move {
            let mut last_arrival = Instant::now();
            while let Some(Some(mut frame)) = closed.run_until_cancelled(frames.next()).await {
                network.flip_bits(&mut frame);
                match network.degradation(from, to) {
                    Some(Degradation::DropsEntries) if lane == Lane::Traffic => {
                        frame.messages.retain_mut(|it| raft_body(it).is_none());
                    }
                    Some(Degradation::DropsLargePackets)
                        if frame.encoded_len() > SMALL_FRAME_BYTES_MAX =>
                    {
                        tokio::time::sleep(Self::BREAK_AFTER).await;
                        return closed.cancel();
                    }
                    Some(Degradation::Narrow(rate)) => {
                        let seconds = frame.encoded_len() as f64 / f64::from(rate);
                        tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
                    }
                    _ => {}
                }
                last_arrival = last_arrival.max(Instant::now() + network.random_delay());
                if sender.send((last_arrival, frame)).is_err() {
                    break;
                }
            }
        });
        arrivals
    }

    fn flip_bits(&self, frame: &mut Frame) {
        let Topology { bit_flips, rng, .. } = &mut *self.0.state.lock();
        for chunk in frame.messages.iter_mut().filter_map(snapshot_chunk) {
            if bit_flips.0 > 0.0 && rng.random_bool(bit_flips.0) {
                let mut bytes = chunk.to_vec();
                let bit = rng.random_range(0..bytes.len() * 8);
                bytes[bit / 8] ^= 1 << (bit % 8);
                *chunk = bytes.into();
                bit_flips.1 += 1;
            }
        }
    }

    async fn wait_until_unblocked(&self, from: NodeId, to: NodeId) {
        loop {
            // Register before the check, so that a partition that heals between the check and the
            // wait is not missed.
            let healed = self.0.healed.notified();
            if !self.is_blocked(from, to) {
                return;
            }
            healed.await;
        }
    }
}

struct MemoryDialer {
    local_node: NodeId,
    network: Network,
}

impl MemoryDialer {
    async fn open(
        &self,
        node: NodeId,
        lane: Lane,
        frames: FrameQueue,
    ) -> Result<BoxStream<'static, Frame>, DialError> {
        let network = &self.network;
        // Simulate one round trip for the handshake.
        tokio::time::sleep(network.random_delay() + network.random_delay()).await;
        if network.is_blocked(self.local_node, node) || network.is_blocked(node, self.local_node) {
            tokio::time::sleep(Timeouts::LOCAL.connect).await;
            return Err(no_connection(node, "network partitioned"));
        }
        let paths = [(self.local_node, node), (node, self.local_node)];
        let drops_large_packets =
            |(from, to)| network.degradation(from, to) == Some(Degradation::DropsLargePackets);
        if lane.needs_full_packets() && paths.into_iter().any(drops_large_packets) {
            tokio::time::sleep(Network::BREAK_AFTER).await;
            return Err(no_connection(node, "the padding was dropped"));
        }
        let closed = CancellationToken::new();
        let (service, link) = {
            let mut state = network.0.state.lock();
            let service = state.nodes.get(&node).cloned();
            let service = service.ok_or_else(|| no_connection(node, "node is down"))?;
            let link = LinkId(state.next_link);
            state.next_link += 1;
            state.links.push((self.local_node, node, closed.clone()));
            (service, link)
        };
        let (callee, responses) = Callee::new(
            self.local_node,
            lane,
            link,
            service,
            &network.0.limits,
            closed.clone(),
        );
        tokio::spawn(callee.run(network.forward(
            self.local_node,
            node,
            lane,
            closed.clone(),
            frames,
        )));
        Ok(network.forward(node, self.local_node, lane, closed, responses))
    }
}

impl Dial for MemoryDialer {
    fn dial(
        &self,
        node: NodeId,
        lane: Lane,
        frames: FrameQueue,
    ) -> BoxFuture<'_, Result<BoxStream<'static, Frame>, DialError>> {
        Box::pin(self.open(node, lane, frames))
    }
}

/// Returns the snapshot chunk in a message, if any.
fn snapshot_chunk(message: &mut Message) -> Option<&mut Bytes> {
    match raft_body(message)? {
        raft_request::Body::SnapshotChunk(chunk) => Some(chunk),
        _ => None,
    }
}

/// Returns the body of the Raft request in a message, if any.
fn raft_body(message: &mut Message) -> Option<&mut raft_request::Body> {
    let Some(message::Message::Call(call)) = &mut message.message else {
        return None;
    };
    match call.request.as_mut()?.request.as_mut()? {
        request::Request::Raft(raft) => raft.body.as_mut(),
        _ => None,
    }
}

fn no_connection(node: NodeId, reason: &str) -> DialError {
    DialError::NoConnection {
        address: node.to_string(),
        reason: reason.to_owned(),
    }
}
