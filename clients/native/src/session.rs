//! The session protocol of `docs/reference/protocol.md`, without I/O or a clock.
//!
//! Each step runs in one transaction: it stores the server's frames and returns the frames to send.
//! The caller gets those only if the transaction commits, so nothing can be sent or acknowledged
//! before it is durable. After a failed step, the session must be dropped.
//!
//! The outbox is the only send queue. This module tracks just what is in flight.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use roost_api::v1::client_frame::Frame as Request;
use roost_api::v1::server_frame::Frame;
use roost_api::v1::{self, Code, SendResponse, Welcome};
use roost_client::wire::{Backoff, Failure, failure_from_goodbye};

use crate::store::Transaction;
use crate::store::encryption::Prepared;
use crate::store::unread::{ReadMark, chat_of_mark};
use crate::{Cursor, Result, SYSTEM_CHAT, clamp, history};

/// Flow control window. It bounds the memory that a backlog takes.
const WINDOW_BYTES: u64 = 128 << 10;
/// Maximum number of one chat's sends in flight, and of read marks.
const IN_FLIGHT_MAX: u32 = 64;
/// A send time that is further ahead of the server's clock came from a wrong clock, and is reset.
const CLOCK_AHEAD_MAX_MS: i64 = 60_000;
const SEND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
const READ_MARK_RETRY_MS: i64 = 2_000;

pub(crate) struct Session {
    welcome: Welcome,
    queues: HashMap<String, SendQueue>,
    in_flight_count: u32,
    /// The cursor that the server has committed, and the last one sent to it.
    committed: Cursor,
    acknowledged: Cursor,
    /// The read marks in flight, by chat.
    read_marks: HashMap<String, ReadMark>,
    read_marks_resume_at_ms: i64,
    /// Whether a message waits for the keys of its chat.
    awaits_keys: bool,
}

/// The actions that follow from a step.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) requests: Vec<Request>,
    /// Delay after which the next step is due, even if nothing happens.
    pub(crate) wake_after: Option<Duration>,
    /// The chats whose keys to fetch.
    pub(crate) wanted_keys: BTreeSet<String>,
    /// A device record to publish, or nothing.
    pub(crate) record: Vec<u8>,
    /// Set if the session is over.
    pub(crate) end: Option<Failure>,
}

/// The state of sending to one chat.
struct SendQueue {
    producer_id: u64,
    position: u64,
    /// Local ids by message id.
    in_flight: HashMap<String, i64>,
    /// Set after a retryable rejection. The server then rejects all later messages, so nothing is
    /// sent until their responses have arrived.
    is_draining: bool,
    resume_at_ms: i64,
    backoff: Backoff,
}

/// Returns the first frame of a session. `client` is the epoch of this client's first session.
pub(crate) fn hello(tx: &Transaction<'_>, client: Option<v1::Epoch>) -> Result<v1::Hello> {
    let credentials = tx.credentials()?;
    let device = tx.device()?;
    let seqs = device
        .cursor
        .map(|cursor| [vec![cursor.seq], device.seqs_before_jumps].concat());
    Ok(v1::Hello {
        user: credentials.user,
        device: credentials.device,
        key: credentials.key,
        attach: Some(v1::Attach {
            cursor: device.cursor.map(Into::into),
            window_entries: 0,
            window_bytes: WINDOW_BYTES,
            client,
            on_first_frame: true,
            unreadable: tx.unreadable()?,
            received_seqs: seqs.into_iter().flatten().map(|seq| seq as u64).collect(),
        }),
        // The `Watching` frame then confirms that the session has reached the queue.
        watch: true,
        client: concat!("roost-sdk/", env!("CARGO_PKG_VERSION")).to_owned(),
    })
}

impl Session {
    pub(crate) fn open(tx: &Transaction<'_>, welcome: Welcome) -> Result<Self> {
        tx.apply_welcome(&welcome)?;
        let committed = welcome.cursor.unwrap_or_default().into();
        Ok(Self {
            welcome,
            queues: HashMap::new(),
            in_flight_count: 0,
            committed,
            acknowledged: committed,
            read_marks: HashMap::new(),
            read_marks_resume_at_ms: 0,
            awaits_keys: false,
        })
    }

    /// Stores the server's frames, and sends whatever the store has ready.
    pub(crate) fn step(&mut self, tx: &Transaction<'_>, frames: Vec<Frame>) -> Result<Output> {
        let mut output = Output::default();
        for frame in frames {
            output.end = self.handle_frame(tx, frame, &mut output.requests)?;
            if output.end.is_some() {
                return Ok(output);
            }
        }
        self.send_read_marks(tx, &mut output.requests)?;
        let mut rotation_at_ms = 0;
        if tx.me.is_encrypted {
            let stored_seq = tx.device()?.cursor.unwrap_or_default().seq as u64;
            let maintenance = tx.keyring(|keyring| keyring.maintain(stored_seq))?;
            output.record = maintenance.record;
            rotation_at_ms = tx.now_ms + clamp(maintenance.delay_ms);
        }
        self.awaits_keys = false;
        let mut chat = String::new();
        while let Some(next) = tx.next_outbox_chat(&chat)? {
            chat = next;
            self.send_messages(tx, &chat, &mut output.requests)?;
        }
        output.wanted_keys = tx.wanted_keys.take();
        let times = self
            .queues
            .values()
            .map(|queue| queue.resume_at_ms)
            .chain([self.read_marks_resume_at_ms, rotation_at_ms]);
        let next_ms = times.filter(|time_ms| *time_ms > tx.now_ms).min();
        output.wake_after =
            next_ms.map(|time_ms| Duration::from_millis(time_ms.abs_diff(tx.now_ms)));
        Ok(output)
    }

    /// Whether the server has responded to every request.
    pub(crate) fn is_settled(&self) -> bool {
        self.in_flight_count == 0
            && !self.awaits_keys
            && self.read_marks.is_empty()
            && self.acknowledged <= self.committed
    }

    fn handle_frame(
        &mut self,
        tx: &Transaction<'_>,
        frame: Frame,
        requests: &mut Vec<Request>,
    ) -> Result<Option<Failure>> {
        match frame {
            Frame::Send(response) => return self.handle_response(tx, &response),
            Frame::Entries(frame) => {
                for envelope in tx.apply_entries(&frame)? {
                    history::signals::handle_entry(tx, envelope)?;
                }
                // The stored cursor is further ahead if another process has received more.
                let seqs = frame.entries.iter().map(|entry| entry.seq);
                if let Some(seq) = seqs
                    .chain(frame.skipped.iter().map(|range| range.last))
                    .max()
                {
                    let cursor = v1::Cursor {
                        incarnation: frame.incarnation,
                        seq,
                    };
                    self.acknowledged = cursor.into();
                    requests.push(Request::Ack(v1::Ack {
                        cursor: Some(cursor),
                        unreadable: tx.unreadable()?,
                    }));
                }
            }
            Frame::Receipts(frame) => {
                tx.apply_receipts(&frame)?;
                let revision = frame
                    .receipts
                    .iter()
                    .map(|receipt| receipt.revision)
                    .fold(frame.missed_up_to, u64::max);
                requests.push(Request::ReceiptAck(v1::ReceiptAck { revision }));
            }
            Frame::Ack(v1::AckResponse {
                cursor: Some(cursor),
                error: None,
            }) => {
                self.committed = cursor.into();
                tx.confirm_unreadable(self.committed)?;
            }
            // The next hello carries the cursor again.
            Frame::Ack(_) => return Ok(Some(Failure::Lost("an acknowledgment failed".to_owned()))),
            Frame::Read(response) => {
                let chat = chat_of_mark(&response.from);
                let sent = self.read_marks.remove(chat);
                if response.error.is_some_and(|error| error.retryable) {
                    self.read_marks_resume_at_ms = tx.now_ms + READ_MARK_RETRY_MS;
                } else {
                    tx.update_chat(chat, |chat| {
                        chat.is_read_confirmed |= chat.read_mark() == sent
                    })?;
                }
            }
            Frame::Goodbye(goodbye) => return Ok(Some(failure_from_goodbye(goodbye))),
            Frame::Welcome(_) | Frame::Watching(_) | Frame::Pong(_) | Frame::Ephemeral(_) => {}
        }
        Ok(None)
    }

    fn handle_response(
        &mut self,
        tx: &Transaction<'_>,
        response: &SendResponse,
    ) -> Result<Option<Failure>> {
        let Some(queue) = self.queues.get_mut(&response.to) else {
            return Ok(None);
        };
        let Some(local_id) = queue.in_flight.remove(&response.id) else {
            return Ok(None);
        };
        self.in_flight_count -= 1;
        match response.error.as_ref().filter(|error| error.retryable) {
            // The next session brings a fresh reading of the server's clock.
            Some(error) if error.code() == Code::ClockAhead => {
                return Ok(Some(Failure::Lost(error.message.clone())));
            }
            Some(_) if queue.is_draining => {}
            // The first such rejection is routine, and needs no delay.
            Some(error) if error.code() == Code::StaleKeys => {
                tx.keyring(|keyring| keyring.invalidate_keys(&response.to))?;
                let is_first = queue.backoff.failures() == 0;
                let delay_ms = queue.backoff.next_delay().as_millis() as i64;
                queue.resume_at_ms = tx.now_ms + if is_first { 0 } else { delay_ms };
                queue.is_draining = true;
            }
            Some(error) => {
                let delay_ms = (queue.backoff.next_delay().as_millis() as i64)
                    .max(clamp(error.retry_after_ms));
                (queue.is_draining, queue.resume_at_ms) = (true, tx.now_ms + delay_ms);
            }
            None => {
                queue.backoff.reset();
                tx.apply_response(local_id, response)?;
            }
        }
        if queue.is_draining && queue.in_flight.is_empty() {
            *queue = SendQueue {
                resume_at_ms: queue.resume_at_ms,
                backoff: queue.backoff,
                ..SendQueue::new()
            };
        }
        Ok(None)
    }

    fn send_messages(
        &mut self,
        tx: &Transaction<'_>,
        chat: &str,
        requests: &mut Vec<Request>,
    ) -> Result<()> {
        let queue = self
            .queues
            .entry(chat.to_owned())
            .or_insert_with(SendQueue::new);
        let own_limit = match tx.can_encrypt(chat) {
            true => roost_encryption::IN_FLIGHT_MAX,
            false => IN_FLIGHT_MAX,
        };
        let window = match self.welcome.conversation_in_flight_max {
            0 => own_limit,
            limit => limit.min(own_limit),
        };
        let free = (window - queue.in_flight.len() as u32)
            .min(self.welcome.in_flight_max - self.in_flight_count);
        if free == 0 || queue.is_draining || queue.resume_at_ms > tx.now_ms {
            return Ok(());
        }
        let rows = tx.sendable_rows(chat, window, |key| {
            queue.in_flight.values().any(|sent| *sent == key)
        })?;
        let mut is_paused = false;
        for mut row in rows.into_iter().take(free as usize) {
            // The user can delete a message without accepting a new device.
            if is_paused && tx.needs_sealing(&row) {
                continue;
            }
            let is_first = row.sent_at_ms.is_none();
            let needs_time = (row.sent_at_ms).is_none_or(|it| it > tx.now_ms + CLOCK_AHEAD_MAX_MS);
            if needs_time {
                row.sent_at_ms = Some(tx.now_ms);
            }
            let mut send = tx.to_send(row.clone())?;
            // The server closes the session on a frame that is far too large.
            if send.body.len() > self.welcome.body_bytes_max as usize {
                tx.reject(row, Code::TooLarge)?;
                // That may have changed the later rows. The write triggers another step.
                break;
            }
            let prepared = tx.prepare_send(&mut row, &mut send, is_first)?;
            self.awaits_keys |= prepared == Prepared::NeedsKeys;
            is_paused |= prepared == Prepared::Paused;
            match prepared {
                Prepared::Ready => {}
                Prepared::Paused => continue,
                Prepared::NeedsKeys | Prepared::Rejected => break,
            }
            if needs_time {
                tx.put_outbox_row(&row)?;
            }
            if send.status_of.is_none() {
                queue.position += 1;
                (send.producer_id, send.position) = (queue.producer_id, queue.position);
            }
            queue.in_flight.insert(row.id, row.local_id);
            self.in_flight_count += 1;
            requests.push(Request::Send(send));
        }
        Ok(())
    }

    fn send_read_marks(&mut self, tx: &Transaction<'_>, requests: &mut Vec<Request>) -> Result<()> {
        if self.read_marks_resume_at_ms > tx.now_ms {
            return Ok(());
        }
        for chat in tx.pending_read_marks()? {
            // A mark may follow its ack at once, because a failed ack ends the session.
            if let Some(mark @ ReadMark { position, .. }) = chat.read_mark()
                && position.queue_position <= self.committed.max(self.acknowledged)
                && self.read_marks.len() < IN_FLIGHT_MAX as usize
                && !self.read_marks.contains_key(&chat.id)
            {
                let up_to = match position.queue_position {
                    Cursor { seq: 0, .. } => Cursor {
                        seq: 0,
                        ..self.committed
                    },
                    up_to => up_to,
                };
                self.read_marks.insert(chat.id.clone(), mark);
                requests.push(Request::Read(v1::ReadMark {
                    from: Some(chat.id)
                        .filter(|id| id != SYSTEM_CHAT)
                        .unwrap_or_default(),
                    up_to: Some(up_to.into()),
                    message_ref: position.message_ref.map(Into::into),
                    is_private: mark.is_private,
                }));
            }
        }
        Ok(())
    }
}

impl SendQueue {
    /// Starts a new producer, which is always safe because the server deduplicates by message id.
    fn new() -> Self {
        Self {
            producer_id: rand::random_range(1..=u64::MAX),
            position: 0,
            in_flight: HashMap::new(),
            is_draining: false,
            resume_at_ms: 0,
            backoff: SEND_BACKOFF,
        }
    }
}
