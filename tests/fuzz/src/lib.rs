//! Fuzz tests for everything that parses bytes from a client, a peer or a disk.
//!
//! [`ALL`] lists the targets. Each target must accept arbitrary bytes without panicking, and checks
//! invariants, for example that a value survives an encode/decode round trip. This package's tests
//! run the seeds and deterministic mutations of them. `cargo xtask fuzz` runs coverage-guided
//! fuzzing with libFuzzer.
//!
//! When an input exposes a bug, add it as a regression test next to the decoder, or as a seed here.

mod client_input;
mod connection_preface;
mod encryption;
mod file_formats;
#[cfg(test)]
mod mutation_runner;
mod peer_frames;
mod state_machines;
mod store_rows;

use std::cell::OnceCell;

use tokio::runtime::{Builder, Runtime};

/// A fuzz target: one decoder, or several that parse the same bytes.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Name to pass to `cargo xtask fuzz`.
    pub name: &'static str,
    /// Parses arbitrary bytes. A panic is a bug.
    pub run: fn(&[u8]),
    /// Generates valid inputs for the seed corpus.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// Declares the targets. Each gets a test that runs the given number of inputs.
macro_rules! targets {
    ($($(#[$doc:meta])* $name:ident: $run:path, $seeds:path, $inputs:literal;)*) => {
        /// All targets.
        pub const ALL: &[Target] = &[
            $(Target { name: stringify!($name), run: $run, seeds: $seeds }),*
        ];

        #[cfg(test)]
        mod tests {
            use super::*;

            $(
                $(#[$doc])*
                #[test]
                fn $name() {
                    mutation_runner::run_target(stringify!($name), $run, &$seeds(), $inputs);
                }
            )*
        }
    };
}

targets! {
    // From clients.

    /// The first bytes of a connection, on a TLS port and a plaintext port.
    connection: connection_preface::run, connection_preface::seeds, 1_000;
    /// Session frames: gRPC framing with its size limit, and protobuf.
    client_frames: client_input::frames, client_input::frames_seeds, 20_000;
    /// Requests of the accounts and admin APIs.
    requests: client_input::requests, client_input::requests_seeds, 20_000;
    /// Error details in a gRPC status, which clients and nodes parse.
    status: client_input::status, client_input::status_seeds, 20_000;
    /// The `authorization` header.
    authorization: client_input::authorization, client_input::authorization_seeds, 20_000;
    /// User ids, device names and phone numbers.
    names: client_input::names, client_input::names_seeds, 2_000;
    /// XMPP streams, and the conversion of their messages.
    xmpp: roost_xmpp::fuzzing::xmpp_stream, roost_xmpp::fuzzing::xmpp_streams, 20_000;

    // From the server, in the SDKs.

    /// Encrypted messages, device records and the rows of a keyring.
    encryption: encryption::run, encryption::seeds, 500;

    // From peers.

    /// Peer link frames, at both ends.
    peer_frames: peer_frames::frames, peer_frames::frames_seeds, 5_000;
    /// Raft requests and responses, and snapshot chunks.
    raft_messages: roost_cluster::raft::fuzzing::raft_message,
        roost_cluster::raft::fuzzing::raft_messages, 20_000;

    // From disk.

    /// Raft log entries, votes and progress.
    raft_values: roost_cluster::raft::fuzzing::raft_value,
        roost_cluster::raft::fuzzing::raft_values, 20_000;
    /// Row keys.
    keys: store_rows::keys, store_rows::keys_seeds, 20_000;
    /// Row values and their checksums.
    values: store_rows::values, store_rows::values_seeds, 20_000;
    /// Commands from the log, applied to a user shard and to the meta shard.
    commands: state_machines::apply, state_machines::seeds, 500;
    /// Record headers in RocksDB's log files, which are checked before the store is opened.
    log_headers: file_formats::log_headers, file_formats::log_headers_seeds, 2_000;
    /// Config files.
    config: file_formats::config, file_formats::config_seeds, 1_000;
    /// Credentials files of the client library.
    credentials: file_formats::credentials, file_formats::credentials_seeds, 5_000;
}

thread_local! {
    static RUNTIME: OnceCell<Runtime> = const { OnceCell::new() };
}

/// Runs a future on this thread's runtime. Spawned tasks run on this thread too, so that
/// `mutation_runner` detects their panics.
fn block_on<F: Future>(future: F) -> F::Output {
    let runtime = || {
        let mut builder = Builder::new_current_thread();
        builder
            .enable_all()
            .build()
            .expect("failed to start the runtime")
    };
    RUNTIME.with(|cell| cell.get_or_init(runtime).block_on(future))
}

/// Decodes bytes as a protobuf message and, if that succeeds, checks that it round-trips.
///
/// # Panics
/// Panics if the message changes when it is encoded and decoded again.
fn assert_round_trip<M: prost::Message + Default + PartialEq>(bytes: &[u8]) {
    if let Ok(message) = M::decode(bytes) {
        let decoded = M::decode(&message.encode_to_vec()[..])
            .expect("failed to decode the re-encoded message");
        assert!(decoded == message, "the message does not round-trip");
    }
}
