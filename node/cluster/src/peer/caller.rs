//! The calling side of one open link: the open calls and attachments, by number, until the link closes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::metrics;
use roost_base::types::NodeId;
use roost_proto::peer::message::Message as Kind;
use roost_proto::peer::push::Push as PushKind;
use roost_proto::peer::{Call, Detach, Frame, Grant, Push, Reply, Request, Response};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::credits::Permit;
use super::frames::{Credit, FrameQueue, GaugeGuard, QueuedMessage, encoded_len};
use super::{Error, LinkLimits, MESSAGE_BYTES_MAX, PushSink};

/// One open link at the node that calls.
#[derive(Debug)]
pub(super) struct Caller {
    node: NodeId,
    outgoing: mpsc::UnboundedSender<QueuedMessage>,
    /// `None` once the link has closed, so that no call or attachment is added after the close has ended all of them.
    open: Mutex<Option<InFlight>>,
    closed: CancellationToken,
    /// Grants and detaches that wait to be sent, over all links of the node.
    pending_grants: ::metrics::Gauge,
}

/// Open calls and attachments. The maps are ordered, so that a closing link ends them in the same order every time.
#[derive(Debug, Default)]
struct InFlight {
    calls: BTreeMap<u64, oneshot::Sender<Response>>,
    attachments: BTreeMap<u64, PushSink>,
}

impl Caller {
    /// A link to `node`, and the frames to send. `closed` ends both.
    pub(super) fn new(
        node: NodeId,
        limits: &LinkLimits,
        closed: CancellationToken,
    ) -> (Arc<Self>, FrameQueue) {
        // Bounded by `open_calls_max`, because each call holds a permit. Grants and detaches are bounded by the
        // pushes and attachments that they answer.
        let (outgoing, queue) = mpsc::unbounded_channel();
        // Bounded by 0: only the serving side pushes.
        let (_, pushes) = mpsc::unbounded_channel();
        let frames = FrameQueue::new(queue, pushes, closed.clone(), limits);
        let caller = Self {
            node,
            outgoing,
            open: Mutex::new(Some(InFlight::default())),
            closed,
            pending_grants: metrics::PENDING_GRANTS.handle(),
        };
        (Arc::new(caller), frames)
    }

    /// Calls and waits for the answer, at most until the deadline.
    pub(super) async fn call(
        &self,
        id: u64,
        deadline: Duration,
        request: Request,
        credit: Permit,
    ) -> Result<Response, Error> {
        let call = Kind::Call(Call {
            id,
            deadline_ms: u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX),
            request: Some(request),
        });
        if encoded_len(&call) > MESSAGE_BYTES_MAX {
            return Err(Error::TooLarge(self.node));
        }
        let (reply, response_receiver) = oneshot::channel();
        // The message is sent only while this `Arc` lives. It is dropped with this future, so a caller that stops
        // waiting also cancels the message.
        let credit = Arc::new(credit);
        let _open_call = self.open_call(id, reply)?;
        self.send(call, Credit::Call(Arc::clone(&credit)));
        match tokio::time::timeout(deadline, response_receiver).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) => Err(Error::Unreachable(self.node)),
            Err(_) => Err(Error::TimedOut(self.node)),
        }
    }

    /// Sends the pushes of an attachment to `pushes` from now on. Dropping the returned guard undoes this, unless
    /// [`OpenAttachment::keep`] was called.
    pub(super) fn open_attachment(
        self: &Arc<Self>,
        attachment_id: u64,
        pushes: PushSink,
    ) -> Result<OpenAttachment, Error> {
        let mut open = self.open.lock();
        let open = open.as_mut().ok_or(Error::Unreachable(self.node))?;
        open.attachments.insert(attachment_id, pushes);
        Ok(OpenAttachment {
            caller: Some(Arc::clone(self)),
            attachment_id,
        })
    }

    /// Ends an attachment here and tells the other side.
    pub(super) fn detach(&self, attachment_id: u64) {
        self.remove_attachment(attachment_id);
        self.send_counted(Kind::Detach(Detach {
            attachment: attachment_id,
        }));
    }

    /// Allows the other side to send more pushes.
    pub(super) fn grant(&self, grant: Grant) {
        self.send_counted(Kind::Grant(grant));
    }

    fn send_counted(&self, message: Kind) {
        let counted = GaugeGuard::new(&self.pending_grants);
        self.send(message, Credit::Counted(counted));
    }

    pub(super) fn send(&self, message: Kind, credit: Credit) {
        // Fails only when the link has closed, and then no caller waits for the message.
        let _ = self.outgoing.send(QueuedMessage { message, credit });
    }

    /// Handles a frame from the other side. Never waits.
    pub(super) fn handle_frame(&self, frame: Frame) {
        for message in frame.messages {
            match message.message {
                Some(Kind::Reply(reply)) => self.handle_reply(reply),
                Some(Kind::Push(push)) => self.handle_push(push),
                _ => {
                    tracing::debug!(node = %self.node, "the called node sent a message that only the calling node may send")
                }
            }
        }
    }

    /// Fails every call and ends every attachment.
    pub(super) fn close(&self) {
        self.closed.cancel();
        let open = self.open.lock().take();
        drop(open);
    }

    fn open_call(
        &self,
        id: u64,
        response: oneshot::Sender<Response>,
    ) -> Result<OpenCall<'_>, Error> {
        let mut open = self.open.lock();
        let open = open.as_mut().ok_or(Error::Unreachable(self.node))?;
        open.calls.insert(id, response);
        Ok(OpenCall { caller: self, id })
    }

    fn handle_reply(&self, reply: Reply) {
        let call = self.with_open(|open| open.calls.remove(&reply.id));
        match call {
            Some(call) => {
                // Fails if the caller has just stopped waiting.
                let _ = call.send(reply.response.unwrap_or_default());
            }
            None => metrics::LATE_REPLIES.handle().increment(1),
        }
    }

    fn handle_push(&self, push: Push) {
        let attachment_id = push.attachment;
        let is_last = matches!(push.push, Some(PushKind::Ended(_)));
        // A late push of an attachment that has ended is dropped.
        let Some(sink) = self.with_open(|open| open.attachments.get(&attachment_id).cloned())
        else {
            return;
        };
        if sink.unbounded_send(push).is_err() {
            self.detach(attachment_id);
        } else if is_last {
            self.remove_attachment(attachment_id);
        }
    }

    fn remove_attachment(&self, attachment_id: u64) {
        drop(self.with_open(|open| open.attachments.remove(&attachment_id)));
    }

    /// Runs `look` under the lock. Its result is returned, so that the caller drops it outside the lock.
    fn with_open<T>(&self, operation: impl FnOnce(&mut InFlight) -> Option<T>) -> Option<T> {
        self.open.lock().as_mut().and_then(operation)
    }
}

/// Removes a call from the link on drop, so also when the caller stops waiting.
struct OpenCall<'a> {
    caller: &'a Caller,
    id: u64,
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        drop(self.caller.with_open(|open| open.calls.remove(&self.id)));
    }
}

/// An attachment that is ended on drop, because its caller stopped waiting or the node rejected it.
pub(super) struct OpenAttachment {
    caller: Option<Arc<Caller>>,
    attachment_id: u64,
}

impl OpenAttachment {
    /// The node accepted the attachment: keep it until it is detached, the other side ends it, or the link closes.
    pub(super) fn keep(mut self) {
        self.caller = None;
    }
}

impl Drop for OpenAttachment {
    fn drop(&mut self) {
        if let Some(caller) = self.caller.take() {
            caller.detach(self.attachment_id);
        }
    }
}
