//! Stream management (XEP-0198): acknowledgments, liveness checks on idle streams, and resumption.

use std::time::Duration;

use roost_client::Cursor;
use roost_state::shard::{MESSAGE_IDS_TOPIC, PENDING_RECEIPTS_TOPIC};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::resumption::RESUME_TIMEOUT;
use super::{Outcome, Resumption, Stream};
use crate::ns;
use crate::stream_error::CloseReason;
use crate::transport::Transport;
use crate::xml::Element;

/// Idle time after which the server checks that the client is still connected.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Time after which a client that has not responded is considered disconnected.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of message bytes sent between two ack requests, not counting the last message.
/// This lets a slow client acknowledge its backlog incrementally.
const ACK_INTERVAL_BYTES: usize = 128 * 1024;

/// Assumed rate at which a slow client reads the bytes that precede an ack request. The response
/// timeout is extended accordingly.
const SLOW_CLIENT_BYTES_PER_SECOND: usize = 2_000;

/// Maximum time to wait for stanzas that are still pending when the client resumes. The login
/// timeout also applies.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Prefix of the server's ping ids. It is followed by the number of the last stanza before the
/// ping.
const PING_ID_PREFIX: &str = "after-";

impl Stream {
    /// Handles an XEP-0198 element.
    pub(super) fn handle_stream_management(
        &mut self,
        transport: &mut impl Transport,
        name: &str,
        element: &Element,
    ) -> Result<(), CloseReason> {
        match name {
            "enable" if !self.unacked.is_enabled() => {
                let is_resumable = element.attribute("resume");
                let is_resumable =
                    is_resumable.is_some_and(|resume| ["true", "1"].contains(&resume));
                self.unacked.enable(is_resumable);
                self.pending.start_counting();
                let mut enabled = Element::new(ns::STREAM_MANAGEMENT, "enabled");
                if is_resumable {
                    let id = Uuid::new_v4().to_string();
                    enabled = enabled
                        .with("id", &*id)
                        .with("resume", "true")
                        .with("max", RESUME_TIMEOUT.as_secs().to_string());
                    self.enable_resumption(id);
                }
                transport.write_element(&enabled);
            }
            // If stanzas are pending, the ack is sent when the next one completes.
            "r" if self.pending.is_empty() => self.send_ack(transport),
            "r" => {}
            "a" => self.handle_ack(element)?,
            _ => {
                let condition = Element::new(ns::STANZA_ERRORS, "unexpected-request");
                transport.write_element(
                    &Element::new(ns::STREAM_MANAGEMENT, "failed").with_child(condition),
                );
            }
        }
        Ok(())
    }

    fn enable_resumption(&mut self, id: String) {
        let resume_requested = self.resumable.register(&id, &self.identity);
        self.resumption = Some(Resumption {
            id,
            resume_requested,
        });
    }

    /// Handles `h`, the number of stanzas that the client has received.
    fn handle_ack(&mut self, element: &Element) -> Result<(), CloseReason> {
        let count = element.attribute("h").and_then(|count| count.parse().ok());
        let acked = count.and_then(|count| self.unacked.ack_count(count).ok());
        let Some(acked) = acked else {
            let reason = "the client has acknowledged more stanzas than it was sent";
            return Err(CloseReason::error("undefined-condition", reason));
        };
        self.record_ack(acked);
        Ok(())
    }

    pub(super) fn send_ack(&self, transport: &mut impl Transport) {
        transport.write_element(
            &Element::new(ns::STREAM_MANAGEMENT, "a")
                .with("h", self.pending.handled_count().to_string()),
        );
    }

    fn record_ack(&mut self, up_to: Option<Cursor>) {
        self.ack_requested_at = None;
        self.receipts.handle_ack(self.unacked.acked());
        if let Some(cursor) = up_to {
            self.client.ack(cursor);
        }
    }

    /// Resumes the stream over a new connection, as specified by the client's `request`. Returns
    /// `false` if resumption is impossible because the cluster has not responded to the client's
    /// earlier stanzas.
    pub(crate) async fn resume(
        &mut self,
        transport: &mut impl Transport,
        request: &Element,
    ) -> Result<bool, CloseReason> {
        self.handle_ack(request)?;
        // Complete the client's earlier stanzas first, so that it knows which ones to resend.
        let mut completed = Vec::new();
        let drain = async {
            while let Some(completion) = self.pending.next().await {
                completed.push(completion);
            }
        };
        let timed_out = timeout(SETTLE_TIMEOUT, drain).await.is_err();
        let has_failed = |(_, outcome): &(u64, Outcome)| {
            matches!(
                outcome,
                Outcome::Sent(_, _, Err(_)) | Outcome::SentToGroup(_, _, Err(_))
            )
        };
        if timed_out || completed.iter().any(has_failed) {
            return Ok(false);
        }
        for (number, _) in &completed {
            self.pending.mark_handled(*number);
        }
        let id = request.attribute("previd").unwrap_or_default().to_owned();
        let resumed = Element::new(ns::STREAM_MANAGEMENT, "resumed")
            .with("h", self.pending.handled_count().to_string())
            .with("previd", &*id);
        transport.write_element(&resumed);
        for stanza in self.unacked.replay() {
            self.bytes_since_request += transport.write_element(stanza);
        }
        for completion in completed {
            self.apply_outcome(transport, completion)?;
        }
        self.enable_resumption(id);
        self.last_read_at = Instant::now();
        self.ack_requested_at = None;
        // After resuming, the client counts as active until it indicates otherwise (XEP-0352,
        // section 5).
        self.set_active(transport, true);
        Ok(true)
    }

    /// Whether more messages may be sent now.
    pub(super) fn has_capacity(&self, transport: &impl Transport) -> bool {
        transport.has_capacity() && self.bytes_since_request < ACK_INTERVAL_BYTES
    }

    /// Whether an ephemeral event may be sent now. If not, the event is dropped, so that ephemeral
    /// events cannot fill a slow client's socket and delay its messages.
    pub(super) fn has_ephemeral_capacity(&self, transport: &impl Transport) -> bool {
        transport.has_capacity() && self.bytes_since_request < 2 * ACK_INTERVAL_BYTES
    }

    /// Requests an acknowledgment of everything that the client has received.
    pub(super) fn request_ack(&mut self, transport: &mut impl Transport) {
        self.ack_requested_at = Some(Instant::now());
        self.bytes_before_request = std::mem::take(&mut self.bytes_since_request);
        if self.unacked.is_enabled() {
            transport.write_element(&Element::new(ns::STREAM_MANAGEMENT, "r"));
            return;
        }
        let ping = Element::new(ns::CLIENT, "iq")
            .with("type", "get")
            .with(
                "id",
                format!("{PING_ID_PREFIX}{}", self.unacked.last_sent()),
            )
            .with("from", self.xmpp.domain())
            .with("to", &*self.inbox.full_jid);
        self.send_stanza(transport, ping.with_child(Element::new(ns::PING, "ping")));
    }

    /// Handles the response to a ping. Returns `false` if `id` belongs to another request.
    pub(super) fn handle_pong(&mut self, id: &str) -> bool {
        let number = id.strip_prefix(PING_ID_PREFIX);
        let Some(number) = number.and_then(|number| number.parse().ok()) else {
            return false;
        };
        let acked = self.unacked.ack(number);
        self.record_ack(acked);
        true
    }

    /// Returns the stream's earliest deadline. The deadline for group messages counts only if there
    /// is capacity to send them.
    pub(super) fn next_deadline(&self, has_capacity: bool) -> Instant {
        let idle_deadline = self.idle_deadline();
        let group_deadline = self.inbox.groups.next_deadline().filter(|_| has_capacity);
        let deadlines = [
            self.receipts.save_deadline(),
            self.inbox.message_ids.save_deadline(),
            group_deadline,
            self.pong_deadline,
            self.forwarded_iqs.next_deadline(),
        ];
        let deadlines = deadlines.into_iter().flatten();
        deadlines.fold(idle_deadline, Instant::min)
    }

    /// Runs the work that is due at [`Stream::next_deadline`].
    pub(super) fn handle_deadline(
        &mut self,
        transport: &mut impl Transport,
    ) -> Result<(), CloseReason> {
        let now = Instant::now();
        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        if is_due(self.receipts.save_deadline()) {
            let note = self.receipts.take_note();
            tokio::spawn(self.save_note(PENDING_RECEIPTS_TOPIC, note));
        }
        if is_due(self.inbox.message_ids.save_deadline()) {
            let note = self.inbox.message_ids.take_note();
            tokio::spawn(self.save_note(MESSAGE_IDS_TOPIC, note));
        }
        if self.idle_deadline() > now {
            return Ok(());
        }
        if self.is_awaiting_response() {
            return Err(CloseReason::ConnectionLost);
        }
        self.request_ack(transport);
        Ok(())
    }

    fn is_awaiting_response(&self) -> bool {
        self.ack_requested_at
            .is_some_and(|requested_at| requested_at >= self.last_read_at)
    }

    fn idle_deadline(&self) -> Instant {
        let read_time = (self.bytes_before_request / SLOW_CLIENT_BYTES_PER_SECOND) as u64;
        let read_time = Duration::from_secs(read_time).min(IDLE_TIMEOUT);
        match self.ack_requested_at {
            Some(requested_at) if self.is_awaiting_response() => {
                requested_at + RESPONSE_TIMEOUT + read_time
            }
            _ => self.last_read_at + IDLE_TIMEOUT,
        }
    }
}
