//! The Rust client library of Roost.
//!
//! [`Client::connect`] starts one background task. The task keeps one session with the cluster and reconnects as long
//! as the client lives: to any server of the list, sending everything unanswered again in order, with the same ids. The
//! handle from [`Client::send`] answers when the message is accepted (fsynced on a majority of the recipient's shard)
//! or refused permanently; the client itself retries retryable refusals. [`Client::entries`] yields every entry of the
//! queue once. [`Client::ack`] tells the server which entries the caller has stored. [`Accounts`] signs up users and
//! devices, [`OwnAccount`] changes the account of a device, and [`Admin`] calls the admin service.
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
mod admin;
mod backoff;
mod bounds;
mod calls;
mod client;
mod clock;
mod connection;
mod conversation;
mod credentials;
mod driver;
mod error;
mod files;
mod inbox;
mod message;
mod names;
mod options;
mod pipeline;
mod preview;
mod questions;
mod reads;
mod servers;
mod signals;
mod state;
mod streams;
#[cfg(test)]
mod tests;
mod ticks;
mod tls;
mod turns;
mod window;

pub use accounts::{Accounts, OwnAccount, SentPin};
pub use admin::{Admin, AdminError, BackupChunks};
pub use client::{Client, SendHandle};
pub use credentials::{Credentials, CredentialsError, NewDevice};
pub use error::{Error, Refusal, Trouble};
pub use message::{
    Accepted, Answer, Cursor, Delivery, Event, Incoming, LOST_RANGE_MIN, Receipt, Source, file_of,
    notice_text, role_text, text_of,
};
pub use names::clean_name;
pub use options::{AttachOptions, Options, SendOptions};
pub use roost_proto::admin::StatusResponse;
pub use roost_proto::storage::Standing;
pub use roost_proto::v1::{
    Code, Contact, Envelope, File, Kind, Presence, Reference, Relation, Signal, Status,
    Subscription, signal,
};
pub use streams::{Entries, Events, Lagged, Receipts, Signals};
pub use tls::Trust;

/// The wire protocol itself, for programs that do without this library's guarantees, such as load generators.
pub mod wire {
    pub use roost_proto::{accounts, admin, v1};

    pub use crate::tls::provider;
}
