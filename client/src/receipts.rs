//! Messages for whose delivery a caller waits. Receipts settle them. Where receipts may have been missed, the client
//! asks for the status by the message's id and place (`Send.status_of`).
//!
//! The server pushes receipts from each `Watching` notice until the connection ends. This period is a *watch*. A
//! receipt can arrive before the answer to its message, so the receipts of the current watch are kept, up to a limit,
//! and a message that was sent during this watch needs no question. The client asks about all other messages, and until
//! the answer arrives no receipt counts for them: a receipt does not cover what was reported expired before.

use std::collections::HashMap;

use roost_api::v1::{self, Status};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::{Error, ServerError};
use crate::limits::Permit;
use crate::message::{Answer, Cursor, Receipt};
use crate::status_queries::Questions;
use crate::window::Window;

/// Conversations whose receipts are kept. Beyond this number all are forgotten, and the client asks about every open message.
const MARKS_MAX: usize = 4096;
/// Ranges kept per conversation, with the same effect beyond.
const RANGES_MAX: usize = 1024;

pub(crate) type Reply = oneshot::Sender<Result<Answer, Error>>;

#[derive(Debug)]
pub(crate) struct Ticks {
    /// Open messages by (recipient, id).
    open: HashMap<(String, String), Open>,
    questions: Questions,
    /// The receipts of this watch, by (peer, incarnation).
    marks: HashMap<(String, u64), Marks>,
    /// The number of the last watch. `watching` says whether it still goes on.
    watch: u64,
    watching: bool,
}

#[derive(Debug)]
struct Open {
    answer: Answer,
    waiting: Vec<(Status, Reply, Permit)>,
    /// The status was known at some time in the current watch, so receipts settle it.
    covered: bool,
}

#[derive(Debug, Default)]
struct Marks {
    delivered: u64,
    read: u64,
    /// What was told of exactly these messages.
    exactly: Vec<((u64, u64), Status)>,
}

impl Marks {
    fn status(&self, seq: u64) -> Status {
        let ranges = self.exactly.iter();
        let told = ranges.filter(|((first, last), _)| (*first..=*last).contains(&seq));
        // The highest status is the latest.
        match told.map(|(_, status)| *status).max() {
            Some(Status::Expired) => Status::Expired,
            told if seq <= self.read || told == Some(Status::Read) => Status::Read,
            told if seq <= self.delivered || told.is_some() => Status::Delivered,
            _ => Status::Accepted,
        }
    }
}

impl Ticks {
    pub(crate) fn new(backoff: Backoff) -> Self {
        Self {
            open: HashMap::new(),
            questions: Questions::new(backoff),
            marks: HashMap::new(),
            watch: 0,
            watching: false,
        }
    }

    /// The current watch; 0 for none.
    pub(crate) fn watch(&self) -> u64 {
        if self.watching { self.watch } else { 0 }
    }

    /// Waits until the message has reached `status`, or never will.
    pub(crate) fn wait(&mut self, response: Answer, status: Status, reply: Reply, permit: Permit) {
        let key = (response.to.clone(), response.id.clone());
        let covered = self.watching && response.watch == self.watch;
        let open = self.open.entry(key.clone()).or_insert_with(|| Open {
            answer: response.clone(),
            waiting: Vec::new(),
            covered: false,
        });
        open.covered |= covered;
        let covered = open.covered;
        if response.status as i32 > open.answer.status as i32 {
            open.answer = response;
        }
        open.waiting.push((status, reply, permit));
        let status = marked(&self.marks, open);
        advance(open, status);
        if open.waiting.is_empty() {
            self.remove(&key);
        } else if !covered {
            self.questions.push(&key.0, &key.1);
        }
    }

    /// A watch begins: ask about every open message.
    pub(crate) fn watching(&mut self) {
        self.watch += 1;
        self.watching = true;
        self.forget_marks();
    }

    /// Receipts were missed or are no longer kept. The same as a new watch.
    pub(crate) fn missed(&mut self) {
        self.watch += 1;
        self.forget_marks();
    }

    pub(crate) fn receipt(&mut self, receipt: &Receipt) {
        let key = (receipt.peer.clone(), receipt.incarnation);
        if self.marks.len() >= MARKS_MAX && !self.marks.contains_key(&key) {
            self.missed();
        }
        let marks = self.marks.entry(key).or_default();
        let delivered = marks.delivered.max(marks.read);
        let lost = receipt.lost.iter().filter(|(_, last)| *last > delivered);
        let lost =
            lost.map(|(first, last)| (((*first).max(delivered + 1), *last), Status::Expired));
        marks.exactly.extend(lost);
        match receipt.status {
            Status::Delivered => marks.delivered = marks.delivered.max(receipt.up_to_seq),
            Status::Read => marks.read = marks.read.max(receipt.up_to_seq),
            Status::Expired => {}
            _ => return,
        }
        let exactly = receipt.exactly.iter();
        marks
            .exactly
            .extend(exactly.map(|range| (*range, receipt.status)));
        let overflow = marks.exactly.len() > RANGES_MAX;
        self.settle(receipt);
        if overflow {
            self.missed();
        }
    }

    fn settle(&mut self, receipt: &Receipt) {
        let mut done = Vec::new();
        for (key, open) in &mut self.open {
            if key.0 != receipt.peer {
                continue;
            }
            advance(open, marked(&self.marks, open));
            if open.waiting.is_empty() {
                done.push(key.clone());
            }
        }
        for key in done {
            self.remove(&key);
        }
    }

    pub(crate) fn has_next(&mut self, now: Instant, window: &Window) -> bool {
        self.watching && self.questions.has_next(now, window)
    }

    pub(crate) fn wakes_at(&self) -> Option<Instant> {
        self.questions.wakes_at()
    }

    /// The next question, which counts in `window`.
    pub(crate) fn next(
        &mut self,
        now: Instant,
        window: &mut Window,
        is_being_sent: impl Fn(&str, &str) -> bool,
    ) -> Option<v1::Send> {
        if !self.watching {
            return None;
        }
        let (to, id) = self
            .questions
            .next(now, self.watch, window, is_being_sent)?;
        let key = (to.to_string(), id);
        let place = self.open.get(&key)?.answer.place.unwrap_or_default();
        let (to, id) = key;
        Some(v1::Send {
            id,
            to,
            status_of: Some(place.into()),
            ..v1::Send::default()
        })
    }

    /// Whether this answer belongs to a question.
    pub(crate) fn is_asking(&self, to: &str, id: &str) -> bool {
        self.questions.is_asked(to, id)
    }

    /// Returns the rejection, if the question must be asked again.
    pub(crate) fn answer(
        &mut self,
        response: v1::SendResponse,
        now: Instant,
    ) -> Option<ServerError> {
        let key = (response.to.clone(), response.id.clone());
        let watch = self.questions.answered(&key.0, &key.1)?;
        let Some(open) = self.open.get_mut(&key) else {
            // A receipt has settled the message before.
            self.questions.progress(&key.0);
            return None;
        };
        let current = watch == self.watch;
        let status = response.status();
        match response.error.map(ServerError::from) {
            Some(rejection) if rejection.retryable => {
                self.questions.again(&key.0, &key.1, &rejection, now);
                return Some(rejection);
            }
            Some(rejection) => {
                for (_, reply, _) in open.waiting.drain(..) {
                    let _ = reply.send(Err(Error::Rejected(rejection.clone())));
                }
            }
            None => {
                open.answer.place = response.message_ref.map(Cursor::from).or(open.answer.place);
                advance(open, status);
                open.covered = current;
                advance(open, marked(&self.marks, open));
            }
        }
        let settled = open.waiting.is_empty();
        self.questions.progress(&key.0);
        if settled {
            self.remove(&key);
        } else if !current {
            self.questions.push(&key.0, &key.1);
        }
        None
    }

    /// The window has room again for this recipient.
    pub(crate) fn resume(&mut self, to: &str) {
        self.questions.resume(to);
    }

    pub(crate) fn disconnected(&mut self) {
        self.watching = false;
        self.questions.clear();
        self.marks.clear();
        for open in self.open.values_mut() {
            open.covered = false;
        }
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        for (_, open) in self.open.drain() {
            for (_, reply, _) in open.waiting {
                let _ = reply.send(Err(error.clone()));
            }
        }
        self.questions.clear();
    }

    fn forget_marks(&mut self) {
        self.marks.clear();
        for ((to, id), open) in &mut self.open {
            open.covered = false;
            self.questions.push(to, id);
        }
    }

    fn remove(&mut self, key: &(String, String)) {
        self.open.remove(key);
        self.questions.forget(&key.0, &key.1);
    }
}

/// The status of the message according to the receipts of the current watch.
fn marked(marks: &HashMap<(String, u64), Marks>, open: &Open) -> Status {
    open.answer
        .place
        .filter(|_| open.covered)
        .and_then(|place| {
            let marks = marks.get(&(open.answer.to.clone(), place.incarnation))?;
            Some(marks.status(place.seq))
        })
        .unwrap_or(Status::Accepted)
}

/// A status only rises: accepted, delivered, read. Expired is final.
fn advance(open: &mut Open, status: Status) {
    // A message that was delivered before the server lost it stays delivered.
    let is_delivered = matches!(open.answer.status, Status::Delivered | Status::Read);
    let is_back = is_delivered && status == Status::Expired;
    if status as i32 > open.answer.status as i32 && !is_back {
        open.answer.status = status;
    }
    for (wanted, reply, permit) in std::mem::take(&mut open.waiting) {
        if open.answer.has_reached(wanted) {
            let _ = reply.send(Ok(open.answer.clone()));
        } else {
            open.waiting.push((wanted, reply, permit));
        }
    }
}
