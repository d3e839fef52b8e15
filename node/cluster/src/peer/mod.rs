//! Links between nodes. They carry calls with deadlines and pushes for attachments, multiplexed
//! over long-lived streams.
//!
//! Higher layers use two traits: [`Peers`] sends requests to other nodes, and [`Service`] handles
//! requests from them. [`Links`] implements [`Peers`] over any transport that implements [`Dial`]:
//! [`grpc`] between real nodes, and [`simulated_network`] in tests that run an entire cluster on
//! one thread.
//!
//! Messages from one node to another on the same lane arrive in order, or the link breaks. A broken
//! link immediately fails its open calls and ends its attachments. A call either gets a response or
//! fails at its deadline. A link reads the next call without waiting for earlier calls to finish,
//! and every queue is bounded. Queued messages are batched into one frame.
//!
//! ```text
//! Links -> Caller -> FrameQueue ~~ stream ~~> Callee -> Service
//!          Caller <~~ stream ~~ FrameQueue <- Callee <-
//! ```

mod callee;
mod caller;
mod frame_queue;
#[cfg(any(test, feature = "test-util"))]
pub mod fuzzing;
pub mod grpc;
mod instances;
mod links;
mod open_call_limits;
mod rollback_detection;
pub mod server;
#[cfg(any(test, feature = "test-util"))]
pub mod simulated_network;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

pub use frame_queue::FrameQueue;
use futures::Stream;
use futures::future::BoxFuture;
pub use instances::{DuplicateNode, Instances};
pub use links::{Dial, DialError, Links};
pub use rollback_detection::SyncCounts;
use roost_base::config;
use roost_base::ids::NodeId;
use roost_proto::peer::{
    AttachRequest, AttachResponse, Detach, Failure, Frame, GrantCredits, Push, Request, Response,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tonic::metadata::MetadataMap;

/// Maximum size of a message, and therefore of a frame, in either direction. A frame is limited to
/// [`LinkLimits::frame_bytes_max`] unless it holds a single larger message. The largest message is
/// a Raft append request with one proposal, which holds up to 1 MiB of commands or a single larger
/// command. The rest of the limit is headroom for the encoding.
pub const MESSAGE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Size of a message that needs a full-size packet, even on a network with jumbo frames.
pub const FULL_PACKET_BYTES: usize = 10_000;

/// Limits on a node's links. Only tests override the defaults, except as in [`LinkLimits::new`].
#[derive(Clone, Copy, Debug)]
pub struct LinkLimits {
    /// Maximum number of open calls to one node on one stream, enforced by both nodes. Above this
    /// limit, callers get [`Error::Overloaded`]. One eighth is reserved for calls other than client
    /// requests. Requests to a single shard may not use more calls than are still free for other
    /// shards.
    pub open_calls_max: usize,
    /// Maximum number of messages per frame. The rest go into the next frame.
    pub frame_messages_max: usize,
    /// Maximum frame size in bytes, unless a single message is larger.
    pub frame_bytes_max: usize,
    /// Initial backoff before redialing a broken link, in milliseconds. It doubles with each
    /// attempt, with jitter.
    pub redial_min_ms: u64,
    /// Maximum backoff before redialing a broken link, in milliseconds.
    pub redial_max_ms: u64,
    /// Shortest deadline of a call. Shorter ones are extended, so that no caller has to know how
    /// far apart the nodes are.
    pub deadline_min: Duration,
}

impl LinkLimits {
    /// Returns the limits for the round-trip time that the election timeout implies.
    #[must_use]
    pub fn new(raft: &config::Raft) -> Self {
        Self {
            deadline_min: raft.call_timeout_min(),
            ..Self::default()
        }
    }

    /// Applies [`LinkLimits::deadline_min`]. A bulk call gets four times as long, because it may
    /// have to wait for its link to open, and then for TCP's slow start (RFC 5681, section 3.1).
    fn extend(&self, deadline: Duration, lane: Lane) -> Duration {
        deadline.max(match lane {
            Lane::Control | Lane::Traffic => self.deadline_min,
            Lane::Bulk => self.deadline_min * 4,
        })
    }
}

impl Default for LinkLimits {
    fn default() -> Self {
        Self {
            // Enough for two shards with full proposal queues.
            open_calls_max: 8_192,
            frame_messages_max: 1_024,
            // A larger frame would delay the messages queued behind it.
            frame_bytes_max: 1 << 20,
            // A process that restarts on the same host responds within tens of milliseconds.
            redial_min_ms: 20,
            // Shorter than the election timeout, so that a returning node is contacted by its
            // leader before it starts an election.
            redial_max_ms: 250,
            deadline_min: Duration::ZERO,
        }
    }
}

/// Timeouts for connections between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// Timeout for establishing a TCP connection. If a host is down, the attempt to connect to the
    /// node's next known address is delayed by this long.
    connect: Duration,
    /// Timeout for opening a link or for an introduction, which take four round trips (TCP, TLS and
    /// the first call). A name lookup that takes longer serves a later attempt.
    open: Duration,
    /// Time without a message after which each side of a link sends an empty frame.
    keep_alive_interval: Duration,
    /// Time without any received bytes after which a connection is closed. Waiting for the response
    /// to a ping would close busy links, because the ping queues behind their entries.
    keep_alive_timeout: Duration,
}

impl Timeouts {
    /// Timeouts for round trips of up to 100 ms.
    pub const LOCAL: Self = Self {
        connect: Duration::from_secs(1),
        open: Duration::from_secs(2),
        keep_alive_interval: Duration::from_millis(500),
        keep_alive_timeout: Duration::from_secs(2),
    };

    /// Returns the timeouts for the round-trip time that the election timeout implies.
    #[must_use]
    pub fn new(raft: &config::Raft) -> Self {
        Self {
            connect: raft.scale(Self::LOCAL.connect),
            open: raft.scale(Self::LOCAL.open),
            keep_alive_interval: raft.scale(Self::LOCAL.keep_alive_interval),
            keep_alive_timeout: raft.scale(Self::LOCAL.keep_alive_timeout),
        }
    }

    /// Fills the pauses in `frames` with empty frames.
    fn keep_alive(self, frames: FrameQueue) -> impl Stream<Item = Frame> + Send + use<> {
        use tokio_stream::StreamExt as _;
        let interval = self.keep_alive_interval;
        let mut ticks = tokio::time::interval_at(Instant::now() + interval, interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        frames
            .timeout_repeating(ticks)
            .map(Result::unwrap_or_default)
    }
}

/// The stream that carries a call. Each lane has its own stream, so that log entries do not block
/// heartbeats and snapshots do not block log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Heartbeats, votes, leadership transfers, clock readings.
    Control,
    /// Log entries, requests, deliveries.
    Traffic,
    /// Snapshots, which are rate-limited.
    Bulk,
}

impl Lane {
    /// Whether a link opens only if [`FULL_PACKET_BYTES`] pass in both directions, like IS-IS's
    /// hello padding (RFC 3719, section 6). A path that drops large packets then fails cleanly,
    /// instead of reconnecting and stalling forever. The control lane still works on such a path,
    /// so that the two nodes can tell each other.
    fn needs_full_packets(self) -> bool {
        self != Self::Control
    }

    /// Adds the padding for [`Lane::needs_full_packets`] to the request or response that opens a
    /// link.
    fn pad(self, metadata: &mut MetadataMap) {
        // HPACK's Huffman code for this letter has eight bits (RFC 7541, appendix B).
        if self.needs_full_packets()
            && let Ok(padding) = "X".repeat(FULL_PACKET_BYTES).parse()
        {
            metadata.insert("roost-padding", padding);
        }
    }

    /// Returns the lane's name for metrics and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Traffic => "traffic",
            Self::Bulk => "bulk",
        }
    }
}

/// Error for a call that did not get a response. The other node may still have executed the
/// request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// There is no link to the node, or the link broke.
    #[error("node {0} is unreachable")]
    Unreachable(NodeId),
    /// The deadline passed.
    #[error("node {0} did not respond in time")]
    TimedOut(NodeId),
    /// This node already has the maximum number of open calls to that node.
    #[error("too many pending calls to node {0}")]
    Overloaded(NodeId),
    /// The request exceeds [`MESSAGE_BYTES_MAX`]. This is a bug in the caller, and retrying does
    /// not help.
    #[error("request for node {0} exceeds {MESSAGE_BYTES_MAX} bytes")]
    TooLarge(NodeId),
    /// The other node responded with a failure and did not create an attachment. Only
    /// [`Peers::attach`] returns this error; [`Peers::call`] returns a failure as a response.
    #[error("failed to attach to node {0}: {message}", message = .1.message)]
    Failed(NodeId, Failure),
}

/// Channel for an attachment's pushes. It is bounded by the windows that the session granted for
/// entries and notices. When the link breaks, the sender is dropped, the receiver ends, and the
/// session reattaches. Each session has one channel and most sessions are idle, so this uses a
/// channel type that does not allocate a buffer while empty.
pub type PushSink = futures::channel::mpsc::UnboundedSender<Push>;

/// Sends requests to other nodes.
pub trait Peers: Send + Sync + 'static {
    /// Sends a request to a node and waits for the response until the deadline, which is at least
    /// [`LinkLimits::deadline_min`].
    fn call(
        &self,
        node: NodeId,
        lane: Lane,
        deadline: Duration,
        request: Request,
    ) -> BoxFuture<'_, Result<Response, Error>>;

    /// Creates an attachment on a node. Pushes go to `pushes` until the node rejects the
    /// attachment, [`Peers::detach`] is called, or the link breaks. The implementation sets
    /// `request.attachment` to a number that is unique on the link, and returns it as the
    /// [`AttachmentId`]. A push may arrive before the response. If the response does not arrive or
    /// the caller drops the future, the attachment is detached.
    fn attach(
        &self,
        node: NodeId,
        deadline: Duration,
        request: AttachRequest,
        pushes: PushSink,
    ) -> BoxFuture<'_, Result<(AttachmentId, AttachResponse), Error>>;

    /// Extends an attachment's window. Best effort: a broken link ends the attachment anyway.
    fn grant(&self, node: NodeId, grant: GrantCredits);

    /// Ends an attachment whose session has ended. Best effort, like [`Peers::grant`].
    fn detach(&self, node: NodeId, detach: Detach);

    /// Watches the set of nodes whose control or traffic link broke or never opened, and has not
    /// been redialed successfully since. If only the process died, the node is listed immediately,
    /// because its host resets the link and refuses new connections. If the host or the network
    /// failed, the node is listed when a dial times out. A listed node is not necessarily dead: it
    /// may still be able to reach this node.
    fn unreachable_nodes(&self) -> watch::Receiver<BTreeSet<NodeId>>;
}

/// An attachment's number on its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttachmentId(pub u64);

/// Identifies an incoming link on the called node, which sends pushes over it. When the link
/// breaks, [`Service::link_closed`] ends its attachments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

impl LinkId {
    /// First id for links from other nodes. Lower ids are the node's loopback links.
    const FIRST_REMOTE: u64 = 3;

    /// Returns the id of the node's link to itself on this lane.
    fn loopback(lane: Lane) -> Self {
        Self(lane as u64)
    }
}

/// Channel that sends the pushes for an incoming link's attachments. Bounded by the credit that the
/// sessions granted.
pub type LinkPushes = mpsc::UnboundedSender<Push>;

/// Handles requests from other nodes.
pub trait Service: Send + Sync + 'static {
    /// Handles a request. Each request runs in its own task, so that a slow shard does not delay
    /// the others. Requests on one link are *started* in the order they were sent. The future is
    /// dropped when the caller's deadline passes.
    fn call(&self, from: NodeId, request: Request) -> BoxFuture<'static, Response>;

    /// Like [`Service::call`], for an [`AttachRequest`]. The pushes go back over `link`.
    fn attach(
        &self,
        from: NodeId,
        link: LinkId,
        pushes: LinkPushes,
        request: AttachRequest,
    ) -> BoxFuture<'static, Response>;

    /// Extends an attachment's window.
    fn grant(&self, link: LinkId, grant: GrantCredits);

    /// Ends an attachment whose session has ended.
    fn detach(&self, link: LinkId, detach: Detach);

    /// Ends all attachments of a link that has closed.
    fn link_closed(&self, link: LinkId);
}
