//! A sender: its session, conversations and pacing.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use roost_client::wire::v1::client_frame::Frame as ClientFrameKind;
use roost_client::wire::v1::server_frame::Frame as ServerFrameKind;
use roost_client::wire::v1::{Kind, ReceiptAck, Receipts, Send, SendResponse, Status};
use tokio::sync::mpsc;
use uuid::Uuid;

use super::pacer::SenderPace;
use super::pending_sends::{Conversation, Message, SendOutcome};
use super::recipient_selection::RecipientSelector;
use super::recorder::Recorder;
use super::session::Session;
use crate::users;

/// Delay before resending a message after a retryable rejection.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of messages in flight in open loop. Further messages wait in the sender even if
/// they are due, and the wait counts toward their latency.
const OPEN_LOOP_WINDOW: usize = 1000;

/// Recipient number that represents the group.
const GROUP_RECIPIENT: u32 = 0;

/// The status at which a message counts as complete.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum CompleteOn {
    /// *Accepted*.
    Accepted,
    /// *Delivered*, as reported to the sender's attached device, which acknowledges the receipt.
    Delivered,
}

/// A sending session and its open conversations.
pub(super) struct Sender {
    session: Session,
    recorder: Rc<Recorder>,
    recipients: RecipientSelector,
    /// If set, all messages go to this group instead of to `recipients`.
    group: Option<String>,
    body_bytes: usize,
    complete_on: CompleteOn,
    /// Messages left to send, or `None` to send indefinitely.
    remaining: Option<u64>,
    conversations: BTreeMap<u32, Conversation>,
    stalled_recipients: Vec<u32>,
    /// Time when stalled conversations resume.
    resume_at: Instant,
    in_flight: usize,
}

impl Sender {
    pub(super) fn new(
        session: Session,
        recorder: Rc<Recorder>,
        recipients: RecipientSelector,
        body_bytes: usize,
        complete_on: CompleteOn,
        remaining: Option<u64>,
    ) -> Self {
        Self {
            session,
            recorder,
            recipients,
            group: None,
            body_bytes,
            complete_on,
            remaining,
            conversations: BTreeMap::new(),
            stalled_recipients: Vec::new(),
            resume_at: Instant::now(),
            in_flight: 0,
        }
    }

    /// Sends to `group` instead of the recipients.
    pub(super) fn with_group(self, group: String) -> Self {
        let group = Some(group);
        Self { group, ..self }
    }

    /// Sends until all messages are sent and complete.
    ///
    /// # Errors
    /// Fails if the session breaks or the server sends an invalid response.
    pub(super) async fn run(mut self, pace: SenderPace) -> Result<()> {
        let (window, mut due) = match pace {
            SenderPace::Window(window) => (window, None),
            SenderPace::Scheduled(due) => (OPEN_LOOP_WINDOW, Some(due)),
        };
        loop {
            if due.is_none() {
                while self.in_flight < window && self.remaining != Some(0) {
                    self.send(Instant::now());
                }
            }
            if self.in_flight == 0 && self.remaining == Some(0) {
                return Ok(());
            }
            tokio::select! {
                frame = self.session.next() => self.on_frame(frame?)?,
                next = next_due(&mut due), if self.in_flight < window => self.send(next?),
                () = tokio::time::sleep_until(self.resume_at.into()),
                    if !self.stalled_recipients.is_empty() => self.resend()?,
            }
        }
    }

    fn send(&mut self, due: Instant) {
        let to = match self.group {
            Some(_) => GROUP_RECIPIENT,
            None => self.recipients.next(),
        };
        let sent_at_ms = self.session.now_ms();
        let conversation = self
            .conversations
            .entry(to)
            .or_insert_with(Conversation::new);
        self.in_flight += 1;
        self.remaining = self.remaining.map(|remaining| remaining - 1);
        if let Some(message) = conversation.push(Uuid::new_v4(), sent_at_ms, due) {
            self.transmit(to, message);
        }
    }

    fn transmit(&self, to: u32, message: Message) {
        let seed = message.id.as_u128() as u64;
        let body = self
            .recorder
            .bodies
            .generate(message.due, seed, self.body_bytes);
        self.session.send(ClientFrameKind::Send(Send {
            after_order: 0,
            original_order: 0,
            content_hash: 0,
            file_id: String::new(),
            id: message.id.to_string(),
            to: self.group.clone().unwrap_or_else(|| users::name(to)),
            producer_id: message.producer_id,
            position: message.position,
            // Data from a stranger would get no receipts.
            kind: Kind::Text.into(),
            body,
            sent_at_ms: message.sent_at_ms,
            ttl_ms: 0,
            urgent: false,
            relates_to: None,
            status_of: None,
            last_removal: None,
            excluded: Vec::new(),
            is_hidden: false,
            keys_digest: None,
            wrapped_keys: Default::default(),
        }));
    }

    fn resend(&mut self) -> Result<()> {
        for to in std::mem::take(&mut self.stalled_recipients) {
            let conversation = self
                .conversations
                .get_mut(&to)
                .context("stalled conversation is missing")?;
            let messages: Vec<_> = conversation.resend().collect();
            for message in messages {
                self.transmit(to, message);
            }
        }
        Ok(())
    }

    fn on_frame(&mut self, frame: ServerFrameKind) -> Result<()> {
        match frame {
            ServerFrameKind::Send(response) => self.on_response(&response),
            ServerFrameKind::Receipts(receipts) => self.on_receipts(&receipts),
            ServerFrameKind::Ack(_) | ServerFrameKind::Watching(_) => Ok(()),
            // Ignore the notice that the group was created.
            ServerFrameKind::Entries(_) if self.group.is_some() => Ok(()),
            other => bail!("sender got an unexpected frame: {other:?}"),
        }
    }

    fn on_response(&mut self, response: &SendResponse) -> Result<()> {
        let to = self.recipient_number(&response.to);
        let to = to.context("received a response for an unknown user")?;
        let conversation = self.conversations.get_mut(&to);
        let conversation =
            conversation.context("received a response for a user with no pending messages")?;
        match conversation.handle_response(response)? {
            SendOutcome::Accepted(due) => {
                self.recorder.record_accepted(due);
                match self.complete_on {
                    CompleteOn::Accepted => {
                        conversation.clear_accepted();
                        self.record_completed(1);
                    }
                    CompleteOn::Delivered => self.complete_delivered(to)?,
                }
            }
            SendOutcome::Rejected => {
                bail!("a message was rejected permanently: {:?}", response.error)
            }
            SendOutcome::RetryLater => self.recorder.record_rejection(),
        }
        let conversation = self.conversations.get(&to);
        if conversation.is_some_and(Conversation::is_stalled) {
            if self.stalled_recipients.is_empty() {
                self.resume_at = Instant::now() + RETRY_DELAY;
            }
            self.stalled_recipients.push(to);
        }
        Ok(())
    }

    fn on_receipts(&mut self, receipts: &Receipts) -> Result<()> {
        for receipt in &receipts.receipts {
            if receipt.status() != Status::Delivered {
                bail!("unexpected receipt: {receipt:?}");
            }
            let from = self.recipient_number(&receipt.peer);
            let from = from.context("received a receipt from an unknown user")?;
            let conversation = self
                .conversations
                .entry(from)
                .or_insert_with(Conversation::new);
            conversation.mark_delivered_up_to(receipt.up_to_seq);
            for range in &receipt.ranges {
                conversation.mark_range_delivered(range.first..=range.last);
            }
            self.complete_delivered(from)?;
        }
        let latest_revision = receipts
            .receipts
            .iter()
            .map(|receipt| receipt.revision)
            .max();
        if let Some(revision) = latest_revision {
            self.session
                .send(ClientFrameKind::ReceiptAck(ReceiptAck { revision }));
        }
        Ok(())
    }

    /// Returns the number of the recipient with this address.
    fn recipient_number(&self, address: &str) -> Option<u32> {
        match &self.group {
            Some(group) => (group == address).then_some(GROUP_RECIPIENT),
            None => users::number(address),
        }
    }

    fn complete_delivered(&mut self, to: u32) -> Result<()> {
        let conversation = self
            .conversations
            .get_mut(&to)
            .context("conversation is missing")?;
        let mut completed = 0;
        while let Some(due) = conversation.pop_delivered() {
            self.recorder.record_receipt(due);
            completed += 1;
        }
        self.record_completed(completed);
        Ok(())
    }

    fn record_completed(&mut self, messages: usize) {
        self.in_flight -= messages;
        self.recorder.record_completed(messages as u64);
    }
}

async fn next_due(due: &mut Option<mpsc::UnboundedReceiver<Instant>>) -> Result<Instant> {
    match due {
        Some(due) => due.recv().await.context("the pacer stopped"),
        None => std::future::pending().await,
    }
}
