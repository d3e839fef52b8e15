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
//! - [`addressing`] decides what a message or presence stanza asks for, or rejects it.
//! - [`message_translation`] translates between stanzas and envelopes, and [`queue_to_stanzas`]
//!   translates queue entries and other users' events. [`element_allowlist`] defines what clients
//!   may send each other, and [`http_upload`] exposes files as signed URLs.
//! - [`replies_and_edits`] translates replies, reactions, edits and deletions, and [`message_ids`]
//!   finds the message that they refer to.
//! - [`iq`] parses IQ requests to the server. [`roster_blocklist_vcard`] handles the requests for
//!   contacts, [`pubsub`] those for published items, and [`muc`] those for groups. [`vcard`],
//!   [`data_forms`] and [`external_services`] build parts of the responses.
//! - For stream management (XEP-0198), [`inbound_stanza_tracker`] counts the client's stanzas that
//!   have been fully handled, and [`unacked`] tracks the stanzas that the client has not
//!   acknowledged.
//! - [`receipt_tracker`] waits for receipts, and [`forwarded_iqs`] for other devices' responses.
//!   [`group_sequencer`] orders group messages.
//!
//! `docs/reference/xmpp-support.md` lists the supported features.

mod addressing;
mod context;
mod data_forms;
mod element_allowlist;
mod external_services;
mod forwarded_iqs;
mod group_sequencer;
mod http_upload;
mod inbound_stanza_tracker;
mod iq;
mod login;
mod message_ids;
mod message_translation;
mod muc;
mod ns;
mod pubsub;
mod queue_to_stanzas;
mod receipt_tracker;
mod replies_and_edits;
mod roster_blocklist_vcard;
mod scram;
mod server;
mod stream;
mod stream_error;
mod transport;
mod unacked;
mod vcard;
mod xml;

#[cfg(any(test, feature = "test-util"))]
pub mod fuzzing;

pub use server::{Encryption, XmppServer};
