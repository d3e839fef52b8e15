//! A complete Roost node: its listeners, startup and shutdown, the canary, and backups.
//!
//! For an introduction to the code, see `docs/internals/message-path.md`, which traces one message
//! through all crates.

pub mod backup;
pub mod canary;
pub mod edge;
#[cfg(test)]
mod golden_logs;
pub mod node;
#[cfg(test)]
mod reference_docs;
