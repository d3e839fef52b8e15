//! XMPP (RFC 6120 and 6121): lets existing XMPP clients send and receive through the same queues as
//! native clients.
//!
//! [`server`] accepts a connection and takes it through three stages:
//!
//! 1. [`transport`]: decodes bytes into elements, over TCP or WebSocket. [`xml`] parses and
//!    serializes them.
//! 2. [`login`]: stream features, SASL ([`scram`]) and resource binding.
//! 3. [`stream`]: an in-process `roost-client` runs the device's session. It numbers and retries
//!    messages, which XMPP clients cannot do.
//!
//! A stream uses these modules:
//!
//! - [`context`] provides the domain's addresses and access to the node's services.
//! - [`message_translation`] translates between stanzas and envelopes, and [`inbox`] translates queue entries
//!   and other users' events. [`allowlist`] lists what clients may send each other, and
//!   [`http_upload`] turns files into links.
//! - [`replies_and_edits`] translates replies, reactions, edits and deletions, and [`message_ids`] finds
//!   the message that they refer to.
//! - [`iq`] parses IQ requests to the server. [`roster`] handles those for contacts, [`pubsub`]
//!   those for published items, and [`muc`] those for groups. [`vcard`] and [`data_forms`] build
//!   parts of the responses.
//! - [`pending_stanzas`] counts the client's stanzas that have an outcome, and [`unacked`] tracks
//!   what the client has not acknowledged (XEP-0198). [`receipts`] waits for receipts.
//!   [`group_sequencer`] orders group messages.
//!
//! `docs/XMPP_OFFSET.md` lists the supported features.

mod allowlist;
mod context;
mod data_forms;
mod group_sequencer;
mod http_upload;
mod inbox;
mod iq;
mod login;
mod message_ids;
mod message_translation;
mod muc;
mod ns;
mod pending_stanzas;
mod pubsub;
mod receipts;
mod replies_and_edits;
mod roster;
mod scram;
mod server;
mod stream;
mod stream_error;
mod transport;
mod unacked;
mod vcard;
mod xml;

#[doc(hidden)]
pub mod fuzzing;

pub use server::{Encryption, XmppServer};
