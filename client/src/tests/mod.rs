//! Tests of the client against a mock server whose frames each test scripts.

mod conformance;
mod incoming;
mod mock_server;
mod receipts;
mod sending;
mod sessions;
