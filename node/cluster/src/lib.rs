//! Replication and routing: everything that turns the state machines of `roost-state` into a
//! cluster.
//!
//! From the bottom up: [`rocks`] and [`syncer`] store rows, [`blobs`] stores files, and [`peer`]
//! connects the nodes using [`listener`] and [`tls`]. [`raft`] replicates a shard's log,
//! [`replica`] serves the shard on this node, and [`router`] finds the leader of any shard.
//! [`controller`] runs the cluster's background work. All of them share a [`context`], and
//! reserve [`space`] for their copies.

pub mod blobs;
pub mod context;
pub mod controller;
pub mod listener;
pub mod peer;
pub mod raft;
pub mod replica;
pub mod rocks;
pub mod router;
pub mod space;
pub mod syncer;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
pub mod tls;
