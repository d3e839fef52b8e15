//! One sender's open messages to one recipient: their positions, and the retry after a temporary rejection.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use roost_client::wire::v1::{Code, SendResponse, Status};
use uuid::Uuid;

/// The open messages of one conversation.
pub(crate) struct Conversation {
    chain: u64,
    /// The position of the next message.
    position: u64,
    /// Messages without a final answer, in order.
    open: VecDeque<Message>,
    on_their_way: usize,
    /// Set after a temporary rejection: nothing is sent until nothing is in flight.
    stalled: Option<NewChain>,
    /// Accepted messages with their seq. The recipient has not acknowledged them yet.
    accepted: VecDeque<(u64, Instant)>,
    delivered_up_to: u64,
    /// Beyond that: messages of which only each single one is known to be delivered.
    delivered: BTreeSet<u64>,
}

type NewChain = bool;

/// One open message.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) id: Uuid,
    pub(crate) chain: u64,
    pub(crate) position: u64,
    pub(crate) sent_at_ms: u64,
    /// When the message was due. Latencies count from this time.
    pub(crate) due: Instant,
}

/// What the sender must do after an answer.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// The message that was due at this time has been accepted.
    Accepted(Instant),
    /// A message was rejected permanently.
    Rejected,
    /// A message must be sent again, but not yet.
    Wait,
}

impl Conversation {
    pub(crate) fn new() -> Self {
        Self {
            chain: chain(),
            position: 1,
            open: VecDeque::new(),
            on_their_way: 0,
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
            chain: self.chain,
            position: self.position,
            sent_at_ms,
            due,
        };
        self.position += 1;
        self.open.push_back(message.clone());
        let goes = self.stalled.is_none();
        self.on_their_way += usize::from(goes);
        goes.then_some(message)
    }

    /// Takes an answer. Final answers come in the order of the messages. A temporary rejection may overtake them, because a server
    /// rejects messages above the user's limit immediately.
    ///
    /// # Errors
    /// When an answer is out of order, which is an error of the server.
    pub(crate) fn answer(&mut self, response: &SendResponse) -> Result<Step> {
        self.on_their_way = self
            .on_their_way
            .checked_sub(1)
            .context("an answer to nothing")?;
        if let Some(error) = response.error.as_ref().filter(|error| error.retryable) {
            let anew = matches!(error.code(), Code::UnknownProducer | Code::PositionGap);
            self.stalled.get_or_insert(anew);
            return Ok(Step::Wait);
        }
        let front = self.open.front().context("an answer to nothing")?;
        ensure!(
            Uuid::parse_str(&response.id).ok() == Some(front.id),
            "answers out of order"
        );
        let due = front.due;
        self.open.pop_front();
        if response.status() == Status::Rejected {
            return Ok(Step::Rejected);
        }
        let place = response.message_ref.context("accepted without a place")?;
        self.accepted.push_back((place.seq, due));
        Ok(Step::Accepted(due))
    }

    /// Whether messages must be sent again after a pause: nothing is in flight any more.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.is_some() && self.on_their_way == 0
    }

    /// After the pause: all open messages in order, to be sent again.
    pub(crate) fn resend(&mut self) -> impl Iterator<Item = Message> {
        if self.stalled.take() == Some(true) {
            self.chain = chain();
            self.position = 1 + self.open.len() as u64;
            for (message, position) in self.open.iter_mut().zip(1..) {
                (message.chain, message.position) = (self.chain, position);
            }
        }
        self.on_their_way = self.open.len();
        self.open.iter().cloned()
    }

    /// The recipient has acknowledged everything up to this seq.
    pub(crate) fn delivered(&mut self, up_to_seq: u64) {
        self.delivered_up_to = self.delivered_up_to.max(up_to_seq);
    }

    /// All members of the group have acknowledged these messages.
    pub(crate) fn delivered_exactly(&mut self, seqs: RangeInclusive<u64>) {
        self.delivered.extend(seqs);
    }

    /// Removes the next message that is accepted and delivered, and returns when it was due.
    pub(crate) fn next_told(&mut self) -> Option<Instant> {
        let (up_to, exactly) = (self.delivered_up_to, &mut self.delivered);
        let told = self
            .accepted
            .pop_front_if(|(seq, _)| *seq <= up_to || exactly.remove(seq));
        told.map(|(_, due)| due)
    }

    /// Forgets accepted messages, for senders that do not wait for receipts.
    pub(crate) fn forget_accepted(&mut self) {
        self.accepted.clear();
    }
}

/// Random, and never 0.
fn chain() -> u64 {
    (Uuid::new_v4().as_u128() as u64) | 1
}

#[cfg(test)]
mod tests {
    use roost_client::wire::v1::{Cursor, Error};

    use super::*;

    fn answer(message: &Message, code: Option<Code>, seq: u64) -> SendResponse {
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

    fn push(conversation: &mut Conversation) -> Message {
        let pushed = conversation.push(Uuid::new_v4(), 1, Instant::now());
        pushed.unwrap_or_else(|| panic!("stalled"))
    }

    #[test]
    fn a_rejected_message_and_what_is_behind_it_go_again_in_order() -> Result<()> {
        let mut conversation = Conversation::new();
        let sent = [0; 3].map(|_| push(&mut conversation));
        let first = conversation.answer(&answer(&sent[0], None, 1))?;
        assert_eq!(first, Step::Accepted(sent[0].due));
        let overloaded = answer(&sent[1], Some(Code::Overloaded), 0);
        assert_eq!(conversation.answer(&overloaded)?, Step::Wait);
        assert!(conversation.push(Uuid::new_v4(), 1, sent[0].due).is_none());
        let gap = answer(&sent[2], Some(Code::PositionGap), 0);
        assert!(!conversation.is_stalled());
        assert_eq!(conversation.answer(&gap)?, Step::Wait);
        assert!(conversation.is_stalled());
        let again: Vec<_> = conversation
            .resend()
            .map(|m| (m.chain, m.position))
            .collect();
        assert_eq!(again, [2, 3, 4].map(|position| (sent[0].chain, position)));
        Ok(())
    }

    #[test]
    fn an_unknown_chain_is_replaced() -> Result<()> {
        let mut conversation = Conversation::new();
        let sent = push(&mut conversation);
        let unknown = answer(&sent, Some(Code::UnknownProducer), 0);
        assert_eq!(conversation.answer(&unknown)?, Step::Wait);
        let again: Vec<_> = conversation.resend().collect();
        assert!(again[0].chain != sent.chain && again[0].position == 1 && again[0].id == sent.id);
        Ok(())
    }

    #[test]
    fn a_receipt_may_come_before_the_answer() -> Result<()> {
        let mut conversation = Conversation::new();
        let sent = push(&mut conversation);
        conversation.delivered(7);
        assert_eq!(conversation.next_told(), None);
        conversation.answer(&answer(&sent, None, 7))?;
        assert_eq!(conversation.next_told(), Some(sent.due));
        Ok(())
    }

    #[test]
    fn a_temporary_rejection_may_overtake_an_answer() -> Result<()> {
        let mut conversation = Conversation::new();
        let sent = [0; 2].map(|_| push(&mut conversation));
        let overloaded = answer(&sent[1], Some(Code::Overloaded), 0);
        assert_eq!(conversation.answer(&overloaded)?, Step::Wait);
        let accepted = conversation.answer(&answer(&sent[0], None, 1))?;
        assert_eq!(accepted, Step::Accepted(sent[0].due));
        assert!(conversation.is_stalled());
        let again: Vec<_> = conversation.resend().map(|m| m.id).collect();
        assert_eq!(again, [sent[1].id]);
        Ok(())
    }

    #[test]
    fn answers_out_of_order_are_an_error() {
        let mut conversation = Conversation::new();
        let sent = [0; 2].map(|_| push(&mut conversation));
        assert!(conversation.answer(&answer(&sent[1], None, 1)).is_err());
    }
}
