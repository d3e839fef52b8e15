//! A sending device. Its sends are pipelined, and are retried with the same ids after a session
//! breaks. It occasionally starts a new producer or sends two frames out of order. Once every send
//! has a response, it waits for receipts. Some devices watch for receipts and query the status of
//! any that they may have missed. All other devices rely on their attached session's receipts.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use roost_checker::history::{ClientId, DeliveryStatus, Digest, Event, MessageRef};
use roost_proto::v1::{Code, Hello, Kind, Send, SendResponse, Status, client_frame, server_frame};
use tokio::time::{Instant, sleep, sleep_until};

use super::client::{self, Account, ClientConnection, to_message_ref};
use super::cluster::{BODY_BYTES_MAX, CLOCK_ERROR_MAX_MS};
use super::receipt_watermarks::Watermarks;
use super::scenario_driver::{MESSAGES_PER_DEVICE, Scenario};

/// Number of clients that a device runs, one after another, to send its messages.
const CLIENTS: usize = 2;
/// Maximum number of sends awaiting a response.
const IN_FLIGHT_MAX: usize = 12;
/// Time after which a session with pending sends is abandoned if no frame has arrived.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// Interval for polling the attached session's receipts.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Fractions of messages that are too large, have a short TTL, or are sent after their successor.
const OVERSIZE_PROBABILITY: f64 = 0.04;
const SHORT_TTL_PROBABILITY: f64 = 0.06;
const REORDER_PROBABILITY: f64 = 0.04;
/// Fraction of sessions with pending sends that start a new producer.
const NEW_PRODUCER_PROBABILITY: f64 = 0.15;
/// Range of the short TTLs. Anything shorter would be sensitive to the nodes' clock skew.
const SHORT_TTL_MS: std::ops::RangeInclusive<u64> =
    CLOCK_ERROR_MAX_MS + 500..=CLOCK_ERROR_MAX_MS + 3_000;

/// Sends all of the device's messages.
pub(super) async fn run(scenario: &Scenario, account: &Account, number: u64) {
    let mut rng = scenario.rng(1, number);
    for client in 0..CLIENTS {
        let mut sender = Sender::new(scenario, account, client, &mut rng);
        sender.send_all().await;
        if client + 1 == CLIENTS {
            scenario
                .active_senders
                .set(scenario.active_senders.get() - 1);
            sender.wait_for_receipts().await;
        }
    }
    scenario
        .settled_devices
        .borrow_mut()
        .insert(account.device.clone());
}

struct Sender<'a> {
    scenario: &'a Scenario,
    account: &'a Account,
    rng: &'a mut StdRng,
    client_id: ClientId,
    client_index: usize,
    producer_id: u64,
    /// The producer's last position for each recipient.
    positions: BTreeMap<String, u64>,
    /// Number of messages not yet created.
    remaining: usize,
    /// All sent messages, in order.
    sent_messages: Vec<SentMessage>,
    /// A message held back to be sent after the next one.
    held_back: Option<Send>,
    /// The receipts received during the current watch.
    watermarks: Watermarks,
}

struct SentMessage {
    send: Send,
    state: State,
    /// Whether the message's status has been known at some point during the current watch. Receipts
    /// apply to the message only if so, because a watermark does not cover messages that were
    /// reported as expired earlier.
    is_covered_by_watch: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Pending,
    Accepted(MessageRef, DeliveryStatus),
    Rejected,
}

/// The client's next action.
enum NextAction {
    Continue,
    Disconnect,
}

impl<'a> Sender<'a> {
    fn new(
        scenario: &'a Scenario,
        account: &'a Account,
        client_index: usize,
        rng: &'a mut StdRng,
    ) -> Self {
        Self {
            client_id: scenario.recorder.start_client(&account.device, None),
            producer_id: rng.random_range(1..u64::MAX),
            positions: BTreeMap::new(),
            scenario,
            account,
            rng,
            client_index,
            remaining: MESSAGES_PER_DEVICE / CLIENTS,
            sent_messages: Vec::new(),
            held_back: None,
            watermarks: Watermarks::default(),
        }
    }

    async fn send_all(&mut self) {
        while self.remaining > 0 || self.pending_count() > 0 {
            if self.scenario.is_past_deadline() {
                return self.report_timeout("still awaiting a response", self.pending_count());
            }
            let duration = Duration::from_millis(self.rng.random_range(500..8_000));
            self.run_session(Instant::now() + duration, |sender| {
                sender.remaining == 0 && sender.pending_count() == 0
            })
            .await;
        }
    }

    /// Waits for all expected receipts. Receivers eventually acknowledge everything, so every
    /// message becomes delivered, and becomes read if its recipient has read it.
    async fn wait_for_receipts(&mut self) {
        while self.awaiting_receipt_count() > 0 {
            if self.scenario.is_past_deadline() {
                self.report_timeout("still awaiting a receipt", self.awaiting_receipt_count());
                break;
            }
            if self.is_watching() {
                let duration = Duration::from_millis(self.rng.random_range(5_000..15_000));
                self.run_session(Instant::now() + duration, |sender| {
                    sender.awaiting_receipt_count() == 0
                })
                .await;
            } else {
                sleep(POLL_INTERVAL).await;
                let watermarks = self
                    .scenario
                    .receipts
                    .borrow()
                    .get(&self.account.device)
                    .cloned();
                self.apply_watermarks(&watermarks.unwrap_or_default(), |_| true);
            }
        }
        self.scenario.recorder.record(Event::Settled {
            client: self.client_id,
        });
    }

    async fn run_session(&mut self, deadline: Instant, is_done: impl Fn(&Self) -> bool) {
        let hello = Hello {
            watch: self.is_watching(),
            ..Hello::default()
        };
        let node = self.scenario.pick_node(self.rng);
        let connection = client::connect(self.scenario, node, self.account, hello).await;
        let Some((mut conn, welcome)) = connection else {
            return sleep(Duration::from_millis(self.rng.random_range(20..300))).await;
        };
        let sent_at_ms = welcome.server_time_ms;
        self.held_back = None;
        self.reset_watch();
        if self.pending_count() > 0 && self.rng.random_bool(NEW_PRODUCER_PROBABILITY) {
            self.start_new_producer();
        }
        self.resend(&conn, |state| state == State::Pending);
        let mut last_frame_at = Instant::now();
        let mut next_send_at = Instant::now();
        while !is_done(self) {
            let frame = tokio::select! {
                biased;
                frame = conn.next_frame() => match frame {
                    Some(frame) => frame,
                    None => return,
                },
                () = sleep_until(next_send_at), if self.can_send() => {
                    self.send_new(&conn, sent_at_ms);
                    next_send_at += Duration::from_millis(self.next_delay_ms());
                    continue;
                }
                () = sleep_until(deadline) => return,
                () = sleep_until(last_frame_at + RESPONSE_TIMEOUT), if self.pending_count() > 0 => {
                    return;
                }
            };
            last_frame_at = Instant::now();
            if let NextAction::Disconnect = self.handle_frame(&conn, frame) {
                return sleep(Duration::from_millis(self.rng.random_range(10..200))).await;
            }
        }
    }

    fn is_watching(&self) -> bool {
        let missed_receipts = self.scenario.missed_receipts.borrow();
        self.account.watches_receipts || missed_receipts.contains(&self.account.device)
    }

    /// Discards the previous watch's receipts, because receipts written since then may have been
    /// missed.
    fn reset_watch(&mut self) {
        self.watermarks = Watermarks::default();
        self.sent_messages
            .iter_mut()
            .for_each(|sent| sent.is_covered_by_watch = false);
    }

    /// Moves pending messages to a new producer, keeping their order and ids.
    fn start_new_producer(&mut self) {
        self.producer_id = self.rng.random_range(1..u64::MAX);
        self.positions.clear();
        for sent in &mut self.sent_messages {
            if sent.state == State::Pending {
                sent.send.producer_id = self.producer_id;
                sent.send.position = next_position(&mut self.positions, &sent.send.to);
            }
        }
    }

    /// Returns the delay before the next send. Half of the delays are zero, which creates bursts.
    fn next_delay_ms(&mut self) -> u64 {
        if self.rng.random_bool(0.5) {
            0
        } else {
            self.rng.random_range(0..2_500)
        }
    }

    fn can_send(&self) -> bool {
        self.remaining > 0 && self.pending_count() < IN_FLIGHT_MAX
    }

    fn send_new(&mut self, conn: &ClientConnection, sent_at_ms: u64) {
        let send = self.new_message(sent_at_ms);
        self.remaining -= 1;
        let has_short_ttl = send.ttl_ms > 0;
        self.scenario.recorder.record(Event::Sent {
            client: self.client_id,
            to: send.to.clone(),
            id: send.id.clone(),
            body: Digest::of(&send.body),
            // Expiry is decided by the nodes' clocks, which may run ahead.
            ttl_ms: has_short_ttl.then(|| send.ttl_ms - CLOCK_ERROR_MAX_MS),
        });
        self.sent_messages.push(SentMessage {
            send: send.clone(),
            state: State::Pending,
            is_covered_by_watch: true,
        });
        if self.held_back.is_none() && self.rng.random_bool(REORDER_PROBABILITY) {
            self.held_back = Some(send);
            return;
        }
        conn.send_frame(client_frame::Frame::Send(send));
        if let Some(held_back) = self.held_back.take() {
            conn.send_frame(client_frame::Frame::Send(held_back));
        }
    }

    fn new_message(&mut self, sent_at_ms: u64) -> Send {
        let recipients: Vec<&Account> = self
            .scenario
            .accounts
            .iter()
            .filter(|other| other.device.user != self.account.device.user)
            .collect();
        let to = &recipients[self.rng.random_range(0..recipients.len())]
            .device
            .user;
        let length = if self.rng.random_bool(OVERSIZE_PROBABILITY) {
            BODY_BYTES_MAX + 1
        } else {
            self.rng.random_range(1..200)
        };
        let mut body = vec![0; length];
        self.rng.fill(&mut body[..]);
        let ttl_ms = if self.rng.random_bool(SHORT_TTL_PROBABILITY) {
            self.rng.random_range(SHORT_TTL_MS)
        } else {
            0
        };
        let device = &self.account.device;
        Send {
            after_order: 0,
            original_order: 0,
            content_hash: 0,
            file_id: String::new(),
            id: format!(
                "{}/{}-{}-{}",
                device.user,
                device.device,
                self.client_index,
                self.sent_messages.len()
            ),
            to: to.clone(),
            producer_id: self.producer_id,
            position: next_position(&mut self.positions, to),
            kind: Kind::Text.into(),
            body: body.into(),
            sent_at_ms,
            ttl_ms,
            urgent: false,
            relates_to: None,
            status_of: None,
            last_removal: None,
            excluded: Vec::new(),
            is_hidden: false,
            keys_digest: None,
            wrapped_keys: Default::default(),
        }
    }

    /// Resends the messages whose state matches `filter`, in order and with the same ids.
    fn resend(&self, conn: &ClientConnection, filter: impl Fn(State) -> bool) {
        for sent in self.sent_messages.iter().filter(|sent| filter(sent.state)) {
            conn.send_frame(client_frame::Frame::Send(sent.send.clone()));
        }
    }

    /// Queries the status of unread messages. Receipts do not apply to these messages until the
    /// responses arrive.
    fn query_status(&mut self, conn: &ClientConnection) {
        self.reset_watch();
        let is_unread =
            |state| matches!(state, State::Accepted(_, status) if status < DeliveryStatus::Read);
        self.resend(conn, is_unread);
    }

    fn handle_frame(&mut self, conn: &ClientConnection, frame: server_frame::Frame) -> NextAction {
        match frame {
            server_frame::Frame::Send(response) => self.handle_send_response(response),
            server_frame::Frame::Receipts(receipts) => {
                if receipts.missed_up_to > 0 {
                    self.query_status(conn);
                }
                for receipt in &receipts.receipts {
                    if !self.watermarks.record(receipt) {
                        return self.report_unexpected(receipt);
                    }
                }
                self.apply_watch_receipts();
                NextAction::Continue
            }
            // Receipts written before this frame were missed. Later receipts are delivered even
            // across leader changes.
            server_frame::Frame::Watching(_) => {
                self.query_status(conn);
                NextAction::Continue
            }
            server_frame::Frame::Goodbye(goodbye) => {
                let error = goodbye.error.unwrap_or_default();
                if !error.retryable {
                    self.report_unexpected(&error);
                }
                NextAction::Disconnect
            }
            other => self.report_unexpected(&other),
        }
    }

    fn handle_send_response(&mut self, response: SendResponse) -> NextAction {
        let client = self.client_id;
        let to = response.to.clone();
        let id = response.id.clone();
        let Some(index) = self.find_sent_message(&to, &id) else {
            return self.report_unexpected(&response);
        };
        if let Some(error) = &response.error {
            self.scenario.recorder.record(Event::Rejected {
                client,
                to,
                id,
                code: error.code().as_str_name().to_owned(),
                retryable: error.retryable,
            });
            if error.code() == Code::UnknownProducer {
                self.start_new_producer();
            }
            // If the error is retryable, the messages sent after this one now follow a gap, so
            // disconnect. A new session resends them all in order.
            return if error.retryable {
                NextAction::Disconnect
            } else {
                self.sent_messages[index].state = State::Rejected;
                NextAction::Continue
            };
        }
        let message_ref =
            to_message_ref(response.message_ref.expect("an accepted message has a ref"));
        match self.sent_messages[index].state {
            State::Accepted(..) => self.scenario.count_event("dedup hit"),
            _ => {
                self.sent_messages[index].state =
                    State::Accepted(message_ref, DeliveryStatus::Accepted)
            }
        }
        self.sent_messages[index].is_covered_by_watch = true;
        self.scenario.recorder.record(Event::Accepted {
            client,
            to,
            id,
            message_ref,
        });
        match response.status() {
            Status::Accepted => {}
            Status::Delivered => self.update_status(index, DeliveryStatus::Delivered),
            Status::Read => self.update_status(index, DeliveryStatus::Read),
            Status::Expired => self.update_status(index, DeliveryStatus::Expired),
            _ => return self.report_unexpected(&response),
        }
        self.apply_watch_receipts();
        NextAction::Continue
    }

    fn find_sent_message(&self, to: &str, id: &str) -> Option<usize> {
        let mut sent = self.sent_messages.iter();
        sent.position(|sent| sent.send.to == to && sent.send.id == id)
    }

    fn apply_watch_receipts(&mut self) {
        let watermarks = std::mem::take(&mut self.watermarks);
        self.apply_watermarks(&watermarks, |sent| sent.is_covered_by_watch);
        self.watermarks = watermarks;
    }

    /// Records any status changes implied by `watermarks`.
    fn apply_watermarks(&mut self, watermarks: &Watermarks, filter: impl Fn(&SentMessage) -> bool) {
        for index in 0..self.sent_messages.len() {
            let sent = &self.sent_messages[index];
            if let State::Accepted(message_ref, _) = sent.state
                && filter(sent)
                && let Some(status) = watermarks.status(&sent.send.to, message_ref)
            {
                self.update_status(index, status);
            }
        }
    }

    /// Records a delivery status if it advances the current one.
    fn update_status(&mut self, index: usize, status: DeliveryStatus) {
        let sent = &mut self.sent_messages[index];
        let State::Accepted(message_ref, current) = sent.state else {
            return;
        };
        if current < status {
            sent.state = State::Accepted(message_ref, status);
            self.scenario.recorder.record(Event::ReceiptReceived {
                client: self.client_id,
                to: sent.send.to.clone(),
                id: sent.send.id.clone(),
                status,
            });
        }
    }

    fn pending_count(&self) -> usize {
        let is_pending = |sent: &&SentMessage| sent.state == State::Pending;
        self.sent_messages.iter().filter(is_pending).count()
    }

    fn awaiting_receipt_count(&self) -> usize {
        let user = &self.account.device.user;
        let is_awaiting_receipt = |sent: &&SentMessage| match sent.state {
            State::Accepted(_, DeliveryStatus::Accepted) => true,
            State::Accepted(message_ref, DeliveryStatus::Delivered) => self
                .scenario
                .recorder
                .is_read(&sent.send.to, user, message_ref),
            _ => false,
        };
        self.sent_messages
            .iter()
            .filter(is_awaiting_receipt)
            .count()
    }

    /// Reports a response that a sender must never get in this simulation.
    fn report_unexpected(&self, response: &impl std::fmt::Debug) -> NextAction {
        self.scenario.report_violation(format!(
            "{} unexpectedly received {response:?}",
            self.account.device
        ));
        NextAction::Disconnect
    }

    fn report_timeout(&self, description: &str, count: usize) {
        self.scenario.report_violation(format!(
            "{:?} of {} has {count} messages {description} at the deadline",
            self.client_id, self.account.device
        ));
    }
}

fn next_position(positions: &mut BTreeMap<String, u64>, to: &str) -> u64 {
    let position = positions.entry(to.to_owned()).or_default();
    *position += 1;
    *position
}
