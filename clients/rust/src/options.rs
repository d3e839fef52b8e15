//! Client and per-message options, with their defaults.

use std::path::PathBuf;
use std::time::Duration;

use roost_api::v1::{Kind, Reference};

use crate::credentials::Credentials;
use crate::error::Error;
use crate::message::Cursor;
use crate::tls::Trust;

/// Connection settings and limits of a [`Client`](crate::Client).
#[derive(Clone, Debug)]
pub struct Options {
    /// Server addresses: `host:port`, or `https://host:port` for TLS. At least one is required, and
    /// either all or none must use TLS. The client starts with a random one.
    pub servers: Vec<String>,
    /// Trust policy for the certificates of `https://` servers. Default: [`Trust::System`].
    pub trust: Trust,
    /// Credentials of the connecting device.
    pub credentials: Credentials,
    /// If set, the client receives the entries in the device's queue. A newer attachment of the
    /// same device displaces an older one.
    pub attach: Option<AttachOptions>,
    /// For applications that persist their cursor: the last seq stored before each
    /// [`Incoming::Skipped`](crate::Incoming::Skipped) range of at least
    /// [`LOST_RANGE_MIN`](crate::LOST_RANGE_MIN) seqs, newest first. If the server is restored
    /// twice, these seqs prevent redelivery of entries from before the first restore. May be empty.
    pub seqs_before_jumps: Vec<u64>,
    /// Whether to receive receipts as they arrive. Watching does not displace another session or
    /// advance a cursor.
    pub watch: bool,
    /// Name and version of the client software, reported to the operator.
    pub user_agent: String,
    /// Maximum number of messages awaiting a result. At the limit, [`send`](crate::Client::send)
    /// waits. Default: 1,024.
    pub pending_max: usize,
    /// Maximum number of messages to one recipient awaiting a result, so that a stalled
    /// conversation cannot starve the others. Default: 256.
    pub conversation_pending_max: usize,
    /// Maximum number of messages in stalled conversations, that is, conversations waiting to retry
    /// a rejected message. Only messages beyond this limit count toward `pending_max`. Default:
    /// 4,096.
    pub stalled_max: usize,
    /// Maximum number of concurrent [`wait_status`](crate::Client::wait_status) calls. Further
    /// calls wait until capacity is available. Default: 16,384.
    pub status_waits_max: usize,
    /// Maximum number of concurrent `wait_status` calls for messages to one recipient. Default:
    /// 4,096.
    pub conversation_status_waits_max: usize,
    /// Timeout for a connection attempt, including the session handshake. Default: 3 s.
    pub connect_timeout: Duration,
    /// The client sends a ping if it receives nothing from the server for this long. Default: 2 s.
    pub ping_interval: Duration,
    /// The client drops the connection if it receives nothing from the server for this long, or if
    /// the system sleeps for this long. Must be longer than `ping_interval`. Default: 5 s.
    pub idle_timeout: Duration,
    /// The client reconnects if messages are in flight and no response arrives for this long.
    /// Default: 30 s.
    pub response_timeout: Duration,
    /// Delay after the first failure. It doubles with each further failure, with jitter, up to
    /// `backoff_max`. Default: 50 ms.
    pub backoff_min: Duration,
    /// Maximum backoff delay. Default: 3 s.
    pub backoff_max: Duration,
    /// Maximum time that [`close`](crate::Client::close) waits for acknowledgments to be committed.
    /// Default: 5 s.
    pub close_timeout: Duration,
}

impl Options {
    /// Creates options for a send-only client with the default limits.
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

    /// Enables receiving entries from the device's queue.
    #[must_use]
    pub fn attach(self, attach: AttachOptions) -> Self {
        Self {
            attach: Some(attach),
            ..self
        }
    }

    /// Enables receiving receipts.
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
                "pending_max, status_waits_max and their per-conversation limits must be at \
                 least 1",
            );
        }
        if self.idle_timeout <= self.ping_interval {
            return invalid("idle_timeout must be longer than ping_interval");
        }
        if self.backoff_min.is_zero() || self.backoff_max < self.backoff_min {
            return invalid("backoff_min must be positive and must not exceed backoff_max");
        }
        Ok(())
    }
}

/// Options for receiving entries from the device's queue.
#[derive(Clone, Copy, Debug)]
pub struct AttachOptions {
    /// Cursor up to which the caller has stored all entries. `None` starts at the server's cursor
    /// for the device.
    pub cursor: Option<Cursor>,
    /// Maximum number of unacknowledged entries. The server caps it at its own maximum; 0 selects
    /// that maximum. Default: 256.
    pub window_entries: u32,
    /// Maximum total body size of unacknowledged entries, in bytes. The server caps it at its own
    /// maximum; 0 selects that maximum. Default: 0.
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

/// Optional properties of a message.
#[derive(Clone, Debug)]
pub struct SendOptions {
    /// Message id for deduplication: 1 to 64 bytes, unique per device and recipient. `None`
    /// generates a random id.
    pub id: Option<String>,
    /// Type of the body. Default: [`Kind::Text`].
    pub kind: Kind,
    /// Time after which the message expires if it is still undelivered, with millisecond precision.
    /// `None` uses the server's default.
    pub ttl: Option<Duration>,
    /// Whether to send push notifications to the recipient's devices immediately, even if they were
    /// already notified. Intended for calls; combine it with a short `ttl`.
    pub urgent: bool,
    /// The earlier message that this one replies to, reacts to, edits or deletes.
    pub relates_to: Option<Reference>,
    /// Creation time of the id, in milliseconds since the Unix epoch. `None` means now.
    ///
    /// Set it if you reuse ids across restarts: the server then rejects an id that is too old to
    /// deduplicate with `ID_TOO_OLD`, instead of accepting the message twice.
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
    /// Sets the message id: 1 to 64 bytes, unique per device and recipient.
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

    /// Sets the time after which the message expires if it is still undelivered, with millisecond
    /// precision.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self {
            ttl: Some(ttl),
            ..self
        }
    }
}
