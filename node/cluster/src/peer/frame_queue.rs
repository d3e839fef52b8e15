//! Outgoing message queue of one stream, which batches messages into frames.
//!
//! When the stream is ready, all queued messages are sent as one frame, up to a limit on message
//! count and size. Under load a frame holds hundreds of messages; on an idle link a single message
//! is sent immediately. The queue does not need a limit of its own, because every kind of message
//! is bounded elsewhere. A call holds the caller's permit and a reply holds the callee's permit
//! until the message is sent. Pushes are bounded by the window that their session granted. Grants
//! and detaches are bounded by the pushes and attachments that they refer to.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::Stream;
use prost::Message as _;
use roost_base::metrics;
use roost_proto::peer::message::Message as Kind;
use roost_proto::peer::{Frame, Message, Push};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::LinkLimits;
use super::open_call_limits::Permit;

/// A queued message and the credit that it holds.
#[derive(Debug)]
pub(super) struct QueuedMessage {
    pub(super) message: Kind,
    pub(super) credit: Credit,
}

/// The resource that a queued message holds, which limits the length of the queue. It is released
/// when the message is sent.
#[derive(Debug)]
pub(super) enum Credit {
    /// The caller's permit, shared with the call that awaits the response. If the caller has
    /// stopped waiting, the message is not sent.
    Call(Arc<Permit>),
    /// The callee's permit, held from the call's arrival until its response is sent.
    Reply(#[allow(dead_code, reason = "released on drop")] Permit),
    /// No permit. These messages are bounded by the messages that they respond to, or by the
    /// session's window.
    NoPermit,
    /// Like [`Credit::NoPermit`], but counted in a gauge.
    Counted(#[allow(dead_code, reason = "released on drop")] GaugeGuard),
}

/// Increments a gauge until dropped.
#[derive(Debug)]
pub(super) struct GaugeGuard(::metrics::Gauge);

impl GaugeGuard {
    pub(super) fn new(gauge: &::metrics::Gauge) -> Self {
        gauge.increment(1.0);
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

impl QueuedMessage {
    fn is_abandoned(&self) -> bool {
        matches!(&self.credit, Credit::Call(permit) if Arc::strong_count(permit) == 1)
    }
}

/// The sending side of one stream, which [`Dial`](super::Dial) forwards to the other node. It ends
/// when the link closes.
#[derive(Debug)]
pub struct FrameQueue {
    queue: mpsc::UnboundedReceiver<QueuedMessage>,
    pushes: mpsc::UnboundedReceiver<Push>,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Messages dequeued but not yet framed: at most twice `messages_max`.
    buffered: VecDeque<QueuedMessage>,
    /// Whether this task has yielded since the first message arrived.
    has_yielded: bool,
    messages_max: usize,
    bytes_max: usize,
    messages_histogram: ::metrics::Histogram,
    bytes_histogram: ::metrics::Histogram,
}

impl FrameQueue {
    pub(super) fn new(
        queue: mpsc::UnboundedReceiver<QueuedMessage>,
        pushes: mpsc::UnboundedReceiver<Push>,
        closed: CancellationToken,
        limits: &LinkLimits,
    ) -> Self {
        Self {
            queue,
            pushes,
            closed: Box::pin(closed.cancelled_owned()),
            buffered: VecDeque::new(),
            has_yielded: false,
            messages_max: limits.frame_messages_max,
            bytes_max: limits.frame_bytes_max,
            messages_histogram: metrics::FRAME_MESSAGES.handle(),
            bytes_histogram: metrics::FRAME_BYTES.handle(),
        }
    }

    /// Moves queued messages into the buffer. Returns true if the buffer has messages, and false
    /// once the queue has closed.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let mut messages = Vec::new();
        let mut pushes = Vec::new();
        let queue_poll = self
            .queue
            .poll_recv_many(cx, &mut messages, self.messages_max);
        // Both channels are polled each time, so that neither starves the other. The stream ends
        // when `queue` closes, but not when `pushes` closes.
        let _ = self
            .pushes
            .poll_recv_many(cx, &mut pushes, self.messages_max);
        let pushes = pushes.into_iter().map(|push| QueuedMessage {
            message: Kind::Push(push),
            credit: Credit::NoPermit,
        });
        self.buffered.extend(messages);
        self.buffered.extend(pushes);
        match queue_poll {
            _ if !self.buffered.is_empty() => Poll::Ready(true),
            Poll::Ready(_) => Poll::Ready(false),
            Poll::Pending => Poll::Pending,
        }
    }

    /// Builds the next frame from the buffered messages. Returns `None` if all of them were
    /// abandoned.
    fn build_frame(&mut self) -> Option<Frame> {
        let mut messages = Vec::new();
        let mut bytes = 0;
        while let Some(queued_message) = self.buffered.pop_front() {
            if queued_message.is_abandoned() {
                continue;
            }
            let length = encoded_len(&queued_message.message);
            let is_full = messages.len() == self.messages_max || bytes + length > self.bytes_max;
            if is_full && !messages.is_empty() {
                self.buffered.push_front(queued_message);
                break;
            }
            bytes += length;
            messages.push(Message {
                message: Some(queued_message.message),
            });
        }
        if messages.is_empty() {
            return None;
        }
        self.messages_histogram.record(messages.len() as f64);
        self.bytes_histogram.record(bytes as f64);
        Some(Frame { messages })
    }
}

impl Stream for FrameQueue {
    type Item = Frame;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Frame>> {
        let this = self.get_mut();
        if this.closed.as_mut().poll(cx).is_ready() {
            return Poll::Ready(None);
        }
        loop {
            if this.buffered.is_empty() && !ready!(this.poll_fill(cx)) {
                return Poll::Ready(None);
            }
            // Yield once, because other tasks may also have messages to send. Under load this
            // batches many messages per frame; on an idle link it costs nothing.
            if !std::mem::replace(&mut this.has_yielded, true) {
                // `yield_now` schedules this task after all runnable tasks. A plain wake would
                // schedule it before them.
                let _ = pin!(tokio::task::yield_now()).poll(cx);
                return Poll::Pending;
            }
            let _ = this.poll_fill(cx);
            this.has_yielded = false;
            if let Some(frame) = this.build_frame() {
                return Poll::Ready(Some(frame));
            }
        }
    }
}

/// Returns the size of a message within a frame in bytes, including its tag and length.
pub(super) fn encoded_len(message: &Kind) -> usize {
    /// Size of two protobuf tags and lengths: one pair for the message within its frame, and one
    /// for the kind within its message.
    const OVERHEAD_BYTES: usize = 12;
    let payload_len = match message {
        Kind::Call(call) => call.encoded_len(),
        Kind::Reply(reply) => reply.encoded_len(),
        Kind::Push(push) => push.encoded_len(),
        Kind::GrantCredits(grant) => grant.encoded_len(),
        Kind::Detach(detach) => detach.encoded_len(),
    };
    payload_len + OVERHEAD_BYTES
}
