//! The whole state of a client, changed by frames and points in time. It gives the next frame and the next time to check.

use roost_api::v1::{self, client_frame, server_frame};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::acks::{Acks, Wanted};
use crate::backoff::Backoff;
use crate::clock::{Moment, ServerClock};
use crate::conversation::Taken;
use crate::ephemeral::Signals;
use crate::error::{Error, ServerError};
use crate::inbox::{Inbox, Rewind};
use crate::message::{Cursor, Event, Receipt};
use crate::options::Options;
use crate::pipeline::Pipeline;
use crate::read_marks::Reads;
use crate::receipts::Ticks;
use crate::window::Window;

/// What the driver must do after a frame.
#[derive(Debug)]
pub(crate) enum Effect {
    /// Nothing more.
    None,
    /// The server rejected a request that will be retried.
    Rejected(ServerError),
    /// Something succeeded.
    Progress,
    /// Report this event to the caller.
    Tell(Event),
    /// Report these receipts to the caller.
    Receipts {
        missed_up_to: u64,
        receipts: Vec<Receipt>,
    },
    /// Reconnect: this session cannot continue, for this reason.
    Reconnect(String),
    /// Report this signal to the caller.
    Signal(v1::EphemeralEvent),
    /// The server ends the session.
    Goodbye(v1::Goodbye),
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) pipeline: Pipeline,
    pub(crate) inbox: Inbox,
    pub(crate) acks: Acks,
    pub(crate) reads: Reads,
    pub(crate) ticks: Ticks,
    pub(crate) signals: Signals,
    attached: bool,
    /// From the first session. The client of this device that started last stays attached, in whatever order clients reconnect.
    client_epoch: Option<v1::Epoch>,
    /// No frame was sent yet in this session. The server attaches the session at the first one, which shows that the
    /// client has the greeting.
    unheard: bool,
    clock: Option<ServerClock>,
    /// Messages and questions in flight.
    window: Window,
    /// Time of the last answer, or of the first message sent after everything was answered.
    answered_at: Instant,
    nonce: u64,
    heard_at: Instant,
    pinged_at: Instant,
    options: Options,
}

/// The last position in a frame of entries.
fn last_of(frame: &v1::Entries) -> Option<Cursor> {
    let entries = frame.entries.iter().map(|entry| entry.seq);
    let skipped = frame.skipped.iter().map(|range| range.last);
    let seq = entries.chain(skipped).max()?;
    Some(Cursor {
        incarnation: frame.incarnation,
        seq,
    })
}

impl State {
    pub(crate) fn new(options: Options, wanted: watch::Receiver<Wanted>) -> Self {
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
            acks: Acks::new(wanted, backoff),
            reads: Reads::new(backoff),
            ticks: Ticks::new(backoff),
            signals: Signals::default(),
            attached: options.attach.is_some(),
            client_epoch: None,
            unheard: false,
            clock: None,
            window: Window::new(),
            answered_at: now,
            nonce: 0,
            heard_at: now,
            pinged_at: now,
            options,
        }
    }

    /// The cursor to attach with: the caller has stored everything up to it.
    pub(crate) fn attach_cursor(&self) -> Option<Cursor> {
        let given = self.options.attach.and_then(|attach| attach.cursor);
        self.acks.wanted().max(given)
    }

    pub(crate) fn client_epoch(&self) -> Option<v1::Epoch> {
        self.client_epoch
    }

    pub(crate) fn connected(&mut self, welcome: &v1::Welcome, now: Instant) {
        let cursor = welcome.cursor.map(Cursor::from);
        self.clock = Some(ServerClock {
            server_ms: welcome.server_time_ms,
            at: Moment::now(),
        });
        self.window
            .limit(welcome.in_flight_max, welcome.conversation_in_flight_max);
        if welcome.body_bytes_max > 0 {
            self.pipeline.limit_bodies(welcome.body_bytes_max as usize);
        }
        (self.heard_at, self.pinged_at, self.answered_at) = (now, now, now);
        self.client_epoch = self.client_epoch.or(welcome.epoch);
        self.unheard = self.attached;
        if self.attached {
            self.inbox.begin(cursor);
        }
        self.acks.connected(cursor);
    }

    /// Returns to an earlier cursor, before [`connected`](Self::connected) takes the welcome.
    pub(crate) fn rewind(&mut self, to: Cursor) -> Rewind {
        let rewind = self.inbox.rewind(to, self.attach_cursor());
        self.acks.rewind(&rewind);
        self.reads.rewind(&rewind);
        if let Some(attach) = &mut self.options.attach {
            attach.cursor = None;
        }
        rewind
    }

    pub(crate) fn disconnected(&mut self) {
        self.clock = None;
        self.window.clear();
        self.pipeline.disconnected();
        self.acks.disconnected();
        self.reads.disconnected();
        self.ticks.disconnected();
        self.signals.disconnected();
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        self.pipeline.fail(error);
        self.acks.fail(error);
        self.reads.fail(error);
        self.ticks.fail(error);
    }

    pub(crate) fn take(&mut self, frame: server_frame::Frame, now: Instant) -> Effect {
        self.heard_at = now;
        match frame {
            server_frame::Frame::Send(response) => self.answer(response, now),
            server_frame::Frame::Entries(entries) => {
                if let Some(last) = last_of(&entries) {
                    self.acks.handed(last);
                }
                match self.inbox.take(entries) {
                    Ok(()) => Effect::Progress,
                    Err(why) => Effect::Reconnect(why.to_owned()),
                }
            }
            server_frame::Frame::Receipts(receipts) => {
                if receipts.missed_up_to > 0 {
                    self.ticks.missed();
                }
                let missed_up_to = receipts.missed_up_to;
                let receipts: Vec<Receipt> =
                    receipts.receipts.into_iter().map(Receipt::from).collect();
                receipts
                    .iter()
                    .for_each(|receipt| self.ticks.receipt(receipt));
                Effect::Receipts {
                    missed_up_to,
                    receipts,
                }
            }
            server_frame::Frame::Ack(response) => match self.acks.answer(response, now) {
                Some(rejection) => Effect::Tell(Event::AckRejected(rejection)),
                None => Effect::None,
            },
            server_frame::Frame::Read(response) => {
                self.reads.answer(response, now);
                Effect::None
            }
            server_frame::Frame::Watching(v1::Watching {}) => {
                self.ticks.watching();
                Effect::Tell(Event::Watching)
            }
            server_frame::Frame::Goodbye(goodbye) => Effect::Goodbye(goodbye),
            server_frame::Frame::Ephemeral(signal) => Effect::Signal(signal),
            server_frame::Frame::Pong(_) => Effect::None,
            server_frame::Frame::Welcome(_) => {
                Effect::Reconnect("the server sent a second welcome".to_owned())
            }
        }
    }

    fn answer(&mut self, response: v1::SendResponse, now: Instant) -> Effect {
        self.answered_at = now;
        let to = response.to.clone();
        let effect = if self.ticks.is_asking(&to, &response.id) {
            match self.ticks.answer(response, now) {
                Some(rejection) => Effect::Rejected(rejection),
                None => Effect::Progress,
            }
        } else {
            match self.pipeline.answer(response, now) {
                Taken::Stray => return Effect::None,
                Taken::Settled => Effect::Progress,
                Taken::Retry(rejection) => Effect::Rejected(rejection),
                Taken::Remeasure(rejection) => Effect::Reconnect(rejection.to_string()),
            }
        };
        self.window.answered(&to);
        self.pipeline.resume(&to);
        self.ticks.resume(&to);
        effect
    }

    /// Whether [`next`](Self::next) would find something to send.
    pub(crate) fn has_next(&mut self, now: Instant) -> bool {
        let committed = self.acks.committed();
        self.clock.is_some()
            && (self.acks_now(now)
                || self.reads.has_next(committed, now)
                || self.pipeline.has_next(now, &self.window)
                || self.ticks.has_next(now, &self.window)
                || self.signals.has_next()
                || self.ping_is_due(now))
    }

    /// The next frame to send, in this order: acknowledgements, read marks, signals, messages, questions, pings.
    pub(crate) fn next(&mut self, now: Instant) -> Option<client_frame::Frame> {
        let frame = self.next_frame(now, self.clock?);
        self.unheard &= frame.is_none();
        frame
    }

    fn next_frame(&mut self, now: Instant, clock: ServerClock) -> Option<client_frame::Frame> {
        if self.attached {
            if let Some(ack) = self.acks.next(now) {
                return Some(client_frame::Frame::Ack(ack));
            }
            if let Some(ack) = self.acks.next_receipts() {
                return Some(client_frame::Frame::ReceiptAck(ack));
            }
        }
        if let Some(mark) = self.reads.next(self.acks.committed(), now) {
            return Some(client_frame::Frame::Read(mark));
        }
        if let Some(signal) = self.signals.next() {
            return Some(client_frame::Frame::Ephemeral(signal));
        }
        if let Some(send) = self.next_send(now, clock) {
            return Some(client_frame::Frame::Send(send));
        }
        if self.ping_is_due(now) {
            self.pinged_at = now;
            self.nonce += 1;
            return Some(client_frame::Frame::Ping(v1::Ping { nonce: self.nonce }));
        }
        None
    }

    fn next_send(&mut self, now: Instant, clock: ServerClock) -> Option<v1::Send> {
        let idle = self.window.total() == 0;
        let (pipeline, window) = (&mut self.pipeline, &mut self.window);
        let mut send = pipeline.next(now, clock, self.ticks.watch(), window);
        if send.is_none() {
            let is_being_sent = |to: &str, id: &str| pipeline.is_in_flight(to, id);
            send = self.ticks.next(now, window, is_being_sent);
        }
        if idle {
            self.answered_at = now;
        }
        send
    }

    /// When to check again for something to send or for a time-out, if no frame arrives.
    pub(crate) fn wakes_at(&self, now: Instant) -> Instant {
        // What is due already and still unsent waits for an answer, not for a time.
        let due = [
            self.pipeline.wakes_at(),
            self.acks.wakes_at(),
            self.reads.wakes_at(),
            self.ticks.wakes_at(),
            (self.window.total() > 0).then(|| self.answered_at + self.options.answer_timeout),
            Some(self.ping_at()),
        ];
        let silent = self.heard_at + self.options.silence_max;
        due.into_iter()
            .flatten()
            .filter(|due| *due > now)
            .fold(silent, Instant::min)
    }

    /// The reason, if this session has timed out.
    pub(crate) fn is_dead(&self, now: Instant) -> Option<&'static str> {
        if now >= self.heard_at + self.options.silence_max {
            return Some("the server sends nothing any more");
        }
        (self.window.total() > 0 && now >= self.answered_at + self.options.answer_timeout)
            .then_some("the server does not answer messages")
    }

    /// Whether closing now would lose nothing but unanswered messages.
    pub(crate) fn is_flushed(&self) -> bool {
        !self.attached || (self.acks.is_done() && !self.acks.has_receipts())
    }

    fn acks_now(&self, now: Instant) -> bool {
        self.attached && (self.acks.has_next(now) || self.acks.has_receipts())
    }

    fn ping_is_due(&self, now: Instant) -> bool {
        self.unheard || self.ping_at() <= now
    }

    fn ping_at(&self) -> Instant {
        self.heard_at.max(self.pinged_at) + self.options.ping_after
    }
}
