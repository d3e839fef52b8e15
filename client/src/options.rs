//! The options of a client and of a message, with their defaults.

use std::path::PathBuf;
use std::time::Duration;

use roost_api::v1::{Kind, Reference};

use crate::credentials::Credentials;
use crate::error::Error;
use crate::message::Cursor;
use crate::tls::Trust;

/// How a client connects, and how much it may hold.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port`, or `https://host:port` for TLS; at least one, and all of one kind. The client starts at a random one.
    pub servers: Vec<String>,
    /// The `https://` servers that the client trusts.
    pub trust: Trust,
    /// The user and device that connect.
    pub credentials: Credentials,
    /// Receive the device's queue. A newer attachment of the same device displaces an older one.
    pub attach: Option<AttachOptions>,
    /// For a program that stores its cursor: the seq that it had stored before each
    /// [`Incoming::Skipped`](crate::Incoming::Skipped) of at least
    /// [`LOST_RANGE_MIN`](crate::LOST_RANGE_MIN) seqs, newest first. If the server is restored
    /// twice, they keep entries from before the first restore from arriving again. May be empty.
    pub seqs_before_jumps: Vec<u64>,
    /// Receive receipts as they arrive. Displaces no other session and moves no cursor.
    pub watch: bool,
    /// Name and version of the software, for the operator.
    pub user_agent: String,
    /// Maximum number of unanswered messages. Beyond it [`send`](crate::Client::send) waits.
    pub pending_max: usize,
    /// The same for messages to one recipient, so that a stalled conversation leaves room for the others.
    pub conversation_pending_max: usize,
    /// Maximum number of messages in stalled conversations, in which the server has rejected a message for now. They do
    /// not count in `pending_max`; messages beyond this limit do.
    pub stalled_max: usize,
    /// Maximum number of messages whose status callers wait for. Beyond it [`wait_status`](crate::Client::wait_status)
    /// first waits for room.
    pub status_waits_max: usize,
    /// The same for messages to one recipient.
    pub conversation_status_waits_max: usize,
    /// Time-out for a connection, including its greeting.
    pub connect_timeout: Duration,
    /// The client sends a ping when the server was silent for this long.
    pub ping_interval: Duration,
    /// The client gives up a connection when nothing arrived for this long, or when the machine slept for this long.
    /// Must be longer than `ping_after`.
    pub idle_timeout: Duration,
    /// The client reconnects when messages are in flight and no answer arrived for this long.
    pub response_timeout: Duration,
    /// The pause after the first failure. It doubles with each failure, with jitter, up to `backoff_max`.
    pub backoff_min: Duration,
    /// The longest pause.
    pub backoff_max: Duration,
    /// How long [`close`](crate::Client::close) waits for acknowledgements to be committed.
    pub close_timeout: Duration,
}

impl Options {
    /// A client that only sends, with the default limits.
    pub fn new(servers: Vec<String>, credentials: Credentials) -> Self {
        Self {
            servers,
            trust: Trust::System,
            credentials,
            attach: None,
            seqs_before_jumps: Vec::new(),
            watch: false,
            user_agent: concat!("roost-client/", env!("CARGO_PKG_VERSION")).to_owned(),
            pending_max: 1024,
            conversation_pending_max: 256,
            stalled_max: 4096,
            status_waits_max: 16_384,
            conversation_status_waits_max: 4096,
            connect_timeout: Duration::from_secs(3),
            ping_interval: Duration::from_secs(2),
            idle_timeout: Duration::from_secs(5),
            response_timeout: Duration::from_secs(30),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(3),
            close_timeout: Duration::from_secs(5),
        }
    }

    /// Trusts only the certificate authorities in this PEM file.
    #[must_use]
    pub fn ca_file(self, file: impl Into<PathBuf>) -> Self {
        Self {
            trust: Trust::File(file.into()),
            ..self
        }
    }

    /// Also receives the device's queue.
    #[must_use]
    pub fn attach(self, attach: AttachOptions) -> Self {
        Self {
            attach: Some(attach),
            ..self
        }
    }

    /// Also receives receipts.
    #[must_use]
    pub fn watch(self) -> Self {
        Self {
            watch: true,
            ..self
        }
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        let invalid = |reason: &str| Err(Error::Invalid(reason.to_owned()));
        let limits = [
            self.pending_max,
            self.conversation_pending_max,
            self.status_waits_max,
            self.conversation_status_waits_max,
        ];
        if limits.contains(&0) {
            return invalid(
                "pending_max, open_max and their shares for one conversation must be at least 1",
            );
        }
        if self.idle_timeout <= self.ping_interval {
            return invalid("silence_max must be longer than ping_after");
        }
        if self.backoff_min.is_zero() || self.backoff_max < self.backoff_min {
            return invalid("backoff_min must be positive, and backoff_max at least as long");
        }
        Ok(())
    }
}

/// How the queue is received.
#[derive(Clone, Copy, Debug)]
pub struct AttachOptions {
    /// The caller has stored everything up to this cursor. `None`: start at the cursor that the server has for the device.
    pub cursor: Option<Cursor>,
    /// Maximum number of entries that the client may have unacknowledged.
    pub window_entries: u32,
    /// The same in bytes of bodies. 0: the server's default.
    pub window_bytes: u64,
}

impl Default for AttachOptions {
    fn default() -> Self {
        Self {
            cursor: None,
            window_entries: 256,
            window_bytes: 0,
        }
    }
}

/// The optional properties of a message.
#[derive(Clone, Debug)]
pub struct SendOptions {
    /// 1 to 64 bytes, unique for this device and recipient. `None`: a random id.
    pub id: Option<String>,
    /// The type of the body.
    pub kind: Kind,
    /// How long the message may wait for delivery. `None`: the server's default.
    pub ttl: Option<Duration>,
    /// For a call: wakes the recipient's devices at once, also if they were woken before. Set a short `ttl`, too.
    pub urgent: bool,
    /// The earlier message that this one answers, reacts to, edits or deletes.
    pub relates_to: Option<Reference>,
    /// When the id was made, in milliseconds since the Unix epoch. For callers that keep ids across restarts: the
    /// server rejects an id that is too old to be remembered, instead of accepting the message twice. `None`: now.
    pub sent_at_ms: Option<u64>,
}

impl Default for SendOptions {
    fn default() -> Self {
        Self {
            id: None,
            kind: Kind::Text,
            ttl: None,
            urgent: false,
            relates_to: None,
            sent_at_ms: None,
        }
    }
}

impl SendOptions {
    /// Sets the id.
    #[must_use]
    pub fn id(self, id: impl Into<String>) -> Self {
        Self {
            id: Some(id.into()),
            ..self
        }
    }

    /// Sets the type of the body.
    #[must_use]
    pub fn kind(self, kind: Kind) -> Self {
        Self { kind, ..self }
    }

    /// Sets how long the message may wait for delivery.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self {
            ttl: Some(ttl),
            ..self
        }
    }
}
