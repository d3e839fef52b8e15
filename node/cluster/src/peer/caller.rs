//! Client side of an open link. Tracks open calls and attachments by id until the link closes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::NodeId;
use roost_base::metrics;
use roost_proto::peer::message::Message as Kind;
use roost_proto::peer::push::Push as PushKind;
use roost_proto::peer::{Call, Detach, Frame, GrantCredits, Push, Reply, Request, Response};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::frame_queue::{Credit, FrameQueue, GaugeGuard, QueuedMessage, encoded_len};
use super::open_call_limits::Permit;
use super::{Error, LinkLimits, MESSAGE_BYTES_MAX, PushSink};

/// The calling node's end of an open link.
#[derive(Debug)]
pub(super) struct Caller {
    node: NodeId,
    outgoing: mpsc::UnboundedSender<QueuedMessage>,
    /// `None` once the link has closed, so that calls and attachments cannot be added afterward.
    in_flight: Mutex<Option<InFlight>>,
    closed: CancellationToken,
    /// Number of queued grants and detaches, across all of the node's links.
    pending_grants: ::metrics::Gauge,
}

/// Open calls and attachments. The maps are ordered, so that closing a link ends them in a
/// deterministic order.
#[derive(Debug, Default)]
struct InFlight {
    calls: BTreeMap<u64, oneshot::Sender<Response>>,
    /// The destination of each attachment's pushes, and the message that ends the attachment.
    attachments: BTreeMap<u64, (PushSink, Detach)>,
}

impl Caller {
    /// Creates a link to `node`, and the queue of frames to send. Canceling `closed` ends both.
    pub(super) fn new(
        node: NodeId,
        limits: &LinkLimits,
        closed: CancellationToken,
    ) -> (Arc<Self>, FrameQueue) {
        // Bounded by `open_calls_max`, because each call holds a permit. Grants and detaches are
        // bounded by the pushes and attachments that they refer to.
        let (outgoing, queue) = mpsc::unbounded_channel();
        // Bounded by 0: this channel stays empty, because only the callee sends pushes.
        let (_, pushes) = mpsc::unbounded_channel();
        let frames = FrameQueue::new(queue, pushes, closed.clone(), limits);
        let caller = Self {
            node,
            outgoing,
            in_flight: Mutex::new(Some(InFlight::default())),
            closed,
            pending_grants: metrics::PENDING_GRANTS.handle(),
        };
        (Arc::new(caller), frames)
    }

    /// Sends a call and waits for the response until the deadline.
    pub(super) async fn call(
        &self,
        id: u64,
        deadline: Duration,
        request: Request,
        credit: Permit,
    ) -> Result<Response, Error> {
        let call = Kind::Call(Call {
            id,
            timeout_ms: u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX),
            request: Some(request),
        });
        if encoded_len(&call) > MESSAGE_BYTES_MAX {
            return Err(Error::TooLarge(self.node));
        }
        let (response_sender, response_receiver) = oneshot::channel();
        // The queued message is sent only if this `Arc` is still alive. The `Arc` is dropped with
        // this future, so a caller that stops waiting also cancels the message.
        let credit = Arc::new(credit);
        let _open_call = self.open_call(id, response_sender)?;
        self.send(call, Credit::Call(Arc::clone(&credit)));
        match tokio::time::timeout(deadline, response_receiver).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) => Err(Error::Unreachable(self.node)),
            Err(_) => Err(Error::TimedOut(self.node)),
        }
    }

    /// Routes an attachment's pushes to `pushes`. Dropping the returned guard undoes this, unless
    /// [`OpenAttachment::keep`] was called.
    pub(super) fn open_attachment(
        self: &Arc<Self>,
        detach: Detach,
        pushes: PushSink,
    ) -> Result<OpenAttachment, Error> {
        let mut in_flight = self.in_flight.lock();
        let in_flight = in_flight.as_mut().ok_or(Error::Unreachable(self.node))?;
        in_flight
            .attachments
            .insert(detach.attachment, (pushes, detach));
        Ok(OpenAttachment {
            caller: Some(Arc::clone(self)),
            detach,
        })
    }

    /// Ends an attachment locally and notifies the other side.
    pub(super) fn detach(&self, detach: Detach) {
        self.remove_attachment(detach.attachment);
        self.send_counted(Kind::Detach(detach));
    }

    /// Allows the other side to send more pushes.
    pub(super) fn grant(&self, grant: GrantCredits) {
        self.send_counted(Kind::GrantCredits(grant));
    }

    fn send_counted(&self, message: Kind) {
        let gauge_guard = GaugeGuard::new(&self.pending_grants);
        self.send(message, Credit::Counted(gauge_guard));
    }

    pub(super) fn send(&self, message: Kind, credit: Credit) {
        // Sending fails only if the link has closed, in which case nothing is waiting for the
        // message.
        let _ = self.outgoing.send(QueuedMessage { message, credit });
    }

    /// Handles a frame from the other side without blocking.
    pub(super) fn handle_frame(&self, frame: Frame) {
        for message in frame.messages {
            match message.message {
                Some(Kind::Reply(reply)) => self.handle_reply(reply),
                Some(Kind::Push(push)) => self.handle_push(push),
                _ => {
                    tracing::debug!(
                        node = %self.node,
                        "callee sent a message that only the caller may send"
                    )
                }
            }
        }
    }

    /// Fails every call and ends every attachment.
    pub(super) fn close(&self) {
        self.closed.cancel();
        let in_flight = self.in_flight.lock().take();
        drop(in_flight);
    }

    fn open_call(
        &self,
        id: u64,
        response: oneshot::Sender<Response>,
    ) -> Result<OpenCall<'_>, Error> {
        let mut in_flight = self.in_flight.lock();
        let in_flight = in_flight.as_mut().ok_or(Error::Unreachable(self.node))?;
        in_flight.calls.insert(id, response);
        Ok(OpenCall { caller: self, id })
    }

    fn handle_reply(&self, reply: Reply) {
        let call = self.with_in_flight(|in_flight| in_flight.calls.remove(&reply.id));
        match call {
            Some(call) => {
                // Sending fails if the caller has just stopped waiting.
                let _ = call.send(reply.response.unwrap_or_default());
            }
            None => metrics::LATE_REPLIES.handle().increment(1),
        }
    }

    fn handle_push(&self, push: Push) {
        let attachment_id = push.attachment;
        let is_last = matches!(push.push, Some(PushKind::AttachmentEnded(_)));
        // Drop late pushes for an attachment that has ended.
        let Some((sink, detach)) =
            self.with_in_flight(|in_flight| in_flight.attachments.get(&attachment_id).cloned())
        else {
            return;
        };
        if sink.unbounded_send(push).is_err() {
            self.detach(detach);
        } else if is_last {
            self.remove_attachment(attachment_id);
        }
    }

    fn remove_attachment(&self, attachment_id: u64) {
        drop(self.with_in_flight(|in_flight| in_flight.attachments.remove(&attachment_id)));
    }

    /// Runs `operation` under the lock and returns its result, so that the caller drops the result
    /// outside the lock.
    fn with_in_flight<T>(&self, operation: impl FnOnce(&mut InFlight) -> Option<T>) -> Option<T> {
        self.in_flight.lock().as_mut().and_then(operation)
    }
}

/// Guard that removes a call from the link on drop, including when the caller stops waiting.
struct OpenCall<'a> {
    caller: &'a Caller,
    id: u64,
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        drop(
            self.caller
                .with_in_flight(|in_flight| in_flight.calls.remove(&self.id)),
        );
    }
}

/// Guard that ends an attachment on drop, for when the caller stops waiting or the node rejects it.
pub(super) struct OpenAttachment {
    caller: Option<Arc<Caller>>,
    detach: Detach,
}

impl OpenAttachment {
    /// Keeps an accepted attachment open until it is detached, the other side ends it, or the link
    /// closes.
    pub(super) fn keep(mut self) {
        self.caller = None;
    }
}

impl Drop for OpenAttachment {
    fn drop(&mut self) {
        if let Some(caller) = self.caller.take() {
            caller.detach(self.detach);
        }
    }
}
