//! The lines of a history, sorted by message, device and client, without any judgement.

use std::collections::BTreeMap;

use super::MessageKey;
use crate::history::{ClientRun, Device, Digest, Event, Place, Record, Tick};

/// Line number, which orders cause and effect, and time of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct When {
    pub(super) line: usize,
    pub(super) at_us: u64,
}

#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) messages: BTreeMap<MessageKey, Message>,
    pub(super) devices: BTreeMap<Device, Life>,
    pub(super) clients: BTreeMap<ClientRun, Client>,
    pub(super) deliveries: Vec<Delivery>,
    /// Acknowledgements, by user.
    acks: BTreeMap<String, Vec<Mark>>,
    /// Requested acknowledgements, by device.
    asked: BTreeMap<Device, Vec<(ClientRun, Mark)>>,
    /// The first entry that each device received.
    first_came: BTreeMap<Device, (When, Place)>,
    /// Acknowledgements known to be committed, by device.
    committed: BTreeMap<Device, Vec<Mark>>,
    /// Read marks, by reader and sender.
    reads: BTreeMap<(String, String), Vec<Mark>>,
    /// From when on clocks may differ, and by how many milliseconds.
    clocks_apart: Option<(When, u64)>,
    /// Bound of a queue, if the run may reach it.
    queue_entries_max: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Message {
    pub(super) sends: Vec<Sending>,
    pub(super) answers: Vec<(When, Answer)>,
}

#[derive(Debug)]
pub(super) struct Sending {
    pub(super) when: When,
    pub(super) client: ClientRun,
    pub(super) body: Digest,
    pub(super) ttl_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Accepted(Place),
    Rejected { code: String, retryable: bool },
}

#[derive(Debug, Default)]
pub(super) struct Life {
    pub(super) added: Option<When>,
    pub(super) removed: Option<When>,
    pub(super) drained: Option<When>,
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) device: Device,
    pub(super) started: When,
    pub(super) cursor: Option<Place>,
    /// In the order in which the client got them. A message that is sent again keeps its first position.
    pub(super) sent: Vec<MessageKey>,
    pub(super) incoming: Vec<(When, Incoming)>,
    pub(super) ticks: Vec<(When, MessageKey, Tick)>,
    pub(super) settled: Option<When>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Incoming {
    Entry(Place),
    Skipped(Place, u64),
}

/// A cursor that a client moved: requested, or known to be committed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    pub(super) when: When,
    pub(super) cursor: Place,
    pub(super) committed: bool,
}

#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) when: When,
    pub(super) client: ClientRun,
    pub(super) device: Device,
    pub(super) message: MessageKey,
    pub(super) place: Place,
    pub(super) body: Digest,
}

impl Facts {
    pub(super) fn gather(history: &[Record]) -> Self {
        let mut facts = Self::default();
        for (line, record) in history.iter().enumerate() {
            let at_us = record.at_us;
            facts.add(When { line, at_us }, &record.event);
        }
        facts.allow_for_clocks();
        facts
    }

    fn add(&mut self, when: When, event: &Event) {
        match event {
            Event::DeviceAdded { device } => self.life(device).added = Some(when),
            Event::DeviceRemoved { device } => self.life(device).removed = Some(when),
            Event::Drained { device } => self.life(device).drained = Some(when),
            Event::ClocksApart { up_to_ms } => {
                self.clocks_apart.get_or_insert((when, *up_to_ms));
            }
            Event::QueueBound { entries } => self.queue_entries_max = Some(*entries),
            Event::Fault { .. }
            | Event::FaultBegins { .. }
            | Event::LeaderDies { .. }
            | Event::FaultProved { .. }
            | Event::FaultEnds
            | Event::Recovered => {}
            Event::Started {
                client,
                device,
                cursor,
            } => {
                let run = Client::new(device.clone(), when, *cursor);
                self.clients.insert(*client, run);
                // A client that starts with a cursor acknowledges everything up to it.
                if let Some(cursor) = cursor {
                    self.ack(when, *client, *cursor, false);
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
                let sends = &self.message(key.clone()).sends;
                if sends.iter().all(|send| send.client != *client) {
                    self.client(*client).sent.push(key.clone());
                }
                self.message(key).sends.push(Sending {
                    when,
                    client: *client,
                    body: body.clone(),
                    ttl_ms: *ttl_ms,
                });
            }
            Event::Accepted {
                client,
                to,
                id,
                place,
            } => self.answer(when, *client, to, id, Answer::Accepted(*place)),
            Event::Rejected {
                client,
                to,
                id,
                code,
                retryable,
            } => {
                let response = Answer::Rejected {
                    code: code.clone(),
                    retryable: *retryable,
                };
                self.answer(when, *client, to, id, response);
            }
            Event::Delivered {
                client,
                place,
                from,
                id,
                body,
            } => self.delivery(when, *client, *place, from, id, body),
            Event::Skipped {
                client,
                first,
                last,
            } => self
                .client(*client)
                .incoming
                .push((when, Incoming::Skipped(*first, *last))),
            Event::AckCalled { client, cursor } => self.ack(when, *client, *cursor, false),
            Event::AckCommitted { client, cursor } => self.ack(when, *client, *cursor, true),
            Event::ReadCalled {
                client,
                from,
                cursor,
            } => self.read(when, *client, from, *cursor, false),
            Event::ReadCommitted {
                client,
                from,
                cursor,
            } => self.read(when, *client, from, *cursor, true),
            Event::Ticked {
                client,
                to,
                id,
                tick,
            } => {
                let key = self.key(*client, to, id);
                self.client(*client).ticks.push((when, key, *tick));
            }
            Event::Settled { client } => self.client(*client).settled = Some(when),
        }
    }

    /// Shortens times to live by the allowed difference between clocks.
    fn allow_for_clocks(&mut self) {
        let Some((since, apart_ms)) = self.clocks_apart else {
            return;
        };
        let sends = self
            .messages
            .values_mut()
            .flat_map(|message| &mut message.sends);
        for send in sends {
            let ends_us = |ttl_ms: u64| send.when.at_us + ttl_ms * 1000;
            if let Some(ttl_ms) = send.ttl_ms
                && ends_us(ttl_ms) >= since.at_us
            {
                send.ttl_ms = Some(ttl_ms.saturating_sub(apart_ms));
            }
        }
    }

    fn life(&mut self, device: &Device) -> &mut Life {
        self.devices.entry(device.clone()).or_default()
    }

    /// A client that acts before it starts is an error of the test that wrote the history, not of the system under test.
    fn client(&mut self, client: ClientRun) -> &mut Client {
        self.clients
            .get_mut(&client)
            .unwrap_or_else(|| panic!("{client:?} acts in the history before it starts"))
    }

    fn key(&mut self, client: ClientRun, to: &str, id: &str) -> MessageKey {
        MessageKey {
            from: self.client(client).device.clone(),
            to: to.to_owned(),
            id: id.to_owned(),
        }
    }

    fn message(&mut self, key: MessageKey) -> &mut Message {
        self.messages.entry(key).or_default()
    }

    fn answer(&mut self, when: When, client: ClientRun, to: &str, id: &str, response: Answer) {
        let key = self.key(client, to, id);
        self.message(key).answers.push((when, response));
    }

    fn delivery(
        &mut self,
        when: When,
        client: ClientRun,
        place: Place,
        from: &Device,
        id: &str,
        body: &Digest,
    ) {
        let run = self.client(client);
        run.incoming.push((when, Incoming::Entry(place)));
        let device = run.device.clone();
        let first_came = self.first_came.entry(device.clone());
        first_came.or_insert((when, place));
        self.deliveries.push(Delivery {
            when,
            client,
            message: MessageKey {
                from: from.clone(),
                to: device.user.clone(),
                id: id.to_owned(),
            },
            device,
            place,
            body: body.clone(),
        });
    }

    fn ack(&mut self, when: When, client: ClientRun, cursor: Place, committed: bool) {
        let device = self.client(client).device.clone();
        let mark = Mark {
            when,
            cursor,
            committed,
        };
        let of_user = self.acks.entry(device.user.clone());
        of_user.or_default().push(mark);
        let asked = self.asked.entry(device.clone()).or_default();
        asked.push((client, mark));
        if committed {
            self.committed.entry(device).or_default().push(mark);
        }
    }

    fn read(&mut self, when: When, client: ClientRun, from: &str, cursor: Place, committed: bool) {
        let reader = self.client(client).device.user.clone();
        let marks = self.reads.entry((reader, from.to_owned())).or_default();
        marks.push(Mark {
            when,
            cursor,
            committed,
        });
    }

    /// Acknowledgements by all devices of a user.
    pub(super) fn acks(&self, user: &str) -> impl Iterator<Item = Mark> + '_ {
        self.acks.get(user).into_iter().flatten().copied()
    }

    /// Whether another client of the device requested the acknowledgement of a place before.
    pub(super) fn another_asked(
        &self,
        device: &Device,
        client: ClientRun,
        place: Place,
        before: When,
    ) -> bool {
        let mut asked = self.asked.get(device).into_iter().flatten();
        asked.any(|(by, mark)| *by != client && mark.when < before && mark.covers(place))
    }

    /// The furthest place that other clients of the device had requested to acknowledge. Without such a request: the place
    /// before the first entry that the device received.
    pub(super) fn furthest(
        &self,
        device: &Device,
        client: ClientRun,
        before: When,
    ) -> Option<Place> {
        let asked = self.asked.get(device).into_iter().flatten();
        let asked = asked.filter(|(by, mark)| *by != client && mark.when < before);
        let first = || {
            let came = self.first_came.get(device);
            let (_, place) = came.filter(|(when, _)| *when < before)?;
            let seq = place.seq.checked_sub(1)?;
            Some(Place { seq, ..*place })
        };
        asked.map(|(_, mark)| mark.cursor).max().or_else(first)
    }

    /// Whether the device's acknowledgement of a place was committed before.
    pub(super) fn is_committed(&self, device: &Device, place: Place, before: When) -> bool {
        let mut marks = self.committed.get(device).into_iter().flatten();
        marks.any(|mark| mark.when < before && mark.covers(place))
    }

    /// Whether an entry may be missing at a device: the device was told so, another device had acknowledged the entry
    /// before, and there were enough messages to fill the queue.
    pub(super) fn gave_way(&self, device: &Device, place: Place) -> bool {
        let Some(max) = self.queue_entries_max else {
            return false;
        };
        let Some(told) = self.told_skipped(device, place) else {
            return false;
        };
        let mut others = self.asked.iter().filter(|(other, _)| {
            let same_user = other.user == device.user;
            same_user && *other != device
        });
        let had = others.any(|(_, marks)| {
            let mut marks = marks.iter();
            marks.any(|(_, mark)| mark.when < told && mark.covers(place))
        });
        // A sender's share is used up when half of the queue is taken.
        had && self.messages_before(&device.user, told) >= max / 2
    }

    fn told_skipped(&self, device: &Device, place: Place) -> Option<When> {
        let own = self.clients.values().filter(|c| c.device == *device);
        let mut incoming = own.flat_map(|client| &client.incoming);
        incoming.find_map(|(when, incoming)| match incoming {
            Incoming::Skipped(first, last) => {
                let same_queue = first.incarnation == place.incarnation;
                let is_told = same_queue && (first.seq..=*last).contains(&place.seq);
                is_told.then_some(*when)
            }
            Incoming::Entry(_) => None,
        })
    }

    /// Maximum number of messages to a user that may have been accepted before.
    fn messages_before(&self, user: &str, before: When) -> u64 {
        let to_user = self.messages.iter().filter(|(key, _)| key.to == user);
        let sent = to_user.filter(|(_, message)| message.first_sent().is_some_and(|s| s < before));
        sent.count() as u64
    }

    /// Read marks of a user for messages from `sender`.
    pub(super) fn reads(&self, user: &str, sender: &str) -> impl Iterator<Item = Mark> + '_ {
        let key = (user.to_owned(), sender.to_owned());
        self.reads.get(&key).into_iter().flatten().copied()
    }
}

impl Client {
    fn new(device: Device, started: When, cursor: Option<Place>) -> Self {
        Self {
            device,
            started,
            cursor,
            sent: Vec::new(),
            incoming: Vec::new(),
            ticks: Vec::new(),
            settled: None,
        }
    }
}

impl Message {
    /// The place in the first acceptance.
    pub(super) fn accepted(&self) -> Option<(When, Place)> {
        self.answers
            .iter()
            .find_map(|(when, response)| match response {
                Answer::Accepted(place) => Some((*when, *place)),
                Answer::Rejected { .. } => None,
            })
    }

    /// `NOT_FOUND` is not final: the message may be accepted once the recipient has an account.
    pub(super) fn rejected_for_good(&self) -> bool {
        let is_accepted = self.accepted().is_some();
        let mut responses = self.answers.iter();
        responses.any(|(_, response)| match response {
            Answer::Rejected { code, retryable } => {
                !(*retryable || is_accepted && code == "NOT_FOUND")
            }
            Answer::Accepted(_) => false,
        })
    }

    pub(super) fn first_sent(&self) -> Option<When> {
        self.sends.first().map(|send| send.when)
    }

    /// Whether the time to live may have ended by then. Without a time to live, a message outlasts any history.
    pub(super) fn may_have_expired(&self, at_us: u64) -> bool {
        self.sends.iter().any(|send| {
            send.ttl_ms
                .is_some_and(|ttl_ms| send.when.at_us + ttl_ms * 1000 <= at_us)
        })
    }
}

impl Mark {
    pub(super) fn covers(&self, place: Place) -> bool {
        self.cursor.incarnation == place.incarnation && self.cursor.seq >= place.seq
    }
}
