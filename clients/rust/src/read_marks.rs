//! Read marks. Each conversation has at most one mark in flight, and a mark follows the
//! acknowledgment of its cursor, so that the server can commit both together.

use std::collections::BTreeMap;

use roost_api::v1;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::{Error, ServerError};
use crate::inbox::Rewind;
use crate::message::{Cursor, ReadPosition};
use crate::pending_limits::Permit;

pub(crate) type Reply = oneshot::Sender<Result<Cursor, Error>>;

#[derive(Debug)]
pub(crate) struct ReadMarks {
    /// Conversations with pending marks. Each mark holds a permit, which limits the number of
    /// marks.
    conversations: BTreeMap<String, Conversation>,
    backoff: Backoff,
}

#[derive(Debug)]
struct PendingMark {
    up_to: Cursor,
    message_ref: Option<Cursor>,
    reply: Reply,
    _permit: Permit,
}

#[derive(Debug)]
struct Conversation {
    in_flight: Option<Cursor>,
    not_before: Option<Instant>,
    backoff: Backoff,
    pending: Vec<PendingMark>,
}

impl Conversation {
    /// Returns the highest pending mark that can be sent.
    fn highest_sendable(&self, acked: Option<Cursor>) -> Option<&PendingMark> {
        let pending = self.pending.iter();
        let sendable_marks = pending.filter(|mark| Some(mark.up_to) <= acked);
        sendable_marks.max_by_key(|mark| mark.up_to)
    }

    fn has_next(&self, acked: Option<Cursor>, now: Instant) -> bool {
        self.in_flight.is_none()
            && self.not_before.is_none_or(|until| until <= now)
            && self.highest_sendable(acked).is_some()
    }

    fn complete(&mut self, up_to: Cursor, result: &Result<Cursor, Error>) {
        for mark in std::mem::take(&mut self.pending) {
            if mark.up_to <= up_to {
                let _ = mark.reply.send(result.clone());
            } else {
                self.pending.push(mark);
            }
        }
    }
}

impl ReadMarks {
    pub(crate) fn new(backoff: Backoff) -> Self {
        Self {
            conversations: BTreeMap::new(),
            backoff,
        }
    }

    pub(crate) fn push(&mut self, position: ReadPosition, reply: Reply, permit: Permit) {
        let backoff = self.backoff;
        self.conversations
            .entry(position.chat)
            .or_insert_with(|| Conversation {
                in_flight: None,
                not_before: None,
                backoff,
                pending: Vec::new(),
            })
            .pending
            .push(PendingMark {
                up_to: position.up_to,
                message_ref: position.message_ref,
                reply,
                _permit: permit,
            });
    }

    pub(crate) fn has_next(&self, acked: Option<Cursor>, now: Instant) -> bool {
        self.conversations
            .values()
            .any(|conversation| conversation.has_next(acked, now))
    }

    pub(crate) fn next(&mut self, acked: Option<Cursor>, now: Instant) -> Option<v1::ReadMark> {
        let (from, conversation) = self
            .conversations
            .iter_mut()
            .find(|(_, conversation)| conversation.has_next(acked, now))?;
        let mark = conversation.highest_sendable(acked)?;
        let up_to = mark.up_to;
        let message_ref = mark.message_ref;
        conversation.in_flight = Some(up_to);
        Some(v1::ReadMark {
            from: from.clone(),
            up_to: Some(up_to.into()),
            message_ref: message_ref.map(Into::into),
            is_private: false,
        })
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.conversations
            .values()
            .filter_map(|conversation| conversation.not_before)
            .min()
    }

    pub(crate) fn handle_response(
        &mut self,
        response: v1::ReadResponse,
        committed: Option<Cursor>,
        now: Instant,
    ) {
        let Some(conversation) = self.conversations.get_mut(&response.from) else {
            return;
        };
        let Some(requested_cursor) = conversation.in_flight.take() else {
            return;
        };
        match response.error.map(ServerError::from) {
            None => {
                conversation.not_before = None;
                conversation.backoff.reset();
                let up_to = response.up_to.map_or(requested_cursor, Cursor::from);
                conversation.complete(requested_cursor, &Ok(up_to));
            }
            // The acknowledgment failed, so the mark is sent again after its retry.
            Some(rejection)
                if rejection.code == v1::Code::NotDelivered
                    && Some(requested_cursor) > committed => {}
            Some(rejection) if rejection.retryable => {
                let delay = conversation.backoff.next_delay();
                let delay = delay.max(rejection.retry_after.unwrap_or_default());
                conversation.not_before = Some(now + delay);
            }
            Some(rejection) => {
                conversation.complete(requested_cursor, &Err(Error::Rejected(rejection)))
            }
        }
        if conversation.pending.is_empty() {
            self.conversations.remove(&response.from);
        }
    }

    /// Moves marks that point to discarded entries back to the last entry that survived the
    /// restore.
    pub(crate) fn rewind(&mut self, rewind: &Rewind) {
        if rewind.is_empty() {
            return;
        }
        for (chat, conversation) in &mut self.conversations {
            let marks = conversation.pending.iter_mut();
            for mark in marks.filter(|mark| rewind.has_discarded(mark.up_to)) {
                mark.up_to = rewind.to;
                // A discarded ref could cover a group's new messages. In a direct chat, it is lower
                // than all new refs.
                mark.message_ref.take_if(|_| chat.starts_with("group."));
            }
        }
    }

    pub(crate) fn on_disconnected(&mut self) {
        for conversation in self.conversations.values_mut() {
            conversation.in_flight = None;
            conversation.not_before = None;
        }
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        for (_, conversation) in std::mem::take(&mut self.conversations) {
            for mark in conversation.pending {
                let _ = mark.reply.send(Err(error.clone()));
            }
        }
    }
}
