//! One sender's open messages to one recipient: their positions, and the retry after a temporary rejection.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use roost_client::wire::v1::{Code, SendResponse, Status};
use uuid::Uuid;

/// The open messages of one conversation.
pub(crate) struct Conversation {
    producer_id: u64,
    /// The position of the next message.
    position: u64,
    /// Messages without a final answer, in order.
    pending: VecDeque<Message>,
    in_flight: usize,
    /// Set after a temporary rejection: nothing is sent until nothing is in flight.
    stalled: Option<NeedsNewProducer>,
    /// Accepted messages with their seq. The recipient has not acknowledged them yet.
    accepted: VecDeque<(u64, Instant)>,
    delivered_up_to: u64,
    /// Beyond that: messages of which only each single one is known to be delivered.
    delivered: BTreeSet<u64>,
}

type NeedsNewProducer = bool;

/// One open message.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) id: Uuid,
    pub(crate) producer_id: u64,
    pub(crate) position: u64,
    pub(crate) sent_at_ms: u64,
    /// When the message was due. Latencies count from this time.
    pub(crate) due: Instant,
}

/// What the sender must do after an answer.
#[derive(Debug, PartialEq)]
pub(crate) enum SendOutcome {
    /// The message that was due at this time has been accepted.
    Accepted(Instant),
    /// A message was rejected permanently.
    Rejected,
    /// A message must be sent again, but not yet.
    RetryLater,
}

impl Conversation {
    pub(crate) fn new() -> Self {
        Self {
            producer_id: new_producer_id(),
            position: 1,
            pending: VecDeque::new(),
            in_flight: 0,
            stalled: None,
            accepted: VecDeque::new(),
            delivered_up_to: 0,
            delivered: BTreeSet::new(),
        }
    }

    /// Adds a new message. Returns it if it must be sent now; a stalled conversation returns `None`.
    pub(crate) fn push(&mut self, id: Uuid, sent_at_ms: u64, due: Instant) -> Option<Message> {
        let message = Message {
            id,
            producer_id: self.producer_id,
            position: self.position,
            sent_at_ms,
            due,
        };
        self.position += 1;
        self.pending.push_back(message.clone());
        let can_send = self.stalled.is_none();
        self.in_flight += usize::from(can_send);
        can_send.then_some(message)
    }

    /// Takes an answer. Final answers come in the order of the messages. A temporary rejection may overtake them, because a server
    /// rejects messages above the user's limit immediately.
    ///
    /// # Errors
    /// When an answer is out of order, which is an error of the server.
    pub(crate) fn handle_response(&mut self, response: &SendResponse) -> Result<SendOutcome> {
        self.in_flight = self
            .in_flight
            .checked_sub(1)
            .context("an answer to nothing")?;
        if let Some(error) = response.error.as_ref().filter(|error| error.retryable) {
            let needs_new_producer =
                matches!(error.code(), Code::UnknownProducer | Code::PositionGap);
            self.stalled.get_or_insert(needs_new_producer);
            return Ok(SendOutcome::RetryLater);
        }
        let front = self.pending.front().context("an answer to nothing")?;
        ensure!(
            Uuid::parse_str(&response.id).ok() == Some(front.id),
            "answers out of order"
        );
        let due = front.due;
        self.pending.pop_front();
        if response.status() == Status::Rejected {
            return Ok(SendOutcome::Rejected);
        }
        let message_ref = response.message_ref.context("accepted without a place")?;
        self.accepted.push_back((message_ref.seq, due));
        Ok(SendOutcome::Accepted(due))
    }

    /// Whether messages must be sent again after a pause: nothing is in flight any more.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.is_some() && self.in_flight == 0
    }

    /// After the pause: all open messages in order, to be sent again.
    pub(crate) fn resend(&mut self) -> impl Iterator<Item = Message> {
        if self.stalled.take() == Some(true) {
            self.producer_id = new_producer_id();
            self.position = 1 + self.pending.len() as u64;
            for (message, position) in self.pending.iter_mut().zip(1..) {
                (message.producer_id, message.position) = (self.producer_id, position);
            }
        }
        self.in_flight = self.pending.len();
        self.pending.iter().cloned()
    }

    /// The recipient has acknowledged everything up to this seq.
    pub(crate) fn delivered(&mut self, up_to_seq: u64) {
        self.delivered_up_to = self.delivered_up_to.max(up_to_seq);
    }

    /// All members of the group have acknowledged these messages.
    pub(crate) fn mark_range_delivered(&mut self, seqs: RangeInclusive<u64>) {
        self.delivered.extend(seqs);
    }

    /// Removes the next message that is accepted and delivered, and returns when it was due.
    pub(crate) fn pop_delivered(&mut self) -> Option<Instant> {
        let (up_to, individual) = (self.delivered_up_to, &mut self.delivered);
        let completed = self
            .accepted
            .pop_front_if(|(seq, _)| *seq <= up_to || individual.remove(seq));
        completed.map(|(_, due)| due)
    }

    /// Forgets accepted messages, for senders that do not wait for receipts.
    pub(crate) fn clear_accepted(&mut self) {
        self.accepted.clear();
    }
}

/// Random, and never 0.
fn new_producer_id() -> u64 {
    (Uuid::new_v4().as_u128() as u64) | 1
}

#[cfg(test)]
mod tests {
    use roost_client::wire::v1::{Cursor, Error};

    use super::*;

    fn response_for(message: &Message, code: Option<Code>, seq: u64) -> SendResponse {
        let error = code.map(|code| Error {
            code: code.into(),
            retryable: true,
            ..Error::default()
        });
        SendResponse {
            id: message.id.to_string(),
            status: match code {
                None => Status::Accepted.into(),
                Some(_) => Status::Rejected.into(),
            },
            message_ref: code.is_none().then_some(Cursor {
                incarnation: 1,
                seq,
            }),
            error,
            ..SendResponse::default()
        }
    }

    fn push_message(conversation: &mut Conversation) -> Message {
        let pushed = conversation.push(Uuid::new_v4(), 1, Instant::now());
        pushed.unwrap_or_else(|| panic!("stalled"))
    }

    #[test]
    fn resends_rejected_and_later_messages_in_order() -> Result<()> {
        let mut conversation = Conversation::new();
        let sent = [0; 3].map(|_| push_message(&mut conversation));
        let first = conversation.handle_response(&response_for(&sent[0], None, 1))?;
        assert_eq!(first, SendOutcome::Accepted(sent[0].due));
        let overloaded = response_for(&sent[1], Some(Code::Overloaded), 0);
        assert_eq!(
            conversation.handle_response(&overloaded)?,
            SendOutcome::RetryLater
        );
        assert!(conversation.push(Uuid::new_v4(), 1, sent[0].due).is_none());
        let gap = response_for(&sent[2], Some(Code::PositionGap), 0);
        assert!(!conversation.is_stalled());
        assert_eq!(conversation.handle_response(&gap)?, SendOutcome::RetryLater);
        assert!(conversation.is_stalled());
        let resent: Vec<_> = conversation
            .resend()
            .map(|m| (m.producer_id, m.position))
            .collect();
        assert_eq!(
            resent,
            [2, 3, 4].map(|position| (sent[0].producer_id, position))
        );
        Ok(())
    }

    #[test]
    fn replaces_unknown_producer_id() -> Result<()> {
        let mut conversation = Conversation::new();
        let sent = push_message(&mut conversation);
        let unknown = response_for(&sent, Some(Code::UnknownProducer), 0);
        assert_eq!(
            conversation.handle_response(&unknown)?,
            SendOutcome::RetryLater
        );
        let resent: Vec<_> = conversation.resend().collect();
        assert!(
            resent[0].producer_id != sent.producer_id
                && resent[0].position == 1
                && resent[0].id == sent.id
        );
        Ok(())
    }

    #[test]
    fn receipt_may_precede_the_send_response() -> Result<()> {
        let mut conversation = Conversation::new();
        let sent = push_message(&mut conversation);
        conversation.delivered(7);
        assert_eq!(conversation.pop_delivered(), None);
        conversation.handle_response(&response_for(&sent, None, 7))?;
        assert_eq!(conversation.pop_delivered(), Some(sent.due));
        Ok(())
    }

    #[test]
    fn retryable_rejection_may_overtake_a_response() -> Result<()> {
        let mut conversation = Conversation::new();
        let sent = [0; 2].map(|_| push_message(&mut conversation));
        let overloaded = response_for(&sent[1], Some(Code::Overloaded), 0);
        assert_eq!(
            conversation.handle_response(&overloaded)?,
            SendOutcome::RetryLater
        );
        let accepted = conversation.handle_response(&response_for(&sent[0], None, 1))?;
        assert_eq!(accepted, SendOutcome::Accepted(sent[0].due));
        assert!(conversation.is_stalled());
        let resent: Vec<_> = conversation.resend().map(|m| m.id).collect();
        assert_eq!(resent, [sent[1].id]);
        Ok(())
    }

    #[test]
    fn rejects_out_of_order_responses() {
        let mut conversation = Conversation::new();
        let sent = [0; 2].map(|_| push_message(&mut conversation));
        assert!(
            conversation
                .handle_response(&response_for(&sent[1], None, 1))
                .is_err()
        );
    }
}
