//! The history of a run as observed by clients, one JSON object per line. An invocation is recorded
//! before it is made; a response or delivery is recorded after it arrives.
//!
//! The checker relies on line order: a cause is always recorded before its effect. Bodies are
//! stored only as digests. Each line is written immediately, so the history survives a crash of the
//! test.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// A device, as the server identifies it in deliveries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Device {
    /// The account.
    pub user: String,
    /// The device number within the account.
    pub device: u32,
}

/// Identifies one client instance: a library client from connect to drop, or one CLI invocation.
/// Unique within a history, like a process in Jepsen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientId(pub u64);

/// A position in a user's queue, or a message's ref. A ref is unique only among one sender's
/// messages to one recipient.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MessageRef {
    /// The queue's incarnation; always 0 if the client does not expose it.
    pub incarnation: u64,
    /// The sequence number within the incarnation.
    pub seq: u64,
}

/// Digest of a message body: its 128-bit XXH3 hash in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(String);

impl Digest {
    /// Computes the digest of a body.
    #[must_use]
    pub fn of(body: &[u8]) -> Self {
        Self(format!("{:032x}", xxh3_128(body)))
    }
}

/// Delivery status of a message. Variants are declared in the order that receipts may arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeliveryStatus {
    /// In the recipient's queue.
    Accepted,
    /// Acknowledged by one of the recipient's devices.
    Delivered,
    /// Marked as read.
    Read,
    /// The TTL elapsed before any device acked the message.
    Expired,
}

/// A history event. Invocations are recorded before they are made, responses after they arrive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// The server confirmed that the device exists.
    DeviceAdded {
        /// The device.
        device: Device,
    },
    /// A device is about to be removed.
    DeviceRemoved {
        /// The device.
        device: Device,
    },
    /// A client starts.
    Started {
        /// The client's id.
        client: ClientId,
        /// The client's device.
        device: Device,
        /// The initial cursor, which acks everything up to it. If `None`, the client starts from
        /// the device's server-side cursor.
        cursor: Option<MessageRef>,
    },
    /// A message is submitted to a client. The recipient must receive each client's messages in
    /// this order.
    Sent {
        /// The sending client.
        client: ClientId,
        /// The recipient.
        to: String,
        /// The message id.
        id: String,
        /// Digest of the body.
        body: Digest,
        /// The TTL, if any.
        ttl_ms: Option<u64>,
    },
    /// A message was accepted into the recipient's queue.
    Accepted {
        /// The sending client.
        client: ClientId,
        /// The recipient.
        to: String,
        /// The message id.
        id: String,
        /// The message's ref.
        message_ref: MessageRef,
    },
    /// A message was rejected.
    Rejected {
        /// The sending client.
        client: ClientId,
        /// The recipient.
        to: String,
        /// The message id.
        id: String,
        /// The stable name of the error code.
        code: String,
        /// Whether the response allows a retry.
        retryable: bool,
    },
    /// An entry was delivered.
    Delivered {
        /// The receiving client.
        client: ClientId,
        /// The entry's position in the queue.
        cursor: MessageRef,
        /// The message's ref.
        message_ref: MessageRef,
        /// The sender's device.
        from: Device,
        /// The message id.
        id: String,
        /// Digest of the body.
        body: Digest,
    },
    /// The client was notified of skipped entries: they expired, or were evicted from a full queue
    /// after another device received them.
    Skipped {
        /// The notified client.
        client: ClientId,
        /// First entry of the range.
        first: MessageRef,
        /// Last sequence number of the range, inclusive.
        last: u64,
    },
    /// The client sends an ack for everything up to a cursor.
    AckCalled {
        /// The requesting client.
        client: ClientId,
        /// The cursor.
        cursor: MessageRef,
    },
    /// The server committed the ack.
    AckCommitted {
        /// The requesting client.
        client: ClientId,
        /// The cursor.
        cursor: MessageRef,
    },
    /// The client marks everything from a sender up to a cursor as read.
    ReadCalled {
        /// The reading client.
        client: ClientId,
        /// The sender of the messages.
        from: String,
        /// The cursor in the reader's own queue.
        cursor: MessageRef,
    },
    /// The server committed the read mark.
    ReadCommitted {
        /// The reading client.
        client: ClientId,
        /// The sender of the messages.
        from: String,
        /// The cursor in the reader's own queue.
        cursor: MessageRef,
    },
    /// The sender received a receipt for a message.
    ReceiptReceived {
        /// The client that received the receipt.
        client: ClientId,
        /// The recipient.
        to: String,
        /// The message id.
        id: String,
        /// The reported status.
        status: DeliveryStatus,
    },
    /// The device has received everything that it will ever receive. This must include all messages
    /// accepted before this event.
    Drained {
        /// The device.
        device: Device,
    },
    /// The client has finished waiting for its receipts.
    Settled {
        /// The client.
        client: ClientId,
    },
    /// The test made a change to the cluster. Informational only.
    Fault {
        /// Description of the change.
        description: String,
    },
    /// From this point on, node clocks may be skewed by up to this amount without being considered
    /// faulty. A message with a TTL may expire early by the same amount.
    ClockSkew {
        /// The maximum skew in milliseconds.
        max_skew_ms: u64,
    },
    /// Declares the maximum queue length. A device may then miss entries that another of the user's
    /// devices has acked, provided that it is notified.
    QueueLimit {
        /// Maximum number of entries.
        entries: u64,
    },
    /// A fault is about to be injected.
    FaultStarted {
        /// The name of the fault.
        fault: String,
        /// Whether a majority of every shard's replicas stays up and connected.
        keeps_majority: bool,
        /// Whether the cluster repairs the fault automatically once it detects it.
        is_self_healing: bool,
    },
    /// A node that leads some shards is about to be killed.
    LeaderKilled {
        /// The shards that the node leads.
        shards: Vec<u32>,
    },
    /// The fault's effect has been verified.
    FaultVerified {
        /// The evidence that the fault took effect.
        evidence: String,
    },
    /// The fault is about to be healed.
    FaultEnded,
    /// All nodes are ready again, and all links are healthy.
    Recovered,
    /// A node has responded to a status request.
    Verdict {
        /// The node's number.
        node: u16,
        /// Whether it said `healthy`.
        is_healthy: bool,
        /// The codes of the problems that it reported.
        problems: Vec<String>,
        /// Time since the request was sent, in microseconds.
        took_us: u64,
    },
}

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Time since the start of the history, in microseconds.
    pub at_us: u64,
    /// The event.
    #[serde(flatten)]
    pub event: Event,
}

/// Writer for a history. Clones append to the same file.
#[derive(Clone)]
pub struct History {
    inner: Arc<Inner>,
}

struct Inner {
    path: PathBuf,
    start: Instant,
    file: Mutex<File>,
    next_client_id: AtomicU64,
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("History").field(&self.inner.path).finish()
    }
}

impl History {
    /// Creates an empty history in a new file.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(path: &Path) -> io::Result<Self> {
        Ok(Self {
            inner: Arc::new(Inner {
                path: path.to_owned(),
                start: Instant::now(),
                file: Mutex::new(File::create(path)?),
                next_client_id: AtomicU64::new(1),
            }),
        })
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Appends an event.
    ///
    /// # Panics
    /// Panics if the write fails, because an incomplete history cannot be checked.
    pub fn record(&self, event: Event) {
        let mut file = self
            .inner
            .file
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        // Take the timestamp under the lock so that timestamps follow line order.
        let record = Record {
            at_us: self.inner.start.elapsed().as_micros() as u64,
            event,
        };
        let mut line = serde_json::to_vec(&record).expect("records always serialize to JSON");
        line.push(b'\n');
        file.write_all(&line)
            .expect("failed to write to the history file");
    }

    /// Assigns an id to a new client and records its start.
    #[must_use]
    pub fn start_client(&self, device: &Device, cursor: Option<MessageRef>) -> ClientId {
        let client = ClientId(self.inner.next_client_id.fetch_add(1, Ordering::Relaxed));
        self.record(Event::Started {
            client,
            device: device.clone(),
            cursor,
        });
        client
    }

    /// Reads all events recorded so far.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn records(&self) -> io::Result<Vec<Record>> {
        read(&self.inner.path)
    }
}

/// Reads a history from a file.
///
/// # Errors
/// Fails if the file cannot be read or a line is not a valid record.
pub fn read(path: &Path) -> io::Result<Vec<Record>> {
    BufReader::new(File::open(path)?)
        .lines()
        .map(|line| Ok(serde_json::from_str(&line?)?))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records round-trip through the file. Uses the two most deeply nested kinds of event.
    #[test]
    fn history_round_trips() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let history = History::create(&directory.path().join("history.jsonl"))?;
        let device = Device {
            user: "+15550001".to_owned(),
            device: 1,
        };
        let message_ref = MessageRef {
            incarnation: 1,
            seq: 7,
        };
        let client = history.start_client(&device, Some(message_ref));
        let delivered = Event::Delivered {
            client,
            cursor: message_ref,
            message_ref,
            from: device.clone(),
            id: "a".to_owned(),
            body: Digest::of(b"hello"),
        };
        history.record(delivered.clone());
        let records = history.records()?;
        let events: Vec<Event> = records.iter().map(|record| record.event.clone()).collect();
        let started = Event::Started {
            client,
            device,
            cursor: Some(message_ref),
        };
        assert_eq!(events, [started, delivered]);
        assert!(records[0].at_us <= records[1].at_us);
        Ok(())
    }
}
