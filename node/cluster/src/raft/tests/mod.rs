//! Tests of Raft groups on the in-memory store: openraft's own suite, and three replicas on one
//! thread.

#![allow(clippy::unwrap_used)]

mod cluster;
mod elections;
mod instruction_counts;
mod members;
mod power_loss;
mod replicas;
mod suite;
