//! The Rust client library for Roost.
//!
//! [`Client::connect`] spawns one background task, which maintains a session with the cluster for
//! the lifetime of the client. If the connection is lost, the task reconnects to any server in the
//! list and resends all pending messages in order, with the same ids. The handle returned by
//! [`Client::send`] resolves when the message is accepted (fsynced on a majority of the replicas of
//! the recipient's shard) or permanently rejected; retryable rejections are retried automatically.
//! [`Client::entries`] yields each queue entry once. [`Client::ack`] reports to the server which
//! entries the caller has stored. [`Accounts`] registers users and devices, and [`AccountClient`]
//! manages a device's account.
//!
//! For the lifetime of the process, the client guarantees that messages stay in order within a
//! conversation, that each message gets one response, and that each entry is yielded once. It never
//! drops anything silently, never retries with a different id, and stores nothing on disk except
//! [`Credentials`].
//!
//! Memory use is bounded. [`Options`] limits the number of pending messages, in total and per
//! conversation; the server's welcome limits the number of messages in flight. A stalled
//! conversation cannot exceed its own share of the limit, and all stalled conversations together
//! have a separate limit.
//!
//! Internally, the session state machine is sans-I/O and driven only by frames and time
//! (`state_machine`, composed of `pipeline`, `inbox`, `acks`, `read_marks`, `receipts` and
//! `ephemeral`). `driver` owns the task, the connection and the clock.

mod accounts;
mod acks;
mod backoff;
mod client;
mod connection;
mod conversation_scheduler;
mod credentials;
mod display_names;
mod driver;
mod ephemeral;
mod error;
mod files;
mod inbox;
mod media_connection;
mod message;
mod options;
mod pending_limits;
mod pipeline;
mod read_marks;
mod receipts;
#[doc(hidden)]
pub mod rpc;
mod send_queue;
mod send_window;
mod server_list;
mod state_machine;
mod status_queries;
mod streams;
mod suspend_aware_clock;
#[cfg(test)]
mod tests;
mod thumbnail;
mod tls;
mod transport;

pub use accounts::{AccountClient, Accounts, SentPin};
pub use client::{Client, SendHandle};
pub use credentials::{Credentials, CredentialsError, NewDevice};
pub use display_names::sanitize_display_name;
pub use error::{ConnectionState, Error, ServerError};
pub use message::{
    AcceptedMessage, Cursor, Delivery, Event, Incoming, LOST_RANGE_MIN, ReadPosition, Receipt,
    SendResult, message_file, message_text, notice_text, role_name,
};
pub use options::{AttachOptions, Options, SendOptions};
pub use roost_api::content;
pub use roost_api::v1::{
    Code, Contact, Custom, Envelope, EphemeralEvent, File, Kind, Presence, Reference, Relation,
    Status, Subscription, ephemeral_event,
};
pub use streams::{Entries, EphemeralEvents, Events, Lagged, Receipts};
pub use tls::Trust;

/// The raw wire protocol, for applications that do not need this library's guarantees, such as load
/// generators, or that provide them from a durable store, such as `roost-sdk`.
pub mod wire {
    pub use roost_api::{accounts, v1};

    pub use crate::accounts::basic_auth_header;
    pub use crate::backoff::Backoff;
    pub use crate::connection::{Connection, Dialer, Failure, failure_from_goodbye};
    pub use crate::media_connection::MediaConnection;
    pub use crate::suspend_aware_clock::uptime;
    pub use crate::transport::Proxy;
    pub use roost_api::tls::crypto_provider;
}
