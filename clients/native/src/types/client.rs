//! Options, connection states and events.

use serde::{Deserialize, Serialize};

use super::{Failure, Message, MessageKey, base64_bytes};

/// Options for opening a client.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Options {
    /// The SQLite file, which is created if it does not exist. Its directory must exist.
    pub path: String,
    /// The cluster's URL, such as `https://chat.example.com`, or the nodes' client ports:
    /// `https://host:port`, or `http://host:port` without TLS. A loopback address defaults to
    /// `http://`.
    pub servers: Vec<String>,
    /// 32 random bytes from the platform's key store, which encrypt the stored secrets. With
    /// another key, the chats are kept, but the account has `is_removed` until the next sign-in.
    #[serde(with = "base64_bytes")]
    pub storage_key: Vec<u8>,
    /// A PEM file with the certificate authorities to trust instead of the platform's.
    pub ca_file: Option<String>,
    /// An HTTP proxy for all connections: `http://host:port`, optionally with `user:password@`.
    pub proxy: Option<String>,
    /// Set this in a second process, such as a notification extension. The client then connects
    /// only during `sync`, never displaces the app's session, and does not transfer files.
    #[serde(default)]
    pub is_background: bool,
    /// Whether an account that this device registers is encrypted end to end. It defaults to true
    /// for `sign_up`, unless the server keeps history, and to false for `sign_in_with_token`.
    pub encryption: Option<bool>,
}

/// The state of the session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub enum ConnectionState {
    /// This device has no account.
    SignedOut,
    /// The app has called `pause`.
    Paused,
    /// The client is connecting, and no attempt has failed yet.
    Connecting,
    /// The session is established.
    Online,
    /// The network has failed. The client keeps retrying.
    Offline {
        /// A description for developers.
        reason: String,
    },
    /// The store cannot be written. Messages wait on the server, and the client keeps retrying.
    StoreFailed {
        /// Whether the disk is full.
        is_full: bool,
    },
    /// The server has ended the session. The client tries again after `reconnect` or a sign-in.
    Ended {
        /// A protocol error code, such as `REGISTERED_ELSEWHERE`, `SUSPENDED` or `DISPLACED`.
        code: String,
    },
}

/// A notification for subscribers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
#[expect(clippy::large_enum_variant, reason = "the bindings have no boxes")]
pub enum Event {
    /// Stored data has changed.
    Changed {
        /// The chats whose list entry, messages or failures have changed.
        chats: Vec<String>,
        /// The messages that were added, changed or removed. Their quotes have changed with them.
        messages: Vec<MessageKey>,
        /// The users and groups whose profiles have changed.
        profiles: Vec<String>,
        /// The groups whose name, members or rules have changed.
        groups: Vec<String>,
    },
    /// A new message from someone else has been stored. History and notices cause no such event.
    Message {
        /// The message, which is still unread.
        message: Message,
    },
    /// An action has failed. It is also in `get_failures`.
    Failed {
        /// The failure.
        failure: Failure,
    },
    /// Anything may have changed, because the device has signed in or out, another process has
    /// written to the store, or the subscriber has fallen behind and missed events.
    Reload,
    /// The connection state has changed.
    Connection {
        /// The new state.
        state: ConnectionState,
    },
    /// A user has started or stopped typing. The second event can be lost, so use a timeout.
    Typing {
        /// The user or group.
        chat: String,
        /// The user who is typing.
        user: String,
        /// False if they have stopped.
        is_typing: bool,
    },
    /// A contact's presence has changed.
    Presence {
        /// The contact.
        user: String,
        /// Whether any of their devices is online.
        is_online: bool,
    },
    /// A file's upload or download has advanced.
    Progress {
        /// The message's chat.
        chat: String,
        /// The message's local id.
        local_id: i64,
        /// From 0 to 1.
        fraction: f64,
    },
    /// The export or import of an archive file has advanced.
    ArchiveProgress {
        /// From 0 to 1.
        fraction: f64,
    },
    /// A history transfer has changed.
    History,
}
