//! Tests of the client against a mock server whose frames each test scripts.

mod conformance;
mod incoming;
mod messages;
mod receipts;
mod server;
mod sessions;
