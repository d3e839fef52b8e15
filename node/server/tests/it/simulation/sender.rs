//! A device that sends. Its sends are pipelined, and repeated under the same ids after a session breaks. Sometimes it
//! opens a new chain or sends two frames in the wrong order. When everything is answered, it waits for its ticks. Some
//! devices watch receipts, and ask about those that they may have missed. The others rely on the receipts of their
//! attached session.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::Rng as _;
use rand::rngs::StdRng;
use roost_chaos_tests::history::{ClientRun, Digest, Event, Place, Tick};
use roost_proto::v1::{Code, Hello, Kind, Send, SendResponse, Status, client_frame, server_frame};
use tokio::time::{Instant, sleep, sleep_until};

use super::client::{self, Account, Line, place};
use super::cluster::{BODY_BYTES_MAX, CLOCK_ERROR_MAX_MS};
use super::receipts::Marks;
use super::scenario::{MESSAGES, Stage};

/// Number of clients that a device sends with, one after the other.
const CLIENTS: usize = 2;
/// Maximum number of sends that wait for their answers.
const PIPELINE: usize = 12;
/// A session that brings no frame for this long, while sends are unanswered, is given up.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// Time between two looks at the receipts of the attached session.
const LOOK: Duration = Duration::from_millis(200);
/// Shares of the messages that are too large, have a short time to live, or are overtaken by the next one.
const TOO_LARGE: f64 = 0.04;
const SHORT_LIVED: f64 = 0.06;
const OVERTAKEN: f64 = 0.04;
/// Share of the sessions with unanswered sends that open a new chain.
const NEW_CHAIN: f64 = 0.15;
/// Shorter times would depend on the error of the nodes' clocks.
const TTL_MS: std::ops::RangeInclusive<u64> = CLOCK_ERROR_MAX_MS + 500..=CLOCK_ERROR_MAX_MS + 3_000;

/// Sends all messages of the device.
pub(super) async fn run(stage: &Stage, account: &Account, number: u64) {
    let mut chance = stage.chance(1, number);
    for client in 0..CLIENTS {
        let mut sender = Sender::new(stage, account, client, &mut chance);
        sender.send_all().await;
        if client + 1 == CLIENTS {
            stage.senders_left.set(stage.senders_left.get() - 1);
            sender.settle().await;
        }
    }
    stage.settled.borrow_mut().insert(account.device.clone());
}

struct Sender<'a> {
    stage: &'a Stage,
    account: &'a Account,
    chance: &'a mut StdRng,
    run: ClientRun,
    name: usize,
    chain: u64,
    /// The last positions taken in the chain, by recipient.
    positions: BTreeMap<String, u64>,
    /// Number of messages that are not made yet.
    left: usize,
    /// All sent messages, in order.
    sent: Vec<Sent>,
    /// A message that is sent after the next one.
    overtaken: Option<Send>,
    /// What receipts have reported during this watch.
    marks: Marks,
}

struct Sent {
    send: Send,
    state: State,
    /// The message's state was known at a moment of the present watch, so receipts settle it. Before that no receipt
    /// counts for it: a mark covers only messages that were not reported as expired earlier.
    covered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unanswered,
    Accepted(Place, Tick),
    Rejected,
}

/// What the client does next.
enum Turn {
    GoOn,
    HangUp,
}

impl<'a> Sender<'a> {
    fn new(stage: &'a Stage, account: &'a Account, name: usize, chance: &'a mut StdRng) -> Self {
        Self {
            run: stage.recorder.start_client(&account.device, None),
            chain: chance.random_range(1..u64::MAX),
            positions: BTreeMap::new(),
            stage,
            account,
            chance,
            name,
            left: MESSAGES / CLIENTS,
            sent: Vec::new(),
            overtaken: None,
            marks: Marks::default(),
        }
    }

    async fn send_all(&mut self) {
        while self.left > 0 || self.unanswered() > 0 {
            if self.stage.is_over() {
                return self.gave_up("unanswered", self.unanswered());
            }
            let length = Duration::from_millis(self.chance.random_range(500..8_000));
            self.session(Instant::now() + length, |sender| {
                sender.left == 0 && sender.unanswered() == 0
            })
            .await;
        }
    }

    /// Waits until every owed tick has come. Listeners acknowledge everything in the end, so every message becomes
    /// delivered, and read if its reader has read it.
    async fn settle(&mut self) {
        while self.owed() > 0 {
            if self.stage.is_over() {
                self.gave_up("without the tick that they are owed", self.owed());
                break;
            }
            if self.watches() {
                let length = Duration::from_millis(self.chance.random_range(5_000..15_000));
                self.session(Instant::now() + length, |sender| sender.owed() == 0)
                    .await;
            } else {
                sleep(LOOK).await;
                let rows = self
                    .stage
                    .receipts
                    .borrow()
                    .get(&self.account.device)
                    .cloned();
                self.apply(&rows.unwrap_or_default(), |_| true);
            }
        }
        self.stage
            .recorder
            .record(Event::Settled { client: self.run });
    }

    async fn session(&mut self, until: Instant, enough: impl Fn(&Self) -> bool) {
        let hello = Hello {
            watch: self.watches(),
            ..Hello::default()
        };
        let node = self.stage.draw_node(self.chance);
        let connected = client::connect(self.stage, node, self.account, hello).await;
        let Some((mut line, welcome)) = connected else {
            return sleep(Duration::from_millis(self.chance.random_range(20..300))).await;
        };
        let made_ms = welcome.server_time_ms;
        self.overtaken = None;
        self.forget_watch();
        if self.unanswered() > 0 && self.chance.random_bool(NEW_CHAIN) {
            self.open_chain();
        }
        self.again(&line, |state| state == State::Unanswered);
        let mut heard = Instant::now();
        let mut next_send = Instant::now();
        while !enough(self) {
            let frame = tokio::select! {
                biased;
                frame = line.next() => match frame {
                    Some(frame) => frame,
                    None => return,
                },
                () = sleep_until(next_send), if self.may_send() => {
                    self.send_new(&line, made_ms);
                    next_send += Duration::from_millis(self.pause_ms());
                    continue;
                }
                () = sleep_until(until) => return,
                () = sleep_until(heard + SILENCE_MAX), if self.unanswered() > 0 => return,
            };
            heard = Instant::now();
            if let Turn::HangUp = self.on_frame(&line, frame) {
                return sleep(Duration::from_millis(self.chance.random_range(10..200))).await;
            }
        }
    }

    fn watches(&self) -> bool {
        let missed = self.stage.missed.borrow();
        self.account.watches || missed.contains(&self.account.device)
    }

    /// Receipts of an earlier watch say nothing about receipts that were missed since.
    fn forget_watch(&mut self) {
        self.marks = Marks::default();
        self.sent.iter_mut().for_each(|sent| sent.covered = false);
    }

    /// Puts unanswered messages into a new chain, in order and under the same ids.
    fn open_chain(&mut self) {
        self.chain = self.chance.random_range(1..u64::MAX);
        self.positions.clear();
        for sent in &mut self.sent {
            if sent.state == State::Unanswered {
                sent.send.producer_id = self.chain;
                sent.send.position = next(&mut self.positions, &sent.send.to);
            }
        }
    }

    /// Half of the pauses are zero, which makes bursts.
    fn pause_ms(&mut self) -> u64 {
        if self.chance.random_bool(0.5) {
            0
        } else {
            self.chance.random_range(0..2_500)
        }
    }

    fn may_send(&self) -> bool {
        self.left > 0 && self.unanswered() < PIPELINE
    }

    fn send_new(&mut self, line: &Line, made_ms: u64) {
        let send = self.make(made_ms);
        self.left -= 1;
        let short_lived = send.ttl_ms > 0;
        self.stage.recorder.record(Event::Sent {
            client: self.run,
            to: send.to.clone(),
            id: send.id.clone(),
            body: Digest::of(&send.body),
            // The nodes' clocks, which may be ahead, decide when it expires.
            ttl_ms: short_lived.then(|| send.ttl_ms - CLOCK_ERROR_MAX_MS),
        });
        self.sent.push(Sent {
            send: send.clone(),
            state: State::Unanswered,
            covered: true,
        });
        if self.overtaken.is_none() && self.chance.random_bool(OVERTAKEN) {
            self.overtaken = Some(send);
            return;
        }
        line.say(client_frame::Frame::Send(send));
        if let Some(overtaken) = self.overtaken.take() {
            line.say(client_frame::Frame::Send(overtaken));
        }
    }

    fn make(&mut self, made_ms: u64) -> Send {
        let others: Vec<&Account> = self
            .stage
            .cast
            .iter()
            .filter(|other| other.device.user != self.account.device.user)
            .collect();
        let to = &others[self.chance.random_range(0..others.len())]
            .device
            .user;
        let length = if self.chance.random_bool(TOO_LARGE) {
            BODY_BYTES_MAX + 1
        } else {
            self.chance.random_range(1..200)
        };
        let mut body = vec![0; length];
        self.chance.fill(&mut body[..]);
        let ttl_ms = if self.chance.random_bool(SHORT_LIVED) {
            self.chance.random_range(TTL_MS)
        } else {
            0
        };
        let device = &self.account.device;
        Send {
            id: format!(
                "{}/{}-{}-{}",
                device.user,
                device.device,
                self.name,
                self.sent.len()
            ),
            to: to.clone(),
            producer_id: self.chain,
            position: next(&mut self.positions, to),
            kind: Kind::Data.into(),
            body: body.into(),
            sent_at_ms: made_ms,
            ttl_ms,
            urgent: false,
            relates_to: None,
            status_of: None,
            last_removal: None,
        }
    }

    /// Sends messages in such a state again, in order and under the same ids.
    fn again(&self, line: &Line, which: impl Fn(State) -> bool) {
        for sent in self.sent.iter().filter(|sent| which(sent.state)) {
            line.say(client_frame::Frame::Send(sent.send.clone()));
        }
    }

    /// Asks for the state of messages that are not read yet. Until the answers come, no receipt counts for them.
    fn ask(&mut self, line: &Line) {
        self.forget_watch();
        let open = |state| matches!(state, State::Accepted(_, tick) if tick < Tick::Read);
        self.again(line, open);
    }

    fn on_frame(&mut self, line: &Line, frame: server_frame::Frame) -> Turn {
        match frame {
            server_frame::Frame::Send(response) => self.on_answer(response),
            server_frame::Frame::Receipts(receipts) => {
                if receipts.missed_up_to > 0 {
                    self.ask(line);
                }
                for receipt in &receipts.receipts {
                    if !self.marks.note(receipt) {
                        return self.complain(receipt);
                    }
                }
                self.apply_marks();
                Turn::GoOn
            }
            // Receipts written before this frame were missed. Later ones arrive, even while the leader changes.
            server_frame::Frame::Watching(_) => {
                self.ask(line);
                Turn::GoOn
            }
            server_frame::Frame::Goodbye(goodbye) => {
                let error = goodbye.error.unwrap_or_default();
                if !error.retryable {
                    self.complain(&error);
                }
                Turn::HangUp
            }
            other => self.complain(&other),
        }
    }

    fn on_answer(&mut self, response: SendResponse) -> Turn {
        let (client, to, id) = (self.run, response.to.clone(), response.id.clone());
        let Some(at) = self.find(&to, &id) else {
            return self.complain(&response);
        };
        if let Some(error) = &response.error {
            self.stage.recorder.record(Event::Rejected {
                client,
                to,
                id,
                code: error.code().as_str_name().to_owned(),
                retryable: error.retryable,
            });
            if error.code() == Code::UnknownProducer {
                self.open_chain();
            }
            // Messages sent after this one have a gap before them. A new session sends all of them again, in order.
            return if error.retryable {
                Turn::HangUp
            } else {
                self.sent[at].state = State::Rejected;
                Turn::GoOn
            };
        }
        let cursor = place(response.message_ref.expect("what is accepted has a place"));
        match self.sent[at].state {
            State::Accepted(..) => self.stage.saw("dedup hit"),
            _ => self.sent[at].state = State::Accepted(cursor, Tick::Accepted),
        }
        self.sent[at].covered = true;
        self.stage.recorder.record(Event::Accepted {
            client,
            to,
            id,
            place: cursor,
        });
        match response.status() {
            Status::Accepted => {}
            Status::Delivered => self.tick(at, Tick::Delivered),
            Status::Read => self.tick(at, Tick::Read),
            Status::Expired => self.tick(at, Tick::Expired),
            _ => return self.complain(&response),
        }
        self.apply_marks();
        Turn::GoOn
    }

    fn find(&self, to: &str, id: &str) -> Option<usize> {
        let mut sent = self.sent.iter();
        sent.position(|sent| sent.send.to == to && sent.send.id == id)
    }

    fn apply_marks(&mut self) {
        let marks = std::mem::take(&mut self.marks);
        self.apply(&marks, |sent| sent.covered);
        self.marks = marks;
    }

    /// Records new ticks.
    fn apply(&mut self, marks: &Marks, counts: impl Fn(&Sent) -> bool) {
        for at in 0..self.sent.len() {
            let sent = &self.sent[at];
            if let State::Accepted(place, _) = sent.state
                && counts(sent)
                && let Some(tick) = marks.tick(&sent.send.to, place)
            {
                self.tick(at, tick);
            }
        }
    }

    /// Records a tick if it is new.
    fn tick(&mut self, at: usize, tick: Tick) {
        let sent = &mut self.sent[at];
        let State::Accepted(place, known) = sent.state else {
            return;
        };
        if known < tick {
            sent.state = State::Accepted(place, tick);
            self.stage.recorder.record(Event::Ticked {
                client: self.run,
                to: sent.send.to.clone(),
                id: sent.send.id.clone(),
                tick,
            });
        }
    }

    fn unanswered(&self) -> usize {
        let unanswered = |sent: &&Sent| sent.state == State::Unanswered;
        self.sent.iter().filter(unanswered).count()
    }

    fn owed(&self) -> usize {
        let me = &self.account.device.user;
        let owed = |sent: &&Sent| match sent.state {
            State::Accepted(_, Tick::Accepted) => true,
            State::Accepted(at, Tick::Delivered) => {
                self.stage.recorder.is_read(&sent.send.to, me, at)
            }
            _ => false,
        };
        self.sent.iter().filter(owed).count()
    }

    /// Reports an answer that a server must not give to a sender here.
    fn complain(&self, of: &impl std::fmt::Debug) -> Turn {
        self.stage
            .complain(format!("{} was told {of:?}", self.account.device));
        Turn::HangUp
    }

    fn gave_up(&self, what: &str, count: usize) {
        self.stage.complain(format!(
            "{:?} of {} has {count} messages {what} at the deadline",
            self.run, self.account.device
        ));
    }
}

fn next(positions: &mut BTreeMap<String, u64>, to: &str) -> u64 {
    let position = positions.entry(to.to_owned()).or_default();
    *position += 1;
    *position
}
