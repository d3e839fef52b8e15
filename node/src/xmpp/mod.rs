//! XMPP (RFC 6120 and 6121): apps that exist send and receive over the same queues as native clients.
//!
//! [`server`] accepts a client and takes it through three steps:
//!
//! 1. [`wire`]: bytes become elements, over TCP or WebSocket. [`xml`] reads and writes them.
//! 2. [`login`]: features, SASL ([`scram`]), and the resource.
//! 3. [`stream`]: a client of `roost-client` runs the device's session within this process. It numbers and retries messages,
//!    which XMPP clients cannot.
//!
//! What a stream uses:
//!
//! - [`shared`] knows the addresses of the domain, and the way into the node.
//! - [`messages`] translates between stanzas and envelopes, and [`received`] what comes from the user's queue and from other
//!   people. [`harmless`] lists what clients may send each other, and [`uploads`] turns files into links.
//! - [`references`] translates replies, reactions, edits and deletions, and [`names`] finds the message that they are about.
//! - [`queries`] reads questions to the server. [`people`] answers those about contacts, [`pubsub`] those about what users
//!   publish, and [`rooms`] those about groups. [`cards`] and [`forms`] are parts of the answers.
//! - [`stanzas`] counts the client's stanzas that have an outcome, and [`unacked`] what the client has not acknowledged
//!   (XEP-0198). [`ticks`] waits for receipts. [`groups`] puts the messages of groups in order.
//!
//! A module uses only modules above it in this list, and a test checks that. docs/XMPP.md lists what is supported.

mod ns;
mod xml;

mod forms;
mod groups;
mod harmless;
mod names;
mod references;
mod scram;
mod stanzas;
mod ticks;
mod unacked;
mod wire;

mod cards;
mod end;
mod messages;
mod shared;

mod login;
mod people;
mod pubsub;
mod rooms;
mod uploads;

mod queries;
mod received;

mod stream;

mod server;

pub(crate) mod fuzzing;

pub(crate) use server::{Encryption, XmppServer};
