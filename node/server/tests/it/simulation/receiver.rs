//! A receiving device. It alternates between online and offline, reconnecting with or without its
//! saved cursor, until it has received and acknowledged everything that was accepted for its user.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use roost_checker::history::{ClientId, Device, Digest, Event, MessageRef};
use roost_messaging::session::WINDOW_ENTRIES_MAX;
use roost_proto::v1::{
    Ack, AckResponse, Attach, Code, Cursor, Entries, Entry, Epoch, Hello, Ping, Range, ReadMark,
    ReadResponse, ReceiptAck, Receipts, client_frame, server_frame,
};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::client::{self, Account, ClientConnection, to_message_ref};
use super::recorder::SenderRef;
use super::scenario_driver::Scenario;

/// Maximum number of sessions per client.
const SESSIONS_MAX: usize = 3;
/// Fraction of sessions that last until the device has all messages, no matter how often their node
/// reattaches them.
const LONG_SESSION_PROBABILITY: f64 = 0.25;
/// Fraction of committed acks that are followed by an ack for an entry that was never delivered.
const INVALID_ACK_PROBABILITY: f64 = 0.05;
/// How often to check whether the device has all messages.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time within which a session must receive all queued entries in a cluster without faults.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Receives until the device has all messages.
pub(super) async fn run(scenario: &Scenario, account: &Account, number: u64) {
    let mut receiver = Receiver {
        rng: scenario.rng(2, number),
        scenario,
        account,
        saved_cursor: None,
        seen_refs: BTreeSet::new(),
        received: BTreeMap::new(),
    };
    while !receiver.is_done() {
        if scenario.is_past_deadline() {
            scenario.report_violation(format!("{} did not receive all messages", account.device));
            break;
        }
        receiver.run_client().await;
        let offline_time = Duration::from_millis(receiver.rng.random_range(0..3_000));
        sleep(offline_time).await;
    }
    receiver.acknowledge_all().await;
    scenario.recorder.record(Event::Drained {
        device: account.device.clone(),
    });
}

struct Receiver<'a> {
    scenario: &'a Scenario,
    account: &'a Account,
    rng: StdRng,
    /// The device has received everything up to this cursor, across all its clients.
    saved_cursor: Option<Cursor>,
    /// The sender and ref of each received message.
    seen_refs: BTreeSet<SenderRef>,
    /// The same, by queue position.
    received: BTreeMap<MessageRef, (String, Cursor)>,
}

/// The state of one client run, which may span several sessions.
struct ClientState {
    client: ClientId,
    cursor: Option<Cursor>,
    /// The epoch of the client's first session.
    epoch: Option<Epoch>,
    /// The last ack sent in this session.
    last_ack: Option<Cursor>,
    /// An outstanding ack for an entry that was never delivered.
    invalid_ack: Option<Cursor>,
}

impl Receiver<'_> {
    /// Whether the device has all messages and, if its sender relies on this session's receipts,
    /// whether that sender has received all its receipts.
    fn is_done(&self) -> bool {
        let is_settled = || {
            self.scenario
                .settled_devices
                .borrow()
                .contains(&self.account.device)
        };
        self.has_all_messages() && (self.account.watches_receipts || is_settled())
    }

    fn has_all_messages(&self) -> bool {
        self.scenario.active_senders.get() == 0 && !self.is_missing_messages()
    }

    fn is_missing_messages(&self) -> bool {
        let recorder = &self.scenario.recorder;
        recorder.has_undelivered(&self.account.device.user, &self.seen_refs)
    }

    async fn run_client(&mut self) {
        let cursor = self.saved_cursor.filter(|_| self.rng.random_bool(0.6));
        let mut client_state = self.start_client(cursor);
        for _ in 0..self.rng.random_range(1..=SESSIONS_MAX) {
            let is_long = self.rng.random_bool(LONG_SESSION_PROBABILITY);
            let duration = if is_long {
                Duration::from_secs(100)
            } else {
                Duration::from_millis(self.rng.random_range(200..6_000))
            };
            self.run_session(&mut client_state, Instant::now() + duration)
                .await;
        }
    }

    fn start_client(&mut self, cursor: Option<Cursor>) -> ClientState {
        let device = &self.account.device;
        ClientState {
            client: self
                .scenario
                .recorder
                .start_client(device, cursor.map(to_message_ref)),
            cursor,
            epoch: None,
            last_ack: None,
            invalid_ack: None,
        }
    }

    async fn connect(&mut self, client_state: &mut ClientState) -> Option<ClientConnection> {
        // A cursor in `hello` also counts as an ack.
        if let Some(cursor) = client_state.cursor {
            self.scenario.recorder.record(Event::AckCalled {
                client: client_state.client,
                cursor: to_message_ref(cursor),
            });
        }
        let hello = Hello {
            attach: Some(Attach {
                cursor: client_state.cursor,
                window_entries: self.rng.random_range(0..=8),
                window_bytes: 0,
                client: client_state.epoch,
                on_first_frame: true,
                received_seqs: Vec::new(),
                unreadable: Vec::new(),
            }),
            ..Hello::default()
        };
        let node = self.scenario.pick_node(&mut self.rng);
        let connection = client::connect(self.scenario, node, self.account, hello).await;
        let Some((conn, welcome)) = connection else {
            sleep(Duration::from_millis(self.rng.random_range(20..300))).await;
            return None;
        };
        client_state.epoch = client_state.epoch.or(welcome.epoch);
        conn.send_frame(client_frame::Frame::Ping(Ping::default()));
        if let Some(cursor) = client_state.cursor {
            self.record_ack_committed(client_state, cursor);
        }
        Some(conn)
    }

    async fn run_session(&mut self, client_state: &mut ClientState, deadline: Instant) {
        let Some(mut conn) = self.connect(client_state).await else {
            return;
        };
        client_state.last_ack = None;
        client_state.invalid_ack = None;
        let mut last_frame_at = Instant::now();
        loop {
            let frame = tokio::select! {
                biased;
                frame = conn.next_frame() => frame,
                () = sleep_until(deadline) => return,
                () = sleep(POLL_INTERVAL) => {
                    if self.is_done() {
                        return;
                    }
                    let is_stalled =
                        self.is_missing_messages() && last_frame_at.elapsed() >= DELIVERY_TIMEOUT;
                    if is_stalled && self.scenario.is_fault_free_for(DELIVERY_TIMEOUT) {
                        return self.report_unexpected(&"no entries, although some are pending");
                    }
                    self.ack(client_state, &conn);
                    continue;
                }
            };
            last_frame_at = Instant::now();
            match frame {
                Some(server_frame::Frame::Entries(entries)) => {
                    self.handle_entries(client_state, &conn, entries)
                }
                Some(server_frame::Frame::Ack(response)) => {
                    self.handle_ack(client_state, &conn, &response)
                }
                Some(server_frame::Frame::Read(response)) => {
                    self.handle_read(client_state, &response)
                }
                Some(server_frame::Frame::Receipts(receipts)) => {
                    self.handle_receipts(&conn, &receipts);
                }
                Some(server_frame::Frame::Pong(_)) => {}
                Some(server_frame::Frame::Goodbye(goodbye)) => {
                    let error = goodbye.error.unwrap_or_default();
                    // Being displaced is also unexpected, since each device has only one client at
                    // a time here.
                    if !error.retryable {
                        self.report_unexpected(&error);
                    }
                    return;
                }
                Some(other) => return self.report_unexpected(&other),
                None => return,
            }
        }
    }

    /// Handles entries, which arrive at least once. A client that keeps its cursor consumes each
    /// entry exactly once. Expired ranges are merged with the entries in seq order.
    fn handle_entries(
        &mut self,
        client_state: &mut ClientState,
        conn: &ClientConnection,
        entries: Entries,
    ) {
        let incarnation = entries.incarnation;
        let own_ranges = entries.own;
        let reason = |range: &Range| {
            if own_ranges.contains(range) {
                "own message"
            } else {
                "expiry"
            }
        };
        let mut skipped = entries.skipped.into_iter().peekable();
        for entry in entries.entries {
            while let Some(range) = skipped.next_if(|range| range.first < entry.seq) {
                self.skip_range(client_state, incarnation, range, reason(&range));
            }
            self.consume_entry(client_state, incarnation, entry);
        }
        for range in skipped {
            self.skip_range(client_state, incarnation, range, reason(&range));
        }
        if self.rng.random_bool(0.7) {
            self.ack(client_state, conn);
        }
    }

    fn consume_entry(&mut self, client_state: &mut ClientState, incarnation: u64, entry: Entry) {
        let entry_cursor = Cursor {
            incarnation,
            seq: entry.seq,
        };
        if client_state
            .cursor
            .is_some_and(|cursor| to_message_ref(entry_cursor) <= to_message_ref(cursor))
        {
            return;
        }
        let envelope = entry.envelope.expect("an entry has an envelope");
        if !envelope.to.is_empty() {
            // This is a copy of the user's own message, which the checker treats as a skipped seq.
            assert_eq!(envelope.from, self.account.device.user);
            assert_ne!(envelope.device, self.account.device.device);
            let first = entry.seq;
            let last = entry.seq;
            return self.skip_range(client_state, incarnation, Range { first, last }, "copy");
        }
        let message_ref = envelope.message_ref.expect("a message has a ref");
        self.scenario.recorder.record(Event::Delivered {
            client: client_state.client,
            cursor: to_message_ref(entry_cursor),
            message_ref: to_message_ref(message_ref),
            from: Device {
                user: envelope.from.clone(),
                device: envelope.device,
            },
            id: envelope.id,
            body: Digest::of(&envelope.body),
        });
        self.seen_refs
            .insert((envelope.from.clone(), to_message_ref(message_ref)));
        self.received
            .insert(to_message_ref(entry_cursor), (envelope.from, message_ref));
        self.advance_cursor(client_state, entry_cursor);
    }

    fn skip_range(
        &mut self,
        client_state: &mut ClientState,
        incarnation: u64,
        range: Range,
        reason: &'static str,
    ) {
        let cursor_seq = client_state.cursor.map_or(0, |cursor| cursor.seq);
        let first = range.first.max(cursor_seq + 1);
        if first > range.last {
            return;
        }
        let cursor_at = |seq| Cursor { incarnation, seq };
        self.scenario.recorder.record(Event::Skipped {
            client: client_state.client,
            first: to_message_ref(cursor_at(first)),
            last: range.last,
        });
        self.scenario.count_event(reason);
        self.advance_cursor(client_state, cursor_at(range.last));
    }

    fn advance_cursor(&mut self, client_state: &mut ClientState, new_cursor: Cursor) {
        client_state.cursor = Some(new_cursor);
        if self.saved_cursor.map(to_message_ref) < Some(to_message_ref(new_cursor)) {
            self.saved_cursor = Some(new_cursor);
        }
    }

    /// Forwards receipts to the device's sender, and occasionally acknowledges them.
    fn handle_receipts(&mut self, conn: &ClientConnection, receipts: &Receipts) {
        let device = &self.account.device;
        if receipts.missed_up_to > 0 {
            self.scenario
                .missed_receipts
                .borrow_mut()
                .insert(device.clone());
        }
        let mut by_device = self.scenario.receipts.borrow_mut();
        let watermarks = by_device.entry(device.clone()).or_default();
        for receipt in &receipts.receipts {
            if !watermarks.record(receipt) {
                self.report_unexpected(receipt);
            }
        }
        let last = receipts.receipts.last();
        let revision = last
            .map_or(0, |last| last.revision)
            .max(receipts.missed_up_to);
        if self.rng.random_bool(0.3) {
            conn.send_frame(client_frame::Frame::ReceiptAck(ReceiptAck { revision }));
        }
    }

    /// Acknowledges everything received so far, unless it is already acknowledged.
    fn ack(&self, client_state: &mut ClientState, conn: &ClientConnection) {
        if client_state.cursor.map(to_message_ref) <= client_state.last_ack.map(to_message_ref) {
            return;
        }
        client_state.last_ack = client_state.cursor;
        let Some(cursor) = client_state.cursor else {
            return;
        };
        self.scenario.recorder.record(Event::AckCalled {
            client: client_state.client,
            cursor: to_message_ref(cursor),
        });
        let ack = Ack {
            cursor: Some(cursor),
            unreadable: Vec::new(),
        };
        conn.send_frame(client_frame::Frame::Ack(ack));
    }

    /// Acknowledges an entry that the device never received, as a buggy client might.
    fn send_invalid_ack(&self, client_state: &mut ClientState, conn: &ClientConnection) {
        if let Some(cursor) = client_state.cursor
            && client_state.invalid_ack.is_none()
        {
            // Pick a seq beyond the largest window, because acknowledging entries that are in
            // flight to the device is allowed.
            let seq = cursor.seq + u64::from(WINDOW_ENTRIES_MAX) + 1;
            client_state.invalid_ack = Some(Cursor { seq, ..cursor });
            conn.send_frame(client_frame::Frame::Ack(Ack {
                cursor: client_state.invalid_ack,
                unreadable: Vec::new(),
            }));
        }
    }

    fn handle_ack(
        &mut self,
        client_state: &mut ClientState,
        conn: &ClientConnection,
        response: &AckResponse,
    ) {
        let is_invalid_ack =
            client_state.invalid_ack.is_some() && response.cursor == client_state.invalid_ack;
        let cursor = match (&response.error, response.cursor) {
            (Some(error), _) if is_invalid_ack && error.code() == Code::BadCursor => {
                client_state.invalid_ack = None;
                return;
            }
            (None, Some(cursor)) => cursor,
            (Some(error), _) if error.retryable => {
                client_state.last_ack = None;
                return;
            }
            _ => return self.report_unexpected(response),
        };
        self.record_ack_committed(client_state, cursor);
        if self.rng.random_bool(INVALID_ACK_PROBABILITY) {
            self.send_invalid_ack(client_state, conn);
        }
        let is_read = self.rng.random_bool(0.3);
        let Some((position, (from, message_ref))) = self.last_message(cursor).filter(|_| is_read)
        else {
            return;
        };
        self.scenario.recorder.record(Event::ReadCalled {
            client: client_state.client,
            from: from.clone(),
            cursor: *position,
        });
        conn.send_frame(client_frame::Frame::Read(ReadMark {
            is_private: false,
            from: from.clone(),
            up_to: Some(cursor),
            message_ref: Some(*message_ref),
        }));
    }

    /// Returns the queue position, sender and ref of the last message received up to `cursor`.
    fn last_message(&self, cursor: Cursor) -> Option<(&MessageRef, &(String, Cursor))> {
        self.received.range(..=to_message_ref(cursor)).next_back()
    }

    fn handle_read(&mut self, client_state: &ClientState, response: &ReadResponse) {
        let message = self.last_message(response.up_to.unwrap_or_default());
        match (&response.error, message) {
            (Some(error), _) if error.retryable => {}
            (None, Some((position, _))) => self.scenario.recorder.record(Event::ReadCommitted {
                client: client_state.client,
                from: response.from.clone(),
                cursor: *position,
            }),
            _ => self.report_unexpected(response),
        }
    }

    /// Reports a response that a receiver must never get in this simulation.
    fn report_unexpected(&self, response: &impl std::fmt::Debug) {
        self.scenario.report_violation(format!(
            "{} unexpectedly received {response:?}",
            self.account.device
        ));
    }

    fn record_ack_committed(&self, client_state: &ClientState, cursor: Cursor) {
        self.scenario.recorder.record(Event::AckCommitted {
            client: client_state.client,
            cursor: to_message_ref(cursor),
        });
    }

    /// Reconnects with the saved cursor until the server has accepted it as an ack.
    async fn acknowledge_all(&mut self) {
        let mut client_state = self.start_client(self.saved_cursor);
        while !self.scenario.is_past_deadline() {
            if let Some(mut conn) = self.connect(&mut client_state).await {
                let entries = async {
                    loop {
                        match conn.next_frame().await {
                            Some(server_frame::Frame::Entries(entries)) => return Some(entries),
                            Some(_) => {}
                            None => return None,
                        }
                    }
                };
                // Any further entry would be a duplicate, which the checker must see.
                let extra_entries = timeout(Duration::from_secs(1), entries).await;
                if let Ok(Some(entries)) = extra_entries {
                    self.handle_entries(&mut client_state, &conn, entries);
                }
                return;
            }
        }
        self.scenario.report_violation(format!(
            "{} failed to acknowledge its messages before the deadline",
            self.account.device
        ));
    }
}
