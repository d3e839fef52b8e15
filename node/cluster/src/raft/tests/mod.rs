//! Tests for Raft groups on the in-memory store: openraft's own suite, and three replicas on one
//! thread.

#![allow(clippy::unwrap_used)]

mod cluster_fixture;
mod elections;
mod membership;
mod openraft_storage_suite;
mod power_loss;
mod quiescence;
mod replication;
mod stale_leader;
