//! The client against a server whose frames are written by the test.

mod conformance;
mod incoming;
mod messages;
mod receipts;
mod server;
mod sessions;
