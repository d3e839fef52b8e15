//! Commands that run a cluster on this host, to try Roost or to develop against it.

pub(crate) mod cluster;
pub(crate) mod demo;
