//! The history of a run, recorded in memory with virtual timestamps.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use roost_checker::history::{ClientId, Device, Event, MessageRef, Record};
use tokio::time::Instant;

/// A sender and a ref, which together identify a message to a user.
pub(super) type SenderRef = (String, MessageRef);

/// Records events in the order they are observed.
pub(super) struct Recorder {
    start: Instant,
    records: RefCell<Vec<Record>>,
    next_client: Cell<u64>,
    /// Accepted messages by recipient, each with its earliest expiry time, if any.
    accepted_refs: RefCell<BTreeMap<String, BTreeMap<SenderRef, Option<u64>>>>,
    /// Refs of delivered messages, by recipient and queue position.
    delivered_refs: RefCell<BTreeMap<(String, MessageRef), MessageRef>>,
    /// Earliest expiry times of messages with a short TTL, in microseconds, by recipient and id.
    expiries: RefCell<BTreeMap<(String, String), u64>>,
    /// The message ref up to which a reader is known to have read a sender's messages, by reader
    /// and sender.
    read_marks: RefCell<BTreeMap<(String, String), MessageRef>>,
    devices: RefCell<BTreeMap<ClientId, Device>>,
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self {
            start: Instant::now(),
            records: RefCell::default(),
            next_client: Cell::new(1),
            accepted_refs: RefCell::default(),
            delivered_refs: RefCell::default(),
            expiries: RefCell::default(),
            read_marks: RefCell::default(),
            devices: RefCell::default(),
        }
    }

    pub(super) fn record(&self, event: Event) {
        let at_us = self.now_us();
        match &event {
            Event::Sent {
                to,
                id,
                ttl_ms: Some(ttl_ms),
                ..
            } => {
                let expires_us = at_us + ttl_ms * 1_000;
                self.expiries
                    .borrow_mut()
                    .insert((to.clone(), id.clone()), expires_us);
            }
            Event::Accepted {
                client,
                to,
                id,
                message_ref,
            } => {
                let expires_us = self
                    .expiries
                    .borrow()
                    .get(&(to.clone(), id.clone()))
                    .copied();
                let mut accepted = self.accepted_refs.borrow_mut();
                accepted
                    .entry(to.clone())
                    .or_default()
                    .insert((self.user_of(*client), *message_ref), expires_us);
            }
            Event::Delivered {
                client,
                cursor,
                message_ref,
                ..
            } => {
                let mut delivered = self.delivered_refs.borrow_mut();
                delivered.insert((self.user_of(*client), *cursor), *message_ref);
            }
            Event::ReadCommitted {
                client,
                from,
                cursor,
            } => {
                let reader = self.user_of(*client);
                let message_ref = self.delivered_refs.borrow()[&(reader.clone(), *cursor)];
                let mut read_marks = self.read_marks.borrow_mut();
                let mark = read_marks
                    .entry((reader, from.clone()))
                    .or_insert(message_ref);
                *mark = (*mark).max(message_ref);
            }
            _ => {}
        }
        self.records.borrow_mut().push(Record { at_us, event });
    }

    fn user_of(&self, client: ClientId) -> String {
        self.devices.borrow()[&client].user.clone()
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Records the start of a client and assigns its number.
    pub(super) fn start_client(&self, device: &Device, cursor: Option<MessageRef>) -> ClientId {
        let client = ClientId(self.next_client.replace(self.next_client.get() + 1));
        self.devices.borrow_mut().insert(client, device.clone());
        self.record(Event::Started {
            client,
            device: device.clone(),
            cursor,
        });
        client
    }

    pub(super) fn record_fault(&self, description: String) {
        self.record(Event::Fault { description });
    }

    /// Whether `seen`, the refs that a device has received, is missing any message that was
    /// accepted for `user` and cannot have expired yet.
    pub(super) fn has_undelivered(&self, user: &str, seen: &BTreeSet<SenderRef>) -> bool {
        let now_us = self.now_us();
        let accepted = self.accepted_refs.borrow();
        let mut expected = accepted.get(user).into_iter().flatten();
        expected.any(|(message_ref, expires_us)| {
            expires_us.is_none_or(|expires_us| now_us < expires_us) && !seen.contains(message_ref)
        })
    }

    /// Whether `reader` is known to have read this message from `sender`.
    pub(super) fn is_read(&self, reader: &str, sender: &str, message_ref: MessageRef) -> bool {
        let read_marks = self.read_marks.borrow();
        let mark = read_marks.get(&(reader.to_owned(), sender.to_owned()));
        mark.is_some_and(|mark| *mark >= message_ref)
    }

    /// Returns the number of accepted messages.
    pub(super) fn accepted_count(&self) -> usize {
        self.accepted_refs
            .borrow()
            .values()
            .map(BTreeMap::len)
            .sum()
    }

    pub(super) fn into_records(self) -> Vec<Record> {
        self.records.into_inner()
    }
}

/// Writes a history to a file, for debugging.
pub(super) fn save_history(name: &str, records: &[Record]) -> PathBuf {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("simulation-{name}.jsonl"));
    let lines: Vec<String> = records.iter().map(to_json_line).collect();
    std::fs::write(&path, lines.join("\n")).expect("the target directory is writable");
    path
}

/// Returns up to `limit` history lines: those for messages mentioned in `violations`, and the
/// faults between them.
pub(super) fn relevant_lines(
    records: &[Record],
    violations: &[String],
    limit: usize,
) -> Vec<String> {
    let is_relevant = |record: &&Record| {
        let id = match &record.event {
            Event::Sent { id, .. }
            | Event::Accepted { id, .. }
            | Event::Rejected { id, .. }
            | Event::Delivered { id, .. }
            | Event::ReceiptReceived { id, .. } => id,
            Event::Fault { .. } => return true,
            _ => return false,
        };
        let id = format!("message {id} from ");
        violations.iter().any(|violation| violation.contains(&id))
    };
    records
        .iter()
        .filter(is_relevant)
        .take(limit)
        .map(to_json_line)
        .collect()
}

/// Formats a record as a line of the history file.
pub(super) fn to_json_line(record: &Record) -> String {
    serde_json::to_string(record).expect("records are serializable")
}
