//! Commands that run on a node's host: the node itself, and checks of its host and health.

pub(crate) mod doctor;
pub(crate) mod node;
pub(crate) mod probe;
