//! The values that the SDK exchanges with the app.

/// Options for opening a client.
#[derive(Clone)]
pub struct Options {
    /// The SQLite file, which is created if it does not exist.
    pub path: String,
    /// The nodes' client ports: `host:port`, or `https://host:port` for TLS.
    pub servers: Vec<String>,
    /// 32 random bytes from the platform's key store, which encrypt the device's credentials.
    pub storage_key: Vec<u8>,
}

/// A PIN that was sent to a phone number.
#[derive(Clone)]
pub struct PinRequest {
    /// The phone number, normalized to a user id.
    pub user: String,
    /// Proves that this device requested the PIN.
    pub secret: Vec<u8>,
}

/// A conversation with a user or group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chat {
    /// The user id or group address.
    pub id: String,
    /// The newest message.
    pub last_message: Message,
}

/// A stored text message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The user id or group address.
    pub chat: String,
    /// Identifies and orders the messages on this device. Never changes.
    pub sort_key: i64,
    /// The sender's user id.
    pub author: String,
    /// When the message was written, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The text.
    pub text: String,
    /// Set only for this user's own messages.
    pub status: Option<DeliveryStatus>,
    /// For a rejected message, the error code from `docs/PROTOCOL.md`.
    pub rejection_code: Option<String>,
}

/// The progress of an outgoing message. It never moves backward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryStatus {
    /// Stored on this device.
    Queued,
    /// Fsynced on a majority of replicas.
    Accepted,
    /// Stored on one of the recipient's devices.
    Delivered,
    /// Read by the recipient.
    Read,
    /// Its time to live ended before it was delivered.
    Expired,
    /// Permanently rejected by the server.
    Rejected,
}

/// The state of the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionState {
    /// This device has no account yet.
    SignedOut,
    /// The first connection attempt is in progress.
    Connecting,
    /// The session is established.
    Online,
    /// The network or the store has failed. The client keeps retrying.
    Offline {
        /// A description for developers.
        reason: String,
    },
    /// The server has ended the session for good.
    Closed {
        /// An error code from `docs/PROTOCOL.md`, such as `REGISTERED_ELSEWHERE`.
        code: String,
    },
}
