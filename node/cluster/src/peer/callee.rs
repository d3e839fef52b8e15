//! Server side of an open link. Each call runs in its own task; responses and pushes share one
//! stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use roost_base::ids::NodeId;
use roost_base::metrics;
use roost_proto::peer::failure::Reason;
use roost_proto::peer::message::Message as Kind;
use roost_proto::peer::request::Request as RequestKind;
use roost_proto::peer::response::Response as ResponseKind;
use roost_proto::peer::{Call, Detach, Failure, Frame, Push, Reply, Response};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::frame_queue::{Credit, FrameQueue, GaugeGuard, QueuedMessage, encoded_len};
use super::open_call_limits::{Credits, Permit};
use super::{Lane, LinkId, LinkLimits, MESSAGE_BYTES_MAX, Service};

/// Maximum time that a call may run, regardless of its deadline.
const DEADLINE_MAX: Duration = Duration::from_secs(600);
/// Retry delay for a caller that has too many open calls.
const OVERLOADED_RETRY_MS: u64 = 50;

/// The called node's end of an open link. Cheap to clone.
#[derive(Clone)]
pub(super) struct Callee {
    from: NodeId,
    link: LinkId,
    service: Arc<dyn Service>,
    outgoing: mpsc::UnboundedSender<QueuedMessage>,
    pushes: mpsc::UnboundedSender<Push>,
    credits: Arc<Credits>,
    /// Attach requests that are still pending. The value is true once the caller has detached.
    pending_attaches: Arc<Mutex<BTreeMap<u64, bool>>>,
    closed: CancellationToken,
    served_calls: ::metrics::Gauge,
}

impl Callee {
    /// Creates a link from node `from`, and the queue of frames to send back. Canceling `closed`
    /// ends both.
    pub(super) fn new(
        from: NodeId,
        lane: Lane,
        link: LinkId,
        service: Arc<dyn Service>,
        limits: &LinkLimits,
        closed: CancellationToken,
    ) -> (Self, FrameQueue) {
        // Bounded by `open_calls_max`: a reply holds its call's permit until it is sent. An
        // overload rejection does not hold a permit on this node, but the caller holds one for the
        // rejected call.
        let (outgoing, queue) = mpsc::unbounded_channel();
        // Bounded by the windows of the link's attachments. Each shard limits its number of
        // attachments.
        let (pushes, push_receiver) = mpsc::unbounded_channel();
        let frames = FrameQueue::new(queue, push_receiver, closed.clone(), limits);
        let callee = Self {
            from,
            link,
            service,
            outgoing,
            pushes,
            credits: Credits::new(limits.open_calls_max),
            pending_attaches: Arc::default(),
            closed,
            served_calls: metrics::SERVED_CALLS.of(lane.as_str()),
        };
        (callee, frames)
    }

    /// Handles the caller's frames until its stream ends or the link closes.
    pub(super) async fn run(self, mut frames: impl Stream<Item = Frame> + Unpin) {
        while let Some(Some(frame)) = self.closed.run_until_cancelled(frames.next()).await {
            self.handle_frame(frame);
        }
        self.closed.cancel();
        self.service.link_closed(self.link);
    }

    /// Handles a frame without blocking: calls run in spawned tasks.
    fn handle_frame(&self, frame: Frame) {
        for message in frame.messages {
            match message.message {
                Some(Kind::Call(call)) => self.handle_call(call),
                Some(Kind::GrantCredits(grant)) => self.service.grant(self.link, grant),
                Some(Kind::Detach(detach)) => self.handle_detach(detach),
                _ => {
                    tracing::debug!(
                        node = %self.from,
                        "caller sent a message that only the callee may send"
                    )
                }
            }
        }
    }

    fn handle_call(&self, call: Call) {
        let request = call.request.unwrap_or_default();
        let Some(credit) = self.credits.try_acquire(&request) else {
            // The rejection does not need a permit: it is bounded by the permit that the caller
            // holds for this call.
            return self.reply(call.id, overloaded(), Credit::NoPermit);
        };
        let deadline = Duration::from_millis(call.timeout_ms.into()).min(DEADLINE_MAX);
        match request.request {
            Some(RequestKind::Attach(attach)) => {
                let detach = Detach {
                    attachment: attach.attachment,
                    shard: attach.shard,
                };
                self.pending_attaches
                    .lock()
                    .insert(attach.attachment, false);
                let pushes = self.pushes.clone();
                let response = self.service.attach(self.from, self.link, pushes, attach);
                let callee = self.clone();
                tokio::spawn(async move {
                    callee.respond(call.id, deadline, response, credit).await;
                    callee.finish_attach(detach);
                });
            }
            Some(_) => {
                let response = self.service.call(self.from, request);
                let callee = self.clone();
                tokio::spawn(
                    async move { callee.respond(call.id, deadline, response, credit).await },
                );
            }
            None => self.reply(
                call.id,
                failure(
                    Reason::Internal,
                    "unknown request type; check that all nodes run the same version",
                ),
                Credit::Reply(credit),
            ),
        }
    }

    /// Awaits the handler and sends its response. If the deadline passes first, nothing is sent,
    /// because the caller has stopped waiting.
    async fn respond(
        &self,
        id: u64,
        deadline: Duration,
        handler: BoxFuture<'static, Response>,
        credit: Permit,
    ) {
        let _gauge_guard = GaugeGuard::new(&self.served_calls);
        if let Ok(response) = tokio::time::timeout(deadline, handler).await {
            self.reply(id, response, Credit::Reply(credit));
        }
    }

    fn handle_detach(&self, detach: Detach) {
        if let Some(is_detached) = self.pending_attaches.lock().get_mut(&detach.attachment) {
            *is_detached = true;
            return;
        }
        self.service.detach(self.link, detach);
    }

    /// Ends a new attachment if the caller detached or the link closed while it was being created.
    fn finish_attach(&self, detach: Detach) {
        let is_detached = self
            .pending_attaches
            .lock()
            .remove(&detach.attachment)
            .unwrap_or(false);
        if is_detached || self.closed.is_cancelled() {
            self.service.detach(self.link, detach);
        }
    }

    fn reply(&self, id: u64, response: Response, credit: Credit) {
        let reply = |response| {
            Kind::Reply(Reply {
                id,
                response: Some(response),
            })
        };
        let mut message = reply(response);
        if encoded_len(&message) > MESSAGE_BYTES_MAX {
            message = reply(failure(
                Reason::Internal,
                "the response exceeds the maximum message size",
            ));
        }
        // Sending fails only if the link has closed, which the caller detects on its own.
        let _ = self.outgoing.send(QueuedMessage { message, credit });
    }
}

fn overloaded() -> Response {
    let mut response = failure(Reason::Overloaded, "too many open calls on this link");
    if let Some(ResponseKind::Failure(failure)) = &mut response.response {
        failure.retry_after_ms = OVERLOADED_RETRY_MS;
    }
    response
}

fn failure(reason: Reason, message: &str) -> Response {
    Response {
        response: Some(ResponseKind::Failure(Failure {
            reason: reason.into(),
            message: message.to_owned(),
            ..Failure::default()
        })),
    }
}
