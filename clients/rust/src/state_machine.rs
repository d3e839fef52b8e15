//! The client's sans-I/O state machine. It consumes frames and the current time, and yields the
//! next frame to send and the next deadline.

use roost_api::v1::{self, client_frame, server_frame};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::acks::{AckTarget, Acks};
use crate::backoff::Backoff;
use crate::ephemeral::EphemeralQueue;
use crate::error::{Error, ServerError};
use crate::inbox::{Inbox, Rewind};
use crate::message::{Cursor, Event, Receipt};
use crate::options::Options;
use crate::pipeline::Pipeline;
use crate::read_marks::ReadMarks;
use crate::receipts::ReceiptTracker;
use crate::send_queue::ResponseOutcome;
use crate::send_window::Window;
use crate::suspend_aware_clock::{Moment, ServerClock};

/// Action that the driver must take after a frame.
#[derive(Debug)]
pub(crate) enum Effect {
    /// No action.
    None,
    /// The server rejected a request that will be retried.
    Rejected(ServerError),
    /// A request succeeded, or entries arrived.
    Progress,
    /// Report this event to the caller.
    Notify(Event),
    /// Report these receipts to the caller.
    Receipts {
        missed_up_to: u64,
        receipts: Vec<Receipt>,
    },
    /// Reconnect, because the session cannot continue for this reason.
    Reconnect(String),
    /// Report this ephemeral event to the caller.
    Ephemeral(v1::EphemeralEvent),
    /// The server is closing the session.
    Goodbye(v1::Goodbye),
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) pipeline: Pipeline,
    pub(crate) inbox: Inbox,
    pub(crate) acks: Acks,
    pub(crate) read_marks: ReadMarks,
    pub(crate) receipts: ReceiptTracker,
    pub(crate) ephemeral: EphemeralQueue,
    is_attached: bool,
    /// Epoch of this client's first session. The server uses it to keep the device's most recently
    /// started client attached, regardless of the order in which clients reconnect.
    client_epoch: Option<v1::Epoch>,
    /// Whether this session has yet to send its first frame. The server attaches the session only
    /// when that frame arrives, because it proves that the client received the `Welcome`.
    needs_first_frame: bool,
    clock: Option<ServerClock>,
    /// Messages and status queries in flight.
    window: Window,
    /// Time of the last response, or of the first send after nothing was in flight.
    last_response_at: Instant,
    ping_nonce: u64,
    last_received_at: Instant,
    last_ping_at: Instant,
    options: Options,
}

/// Returns the highest cursor in an `Entries` frame.
fn last_cursor(frame: &v1::Entries) -> Option<Cursor> {
    let entries = frame.entries.iter().map(|entry| entry.seq);
    let skipped = frame.skipped.iter().map(|range| range.last);
    let seq = entries.chain(skipped).max()?;
    Some(Cursor {
        incarnation: frame.incarnation,
        seq,
    })
}

impl State {
    pub(crate) fn new(options: Options, requested_acks: watch::Receiver<AckTarget>) -> Self {
        let backoff = Backoff::new(options.backoff_min, options.backoff_max);
        let window = options
            .attach
            .map_or(0, |attach| attach.window_entries as usize);
        let now = Instant::now();
        Self {
            pipeline: Pipeline::new(backoff),
            inbox: Inbox::new(
                options.attach.and_then(|attach| attach.cursor),
                &options.seqs_before_jumps,
                window,
            ),
            acks: Acks::new(requested_acks, backoff),
            read_marks: ReadMarks::new(backoff),
            receipts: ReceiptTracker::new(backoff),
            ephemeral: EphemeralQueue::default(),
            is_attached: options.attach.is_some(),
            client_epoch: None,
            needs_first_frame: false,
            clock: None,
            window: Window::new(),
            last_response_at: now,
            ping_nonce: 0,
            last_received_at: now,
            last_ping_at: now,
            options,
        }
    }

    /// Returns the cursor to attach with: the position up to which the caller has stored all
    /// entries.
    pub(crate) fn attach_cursor(&self) -> Option<Cursor> {
        let initial_cursor = self.options.attach.and_then(|attach| attach.cursor);
        self.acks.requested().max(initial_cursor)
    }

    pub(crate) fn client_epoch(&self) -> Option<v1::Epoch> {
        self.client_epoch
    }

    pub(crate) fn on_connected(&mut self, welcome: &v1::Welcome, now: Instant) {
        let cursor = welcome.cursor.map(Cursor::from);
        self.clock = Some(ServerClock {
            server_ms: welcome.server_time_ms,
            at: Moment::now(),
        });
        self.window
            .set_limits(welcome.in_flight_max, welcome.conversation_in_flight_max);
        if welcome.body_bytes_max > 0 {
            self.pipeline
                .set_body_limit(welcome.body_bytes_max as usize);
        }
        (
            self.last_received_at,
            self.last_ping_at,
            self.last_response_at,
        ) = (now, now, now);
        self.client_epoch = self.client_epoch.or(welcome.epoch);
        self.needs_first_frame = self.is_attached;
        if self.is_attached {
            self.inbox.init_cursor(cursor);
        }
        self.acks.on_connected(cursor);
    }

    /// Rolls back to an earlier cursor. Called before [`on_connected`](Self::on_connected) handles
    /// the `Welcome`.
    pub(crate) fn rewind(&mut self, to: Cursor) -> Rewind {
        let rewind = self.inbox.rewind(to, self.attach_cursor());
        self.acks.rewind(&rewind);
        self.read_marks.rewind(&rewind);
        if let Some(attach) = &mut self.options.attach {
            attach.cursor = None;
        }
        rewind
    }

    pub(crate) fn on_disconnected(&mut self) {
        self.clock = None;
        self.window.clear();
        self.pipeline.on_disconnected();
        self.acks.on_disconnected();
        self.read_marks.on_disconnected();
        self.receipts.on_disconnected();
        self.ephemeral.on_disconnected();
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        self.pipeline.fail(error);
        self.acks.fail(error);
        self.read_marks.fail(error);
        self.receipts.fail(error);
    }

    pub(crate) fn handle_frame(&mut self, frame: server_frame::Frame, now: Instant) -> Effect {
        self.last_received_at = now;
        match frame {
            server_frame::Frame::Send(response) => self.handle_send_response(response, now),
            server_frame::Frame::Entries(entries) => {
                if let Some(last) = last_cursor(&entries) {
                    self.acks.delivered(last);
                }
                match self.inbox.handle_entries(entries) {
                    Ok(()) => Effect::Progress,
                    Err(reason) => Effect::Reconnect(reason.to_owned()),
                }
            }
            server_frame::Frame::Receipts(receipts) => {
                if receipts.missed_up_to > 0 {
                    self.receipts.on_receipts_missed();
                }
                let missed_up_to = receipts.missed_up_to;
                let receipts: Vec<Receipt> =
                    receipts.receipts.into_iter().map(Receipt::from).collect();
                receipts
                    .iter()
                    .for_each(|receipt| self.receipts.handle_receipt(receipt));
                Effect::Receipts {
                    missed_up_to,
                    receipts,
                }
            }
            server_frame::Frame::Ack(response) => match self.acks.handle_response(response, now) {
                Some(rejection) => Effect::Notify(Event::AckRejected(rejection)),
                None => Effect::None,
            },
            server_frame::Frame::Read(response) => {
                self.read_marks
                    .handle_response(response, self.acks.committed(), now);
                Effect::None
            }
            server_frame::Frame::Watching(v1::Watching {}) => {
                self.receipts.on_watching();
                Effect::Notify(Event::Watching)
            }
            server_frame::Frame::Goodbye(goodbye) => Effect::Goodbye(goodbye),
            server_frame::Frame::Ephemeral(event) => Effect::Ephemeral(event),
            server_frame::Frame::Pong(_) => Effect::None,
            server_frame::Frame::Welcome(_) => {
                Effect::Reconnect("the server sent a second welcome".to_owned())
            }
        }
    }

    fn handle_send_response(&mut self, response: v1::SendResponse, now: Instant) -> Effect {
        self.last_response_at = now;
        let to = response.to.clone();
        let effect = if self.receipts.is_query_in_flight(&to, &response.id) {
            match self.receipts.handle_response(response, now) {
                Some(rejection) => Effect::Rejected(rejection),
                None => Effect::Progress,
            }
        } else {
            match self.pipeline.handle_response(response, now) {
                ResponseOutcome::Stale => return Effect::None,
                ResponseOutcome::Completed => Effect::Progress,
                ResponseOutcome::Retry(rejection) => Effect::Rejected(rejection),
                ResponseOutcome::ResyncClock(rejection) => Effect::Reconnect(rejection.to_string()),
            }
        };
        self.window.record_response(&to);
        self.pipeline.resume(&to);
        self.receipts.resume(&to);
        effect
    }

    /// Returns whether [`next`](Self::next) would return a frame.
    pub(crate) fn has_next(&mut self, now: Instant) -> bool {
        self.clock.is_some()
            && (self.has_acks_due(now)
                || self.read_marks.has_next(self.acks.sent(), now)
                || self.pipeline.has_next(now, &self.window)
                || self.receipts.has_next(now, &self.window)
                || self.ephemeral.has_next()
                || self.is_ping_due(now))
    }

    /// Returns the next frame to send, in order of priority: acks, read marks, ephemeral events,
    /// messages, status queries, pings.
    pub(crate) fn next(&mut self, now: Instant) -> Option<client_frame::Frame> {
        let frame = self.next_frame(now, self.clock?);
        self.needs_first_frame &= frame.is_none();
        frame
    }

    fn next_frame(&mut self, now: Instant, clock: ServerClock) -> Option<client_frame::Frame> {
        if self.is_attached {
            if let Some(ack) = self.acks.next(now) {
                return Some(client_frame::Frame::Ack(ack));
            }
            if let Some(ack) = self.acks.next_receipt_ack() {
                return Some(client_frame::Frame::ReceiptAck(ack));
            }
        }
        if let Some(mark) = self.read_marks.next(self.acks.sent(), now) {
            return Some(client_frame::Frame::Read(mark));
        }
        if let Some(event) = self.ephemeral.next() {
            return Some(client_frame::Frame::Ephemeral(event));
        }
        if let Some(send) = self.next_send(now, clock) {
            return Some(client_frame::Frame::Send(send));
        }
        if self.is_ping_due(now) {
            self.last_ping_at = now;
            self.ping_nonce += 1;
            return Some(client_frame::Frame::Ping(v1::Ping {
                nonce: self.ping_nonce,
            }));
        }
        None
    }

    fn next_send(&mut self, now: Instant, clock: ServerClock) -> Option<v1::Send> {
        let was_idle = self.window.total() == 0;
        let pipeline = &mut self.pipeline;
        let window = &mut self.window;
        let mut send = pipeline.next(now, clock, self.receipts.watch(), window);
        if send.is_none() {
            let is_being_sent = |to: &str, id: &str| pipeline.is_in_flight(to, id);
            send = self.receipts.next(now, window, is_being_sent);
        }
        if was_idle {
            self.last_response_at = now;
        }
        send
    }

    /// Returns when to check again for frames to send or timeouts, unless a frame arrives first.
    pub(crate) fn next_deadline(&self, now: Instant) -> Instant {
        // Ignore deadlines in the past: anything that is overdue and still unsent is waiting for a
        // response, not for a timer.
        let due = [
            self.pipeline.next_deadline(),
            self.acks.next_deadline(),
            self.read_marks.next_deadline(),
            self.receipts.next_deadline(),
            (self.window.total() > 0)
                .then(|| self.last_response_at + self.options.response_timeout),
            Some(self.next_ping_at()),
        ];
        let idle_deadline = self.last_received_at + self.options.idle_timeout;
        due.into_iter()
            .flatten()
            .filter(|due| *due > now)
            .fold(idle_deadline, Instant::min)
    }

    /// Returns the reason if this session has timed out.
    pub(crate) fn timeout_reason(&self, now: Instant) -> Option<&'static str> {
        if now >= self.last_received_at + self.options.idle_timeout {
            return Some("timed out waiting for a frame from the server");
        }
        (self.window.total() > 0 && now >= self.last_response_at + self.options.response_timeout)
            .then_some("timed out waiting for a response to a message")
    }

    /// Returns whether all acknowledgments have been flushed, so that closing now would lose only
    /// pending messages.
    pub(crate) fn is_flushed(&self) -> bool {
        !self.is_attached || (self.acks.is_settled() && !self.acks.has_receipt_ack())
    }

    fn has_acks_due(&self, now: Instant) -> bool {
        self.is_attached && (self.acks.has_next(now) || self.acks.has_receipt_ack())
    }

    fn is_ping_due(&self, now: Instant) -> bool {
        self.needs_first_frame || self.next_ping_at() <= now
    }

    fn next_ping_at(&self) -> Instant {
        self.last_received_at.max(self.last_ping_at) + self.options.ping_interval
    }
}
