//! Errors from managing node processes. Each message includes what to check.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

/// Error from starting, signaling or stopping a cluster or a node.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster config is invalid.
    #[error("{0}")]
    Invalid(String),
    /// Another process is listening on an address that a node needs.
    #[error(
        "port {} is in use ({address}, needed by {node} for {purpose}): stop the process \
         listening on it or choose another base port", address.port())]
    PortInUse {
        /// The address that was tried.
        address: SocketAddr,
        /// The node that needs it.
        node: String,
        /// Purpose of the port, such as `client`, `peer` or `http`.
        purpose: &'static str,
    },
    /// No free port range is large enough for the whole cluster.
    #[error(
        "no free port range for {nodes} nodes between {from} and {to}: stop clusters that are no \
         longer needed"
    )]
    NoFreePorts {
        /// Number of nodes that need ports.
        nodes: u16,
        /// Lowest base port tried.
        from: u16,
        /// Highest base port tried.
        to: u16,
    },
    /// The extra TOML for a node cannot be parsed.
    #[error("the extra settings for {node} are not valid TOML: {source}")]
    Toml {
        /// The node whose config was being written.
        node: String,
        /// The parse error.
        source: toml::de::Error,
    },
    /// A file or directory could not be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// `openssl` is not installed or failed.
    #[error("openssl failed to generate a certificate: {0}")]
    Certificate(String),
    /// The binary or the prefix command could not be spawned.
    #[error("failed to start {node} with {}: {source}", program.display())]
    Spawn {
        /// The node.
        node: String,
        /// The executable that failed to start.
        program: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The process could not be signaled, waited for or queried.
    #[error("failed to {action} {node}: {source}")]
    Process {
        /// The action that failed.
        action: &'static str,
        /// The node.
        node: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The node is not running.
    #[error("{node} is not running")]
    NotRunning {
        /// The node.
        node: String,
    },
    /// The node is already running.
    #[error("{node} is already running")]
    AlreadyRunning {
        /// The node.
        node: String,
    },
    /// The process exited before the node was ready.
    #[error("{node} exited before it was ready ({status}); tail of {}:\n{tail}", log.display())]
    Exited {
        /// The node.
        node: String,
        /// The exit status.
        status: ExitStatus,
        /// The node's log file.
        log: PathBuf,
        /// The last lines of the log.
        tail: String,
    },
    /// The node did not become ready in time.
    #[error(
        "{node} is not ready after {} s ({last_response}); tail of {}:\n{tail}",
        timeout.as_secs(),
        log.display()
    )]
    NotReady {
        /// The node.
        node: String,
        /// The timeout that elapsed.
        timeout: Duration,
        /// The last response from `/readyz`.
        last_response: String,
        /// The node's log file.
        log: PathBuf,
        /// The last lines of the log.
        tail: String,
    },
}

impl Error {
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_path_buf();
        move |source| Self::File { path, source }
    }
}
