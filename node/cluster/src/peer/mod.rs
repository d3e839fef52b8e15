//! Links between nodes: calls with deadlines, and pushes for attachments, over long-lived streams.
//!
//! The layers above use two traits: [`Peers`] sends requests to other nodes, and [`Service`] answers requests from
//! them. [`Links`] implements [`Peers`] over any transport that implements [`Dial`]: [`grpc`] between real nodes,
//! [`memory`] in tests that run a whole cluster in one thread.
//!
//! Messages that one node sends to another on one lane arrive in order, or the link breaks. A broken link fails its open
//! calls and ends its attachments at once. A call gets an answer or fails at its deadline. A link reads the next call
//! without waiting for earlier ones, and every queue is bounded. Messages that wait to be sent leave together in one frame.
//!
//! ```text
//! Links -> Caller -> FrameQueue ~~ stream ~~> Callee -> Service
//!          Caller <~~ stream ~~ FrameQueue <- Callee <-
//! ```

mod callee;
mod caller;
mod credits;
mod frames;
#[doc(hidden)]
pub mod fuzzing;
pub mod grpc;
mod links;
pub mod memory;
mod rollback_detection;
pub mod server;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

pub use frames::FrameQueue;
use futures::future::BoxFuture;
pub use links::{Dial, DialError, Links};
pub use rollback_detection::SyncCounts;
use roost_base::types::NodeId;
use roost_proto::peer::{
    AttachRequest, AttachResponse, Detach, Failure, Grant, Push, Request, Response,
};
use tokio::sync::{mpsc, watch};

/// Largest message, and so the largest frame, in either direction. A frame has at most [`LinkLimits::frame_bytes_max`], unless
/// it holds one larger message. The largest message is an append of one proposal, which has 1 MiB, or a single larger command.
/// The rest is room for the encoding.
pub const MESSAGE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Bounds of the links of a node. Every node uses the default; tests set others.
#[derive(Clone, Copy, Debug)]
pub struct LinkLimits {
    /// Open calls to one node on one stream, enforced by both nodes. Beyond it, callers get [`Error::Overloaded`]. One eighth is
    /// reserved for calls that are not clients' requests. Requests to one shard may use at most as many calls as they leave
    /// free for other shards.
    pub open_calls_max: usize,
    /// Messages in one frame. Further ones go into the next.
    pub frame_messages_max: usize,
    /// Bytes in one frame, unless a single message is larger.
    pub frame_bytes_max: usize,
    /// First back-off before a broken link is dialled again, in milliseconds. It doubles each time, with jitter.
    pub redial_min_ms: u64,
    /// Longest back-off before a broken link is dialled again, in milliseconds.
    pub redial_max_ms: u64,
}

impl Default for LinkLimits {
    fn default() -> Self {
        Self {
            // Two shards whose queues of proposals are full have room.
            open_calls_max: 8_192,
            frame_messages_max: 1_024,
            // A larger frame would delay the messages behind it.
            frame_bytes_max: 1 << 20,
            // A process that restarts on the same host answers within tens of milliseconds.
            redial_min_ms: 20,
            // Shorter than an election, so that a node that is back hears its leader before it looks for another.
            redial_max_ms: 250,
        }
    }
}

/// Time limit for the TCP connection to another node. A dead host delays the attempt at the node's next address by this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit for opening a link. TCP, TLS and the first call take four round trips, also between continents.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between pings on a link.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// A link that answers no ping for this long is closed. A single lost ping does not close it.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The stream that carries a call. Each lane has its own stream, so that heartbeats do not wait behind log entries, nor
/// entries behind snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Heartbeats, votes, leadership transfers, clock readings.
    Control,
    /// Log entries, requests, deliveries.
    Traffic,
    /// Snapshots, limited in rate.
    Bulk,
}

impl Lane {
    /// The lane's name in metrics and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Traffic => "traffic",
            Self::Bulk => "bulk",
        }
    }
}

/// Why a call got no answer. The other node may have carried out the request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// There is no link to the node, or the link broke.
    #[error("node {0} cannot be reached")]
    Unreachable(NodeId),
    /// The deadline passed.
    #[error("node {0} did not answer in time")]
    TimedOut(NodeId),
    /// This node already has the maximum number of open calls to that node.
    #[error("too many calls wait for node {0}")]
    Overloaded(NodeId),
    /// The request is larger than [`MESSAGE_BYTES_MAX`]. This is a bug in the caller, and a retry fails again.
    #[error("a request for node {0} is larger than {MESSAGE_BYTES_MAX} bytes")]
    TooLarge(NodeId),
    /// The other node answered with a failure and made no attachment. Only [`Peers::attach`] returns this error.
    /// [`Peers::call`] returns a failure as a response.
    #[error("node {0} made no attachment: {message}", message = .1.message)]
    Failed(NodeId, Failure),
}

/// The channel that receives an attachment's pushes. It is bounded by the windows that the session granted for entries
/// and for notices. When the link breaks, the sender is dropped and the receiver ends; the session then attaches again.
/// Each session has one channel and most are idle, so this type is used because an empty channel holds no buffer.
pub type PushSink = futures::channel::mpsc::UnboundedSender<Push>;

/// Sends requests to other nodes.
pub trait Peers: Send + Sync + 'static {
    /// Sends a request to a node and waits for the answer, at most until the deadline.
    fn call(
        &self,
        node: NodeId,
        lane: Lane,
        deadline: Duration,
        request: Request,
    ) -> BoxFuture<'_, Result<Response, Error>>;

    /// Attaches at a node. Pushes go to `pushes` until the node rejects, [`Peers::detach`] is called, or the link breaks. The
    /// implementation sets `request.attachment` to a number that is unique on the link, and returns it as the [`AttachmentId`].
    /// A push may arrive before the answer. If no answer comes, or the caller drops the future, the attachment is ended again.
    fn attach(
        &self,
        node: NodeId,
        deadline: Duration,
        request: AttachRequest,
        pushes: PushSink,
    ) -> BoxFuture<'_, Result<(AttachmentId, AttachResponse), Error>>;

    /// Grants more room in an attachment's window. Best effort: a broken link ends the attachment anyway.
    fn grant(&self, node: NodeId, grant: Grant);

    /// Ends an attachment whose session has ended. Best effort, like [`Peers::grant`].
    fn detach(&self, node: NodeId, detach: Detach);

    /// The nodes whose control link broke or never opened, and that could not be dialled since. If only the process died,
    /// the node is listed at once, because its host resets the link and rejects new connections. If the host or the network
    /// failed, the node is listed when a dial times out. A listed node is not certainly dead: it may still reach this one.
    fn unreachable_nodes(&self) -> watch::Receiver<BTreeSet<NodeId>>;
}

/// An attachment's number on its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttachmentId(pub u64);

/// Identifies an incoming link at the node that pushes over it. When the link breaks, [`Service::link_closed`] ends its
/// attachments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

impl LinkId {
    /// The first number for links from other nodes. Lower numbers are the node's links to itself.
    const FIRST_REMOTE: u64 = 3;

    /// The node's link to itself.
    fn loopback(lane: Lane) -> Self {
        Self(lane as u64)
    }
}

/// The sending side of an incoming link: pushes for its attachments. Bounded by the credit that the sessions granted.
pub type LinkPushes = mpsc::UnboundedSender<Push>;

/// Answers requests from other nodes.
pub trait Service: Send + Sync + 'static {
    /// Answers a request. Each request runs in its own task, so that a slow shard does not delay the others. Requests
    /// of one link are *started* in the order they were sent. The future is dropped when the caller's deadline passes.
    fn call(&self, from: NodeId, request: Request) -> BoxFuture<'static, Response>;

    /// Like [`Service::call`], for an [`AttachRequest`]. The pushes go back over `link`.
    fn attach(
        &self,
        from: NodeId,
        link: LinkId,
        pushes: LinkPushes,
        request: AttachRequest,
    ) -> BoxFuture<'static, Response>;

    /// Grants more room in an attachment's window.
    fn grant(&self, link: LinkId, grant: Grant);

    /// Ends an attachment whose session has ended.
    fn detach(&self, link: LinkId, detach: Detach);

    /// The link broke: ends all its attachments.
    fn link_closed(&self, link: LinkId);
}
