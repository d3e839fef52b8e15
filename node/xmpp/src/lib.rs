//! XMPP (RFC 6120 and 6121): apps that exist send and receive over the same queues as native clients.
//!
//! [`server`] accepts a client and takes it through three steps:
//!
//! 1. [`transport`]: bytes become elements, over TCP or WebSocket. [`xml`] reads and writes them.
//! 2. [`login`]: features, SASL ([`scram`]), and the resource.
//! 3. [`stream`]: a client of `roost-client` runs the device's session within this process. It numbers and retries messages,
//!    which XMPP clients cannot.
//!
//! What a stream uses:
//!
//! - [`context`] knows the addresses of the domain, and the way into the node.
//! - [`messages`] translates between stanzas and envelopes, and [`inbox`] what comes from the user's queue and from other
//!   people. [`allowlist`] lists what clients may send each other, and [`http_upload`] turns files into links.
//! - [`relations`] translates replies, reactions, edits and deletions, and [`message_ids`] finds the message that they are about.
//! - [`iq`] reads questions to the server. [`roster`] answers those about contacts, [`pubsub`] those about what users
//!   publish, and [`muc`] those about groups. [`vcard`] and [`data_forms`] are parts of the answers.
//! - [`pending_stanzas`] counts the client's stanzas that have an outcome, and [`unacked`] what the client has not acknowledged
//!   (XEP-0198). [`receipts`] waits for receipts. [`group_messages`] puts the messages of groups in order.
//!
//! `docs/XMPP.md` lists what is supported.

mod allowlist;
mod context;
mod data_forms;
mod group_messages;
mod http_upload;
mod inbox;
mod iq;
mod login;
mod message_ids;
mod messages;
mod muc;
mod ns;
mod pending_stanzas;
mod pubsub;
mod receipts;
mod relations;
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
