//! Tests for the client against a mock server. Each test scripts the frames that the server sends.

mod conformance;
mod files;
mod incoming;
mod mock_server;
mod receipts;
mod sending;
mod sessions;
