//! Translates changes in the SDK's store into history events.
//!
//! The store appears in the history as a single client across all SDK processes, so gaps,
//! duplicates and reordering count as violations even across a kill.

use anyhow::{Context as _, Result, bail, ensure};

use super::message_text;
use super::subprocess::{SendStatus, StoreSnapshot, StoredMessage};
use roost_checker::history::{
    ClientId, DeliveryStatus, Device, Digest, Event, History, MessageRef,
};

/// Minimum number of seqs that a recovery skips.
const RECOVERY_GAP_MIN: u64 = 1 << 31;

/// A copy of the messages seen in the store so far.
pub(super) struct StoreMirror {
    history: History,
    client: ClientId,
    peer: Device,
    messages: Vec<StoredMessage>,
    /// Number of leading messages that are final and need not be checked again.
    finalized_count: usize,
    last_received: Option<MessageRef>,
    /// Number of messages that the SDK has sent, and how many of them the peer has read.
    pub(super) sent_count: usize,
    pub(super) read_count: usize,
    pub(super) received_count: usize,
}

impl StoreMirror {
    pub(super) fn new(history: &History, device: &Device, peer: Device) -> Self {
        Self {
            history: history.clone(),
            client: history.start_client(device, None),
            peer,
            messages: Vec::new(),
            finalized_count: 0,
            last_received: None,
            sent_count: 0,
            read_count: 0,
            received_count: 0,
        }
    }

    /// Returns the lowest local id at which the store may have changed.
    pub(super) fn first_mutable_local_id(&self) -> u64 {
        let last_final = self.messages[..self.finalized_count].last();
        last_final.map_or(0, |message| message.local_id + 1)
    }

    /// Marks all messages to be compared again, because a new process has reloaded them from the
    /// store file.
    pub(super) fn recheck_all(&mut self) {
        self.finalized_count = 0;
    }

    /// Records the changes in `snapshot`, which contains the messages from
    /// [`StoreMirror::first_mutable_local_id`] onward.
    pub(super) fn apply(&mut self, mut snapshot: StoreSnapshot) -> Result<()> {
        let mut existing = self.messages.split_off(self.finalized_count).into_iter();
        for message in std::mem::take(&mut snapshot.messages) {
            match (existing.next(), message.status) {
                (Some(previous), _) => self.compare(&previous, &message)?,
                (None, Some(_)) => self.record_send(&message)?,
                (None, None) => self.record_delivery(&message, &snapshot)?,
            }
            self.messages.push(message);
        }
        if let Some(lost_message) = existing.next() {
            bail!("message {} is no longer in the store", lost_message.id);
        }
        let is_final =
            |message: &&StoredMessage| matches!(message.status, None | Some(SendStatus::Read));
        self.finalized_count += self.messages[self.finalized_count..]
            .iter()
            .take_while(is_final)
            .count();
        Ok(())
    }

    /// Records that the SDK has had enough time to get all its receipts.
    pub(super) fn record_settled(&self) {
        let client = self.client;
        self.history.record(Event::Settled { client });
    }

    fn compare(&mut self, previous: &StoredMessage, current: &StoredMessage) -> Result<()> {
        if previous == current {
            return Ok(());
        }
        let is_same = (previous.local_id, &previous.id, &previous.text)
            == (current.local_id, &current.id, &current.text);
        ensure!(
            is_same && previous.status.is_some(),
            "the store has {current:?} where it previously had {previous:?}"
        );
        self.record_progress(previous.message_ref, current)
    }

    /// Records a send. The SDK chooses the message id, so the event can be recorded only once the
    /// message appears in the store. The recorded body is the text submitted in this turn.
    fn record_send(&mut self, message: &StoredMessage) -> Result<()> {
        let client = self.client;
        // The SDK marks a chat as read when its user sends a message in that chat.
        if let Some(cursor) = self.last_received {
            let from = self.peer.user.clone();
            self.history.record(Event::ReadCalled {
                client,
                from,
                cursor,
            });
        }
        self.history.record(Event::Sent {
            client,
            to: self.peer.user.clone(),
            id: message.id.clone(),
            body: Digest::of(message_text(self.sent_count).as_bytes()),
            ttl_ms: None,
        });
        self.sent_count += 1;
        match message.status {
            Some(SendStatus::Queued) => Ok(()),
            _ => self.record_progress(None, message),
        }
    }

    /// Records the response to one of the SDK's messages, and its status.
    fn record_progress(
        &mut self,
        previous_ref: Option<MessageRef>,
        message: &StoredMessage,
    ) -> Result<()> {
        let client = self.client;
        let to = self.peer.user.clone();
        let id = message.id.clone();
        let status = match message.status {
            Some(SendStatus::Accepted) => DeliveryStatus::Accepted,
            Some(SendStatus::Delivered) => DeliveryStatus::Delivered,
            Some(SendStatus::Read) => DeliveryStatus::Read,
            Some(SendStatus::Rejected { code }) => bail!("{id} was rejected with code {code}"),
            other => bail!("{id} has unexpected status {other:?}"),
        };
        if let Some(message_ref) = message
            .message_ref
            .filter(|message_ref| Some(*message_ref) != previous_ref)
        {
            let to = to.clone();
            let id = id.clone();
            self.history.record(Event::Accepted {
                client,
                to,
                id,
                message_ref,
            });
        }
        self.history.record(Event::ReceiptReceived {
            client,
            to,
            id,
            status,
        });
        self.read_count += usize::from(status == DeliveryStatus::Read);
        Ok(())
    }

    /// Records a delivery. The store does not report which seqs were skipped. If it has a loss
    /// notice, only the large seq jump caused by a recovery is recorded as skipped; a smaller gap
    /// is still a violation. With server-side history, smaller gaps hold the device's own copies.
    /// The checker reports a message in such a gap as lost.
    fn record_delivery(&mut self, message: &StoredMessage, snapshot: &StoreSnapshot) -> Result<()> {
        let client = self.client;
        let message_ref = message
            .message_ref
            .context("the message has no message ref")?;
        let cursor = message
            .queue_position
            .context("the message has no queue position")?;
        let previous = self
            .last_received
            .unwrap_or(MessageRef { seq: 0, ..cursor });
        let is_expected_gap = match cursor.seq.saturating_sub(previous.seq + 1) {
            0 => false,
            1..RECOVERY_GAP_MIN => snapshot.has_history,
            _ => snapshot.has_loss_notice,
        };
        if is_expected_gap {
            let seq = previous.seq + 1;
            self.history.record(Event::Skipped {
                client,
                first: MessageRef { seq, ..previous },
                last: cursor.seq - 1,
            });
        }
        self.history.record(Event::Delivered {
            client,
            cursor,
            message_ref,
            from: self.peer.clone(),
            id: message.id.clone(),
            body: Digest::of(message.text.as_bytes()),
        });
        // The SDK may ack only what it has stored.
        self.history.record(Event::AckCalled { client, cursor });
        self.last_received = Some(cursor);
        self.received_count += 1;
        Ok(())
    }
}
