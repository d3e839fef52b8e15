//! Indexes the events of a history by message, device and client. Performs no checks.

use std::collections::BTreeMap;

use super::MessageKey;
use crate::history::{ClientId, DeliveryStatus, Device, Digest, Event, MessageRef, Record};

/// Line number and timestamp of an event. The line number defines the causal order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventTime {
    pub(super) line: usize,
    pub(super) at_us: u64,
}

#[derive(Debug, Default)]
pub(super) struct HistoryIndex {
    pub(super) messages: BTreeMap<MessageKey, Message>,
    pub(super) devices: BTreeMap<Device, DeviceLifecycle>,
    pub(super) clients: BTreeMap<ClientId, Client>,
    pub(super) deliveries: Vec<Delivery>,
    /// Queue positions of the delivered messages, by recipient and sender, then by ref.
    positions: BTreeMap<(String, String), BTreeMap<MessageRef, MessageRef>>,
    /// Acks, by user.
    acks: BTreeMap<String, Vec<CursorUpdate>>,
    /// Requested acks, by device.
    ack_requests: BTreeMap<Device, Vec<(ClientId, CursorUpdate)>>,
    /// The first entry that each device received.
    first_delivery: BTreeMap<Device, (EventTime, MessageRef)>,
    /// Acks known to be committed, by device.
    committed_acks: BTreeMap<Device, Vec<CursorUpdate>>,
    /// Read marks, by reader and sender.
    read_marks: BTreeMap<(String, String), Vec<CursorUpdate>>,
    /// The time from which clock skew is allowed, and the maximum skew in milliseconds.
    clock_skew: Option<(EventTime, u64)>,
    /// Maximum number of entries per queue, if the run may reach that limit.
    queue_entries_max: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Message {
    pub(super) sends: Vec<SendAttempt>,
    pub(super) responses: Vec<(EventTime, SendOutcome)>,
}

#[derive(Debug)]
pub(super) struct SendAttempt {
    pub(super) time: EventTime,
    pub(super) client: ClientId,
    pub(super) body: Digest,
    pub(super) ttl_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SendOutcome {
    Accepted(MessageRef),
    Rejected { code: String, retryable: bool },
}

#[derive(Debug, Default)]
pub(super) struct DeviceLifecycle {
    pub(super) added_at: Option<EventTime>,
    pub(super) removed_at: Option<EventTime>,
    pub(super) drained_at: Option<EventTime>,
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) device: Device,
    pub(super) started_at: EventTime,
    pub(super) cursor: Option<MessageRef>,
    /// Messages in submission order. A resent message keeps its original position.
    pub(super) sent: Vec<MessageKey>,
    pub(super) incoming: Vec<(EventTime, Incoming)>,
    pub(super) receipts: Vec<(EventTime, MessageKey, DeliveryStatus)>,
    pub(super) settled_at: Option<EventTime>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Incoming {
    Entry(MessageRef),
    Skipped(MessageRef, u64),
}

/// An ack or read mark, either requested or known to be committed.
#[derive(Clone, Copy, Debug)]
pub(super) struct CursorUpdate {
    pub(super) time: EventTime,
    pub(super) cursor: MessageRef,
    pub(super) committed: bool,
}

#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) time: EventTime,
    pub(super) client: ClientId,
    pub(super) device: Device,
    pub(super) message: MessageKey,
    pub(super) cursor: MessageRef,
    pub(super) message_ref: MessageRef,
    pub(super) body: Digest,
}

impl HistoryIndex {
    pub(super) fn build(history: &[Record]) -> Self {
        let mut index = Self::default();
        for (line, record) in history.iter().enumerate() {
            let at_us = record.at_us;
            index.add_event(EventTime { line, at_us }, &record.event);
        }
        index.adjust_for_clock_skew();
        index
    }

    fn add_event(&mut self, time: EventTime, event: &Event) {
        match event {
            Event::DeviceAdded { device } => self.lifecycle_mut(device).added_at = Some(time),
            Event::DeviceRemoved { device } => self.lifecycle_mut(device).removed_at = Some(time),
            Event::Drained { device } => self.lifecycle_mut(device).drained_at = Some(time),
            Event::ClockSkew { max_skew_ms } => {
                self.clock_skew.get_or_insert((time, *max_skew_ms));
            }
            Event::QueueLimit { entries } => self.queue_entries_max = Some(*entries),
            Event::Fault { .. }
            | Event::FaultStarted { .. }
            | Event::LeaderKilled { .. }
            | Event::FaultVerified { .. }
            | Event::FaultEnded
            | Event::Recovered
            | Event::Verdict { .. } => {}
            Event::Started {
                client,
                device,
                cursor,
            } => {
                let state = Client::new(device.clone(), time, *cursor);
                self.clients.insert(*client, state);
                // Starting with a cursor implicitly acks everything up to it.
                if let Some(cursor) = cursor {
                    self.add_ack(time, *client, *cursor, false);
                }
            }
            Event::Sent {
                client,
                to,
                id,
                body,
                ttl_ms,
            } => {
                let key = self.key(*client, to, id);
                let sends = &self.message_mut(key.clone()).sends;
                if sends.iter().all(|send| send.client != *client) {
                    self.client_mut(*client).sent.push(key.clone());
                }
                self.message_mut(key).sends.push(SendAttempt {
                    time,
                    client: *client,
                    body: body.clone(),
                    ttl_ms: *ttl_ms,
                });
            }
            Event::Accepted {
                client,
                to,
                id,
                message_ref,
            } => self.add_response(time, *client, to, id, SendOutcome::Accepted(*message_ref)),
            Event::Rejected {
                client,
                to,
                id,
                code,
                retryable,
            } => {
                let response = SendOutcome::Rejected {
                    code: code.clone(),
                    retryable: *retryable,
                };
                self.add_response(time, *client, to, id, response);
            }
            Event::Delivered {
                client,
                cursor,
                message_ref,
                from,
                id,
                body,
            } => self.add_delivery(time, *client, (*cursor, *message_ref), from, id, body),
            Event::Skipped {
                client,
                first,
                last,
            } => self
                .client_mut(*client)
                .incoming
                .push((time, Incoming::Skipped(*first, *last))),
            Event::AckCalled { client, cursor } => self.add_ack(time, *client, *cursor, false),
            Event::AckCommitted { client, cursor } => self.add_ack(time, *client, *cursor, true),
            Event::ReadCalled {
                client,
                from,
                cursor,
            } => self.add_read_mark(time, *client, from, *cursor, false),
            Event::ReadCommitted {
                client,
                from,
                cursor,
            } => self.add_read_mark(time, *client, from, *cursor, true),
            Event::ReceiptReceived {
                client,
                to,
                id,
                status,
            } => {
                let key = self.key(*client, to, id);
                self.client_mut(*client).receipts.push((time, key, *status));
            }
            Event::Settled { client } => self.client_mut(*client).settled_at = Some(time),
        }
    }

    /// Shortens TTLs by the allowed clock skew.
    fn adjust_for_clock_skew(&mut self) {
        let Some((since, skew_ms)) = self.clock_skew else {
            return;
        };
        let sends = self
            .messages
            .values_mut()
            .flat_map(|message| &mut message.sends);
        for send in sends {
            let expires_us = |ttl_ms: u64| send.time.at_us + ttl_ms * 1000;
            if let Some(ttl_ms) = send.ttl_ms
                && expires_us(ttl_ms) >= since.at_us
            {
                send.ttl_ms = Some(ttl_ms.saturating_sub(skew_ms));
            }
        }
    }

    fn lifecycle_mut(&mut self, device: &Device) -> &mut DeviceLifecycle {
        self.devices.entry(device.clone()).or_default()
    }

    /// Returns a client's state. Panics if the client has not started, which indicates a bug in the
    /// test rather than in the system under test.
    fn client_mut(&mut self, client: ClientId) -> &mut Client {
        self.clients
            .get_mut(&client)
            .unwrap_or_else(|| panic!("{client:?} appears in the history before it starts"))
    }

    fn key(&mut self, client: ClientId, to: &str, id: &str) -> MessageKey {
        MessageKey {
            from: self.client_mut(client).device.clone(),
            to: to.to_owned(),
            id: id.to_owned(),
        }
    }

    fn message_mut(&mut self, key: MessageKey) -> &mut Message {
        self.messages.entry(key).or_default()
    }

    fn add_response(
        &mut self,
        time: EventTime,
        client: ClientId,
        to: &str,
        id: &str,
        response: SendOutcome,
    ) {
        let key = self.key(client, to, id);
        self.message_mut(key).responses.push((time, response));
    }

    fn add_delivery(
        &mut self,
        time: EventTime,
        client: ClientId,
        (cursor, message_ref): (MessageRef, MessageRef),
        from: &Device,
        id: &str,
        body: &Digest,
    ) {
        let state = self.client_mut(client);
        state.incoming.push((time, Incoming::Entry(cursor)));
        let device = state.device.clone();
        let first_delivery = self.first_delivery.entry(device.clone());
        first_delivery.or_insert((time, cursor));
        let conversation = (device.user.clone(), from.user.clone());
        let positions = self.positions.entry(conversation).or_default();
        positions.entry(message_ref).or_insert(cursor);
        self.deliveries.push(Delivery {
            time,
            client,
            message: MessageKey {
                from: from.clone(),
                to: device.user.clone(),
                id: id.to_owned(),
            },
            device,
            cursor,
            message_ref,
            body: body.clone(),
        });
    }

    fn add_ack(&mut self, time: EventTime, client: ClientId, cursor: MessageRef, committed: bool) {
        let device = self.client_mut(client).device.clone();
        let ack = CursorUpdate {
            time,
            cursor,
            committed,
        };
        let user_acks = self.acks.entry(device.user.clone());
        user_acks.or_default().push(ack);
        let requests = self.ack_requests.entry(device.clone()).or_default();
        requests.push((client, ack));
        if committed {
            self.committed_acks.entry(device).or_default().push(ack);
        }
    }

    fn add_read_mark(
        &mut self,
        time: EventTime,
        client: ClientId,
        from: &str,
        cursor: MessageRef,
        committed: bool,
    ) {
        let reader = self.client_mut(client).device.user.clone();
        let marks = self
            .read_marks
            .entry((reader, from.to_owned()))
            .or_default();
        marks.push(CursorUpdate {
            time,
            cursor,
            committed,
        });
    }

    /// Returns the queue position of an accepted message, or `None` if no device received it.
    pub(super) fn position(&self, key: &MessageKey) -> Option<MessageRef> {
        let (is_exact, position) = self.position_bound(key)?;
        is_exact.then_some(position)
    }

    /// Returns an upper bound on the queue position of an accepted message: its position or, if no
    /// device received it, that of the sender's next message that was received.
    pub(super) fn position_max(&self, key: &MessageKey) -> Option<MessageRef> {
        self.position_bound(key).map(|(_, position)| position)
    }

    fn position_bound(&self, key: &MessageKey) -> Option<(bool, MessageRef)> {
        let (_, message_ref) = self.messages.get(key)?.first_acceptance()?;
        let positions = self
            .positions
            .get(&(key.to.clone(), key.from.user.clone()))?;
        let (next_ref, position) = positions.range(message_ref..).next()?;
        let is_same_queue = next_ref.incarnation == message_ref.incarnation;
        is_same_queue.then_some((*next_ref == message_ref, *position))
    }

    /// Returns the acks from all devices of a user.
    pub(super) fn acks(&self, user: &str) -> impl Iterator<Item = CursorUpdate> + '_ {
        self.acks.get(user).into_iter().flatten().copied()
    }

    /// Whether another client of the device requested an ack covering the entry before `before`.
    pub(super) fn acked_by_other_client(
        &self,
        device: &Device,
        client: ClientId,
        position: MessageRef,
        before: EventTime,
    ) -> bool {
        let mut requests = self.ack_requests.get(device).into_iter().flatten();
        requests.any(|(requester, ack)| {
            *requester != client && ack.time < before && ack.covers(position)
        })
    }

    /// Returns the highest ack requested by other clients of the device or, if there is none, the
    /// position just before the first entry that the device received.
    pub(super) fn resume_point(
        &self,
        device: &Device,
        client: ClientId,
        before: EventTime,
    ) -> Option<MessageRef> {
        let requests = self.ack_requests.get(device).into_iter().flatten();
        let requests =
            requests.filter(|(requester, ack)| *requester != client && ack.time < before);
        let first = || {
            let first_delivery = self.first_delivery.get(device);
            let (_, position) = first_delivery.filter(|(time, _)| *time < before)?;
            let seq = position.seq.checked_sub(1)?;
            Some(MessageRef { seq, ..*position })
        };
        requests.map(|(_, ack)| ack.cursor).max().or_else(first)
    }

    /// Whether the device's ack of the entry was committed before `before`.
    pub(super) fn is_ack_committed(
        &self,
        device: &Device,
        position: MessageRef,
        before: EventTime,
    ) -> bool {
        let mut acks = self.committed_acks.get(device).into_iter().flatten();
        acks.any(|ack| ack.time < before && ack.covers(position))
    }

    /// Whether a device is allowed to miss an entry because it was evicted. This requires that the
    /// device was notified, another device had already acked the entry, and enough messages were
    /// sent to fill the queue.
    pub(super) fn was_evicted(&self, device: &Device, position: MessageRef) -> bool {
        let Some(max) = self.queue_entries_max else {
            return false;
        };
        let Some(reported_at) = self.skip_reported_at(device, position) else {
            return false;
        };
        let mut other_devices = self.ack_requests.iter().filter(|(other, _)| {
            let same_user = other.user == device.user;
            same_user && *other != device
        });
        let acked_elsewhere = other_devices.any(|(_, acks)| {
            let mut acks = acks.iter();
            acks.any(|(_, ack)| ack.time < reported_at && ack.covers(position))
        });
        // A sender reaches its quota when the queue is half full.
        acked_elsewhere && self.count_entries_before(&device.user, reported_at) >= max / 2
    }

    fn skip_reported_at(&self, device: &Device, position: MessageRef) -> Option<EventTime> {
        let device_clients = self.clients.values().filter(|c| c.device == *device);
        let mut incoming = device_clients.flat_map(|client| &client.incoming);
        incoming.find_map(|(time, incoming)| match incoming {
            Incoming::Skipped(first, last) => {
                let same_queue = first.incarnation == position.incarnation;
                let is_covered = same_queue && (first.seq..=*last).contains(&position.seq);
                is_covered.then_some(*time)
            }
            Incoming::Entry(_) => None,
        })
    }

    /// Upper bound on the number of entries that were added to a user's queue before `before`. A
    /// message adds one to its recipient's queue, and a copy and two receipts to its sender's.
    fn count_entries_before(&self, user: &str, before: EventTime) -> u64 {
        let sent = (self.messages.iter())
            .filter(|(_, message)| message.first_sent_at().is_some_and(|s| s < before));
        sent.map(|(key, _)| u64::from(key.to == user) + 3 * u64::from(key.from.user == user))
            .sum()
    }

    /// Returns a user's read marks for messages from `sender`.
    pub(super) fn read_marks(
        &self,
        user: &str,
        sender: &str,
    ) -> impl Iterator<Item = CursorUpdate> + '_ {
        let key = (user.to_owned(), sender.to_owned());
        self.read_marks.get(&key).into_iter().flatten().copied()
    }
}

impl Client {
    fn new(device: Device, started_at: EventTime, cursor: Option<MessageRef>) -> Self {
        Self {
            device,
            started_at,
            cursor,
            sent: Vec::new(),
            incoming: Vec::new(),
            receipts: Vec::new(),
            settled_at: None,
        }
    }
}

impl Message {
    /// Returns the time and message ref of the first acceptance.
    pub(super) fn first_acceptance(&self) -> Option<(EventTime, MessageRef)> {
        self.responses
            .iter()
            .find_map(|(time, response)| match response {
                SendOutcome::Accepted(message_ref) => Some((*time, *message_ref)),
                SendOutcome::Rejected { .. } => None,
            })
    }

    /// Whether the message received a final rejection. `NOT_FOUND` does not count if the message
    /// was also accepted, which can happen if the recipient signs up in the meantime.
    pub(super) fn is_permanently_rejected(&self) -> bool {
        let is_accepted = self.first_acceptance().is_some();
        let mut responses = self.responses.iter();
        responses.any(|(_, response)| match response {
            SendOutcome::Rejected { code, retryable } => {
                !(*retryable || is_accepted && code == "NOT_FOUND")
            }
            SendOutcome::Accepted(_) => false,
        })
    }

    pub(super) fn first_sent_at(&self) -> Option<EventTime> {
        self.sends.first().map(|send| send.time)
    }

    /// Whether the TTL may have elapsed by `at_us`. A message without a TTL never expires during a
    /// run.
    pub(super) fn may_have_expired(&self, at_us: u64) -> bool {
        self.sends.iter().any(|send| {
            send.ttl_ms
                .is_some_and(|ttl_ms| send.time.at_us + ttl_ms * 1000 <= at_us)
        })
    }
}

impl CursorUpdate {
    pub(super) fn covers(&self, position: MessageRef) -> bool {
        self.cursor.incarnation == position.incarnation && self.cursor.seq >= position.seq
    }
}
