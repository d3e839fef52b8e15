//! The serving side of one open link. Each call runs in its own task; answers and pushes share one stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use roost_base::metrics;
use roost_base::types::NodeId;
use roost_proto::peer::failure::Reason;
use roost_proto::peer::message::Message as Kind;
use roost_proto::peer::request::Request as Asked;
use roost_proto::peer::response::Response as Answer;
use roost_proto::peer::{Call, Detach, Failure, Frame, Push, Reply, Response};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::credits::{Credits, Permit};
use super::frames::{Credit, FrameQueue, GaugeGuard, QueuedMessage, encoded_len};
use super::{Lane, LinkId, LinkLimits, MESSAGE_BYTES_MAX, Service};

/// The longest time that a call may run, whatever its deadline says.
const DEADLINE_MAX: Duration = Duration::from_secs(600);
/// Retry delay for a caller that has too many open calls.
const OVERLOADED_RETRY_MS: u64 = 50;

/// One open link at the node that was called. Cheap to clone.
#[derive(Clone)]
pub(super) struct Callee {
    from: NodeId,
    link: LinkId,
    service: Arc<dyn Service>,
    outgoing: mpsc::UnboundedSender<QueuedMessage>,
    pushes: mpsc::UnboundedSender<Push>,
    credits: Arc<Credits>,
    /// Attachments that are not answered yet. The value is true once the caller has detached.
    attaching: Arc<Mutex<BTreeMap<u64, bool>>>,
    closed: CancellationToken,
    served: ::metrics::Gauge,
}

impl Callee {
    /// A link from node `from`, and the frames to send back. `closed` ends both.
    pub(super) fn new(
        from: NodeId,
        lane: Lane,
        link: LinkId,
        service: Arc<dyn Service>,
        bounds: &LinkLimits,
        closed: CancellationToken,
    ) -> (Self, FrameQueue) {
        // Bounded by `open_calls_max`: a reply holds its call's permit until it is sent. A rejection for too many
        // calls has no permit here, but its caller holds one.
        let (outgoing, queue) = mpsc::unbounded_channel();
        // Bounded by the windows of the link's attachments, as many as each shard takes.
        let (pushes, pushed) = mpsc::unbounded_channel();
        let frames = FrameQueue::new(queue, pushed, closed.clone(), bounds);
        let callee = Self {
            from,
            link,
            service,
            outgoing,
            pushes,
            credits: Credits::new(bounds.open_calls_max),
            attaching: Arc::default(),
            closed,
            served: metrics::SERVED_CALLS.of(lane.as_str()),
        };
        (callee, frames)
    }

    /// Handles the caller's frames until its stream ends or the link closes.
    pub(super) async fn run(self, mut frames: impl Stream<Item = Frame> + Unpin) {
        while let Some(Some(frame)) = self.closed.run_until_cancelled(frames.next()).await {
            self.receive(frame);
        }
        self.closed.cancel();
        self.service.link_closed(self.link);
    }

    /// Never waits: calls run in spawned tasks.
    fn receive(&self, frame: Frame) {
        for message in frame.messages {
            match message.message {
                Some(Kind::Call(call)) => self.receive_call(call),
                Some(Kind::Grant(grant)) => self.service.grant(self.link, grant),
                Some(Kind::Detach(detach)) => self.receive_detach(detach),
                _ => {
                    tracing::debug!(node = %self.from, "the calling node sent a message that only the called node may send")
                }
            }
        }
    }

    fn receive_call(&self, call: Call) {
        let request = call.request.unwrap_or_default();
        let Some(credit) = self.credits.take(&request) else {
            // Bounded too: the caller holds a permit for this call.
            return self.reply(call.id, overloaded(), Credit::Covered);
        };
        let deadline = Duration::from_millis(call.deadline_ms.into()).min(DEADLINE_MAX);
        match request.request {
            Some(Asked::Attach(attach)) => {
                let number = attach.attachment;
                self.attaching.lock().insert(number, false);
                let pushes = self.pushes.clone();
                let response = self.service.attach(self.from, self.link, pushes, attach);
                let callee = self.clone();
                tokio::spawn(async move {
                    callee.answer(call.id, deadline, response, credit).await;
                    callee.settle_attachment(number);
                });
            }
            Some(_) => {
                let response = self.service.call(self.from, request);
                let callee = self.clone();
                tokio::spawn(
                    async move { callee.answer(call.id, deadline, response, credit).await },
                );
            }
            None => self.reply(
                call.id,
                failure(
                    Reason::Internal,
                    "an unknown request: run the same version on every node",
                ),
                Credit::Reply(credit),
            ),
        }
    }

    /// Sends the answer, or nothing after the deadline, because the caller has stopped waiting.
    async fn answer(
        &self,
        id: u64,
        deadline: Duration,
        reply: BoxFuture<'static, Response>,
        credit: Permit,
    ) {
        let _served = GaugeGuard::new(&self.served);
        if let Ok(response) = tokio::time::timeout(deadline, reply).await {
            self.reply(id, response, Credit::Reply(credit));
        }
    }

    fn receive_detach(&self, detach: Detach) {
        if let Some(detached) = self.attaching.lock().get_mut(&detach.attachment) {
            *detached = true;
            return;
        }
        self.service.detach(self.link, detach);
    }

    /// Ends a new attachment if the caller detached or the link closed while it was being made.
    fn settle_attachment(&self, number: u64) {
        let detached = self.attaching.lock().remove(&number).unwrap_or(false);
        if detached || self.closed.is_cancelled() {
            self.service
                .detach(self.link, Detach { attachment: number });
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
                "the answer is too large for a message",
            ));
        }
        // Fails only when the link has closed, which the caller notices itself.
        let _ = self.outgoing.send(QueuedMessage { message, credit });
    }
}

fn overloaded() -> Response {
    let mut response = failure(Reason::Overloaded, "too many calls are open on this link");
    if let Some(Answer::Failure(failure)) = &mut response.response {
        failure.retry_after_ms = OVERLOADED_RETRY_MS;
    }
    response
}

fn failure(reason: Reason, message: &str) -> Response {
    Response {
        response: Some(Answer::Failure(Failure {
            reason: reason.into(),
            message: message.to_owned(),
            ..Failure::default()
        })),
    }
}
