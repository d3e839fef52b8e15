//! Checks a history against the contract and returns every violation with its evidence.
//!
//! The checker is a pure function of the history, and it never guesses. Indeterminate outcomes (a
//! response that never arrived, a device that was not drained) are not violations. The checker
//! assumes that a client is never dropped while a final rejection is on its way to that client,
//! because no event would explain the resulting gap in the conversation.
//!
//! `history_index` groups the events by message, device and client. `delivery` (C2, C3, C5),
//! `order` (C4), `receipts` (C6) and `responses` (stable error codes) each check one aspect of the
//! contract. [`group`] is independent of these: it compares what the members of a group received.
//! So is [`files`], which checks downloads (C10).

mod delivery;
pub mod files;
pub mod group;
pub mod history;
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

/// A violation of the contract.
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
    /// One device received the message, but another existing device did not.
    #[error("removed too early: {device} did not receive {message}, but another device did")]
    RemovedEarly {
        /// The message.
        message: MessageKey,
        /// The device that missed the message.
        device: Device,
    },
    /// Two messages were assigned the same ref or queue position, which means that the first
    /// message was rolled back.
    #[error(
        "message ref reused: {message} was assigned {message_ref}, which already belongs to {first}"
    )]
    SeqReused {
        /// The later message.
        message: MessageKey,
        /// The earlier message.
        first: MessageKey,
        /// The ref that they share.
        message_ref: MessageRef,
    },
    /// The recipient and the sender were given different refs for a message.
    #[error("ref changed: {message} was accepted as {accepted}, but delivered as {delivered}")]
    RefChanged {
        /// The message.
        message: MessageKey,
        /// The ref in the response.
        accepted: MessageRef,
        /// The ref in the delivery.
        delivered: MessageRef,
    },
    /// A device received a message that no client sent.
    #[error("never sent: {device} received {message}")]
    NeverSent {
        /// The message, as identified by the delivery.
        message: MessageKey,
        /// The device that received it.
        device: Device,
    },
    /// The message was delivered even though its sender received a final rejection.
    #[error("delivered after a final rejection: {device} received {message}")]
    DeliveredAfterRejection {
        /// The message.
        message: MessageKey,
        /// The device that received it.
        device: Device,
    },
    /// The delivered body differs from the body that was sent.
    #[error("body changed: {device} received {message} with a body that was never sent")]
    BodyChanged {
        /// The message.
        message: MessageKey,
        /// The device that received it.
        device: Device,
    },
    /// A client received the message twice even though it kept its cursor.
    #[error("duplicated: {device} received {message} at {first} and again at {second}")]
    Duplicated {
        /// The message.
        message: MessageKey,
        /// The device that received it.
        device: Device,
        /// Message ref of the first delivery.
        first: MessageRef,
        /// Message ref of the second delivery.
        second: MessageRef,
    },
    /// An entry was redelivered even though the device's ack for it was committed before the client
    /// started.
    #[error("redelivered: {device} received {message} again after its ack was committed")]
    Redelivered {
        /// The message.
        message: MessageKey,
        /// The device that received it.
        device: Device,
    },
    /// A client received entries whose sequence numbers go backward.
    #[error("out of order: {device} received the entry at {second} after the entry at {first}")]
    QueueOutOfOrder {
        /// The device that received them.
        device: Device,
        /// The entry that arrived first.
        first: MessageRef,
        /// The entry that arrived next.
        second: MessageRef,
    },
    /// Sequence numbers are missing between two entries, and the client was not notified that they
    /// were skipped.
    #[error("gap: {device} received the entry at {second} right after the entry at {first}")]
    QueueGap {
        /// The device that received them.
        device: Device,
        /// The last entry before the gap.
        first: MessageRef,
        /// The first entry after the gap.
        second: MessageRef,
    },
    /// Messages from one client in one conversation were reordered.
    #[error(
        "out of order: {later} was sent after {earlier} by the same client, but precedes it in \
         the queue"
    )]
    OutOfOrder {
        /// The message that was sent first.
        earlier: MessageKey,
        /// The message that was sent later.
        later: MessageKey,
    },
    /// A message is missing from the middle of a conversation, and was neither rejected nor
    /// expired.
    #[error(
        "gap: {device} did not receive {message}, but received earlier and later messages in the \
         same conversation"
    )]
    Gap {
        /// The missing message.
        message: MessageKey,
        /// The device that missed it.
        device: Device,
    },
    /// The same message id received two different final responses.
    #[error("conflicting responses: {message} got {first}, then {second}")]
    ConflictingResponses {
        /// The message.
        message: MessageKey,
        /// The first response.
        first: String,
        /// The second response.
        second: String,
    },
    /// An error code is inconsistent with the history or has the wrong retryable flag.
    #[error("wrong error: {message} was rejected with {code}, but {reason}")]
    WrongError {
        /// The message.
        message: MessageKey,
        /// The stable name of the code.
        code: String,
        /// Why the code is wrong.
        reason: &'static str,
    },
    /// A client received a receipt that no earlier event accounts for.
    #[error("unexpected receipt: {client:?} was notified that {message} is {status:?}")]
    ReceiptWithoutCause {
        /// The message.
        message: MessageKey,
        /// The reported status.
        status: DeliveryStatus,
        /// The client that received the receipt.
        client: ClientId,
    },
    /// The sender waited for a receipt that never arrived.
    #[error("missing receipt: {message} is {status:?}, but {client:?} was not notified")]
    ReceiptMissing {
        /// The message.
        message: MessageKey,
        /// The expected status.
        status: DeliveryStatus,
        /// The client that waited.
        client: ClientId,
    },
    /// A receipt reported an earlier status than a previous receipt.
    #[error(
        "status regressed: {client:?} was notified that {message} is {first:?}, then {second:?}"
    )]
    StatusRegressed {
        /// The message.
        message: MessageKey,
        /// The status reported first.
        first: DeliveryStatus,
        /// The status reported later.
        second: DeliveryStatus,
        /// The client that received the receipts.
        client: ClientId,
    },
}

/// The message or queue entry that a violation concerns.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// A message.
    Message(&'a MessageKey),
    /// A queue entry, as received by a device.
    Entry(&'a Device, MessageRef),
}

impl Violation {
    /// Returns the subject, for finding related events in the history.
    #[must_use]
    pub fn subject(&self) -> Subject<'_> {
        match self {
            Self::Lost { message, .. }
            | Self::RemovedEarly { message, .. }
            | Self::SeqReused { message, .. }
            | Self::RefChanged { message, .. }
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
            Self::QueueOutOfOrder { device, second, .. }
            | Self::QueueGap { device, second, .. } => Subject::Entry(device, *second),
        }
    }
}

/// Returns all violations in a history.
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
        write!(f, "message {} from {} to {}", self.id, self.from, self.to)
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
