//! Fuzz tests of everything that reads bytes from a client, another node or a disk.
//!
//! [`ALL`] lists the targets. Each must take any bytes without a panic, and checks what must hold for them: for example, that a
//! value stays the same when it is encoded and decoded again. The tests of this package play the seeds and random changes of
//! them, always the same. `cargo xtask fuzz` lets libFuzzer search for inputs that reach new code.
//!
//! An input that has found a bug becomes a test beside the decoder, or a seed here.

mod clients;
mod connection;
mod files;
#[cfg(test)]
mod mutator;
mod peers;
mod rows;
mod state;

use std::cell::OnceCell;

use tokio::runtime::{Builder, Runtime};

/// One decoder, or several that read the same bytes.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name for `cargo xtask fuzz`.
    pub name: &'static str,
    /// Reads any bytes. A panic is a bug.
    pub read: fn(&[u8]),
    /// Valid inputs, made by the program itself.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// Lists the targets. Each has a test that plays this number of inputs.
macro_rules! targets {
    ($($(#[$doc:meta])* $name:ident: $read:path, $seeds:path, $inputs:literal;)*) => {
        /// All targets.
        pub const ALL: &[Target] = &[
            $(Target { name: stringify!($name), read: $read, seeds: $seeds }),*
        ];

        #[cfg(test)]
        mod tests {
            use super::*;

            $(
                $(#[$doc])*
                #[test]
                fn $name() {
                    mutator::play(stringify!($name), $read, &$seeds(), $inputs);
                }
            )*
        }
    };
}

targets! {
    // From clients.

    /// The first bytes of a connection, at a port with TLS and at one without.
    connection: connection::read, connection::seeds, 1_000;
    /// The frames of a session: gRPC's framing with its limit, and protobuf.
    client_frames: clients::frames, clients::frames_seeds, 20_000;
    /// The requests of the accounts and administration APIs.
    requests: clients::requests, clients::requests_seeds, 20_000;
    /// The error in a gRPC status, which clients and nodes read.
    status: clients::status, clients::status_seeds, 20_000;
    /// The header `authorization`.
    authorization: clients::authorization, clients::authorization_seeds, 20_000;
    /// User ids, device names and phone numbers.
    names: clients::names, clients::names_seeds, 2_000;
    /// Streams of XMPP, and what becomes of their messages.
    xmpp: roost_xmpp::fuzzing::xmpp_stream, roost_xmpp::fuzzing::xmpp_streams, 20_000;

    // From other nodes.

    /// The frames of a link, at both ends.
    peer_frames: peers::frames, peers::frames_seeds, 5_000;
    /// Raft's requests and answers, and the chunks of a snapshot.
    raft_messages: roost_cluster::raft::fuzzing::raft_message, roost_cluster::raft::fuzzing::raft_messages, 20_000;

    // From the disk.

    /// Raft's log entries, votes and progress.
    raft_values: roost_cluster::raft::fuzzing::raft_value, roost_cluster::raft::fuzzing::raft_values, 20_000;
    /// The keys of all rows.
    keys: rows::keys, rows::keys_seeds, 20_000;
    /// The values of all rows, and their checksums.
    values: rows::values, rows::values_seeds, 20_000;
    /// Commands from the log, applied to a user shard and to the meta shard.
    commands: state::apply, state::seeds, 500;
    /// The headers in RocksDB's log files, which are checked before the store is opened.
    log_headers: files::log_headers, files::log_headers_seeds, 2_000;
    /// Config files.
    config: files::config, files::config_seeds, 1_000;
    /// Credentials files of the client library.
    credentials: files::credentials, files::credentials_seeds, 5_000;
}

thread_local! {
    static RUNTIME: OnceCell<Runtime> = const { OnceCell::new() };
}

/// Runs a future in the runtime of this thread. Its tasks run in this thread, too, so that [`mutator`] notices their panics.
fn block_on<F: Future>(future: F) -> F::Output {
    let runtime = || {
        let mut builder = Builder::new_current_thread();
        builder.enable_all().build().expect("a runtime can start")
    };
    RUNTIME.with(|cell| cell.get_or_init(runtime).block_on(future))
}

/// Decodes bytes as a message of protobuf.
///
/// # Panics
/// When the message changes if it is encoded and decoded again.
fn assert_round_trip<M: prost::Message + Default + PartialEq>(bytes: &[u8]) {
    if let Ok(message) = M::decode(bytes) {
        let decoded = M::decode(&message.encode_to_vec()[..]).expect("it was just encoded");
        assert!(decoded == message, "the message changes");
    }
}
