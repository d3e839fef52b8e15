//! The Rust client library of Roost.
//!
//! [`Client::connect`] starts one background task. The task keeps one session with the cluster and reconnects as long
//! as the client lives: to any server of the list, sending everything unanswered again in order, with the same ids. The
//! handle from [`Client::send`] answers when the message is accepted (fsynced on a majority of the recipient's shard)
//! or rejected permanently; the client itself retries retryable rejections. [`Client::entries`] yields every entry of the
//! queue once. [`Client::ack`] tells the server which entries the caller has stored. [`Accounts`] signs up users and
//! devices, and [`AccountClient`] changes the account of a device.
//!
//! While the process lives, the client guarantees order per conversation, one answer per message, and every entry once.
//! It never drops anything silently, never retries under another id, and keeps nothing on disk but [`Credentials`].
//!
//! Memory is bounded. [`Options`] limits what callers may have unanswered, in total and per conversation; the server's
//! greeting limits what is in flight. A stalled conversation uses only its own share, and all stalled conversations
//! together have a separate limit.
//!
//! Internally, the state of a session does no I/O and changes only with frames and points in time (`state`, made of
//! `pipeline`, `inbox`, `acks`, `reads`, `ticks` and `signals`). `driver` owns the task, the connection and the clock.

mod accounts;
mod acks;
mod backoff;
mod client;
mod clock;
mod connection;
mod conversation;
mod credentials;
mod display_names;
mod driver;
mod ephemeral;
mod error;
mod files;
mod inbox;
mod limits;
mod message;
mod options;
mod pipeline;
mod read_marks;
mod receipts;
mod round_robin;
#[doc(hidden)]
pub mod rpc;
mod servers;
mod state;
mod status_queries;
mod streams;
#[cfg(test)]
mod tests;
mod thumbnail;
mod tls;
mod window;

pub use accounts::{AccountClient, Accounts, SentPin};
pub use client::{Client, SendHandle};
pub use credentials::{Credentials, CredentialsError, NewDevice};
pub use display_names::sanitize_display_name;
pub use error::{ConnectionState, Error, ServerError};
pub use message::{
    AcceptedMessage, Cursor, Delivery, Event, Incoming, LOST_RANGE_MIN, MessageSource, Receipt,
    SendResult, message_file, message_text, notice_text, role_name,
};
pub use options::{AttachOptions, Options, SendOptions};
pub use roost_api::v1::{
    Code, Contact, Envelope, EphemeralEvent, File, Kind, Presence, Reference, Relation, Status,
    Subscription, ephemeral_event,
};
pub use streams::{Entries, EphemeralEvents, Events, Lagged, Receipts};
pub use tls::Trust;

/// The wire protocol itself, for programs that do without this library's guarantees, such as load generators.
pub mod wire {
    pub use roost_api::{accounts, v1};

    pub use crate::tls::crypto_provider;
}
