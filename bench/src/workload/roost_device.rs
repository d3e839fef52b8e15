//! A device that uses Roost's native protocol like the client libraries: it has one cumulative ack
//! in flight, acknowledges each frame of receipts, and sends a read mark right after its ack.
//! The libraries themselves cannot share a connection between devices.

use std::collections::HashMap;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use roost_client::wire::v1::client_frame::Frame as Request;
use roost_client::wire::v1::server_frame::Frame;
use roost_client::wire::v1::{
    Ack, Attach, Code, Cursor, Entries, Error, Hello, Kind, ReadMark, ReceiptAck, SendResponse,
};
use tokio::time::sleep;

use super::conversation::Conversation;
use super::device::{Device, LEAVE_DELAY, OnlinePeriod};
use crate::load::session::{Endpoint, Redirect, Session};
use crate::users;

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of retries in one online period. Beyond it, the run fails.
const RETRIES_MAX: u32 = 300;

pub(super) struct RoostDevice {
    device: Device,
    server: Endpoint,
    marks_read: bool,
    conversations: HashMap<String, Conversation>,
    is_logging_in: bool,
    retries: u32,
}

/// A session and the progress of its acknowledgments.
struct Attachment {
    session: Session,
    received: Cursor,
    /// The seq of the last ack that was sent and has not failed.
    sent_seq: u64,
    is_ack_in_flight: bool,
    /// Read marks that wait for an ack or for the previous mark, by conversation.
    queued_marks: HashMap<String, ReadMark>,
    marks_in_flight: HashMap<String, ReadMark>,
}

impl RoostDevice {
    pub(super) fn new(device: Device, server: Endpoint, marks_read: bool) -> Self {
        Self {
            device,
            server,
            marks_read,
            conversations: HashMap::new(),
            is_logging_in: false,
            retries: 0,
        }
    }

    /// Runs until the workload is dropped.
    ///
    /// # Errors
    /// Fails if a session breaks or a request is rejected permanently.
    pub(super) async fn run(mut self) -> Result<()> {
        while let Some(mut period) = self.device.periods.recv().await {
            (self.is_logging_in, self.retries) = (true, 0);
            while let Err(error) = self.run_session(&mut period).await {
                let Redirect(goodbye) = error.downcast()?;
                self.back_off(&goodbye.error.unwrap_or_default()).await?;
            }
        }
        Ok(())
    }

    async fn run_session(&mut self, period: &mut OnlinePeriod) -> Result<()> {
        let mut attachment = Box::pin(self.attach()).await?;
        let mut is_leaving = false;
        loop {
            tokio::select! {
                frame = attachment.session.next() => {
                    self.handle_frame(&mut attachment, frame?).await?;
                    attachment.send_ack_and_marks();
                }
                message = period.recv(), if !is_leaving => match message {
                    Some(message) => {
                        let conversation = self.conversations.entry(message.to.clone());
                        let conversation = conversation.or_default();
                        conversation.queued.push_back(message);
                        send_next(&self.device, conversation, &attachment.session)?;
                    }
                    None => is_leaving = true,
                },
                () = sleep(LEAVE_DELAY), if is_leaving => {
                    if self.is_idle() && attachment.is_idle() {
                        return Ok(());
                    }
                }
            }
        }
    }

    async fn attach(&self) -> Result<Attachment> {
        let account = self.device.account;
        let device = users::DEVICE + self.device.id.index as u32;
        let hello = Hello {
            user: users::name(account),
            device,
            key: users::device_key(account, device),
            attach: Some(Attach::default()),
            watch: true,
            client: "bench".to_owned(),
        };
        let _permit = self.device.shared.logins.acquire().await?;
        let session = Session::open_with(&self.server, hello).await?;
        for send in self
            .conversations
            .values()
            .filter_map(|it| it.in_flight.clone())
        {
            session.send(Request::Send(*send));
        }
        Ok(Attachment {
            session,
            received: Cursor::default(),
            sent_seq: 0,
            is_ack_in_flight: false,
            queued_marks: HashMap::new(),
            marks_in_flight: HashMap::new(),
        })
    }

    fn is_idle(&self) -> bool {
        let is_sending = self.conversations.values().any(|it| it.in_flight.is_some());
        !(is_sending || self.is_logging_in || self.device.awaits_message())
    }

    async fn handle_frame(&mut self, attachment: &mut Attachment, frame: Frame) -> Result<()> {
        match frame {
            Frame::Watching(_) => {
                if std::mem::take(&mut self.is_logging_in) {
                    self.device.record_login();
                }
            }
            Frame::Entries(entries) => self.handle_entries(attachment, entries)?,
            Frame::Send(response) => self.handle_response(&attachment.session, response).await?,
            Frame::Receipts(frame) => {
                let revisions = frame.receipts.iter().map(|receipt| receipt.revision);
                let revision = revisions.fold(frame.missed_up_to, u64::max);
                attachment
                    .session
                    .send(Request::ReceiptAck(ReceiptAck { revision }));
            }
            Frame::Ack(response) => {
                attachment.is_ack_in_flight = false;
                match response.error {
                    Some(error) => {
                        attachment.sent_seq = 0;
                        self.back_off(&error).await?;
                    }
                    None => attachment.session.acked_seq = response.cursor.unwrap_or_default().seq,
                }
            }
            Frame::Read(response) => {
                let mark = attachment.marks_in_flight.remove(&response.from);
                let mark = mark.context("unexpected response to a read mark")?;
                if let Some(error) = response.error {
                    // A mark fails together with its ack.
                    if error.code() != Code::NotDelivered
                        || mark
                            .up_to
                            .is_some_and(|it| it.seq <= attachment.session.acked_seq)
                    {
                        self.back_off(&error).await?;
                    }
                    attachment.queued_marks.entry(response.from).or_insert(mark);
                }
            }
            Frame::Welcome(_) | Frame::Pong(_) | Frame::Goodbye(_) | Frame::Ephemeral(_) => {
                bail!("unexpected frame: {frame:?}")
            }
        }
        Ok(())
    }

    fn handle_entries(&self, attachment: &mut Attachment, frame: Entries) -> Result<()> {
        let cursor = |seq| Cursor {
            incarnation: frame.incarnation,
            seq,
        };
        let seqs = frame.entries.iter().map(|entry| entry.seq);
        let seqs = seqs.chain(frame.skipped.iter().map(|range| range.last));
        attachment.received = cursor(seqs.fold(attachment.received.seq, u64::max));
        for entry in frame.entries {
            let envelope = entry.envelope.context("an entry has no envelope")?;
            if envelope.kind() == Kind::Notice {
                continue;
            }
            self.device.record_delivery(envelope.id.parse()?);
            if self.marks_read && users::number(&envelope.from) != Some(self.device.account) {
                let is_direct = envelope.group.is_empty();
                let mark = ReadMark {
                    is_private: false,
                    from: if is_direct {
                        envelope.from
                    } else {
                        envelope.group
                    },
                    up_to: Some(cursor(entry.seq)),
                    message_ref: envelope.message_ref,
                };
                attachment.queued_marks.insert(mark.from.clone(), mark);
            }
        }
        Ok(())
    }

    async fn handle_response(&mut self, session: &Session, response: SendResponse) -> Result<()> {
        let conversation = self.conversations.get_mut(&response.to);
        let conversation = conversation.context("unexpected response to a send")?;
        let Some(error) = response.error else {
            conversation.on_accepted(response.message_ref);
            return send_next(&self.device, conversation, session);
        };
        if error.code() == Code::UnknownProducer {
            conversation.replace_producer();
        } else {
            self.back_off(&error).await?;
        }
        let send = self.conversations[&response.to].in_flight.clone();
        session.send(Request::Send(
            *send.context("unexpected rejection of a send")?,
        ));
        Ok(())
    }

    async fn back_off(&mut self, error: &Error) -> Result<()> {
        ensure!(
            error.retryable && self.retries < RETRIES_MAX,
            "a request of user {} was rejected after {} retries: {error:?}",
            self.device.account,
            self.retries
        );
        self.retries += 1;
        self.device.record_retry(&error.message);
        sleep(RETRY_DELAY.max(Duration::from_millis(error.retry_after_ms))).await;
        Ok(())
    }
}

impl Attachment {
    fn is_idle(&self) -> bool {
        !self.is_ack_in_flight && self.marks_in_flight.is_empty()
    }

    fn send_ack_and_marks(&mut self) {
        if !self.is_ack_in_flight && self.received.seq > self.session.acked_seq {
            (self.is_ack_in_flight, self.sent_seq) = (true, self.received.seq);
            let cursor = Some(self.received);
            self.session.send(Request::Ack(Ack {
                cursor,
                unreadable: Vec::new(),
            }));
        }
        let acked_seq = self.sent_seq.max(self.session.acked_seq);
        self.queued_marks.retain(|from, mark| {
            let must_wait = mark.up_to.is_some_and(|cursor| cursor.seq > acked_seq)
                || self.marks_in_flight.contains_key(from);
            if !must_wait {
                self.marks_in_flight.insert(from.clone(), mark.clone());
                self.session.send(Request::Read(mark.clone()));
            }
            must_wait
        });
    }
}

fn send_next(device: &Device, conversation: &mut Conversation, session: &Session) -> Result<()> {
    let now = UNIX_EPOCH.elapsed()? + device.shared.clock_offset.get();
    if let Some(send) = conversation.start_next(device.account, now.as_millis().try_into()?) {
        session.send(Request::Send(send));
    }
    Ok(())
}
