//! The dispatch of commands, and the handlers that involve several features.

pub(crate) mod acknowledgments;
pub(crate) mod deletion;
pub(crate) mod inbound;
pub(crate) mod jobs;
pub(crate) mod send;
pub(crate) mod state_machine;
