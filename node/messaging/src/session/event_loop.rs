//! A session's event loop: dispatches each client frame to the responsible component and forwards
//! the responses.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use roost_base::admission_policy;
use roost_base::admission_policy::MessageCost;
use roost_cluster::router::client_errors;
use roost_proto::v1::client_frame::Frame as In;
use roost_proto::v1::server_frame::Frame as Out;
use roost_proto::v1::{ClientFrame, Code, Goodbye, Pong, ReadResponse};
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::acks::Acks;
use super::ephemeral::EphemeralEvents;
use super::outgoing::Outgoing;
use super::receive::{ReceiveEvent, ReceiveState, SessionMode};
use super::sends::{self, Sends};
use super::{FrameReadError, SessionContext};
use crate::limiter::DeviceRate;

/// Time after which a session is closed if its client reads so slowly that nothing can be pushed to
/// it.
const SLOW_CONSUMER_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum length of an id or name that is echoed in a response. Valid ids and names are much
/// shorter: see [`roost_base::ids`].
const ECHOED_BYTES_MAX: usize = 128;

/// The reason why a session ended, as a metric label.
pub(super) type CloseReason = &'static str;

/// An authenticated session.
pub(super) struct Session<'a> {
    context: Arc<SessionContext>,
    /// Initialized lazily by the first rate-limited frame, because most sessions never send one.
    rate: Option<DeviceRate>,
    sends: Sends,
    acks: Acks,
    ephemeral: EphemeralEvents,
    receive: ReceiveState,
    outgoing: &'a Outgoing,
    /// The time at which the outgoing queue became half full, if it still is.
    congested_since: Option<Instant>,
    /// Set while the session is not reading, because too many frames were rejected.
    read_pause: Option<Pin<Box<Sleep>>>,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        context: Arc<SessionContext>,
        mode: SessionMode,
        outgoing: &'a Outgoing,
    ) -> Self {
        Self {
            sends: Sends::new(Arc::clone(&context)),
            acks: Acks::new(Arc::clone(&context)),
            ephemeral: EphemeralEvents::new(Arc::clone(&context)),
            receive: ReceiveState::new(Arc::clone(&context), mode),
            context,
            rate: None,
            outgoing,
            congested_since: None,
            read_pause: None,
        }
    }

    /// Serves the client until the session ends.
    pub(super) async fn run<S>(&mut self, incoming: &mut S) -> CloseReason
    where
        S: Stream<Item = Result<ClientFrame, FrameReadError>> + Unpin,
    {
        loop {
            let may_read = self.sends.has_memory();
            let response = tokio::select! {
                frame = next_frame(incoming, &mut self.read_pause), if may_read => match frame {
                    Some(Ok(frame)) => match self.on_frame(frame) {
                        Ok(response) => response,
                        Err(goodbye) => return self.close(goodbye),
                    },
                    Some(Err(FrameReadError::Connection)) => return "broken",
                    Some(Err(FrameReadError::Frame(error))) => return self.close(error),
                    // `finish` is called after the loop. Awaiting it here would make every
                    // session's future larger.
                    None => break,
                },
                responses = self.sends.next() => {
                    for response in responses {
                        self.outgoing.send(Out::Send(response));
                    }
                    None
                }
                response = self.acks.next() => Some(response),
                receive_event = next_push(&mut self.receive, self.outgoing) => match receive_event {
                    ReceiveEvent::Frame(frame) => Some(frame),
                    ReceiveEvent::Ephemeral(event) => {
                        self.ephemeral.handle_incoming(event).map(Out::Ephemeral)
                    }
                    ReceiveEvent::Closed(error) => return self.close(error),
                    ReceiveEvent::Evicted(error) => {
                        self.outgoing.close_connection();
                        return self.close(error);
                    }
                },
            };
            if let Some(response) = response {
                self.outgoing.send(response);
            }
            if self.outgoing.has_failed() || self.is_slow_consumer() {
                return self.close(not_reading());
            }
        }
        self.finish().await
    }

    /// Whether the client has been reading too slowly to receive any push for
    /// [`SLOW_CONSUMER_TIMEOUT`]. Such a client would not learn that its device was removed, and
    /// could keep sending.
    fn is_slow_consumer(&mut self) -> bool {
        if self.outgoing.has_capacity() {
            self.congested_since = None;
            return false;
        }
        let since = self.congested_since.get_or_insert_with(Instant::now);
        since.elapsed() > SLOW_CONSUMER_TIMEOUT
    }

    /// Responds to the outstanding requests of a client that has closed its sending side, for as
    /// long as the client keeps reading.
    async fn finish(&mut self) -> CloseReason {
        while !(self.outgoing.has_failed() || self.is_idle()) {
            let responses: Vec<Out> = tokio::select! {
                responses = self.sends.next() => responses.into_iter().map(Out::Send).collect(),
                response = self.acks.next() => vec![response],
            };
            for response in responses {
                self.outgoing.send(response);
            }
        }
        "closed"
    }

    fn is_idle(&self) -> bool {
        self.sends.is_idle() && self.acks.is_idle()
    }

    fn on_frame(&mut self, frame: ClientFrame) -> Result<Option<Out>, roost_proto::v1::Error> {
        if echoed_bytes(&frame) > ECHOED_BYTES_MAX {
            let reason = "an id or name is longer than 128 bytes";
            return Err(client_errors::permanent(Code::Invalid, reason));
        }
        self.receive.on_client_frame();
        let cost = frame.frame.as_ref().and_then(admission_policy::frame_cost);
        if let Some(Err(error)) = cost.map(|cost| self.charge(cost)) {
            let resume_at = self.rate.as_ref().and_then(DeviceRate::record_rejection);
            self.read_pause = resume_at.map(|resume_at| Box::pin(sleep_until(resume_at)));
            return Ok(frame.frame.and_then(|frame| rejection_frame(frame, error)));
        }
        Ok(match frame.frame {
            Some(In::Send(send)) => self.sends.push(send).map(Out::Send),
            Some(In::Ack(ack)) => {
                let unreadable = super::acks::validate_unreadable(ack.unreadable)?;
                self.receive.on_ack(ack.cursor).map_or_else(
                    |rejection| Some(Out::Ack(rejection)),
                    |(cursor, has_backlog)| {
                        self.acks.push_ack(cursor, unreadable, has_backlog);
                        None
                    },
                )
            }
            Some(In::Read(mark)) => self.acks.push_read_mark(mark).map(Out::Read),
            Some(In::ReceiptAck(ack)) => {
                if self.receive.receives_queue() {
                    self.receive.on_receipt_ack(ack.revision);
                }
                None
            }
            Some(In::Ephemeral(event)) => {
                if self.receive.receives_queue() {
                    self.ephemeral.send(event);
                }
                None
            }
            Some(In::Ping(ping)) => Some(Out::Pong(Pong { nonce: ping.nonce })),
            Some(In::Hello(_)) => {
                return Err(client_errors::permanent(
                    Code::Invalid,
                    "Hello may be sent only once",
                ));
            }
            // Probably a frame from a newer protocol version. Reject it, because ignoring it could
            // lose a message.
            None => {
                return Err(client_errors::permanent(
                    Code::Invalid,
                    "the frame is empty or has a type that this server does not support",
                ));
            }
        })
    }

    /// Charges a frame to the user's message rate limit.
    fn charge(&mut self, cost: MessageCost) -> Result<(), roost_proto::v1::Error> {
        let rates = &self.context.limiter.rates;
        let identity = &self.context.identity;
        if self.rate.is_none() {
            self.rate = rates.for_device(self.context.payer(), identity.device);
        }
        let has_other_devices = self.context.has_other_devices.load(Ordering::Relaxed);
        let rate = self.rate.as_ref();
        rate.map_or(Ok(()), |rate| {
            rates.try_charge(rate, cost, has_other_devices)
        })
    }

    fn close(&self, error: roost_proto::v1::Error) -> CloseReason {
        let reason = close_reason(error.code());
        self.outgoing.send_last(Out::Goodbye(Goodbye {
            error: Some(error),
            ..Goodbye::default()
        }));
        reason
    }
}

/// Returns the response for a frame that was rejected by the rate limit, or `None` if the frame
/// type does not have one.
fn rejection_frame(frame: In, error: roost_proto::v1::Error) -> Option<Out> {
    match frame {
        In::Send(send) => Some(Out::Send(sends::reject(send.id, send.to, error))),
        In::Read(mark) => Some(Out::Read(ReadResponse {
            from: mark.from,
            up_to: mark.up_to,
            error: Some(error),
        })),
        In::Ephemeral(_) | In::Hello(_) | In::Ack(_) | In::ReceiptAck(_) | In::Ping(_) => None,
    }
}

/// Returns the number of bytes that the response to a frame echoes back. The response queue is
/// bounded by count, not by bytes, so each response must be small.
fn echoed_bytes(frame: &ClientFrame) -> usize {
    match &frame.frame {
        Some(In::Send(send)) => send.id.len().max(send.to.len()),
        Some(In::Read(mark)) => mark.from.len(),
        _ => 0,
    }
}

/// Returns the client's next frame once `pause` has ended.
async fn next_frame<S: Stream + Unpin>(
    incoming: &mut S,
    pause: &mut Option<Pin<Box<Sleep>>>,
) -> Option<S::Item> {
    if let Some(sleep) = pause {
        sleep.await;
        *pause = None;
    }
    incoming.next().await
}

/// Returns the next push once the outgoing queue has capacity for it. A send-only session does not
/// wait for capacity, because the only push it can receive is its own termination.
async fn next_push(receive: &mut ReceiveState, outgoing: &Outgoing) -> ReceiveEvent {
    if receive.receives_pushes() && !outgoing.has_capacity() {
        // Without a deadline, a silent client would keep its session's memory forever.
        let capacity = timeout(SLOW_CONSUMER_TIMEOUT, outgoing.wait_for_capacity());
        if Box::pin(capacity).await.is_err() {
            return ReceiveEvent::Closed(not_reading());
        }
    }
    receive.next().await
}

fn not_reading() -> roost_proto::v1::Error {
    let reason = "the client is not reading the frames sent to it";
    client_errors::retryable(Code::SlowConsumer, reason, 0)
}

pub(super) fn close_reason(code: Code) -> CloseReason {
    match code {
        Code::Unauthenticated | Code::DeviceWiped => "unauthenticated",
        Code::Displaced => "displaced",
        Code::SlowConsumer => "slow_consumer",
        Code::Unavailable => "unavailable",
        Code::BadCursor => "bad_cursor",
        _ => "rejected",
    }
}
