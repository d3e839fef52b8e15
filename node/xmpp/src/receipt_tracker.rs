//! Tracks the delivery status of the client's messages (delivered, read, expired), and sends the
//! client's read marks.
//!
//! A client may disconnect before its messages are delivered. Messages with outstanding receipts
//! are therefore saved in a *note* (a private per-device item in the account), so that the client's
//! next stream can resume tracking them on any node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use roost_client::{AcceptedMessage, Client, Error, ReadPosition, SendResult, Status};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Maximum combined number of tracked messages and in-flight read marks. Additional ones are
/// dropped.
const PENDING_MAX: usize = 1024;

/// Maximum number of tracked messages saved in the note. The newest are kept.
const SAVED_MAX: usize = 128;

/// Delay after which an undelivered message is saved in the note.
const SAVE_DELAY: Duration = Duration::from_secs(10);

/// A message that the client has sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SentMessage {
    pub(crate) to: String,
    /// The client's id for the message.
    pub(crate) stanza_id: String,
    pub(crate) wants_receipt: bool,
    pub(crate) wants_marker: bool,
    /// Whether the message is a reaction, edit or deletion.
    pub(crate) is_revision: bool,
}

/// A change in a message's delivery status.
pub(crate) struct StatusUpdate {
    pub(crate) message: SentMessage,
    /// The status that was awaited.
    pub(crate) target_status: Status,
    pub(crate) response: SendResult,
    /// The value to pass to [`ReceiptTracker::retain_until_acked`].
    pub(crate) pending: PendingReceipt,
}

/// A message whose receipt the client is still waiting for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingReceipt {
    message: SentMessage,
    accepted: AcceptedMessage,
    /// Whether the client has been notified that the message was delivered.
    is_delivered: bool,
}

enum Completion {
    /// The status response for the pending message with this number.
    Status(u64, Result<SendResult, Error>),
    /// A read mark completed. The client is not notified.
    ReadMark,
}

/// Pending receipts and read marks.
pub(crate) struct ReceiptTracker {
    client: Arc<Client>,
    in_flight: FuturesUnordered<BoxFuture<'static, Completion>>,
    pending: BTreeMap<u64, PendingReceipt>,
    /// Messages whose receipt has been sent to the client but not acknowledged yet, each with the
    /// number of the receipt stanza.
    unacked: VecDeque<(u64, PendingReceipt)>,
    next_number: u64,
    /// Time of the first unsaved change to `pending`.
    changed_at: Option<Instant>,
    /// Whether a note is currently stored in the account.
    has_note: bool,
}

impl ReceiptTracker {
    pub(crate) fn new(client: Arc<Client>) -> Self {
        Self {
            client,
            in_flight: FuturesUnordered::new(),
            pending: BTreeMap::new(),
            unacked: VecDeque::new(),
            next_number: 0,
            changed_at: None,
            has_note: false,
        }
    }

    /// Tracks a message until it is delivered or, if `is_delivered` is set, until it is read. Does
    /// nothing unless the client requested a receipt or marker that is still outstanding.
    pub(crate) fn track(
        &mut self,
        message: SentMessage,
        response: &SendResult,
        is_delivered: bool,
    ) {
        let is_requested = message.wants_marker || message.wants_receipt && !is_delivered;
        if let Some(accepted) = response.accepted_message().filter(|_| is_requested) {
            self.await_status(
                PendingReceipt {
                    message,
                    accepted,
                    is_delivered,
                },
                response.clone(),
            );
        }
    }

    fn await_status(&mut self, pending: PendingReceipt, response: SendResult) {
        if self.in_flight.len() >= PENDING_MAX {
            return;
        }
        let client = Arc::clone(&self.client);
        let number = self.next_number;
        let target_status = awaited_status(&pending);
        self.next_number += 1;
        self.pending.insert(number, pending);
        self.changed_at.get_or_insert_with(Instant::now);
        let future = async move {
            Completion::Status(number, client.wait_status(&response, target_status).await)
        };
        self.in_flight.push(future.boxed());
    }

    /// Notifies the other user or the group that the client has read the conversation up to
    /// `position`.
    pub(crate) fn mark_read(&mut self, position: ReadPosition) {
        if position.up_to.seq == 0 || self.in_flight.len() >= PENDING_MAX {
            return;
        }
        let client = Arc::clone(&self.client);
        let future = async move {
            if let Err(error) = client.mark_read(position).await {
                tracing::debug!(%error, "a read mark was rejected");
            }
            Completion::ReadMark
        };
        self.in_flight.push(future.boxed());
    }

    /// Waits for the next status update. Returns `None` if nothing is pending. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<StatusUpdate> {
        loop {
            let Completion::Status(number, response) = self.in_flight.next().await? else {
                continue;
            };
            let response = match response {
                Ok(response) => response,
                // The server no longer tracks the message.
                Err(Error::Rejected(_)) => {
                    self.remove_pending(number);
                    continue;
                }
                // The in-process client has shut down. The next stream will repeat the query.
                Err(_) => continue,
            };
            if let Some(pending) = self.remove_pending(number) {
                return Some(StatusUpdate {
                    target_status: awaited_status(&pending),
                    message: pending.message.clone(),
                    response,
                    pending,
                });
            }
        }
    }

    /// Keeps a message in the note until the client acknowledges the stanza that carries its
    /// receipt.
    pub(crate) fn retain_until_acked(&mut self, stanza: u64, pending: PendingReceipt) {
        if self.unacked.len() == SAVED_MAX {
            self.unacked.pop_front();
        }
        self.unacked.push_back((stanza, pending));
    }

    /// Records that the client has acknowledged the stanzas up to this number.
    pub(crate) fn handle_ack(&mut self, up_to: u64) {
        let is_acked = |(stanza, _): &mut (u64, PendingReceipt)| *stanza <= up_to;
        while self.unacked.pop_front_if(is_acked).is_some() {
            self.changed_at.get_or_insert_with(Instant::now);
        }
    }

    fn remove_pending(&mut self, number: u64) -> Option<PendingReceipt> {
        self.changed_at.get_or_insert_with(Instant::now);
        self.pending.remove(&number)
    }

    /// Returns the time at which an open stream must save the note because a message is still
    /// undelivered.
    pub(crate) fn save_deadline(&self) -> Option<Instant> {
        let has_undelivered = self.pending.values().any(|pending| !pending.is_delivered);
        let changed_at = self.changed_at.filter(|_| has_undelivered);
        changed_at.map(|changed_at| changed_at + SAVE_DELAY)
    }

    /// Serializes the note and marks it as saved. Returns an empty string if the stored note should
    /// be deleted, and `None` if it is up to date.
    pub(crate) fn take_note(&mut self) -> Option<String> {
        self.changed_at.take()?;
        let unacked = self.unacked.iter().map(|(_, pending)| pending);
        let newest_receipts = self.pending.values().rev().chain(unacked).take(SAVED_MAX);
        let newest_receipts: Vec<&PendingReceipt> = newest_receipts.collect();
        if !self.has_note && newest_receipts.is_empty() {
            return None;
        }
        self.has_note = !newest_receipts.is_empty();
        if self.has_note {
            serde_json::to_string(&newest_receipts).ok()
        } else {
            Some(String::new())
        }
    }

    /// Resumes tracking the messages in a previous stream's note.
    pub(crate) fn load_note(&mut self, note: &str) {
        self.has_note |= !note.is_empty();
        let saved_receipts: Vec<PendingReceipt> = serde_json::from_str(note).unwrap_or_default();
        for pending in saved_receipts.into_iter().rev() {
            let response = SendResult::from(pending.accepted.clone());
            self.await_status(pending, response);
        }
    }
}

fn awaited_status(pending: &PendingReceipt) -> Status {
    if pending.is_delivered {
        Status::Read
    } else {
        Status::Delivered
    }
}
