//! What a load and its measurement need to know of a running system.

use std::path::PathBuf;

use crate::wire::Protocol;

/// The servers under test: a cluster of Roost, or a rival.
pub(crate) struct Target {
    /// The name among the measured systems.
    pub(crate) name: &'static str,
    /// The protocol of a rival. `None`: Roost's own.
    pub(crate) baseline_protocol: Option<Protocol>,
    /// URLs of Roost, `host:port` of others.
    pub(crate) servers: Vec<String>,
    /// The certificate of Roost's servers, as a PEM file. `None`: without TLS.
    pub(crate) certificate: Option<PathBuf>,
    pub(crate) pids: Vec<u32>,
}
