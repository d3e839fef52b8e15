//! Description of a running system, for applying load and measuring it.

use std::path::PathBuf;

use crate::wire::Protocol;

/// The servers under test: a Roost cluster or a baseline.
pub(crate) struct Target {
    /// System name in the results.
    pub(crate) name: &'static str,
    /// Protocol of a baseline, or `None` for Roost's native protocol.
    pub(crate) baseline_protocol: Option<Protocol>,
    /// URLs for Roost, `host:port` for baselines.
    pub(crate) servers: Vec<String>,
    /// PEM file with the certificate of Roost's servers, or `None` for plaintext.
    pub(crate) certificate: Option<PathBuf>,
    pub(crate) pids: Vec<u32>,
}
