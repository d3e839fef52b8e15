//! A record of a run as seen from outside, one JSON object per line. A call is recorded before it is made, an answer or a
//! delivery after it has arrived.
//!
//! The order of lines is the evidence: a cause is recorded before its effect. Bodies are stored as digests only. Each line
//! is written to the file at once, so that the history survives the death of the test.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// A device, as the server names it in what it delivers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Device {
    /// The account.
    pub user: String,
    /// The device's number in the account.
    pub device: u32,
}

/// One run of a client: a client of the library from connect to drop, or one call of the command line. The number is unique
/// within a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientId(pub u64);

/// A place in a user's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MessageRef {
    /// The queue's incarnation; always 0 where the client does not show it.
    pub incarnation: u64,
    /// The sequence number within the incarnation.
    pub seq: u64,
}

/// Stands for a body: its 128-bit XXH3 in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(String);

impl Digest {
    /// The digest of a body.
    #[must_use]
    pub fn of(body: &[u8]) -> Self {
        Self(format!("{:032x}", xxh3_128(body)))
    }
}

/// The progress of a message, in the order in which ticks may follow each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeliveryStatus {
    /// In the recipient's queue.
    Accepted,
    /// Acknowledged by one of the recipient's devices.
    Delivered,
    /// Marked read.
    Read,
    /// The time to live ended before any device acknowledged the message.
    Expired,
}

/// An event. Calls are recorded before they are made, answers after they have arrived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// The server has answered that the device exists.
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
        /// Its number.
        client: ClientId,
        /// Its device.
        device: Device,
        /// The cursor that it starts with, which acknowledges everything up to it. `None`: it starts at the device's cursor
        /// on the server.
        cursor: Option<MessageRef>,
    },
    /// A message is given to a client. The recipient must receive a client's messages in this order.
    Sent {
        /// The sending client.
        client: ClientId,
        /// The recipient.
        to: String,
        /// The message id.
        id: String,
        /// Digest of the body.
        body: Digest,
        /// Time to live, if the message has one.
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
        /// Its place in the queue.
        place: MessageRef,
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
        /// Whether the answer allows a retry.
        retryable: bool,
    },
    /// An entry was delivered.
    Delivered {
        /// The receiving client.
        client: ClientId,
        /// Its place in the queue.
        place: MessageRef,
        /// The sender's device.
        from: Device,
        /// The message id.
        id: String,
        /// Digest of the body.
        body: Digest,
    },
    /// The client was told that entries are skipped: they have expired, or another device had them when the queue was full.
    Skipped {
        /// The client that was told.
        client: ClientId,
        /// First place of the range.
        first: MessageRef,
        /// Last sequence number of the range, inclusive.
        last: u64,
    },
    /// The client requests the acknowledgement of everything up to a cursor.
    AckCalled {
        /// The requesting client.
        client: ClientId,
        /// The cursor.
        cursor: MessageRef,
    },
    /// The server has committed the acknowledgement.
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
    /// The server has committed the read mark.
    ReadCommitted {
        /// The reading client.
        client: ClientId,
        /// The sender of the messages.
        from: String,
        /// The cursor in the reader's own queue.
        cursor: MessageRef,
    },
    /// The sender was told the progress of a message.
    Ticked {
        /// The client that was told.
        client: ClientId,
        /// The recipient.
        to: String,
        /// The message id.
        id: String,
        /// The progress.
        tick: DeliveryStatus,
    },
    /// The device has received everything that could still arrive. Messages that were accepted before must be among it.
    Drained {
        /// The device.
        device: Device,
    },
    /// The client has waited for all its ticks.
    Settled {
        /// The client.
        client: ClientId,
    },
    /// The cluster was changed. Only for people who read the history.
    Fault {
        /// Description of the change.
        what: String,
    },
    /// From now on the clocks of nodes may differ by this much while all count as right. A message with a time to live may
    /// expire earlier by as much.
    ClocksApart {
        /// The difference in milliseconds.
        up_to_ms: u64,
    },
    /// Queues have this bound. A device may then miss entries that another device of the user has acknowledged, if it is
    /// told.
    QueueBound {
        /// Maximum number of entries.
        entries: u64,
    },
    /// A fault is about to be injected.
    FaultBegins {
        /// The name of the fault.
        fault: String,
        /// Whether a majority of every shard's replicas stays up and connected.
        majority: bool,
        /// Whether the cluster repairs the fault by itself as soon as it detects it.
        mends_itself: bool,
    },
    /// The leader of some shards is about to be killed.
    LeaderDies {
        /// The shards that it led.
        shards: Vec<u32>,
    },
    /// The fault has been proved.
    FaultProved {
        /// The evidence.
        proof: String,
    },
    /// The fault is about to be healed.
    FaultEnds,
    /// Every node is ready again, and every link is whole.
    Recovered,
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

/// A history that is being written. Clones write to the same file.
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
    /// When the file cannot be created.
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

    /// Path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Appends an event.
    ///
    /// # Panics
    /// When the event cannot be written: a history with gaps proves nothing.
    pub fn record(&self, event: Event) {
        let mut file = self
            .inner
            .file
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        // The time is taken under the lock, so that times rise with the lines.
        let record = Record {
            at_us: self.inner.start.elapsed().as_micros() as u64,
            event,
        };
        let mut line = serde_json::to_vec(&record).expect("a record can always be written as JSON");
        line.push(b'\n');
        file.write_all(&line)
            .expect("cannot write to the history's file");
    }

    /// Assigns a number to a new client and records its start.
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
    /// When the file cannot be read.
    pub fn records(&self) -> io::Result<Vec<Record>> {
        read(&self.inner.path)
    }
}

/// Reads a history from a file.
///
/// # Errors
/// When the file cannot be read, or a line is no record.
pub fn read(path: &Path) -> io::Result<Vec<Record>> {
    BufReader::new(File::open(path)?)
        .lines()
        .map(|line| Ok(serde_json::from_str(&line?)?))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: a history is read back as it was recorded. Method: write and read one record of each of the two most nested
    /// kinds.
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
            place: message_ref,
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
