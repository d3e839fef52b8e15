//! Pending messages from one sender to one recipient: their positions, and retries after a
//! retryable rejection.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use roost_client::wire::v1::{Code, SendResponse, Status};
use uuid::Uuid;

/// The pending messages of one conversation.
pub(crate) struct Conversation {
    producer_id: u64,
    /// Position of the next message.
    position: u64,
    /// Messages without a final response, in order.
    pending: VecDeque<Message>,
    in_flight: usize,
    /// Set after a retryable rejection. Sending pauses until nothing is in flight.
    stalled: Option<NeedsNewProducer>,
    /// Accepted messages, with their seq, that the recipient has not yet acknowledged.
    accepted: VecDeque<(u64, Instant)>,
    delivered_up_to: u64,
    /// Seqs above `delivered_up_to` that were individually reported as delivered.
    delivered: BTreeSet<u64>,
}

type NeedsNewProducer = bool;

/// A pending message.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) id: Uuid,
    pub(crate) producer_id: u64,
    pub(crate) position: u64,
    pub(crate) sent_at_ms: u64,
    /// Scheduled send time, from which latencies are measured.
    pub(crate) due: Instant,
}

/// The outcome of a send response.
#[derive(Debug, PartialEq)]
pub(crate) enum SendOutcome {
    /// The message with this due time was accepted.
    Accepted(Instant),
    /// A message was rejected permanently.
    Rejected,
    /// A message must be resent later.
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

    /// Adds a message. Returns it if it should be sent now, or `None` if the conversation is
    /// stalled.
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

    /// Handles a send response. Final responses arrive in message order. A retryable rejection may
    /// overtake them, because the server immediately rejects messages over the user's limit.
    ///
    /// # Errors
    /// Fails if a response is out of order, which is a server bug.
    pub(crate) fn handle_response(&mut self, response: &SendResponse) -> Result<SendOutcome> {
        self.in_flight = self
            .in_flight
            .checked_sub(1)
            .context("received a response while no message was in flight")?;
        if let Some(error) = response.error.as_ref().filter(|error| error.retryable) {
            let needs_new_producer =
                matches!(error.code(), Code::UnknownProducer | Code::PositionGap);
            self.stalled.get_or_insert(needs_new_producer);
            return Ok(SendOutcome::RetryLater);
        }
        let front = self
            .pending
            .front()
            .context("received a response while no message was pending")?;
        ensure!(
            Uuid::parse_str(&response.id).ok() == Some(front.id),
            "responses are out of order"
        );
        let due = front.due;
        self.pending.pop_front();
        if response.status() == Status::Rejected {
            return Ok(SendOutcome::Rejected);
        }
        let message_ref = response
            .message_ref
            .context("the response for an accepted message has no `message_ref`")?;
        self.accepted.push_back((message_ref.seq, due));
        Ok(SendOutcome::Accepted(due))
    }

    /// Whether messages are waiting to be resent, and nothing is in flight.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.is_some() && self.in_flight == 0
    }

    /// Returns all pending messages in order, for resending after the delay.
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

    /// Records that the recipient has acknowledged everything up to `up_to_seq`.
    pub(crate) fn mark_delivered_up_to(&mut self, up_to_seq: u64) {
        self.delivered_up_to = self.delivered_up_to.max(up_to_seq);
    }

    /// Records that all group members have acknowledged these messages.
    pub(crate) fn mark_range_delivered(&mut self, seqs: RangeInclusive<u64>) {
        self.delivered.extend(seqs);
    }

    /// Removes the next message that is both accepted and delivered, and returns its due time.
    pub(crate) fn pop_delivered(&mut self) -> Option<Instant> {
        let up_to = self.delivered_up_to;
        let delivered_seqs = &mut self.delivered;
        let completed = self
            .accepted
            .pop_front_if(|(seq, _)| *seq <= up_to || delivered_seqs.remove(seq));
        completed.map(|(_, due)| due)
    }

    /// Discards accepted messages, for senders that do not wait for receipts.
    pub(crate) fn clear_accepted(&mut self) {
        self.accepted.clear();
    }
}

/// Generates a random, nonzero producer ID.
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
        let message = conversation.push(Uuid::new_v4(), 1, Instant::now());
        message.unwrap_or_else(|| panic!("the conversation should not be stalled"))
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
            .map(|message| (message.producer_id, message.position))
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
        conversation.mark_delivered_up_to(7);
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
        let resent: Vec<_> = conversation.resend().map(|message| message.id).collect();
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
