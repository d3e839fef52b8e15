//! Read marks. Each conversation has one in flight, which is sent after the acknowledgement up to the mark is committed.

use std::collections::BTreeMap;

use roost_api::v1;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::{Error, ServerError};
use crate::inbox::Rewind;
use crate::limits::Permit;
use crate::message::{Cursor, Source};

pub(crate) type Reply = oneshot::Sender<Result<Cursor, Error>>;

#[derive(Debug)]
pub(crate) struct Reads {
    /// Bounded by the permits of the waiting marks.
    conversations: BTreeMap<String, Conversation>,
    backoff: Backoff,
}

#[derive(Debug)]
struct Waiting {
    up_to: Cursor,
    /// As [`Source::place`].
    place: Option<Cursor>,
    reply: Reply,
    _permit: Permit,
}

#[derive(Debug)]
struct Conversation {
    in_flight: Option<Cursor>,
    not_before: Option<Instant>,
    backoff: Backoff,
    waiting: Vec<Waiting>,
}

impl Conversation {
    /// The furthest waiting mark that may be sent.
    fn open(&self, committed: Option<Cursor>) -> Option<&Waiting> {
        let waiting = self.waiting.iter();
        let open = waiting.filter(|mark| Some(mark.up_to) <= committed);
        open.max_by_key(|mark| mark.up_to)
    }

    fn has_next(&self, committed: Option<Cursor>, now: Instant) -> bool {
        self.in_flight.is_none()
            && self.not_before.is_none_or(|until| until <= now)
            && self.open(committed).is_some()
    }

    fn settle(&mut self, up_to: Cursor, result: &Result<Cursor, Error>) {
        for mark in std::mem::take(&mut self.waiting) {
            if mark.up_to <= up_to {
                let _ = mark.reply.send(result.clone());
            } else {
                self.waiting.push(mark);
            }
        }
    }
}

impl Reads {
    pub(crate) fn new(backoff: Backoff) -> Self {
        Self {
            conversations: BTreeMap::new(),
            backoff,
        }
    }

    pub(crate) fn push(&mut self, from: Source, up_to: Cursor, reply: Reply, permit: Permit) {
        let backoff = self.backoff;
        self.conversations
            .entry(from.from)
            .or_insert_with(|| Conversation {
                in_flight: None,
                not_before: None,
                backoff,
                waiting: Vec::new(),
            })
            .waiting
            .push(Waiting {
                up_to,
                place: from.place,
                reply,
                _permit: permit,
            });
    }

    pub(crate) fn has_next(&self, committed: Option<Cursor>, now: Instant) -> bool {
        self.conversations
            .values()
            .any(|conversation| conversation.has_next(committed, now))
    }

    pub(crate) fn next(&mut self, committed: Option<Cursor>, now: Instant) -> Option<v1::ReadMark> {
        let (from, conversation) = self
            .conversations
            .iter_mut()
            .find(|(_, conversation)| conversation.has_next(committed, now))?;
        let mark = conversation.open(committed)?;
        let (up_to, place) = (mark.up_to, mark.place);
        conversation.in_flight = Some(up_to);
        Some(v1::ReadMark {
            from: from.clone(),
            up_to: Some(up_to.into()),
            message_ref: place.map(Into::into),
        })
    }

    pub(crate) fn wakes_at(&self) -> Option<Instant> {
        self.conversations
            .values()
            .filter_map(|conversation| conversation.not_before)
            .min()
    }

    pub(crate) fn answer(&mut self, response: v1::ReadResponse, now: Instant) {
        let Some(conversation) = self.conversations.get_mut(&response.from) else {
            return;
        };
        let Some(asked) = conversation.in_flight.take() else {
            return;
        };
        match response.error.map(ServerError::from) {
            None => {
                conversation.not_before = None;
                conversation.backoff.reset();
                let up_to = response.up_to.map_or(asked, Cursor::from);
                conversation.settle(asked, &Ok(up_to));
            }
            Some(rejection) if rejection.retryable => {
                let pause = conversation.backoff.pause();
                let pause = pause.max(rejection.retry_after.unwrap_or_default());
                conversation.not_before = Some(now + pause);
            }
            Some(rejection) => conversation.settle(asked, &Err(Error::Rejected(rejection))),
        }
        if conversation.waiting.is_empty() {
            self.conversations.remove(&response.from);
        }
    }

    /// Moves the marks of discarded entries to the end of the entries that are left.
    pub(crate) fn rewind(&mut self, rewind: &Rewind) {
        if rewind.is_empty() {
            return;
        }
        let conversations = self.conversations.values_mut();
        let marks = conversations.flat_map(|conversation| &mut conversation.waiting);
        for mark in marks.filter(|mark| rewind.has_discarded(mark.up_to)) {
            (mark.up_to, mark.place) = (rewind.to, None);
        }
    }

    pub(crate) fn disconnected(&mut self) {
        for conversation in self.conversations.values_mut() {
            conversation.in_flight = None;
            conversation.not_before = None;
        }
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        for (_, conversation) in std::mem::take(&mut self.conversations) {
            for mark in conversation.waiting {
                let _ = mark.reply.send(Err(error.clone()));
            }
        }
    }
}
