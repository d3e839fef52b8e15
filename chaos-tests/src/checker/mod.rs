//! Compares a history with the contract and returns every violation with its evidence.
//!
//! A pure function: the same history always gives the same result. It never guesses. What the history leaves open (an answer
//! that never arrived, a device that was not drained) is no violation. It assumes that no client is dropped while a final
//! rejection is still in transit to it, because nothing records such a gap in a conversation.
//!
//! `facts` turns the lines into messages, devices and clients. `delivery` (C2, C3, C5), `order` (C4), `ticks` (C6) and
//! `answers` (stable codes) check one aspect each. [`group`] stands alone: it compares what the members of a group have heard.

mod delivery;
pub mod group;
mod history_index;
mod order;
mod receipts;
mod responses;

#[cfg(test)]
mod tests;

use std::fmt;

use history_index::HistoryIndex;

use crate::history::{ClientId, DeliveryStatus, Device, MessageRef, Record};

/// Identifies a message. Ids are unique within (sender device, recipient).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageKey {
    /// The sender's device.
    pub from: Device,
    /// The recipient.
    pub to: String,
    /// The message id.
    pub id: String,
}

/// One violation of the contract.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// The message was accepted and did not expire, but no device of the recipient received it.
    #[error("lost: {message} was accepted, but neither {device} nor any other device received it")]
    Lost {
        /// The message.
        message: MessageKey,
        /// A device that existed when the message was accepted.
        device: Device,
    },
    /// One device received the message, and another device that existed did not.
    #[error("removed too early: {device} did not receive {message}, but another device did")]
    RemovedEarly {
        /// The message.
        message: MessageKey,
        /// The device without the message.
        device: Device,
    },
    /// Two messages had the same place in a queue, so the first one was taken back.
    #[error("place reused: {message} is at {place}, where {first} was before")]
    SeqReused {
        /// The later message.
        message: MessageKey,
        /// The earlier message.
        first: MessageKey,
        /// Their place.
        place: MessageRef,
    },
    /// A device received a message that no client sent.
    #[error("never sent: {device} received {message}")]
    NeverSent {
        /// The message, as the delivery named it.
        message: MessageKey,
        /// The device that received it.
        device: Device,
    },
    /// The message was delivered although its sender got a final rejection.
    #[error("delivered after a final rejection: {device} received {message}")]
    DeliveredAfterRejection {
        /// The message.
        message: MessageKey,
        /// The device that received it.
        device: Device,
    },
    /// The delivered body differs from the sent one.
    #[error("body changed: {device} received {message} with a different body than was sent")]
    BodyChanged {
        /// The message.
        message: MessageKey,
        /// The device that received it.
        device: Device,
    },
    /// A client that keeps its cursor received the message twice.
    #[error("duplicated: {device} received {message} at {first} and again at {again}")]
    Duplicated {
        /// The message.
        message: MessageKey,
        /// The device that received it.
        device: Device,
        /// Its place the first time.
        first: MessageRef,
        /// Its place the second time.
        again: MessageRef,
    },
    /// An entry was delivered again although the device's acknowledgement of it had been committed before the client
    /// started.
    #[error("came back: {device} received {message} again after its acknowledgement was committed")]
    Redelivered {
        /// The message.
        message: MessageKey,
        /// The device that received it.
        device: Device,
    },
    /// A client received entries with descending sequence numbers.
    #[error("out of order: {device} received the entry at {then} after the entry at {first}")]
    QueueOutOfOrder {
        /// The device that received them.
        device: Device,
        /// The entry that arrived first.
        first: MessageRef,
        /// The entry that arrived next.
        then: MessageRef,
    },
    /// Sequence numbers are missing between two entries, and the client was not told that they were skipped.
    #[error("gap: {device} received the entry at {then} right after the entry at {first}")]
    QueueGap {
        /// The device that received them.
        device: Device,
        /// The last entry before the gap.
        first: MessageRef,
        /// The first entry after the gap.
        then: MessageRef,
    },
    /// Messages of one client in one conversation changed their order.
    #[error(
        "out of order: {later} was sent after {earlier} by the same client, but is before it in the queue"
    )]
    OutOfOrder {
        /// The message that was sent first.
        earlier: MessageKey,
        /// The message that was sent later.
        later: MessageKey,
    },
    /// A message is missing between others of the same conversation, and was neither rejected nor expired.
    #[error(
        "gap: {device} did not receive {message}, but messages before and after it in the same conversation"
    )]
    Gap {
        /// The missing message.
        message: MessageKey,
        /// The device without it.
        device: Device,
    },
    /// One id got two different final answers.
    #[error("two answers: {message} was answered with {first}, then with {then}")]
    ConflictingResponses {
        /// The message.
        message: MessageKey,
        /// The first answer.
        first: String,
        /// The second answer.
        then: String,
    },
    /// An error code that does not fit the events, or has the wrong retryable flag.
    #[error("wrong error: {message} was rejected with {code}, but {why}")]
    WrongError {
        /// The message.
        message: MessageKey,
        /// The stable name of the code.
        code: String,
        /// Why the code is wrong.
        why: &'static str,
    },
    /// A tick without an event that justifies it.
    #[error("tick without cause: {client:?} was told that {message} is {tick:?}")]
    ReceiptWithoutCause {
        /// The message.
        message: MessageKey,
        /// The tick.
        tick: DeliveryStatus,
        /// The client that received the tick.
        client: ClientId,
    },
    /// The sender waited and did not get the tick.
    #[error("tick missing: {message} is {tick:?}, but {client:?} was not told")]
    ReceiptMissing {
        /// The message.
        message: MessageKey,
        /// The missing tick.
        tick: DeliveryStatus,
        /// The client that waited.
        client: ClientId,
    },
    /// A tick reported less progress than an earlier one.
    #[error("tick went back: {client:?} was told that {message} is {first:?}, then {then:?}")]
    StatusRegressed {
        /// The message.
        message: MessageKey,
        /// The earlier tick.
        first: DeliveryStatus,
        /// The later tick.
        then: DeliveryStatus,
        /// The client that received the ticks.
        client: ClientId,
    },
}

/// The subject of a violation.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// A message.
    Message(&'a MessageKey),
    /// A place in the queue, as a device received it.
    Entry(&'a Device, MessageRef),
}

impl Violation {
    /// The subject, to find the related events in the history.
    #[must_use]
    pub fn subject(&self) -> Subject<'_> {
        match self {
            Self::Lost { message, .. }
            | Self::RemovedEarly { message, .. }
            | Self::SeqReused { message, .. }
            | Self::NeverSent { message, .. }
            | Self::DeliveredAfterRejection { message, .. }
            | Self::BodyChanged { message, .. }
            | Self::Duplicated { message, .. }
            | Self::Redelivered { message, .. }
            | Self::OutOfOrder { later: message, .. }
            | Self::Gap { message, .. }
            | Self::ConflictingResponses { message, .. }
            | Self::WrongError { message, .. }
            | Self::ReceiptWithoutCause { message, .. }
            | Self::ReceiptMissing { message, .. }
            | Self::StatusRegressed { message, .. } => Subject::Message(message),
            Self::QueueOutOfOrder { device, then, .. } | Self::QueueGap { device, then, .. } => {
                Subject::Entry(device, *then)
            }
        }
    }
}

/// All violations in a history.
#[must_use]
pub fn check(history: &[Record]) -> Vec<Violation> {
    let index = HistoryIndex::build(history);
    let mut violations = delivery::check(&index);
    violations.extend(order::check(&index));
    violations.extend(receipts::check(&index));
    violations.extend(responses::check(&index));
    violations
}

impl fmt::Display for MessageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "message {} of {} to {}", self.id, self.from, self.to)
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.user, self.device)
    }
}

impl fmt::Display for MessageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.incarnation, self.seq)
    }
}
