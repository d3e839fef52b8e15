//! Keeps a copy of every complete file on each node that has a replica of the file's shard (C10).
//!
//! Each node looks after its own disk. The `inventory` tracks which files it lacks, by running a
//! `scan` of each replica's rows. `repair` fetches those files, and `scrub` finds corrupt copies.
//! None of this delays Raft. Instead, [`health`](super::health) includes the inventory, and a
//! former host keeps its copy until all current hosts have theirs.

pub mod copies;
mod inventory;
mod repair;
mod scan;
mod scrub;

use std::sync::Arc;
use std::time::Duration;

pub(super) use inventory::Inventory;

use super::Router;
use crate::context::NodeContext;

/// Spawns the tasks that maintain this node's copies until it stops.
pub fn spawn(router: &Arc<Router>) {
    router.context.spawn(inventory::run(Arc::clone(router)));
    router.context.spawn(repair::run(Arc::clone(router)));
    router.context.spawn(scrub::run(Arc::clone(router)));
}

/// Returns the minimum interval between routine passes over a node's files: one minute by default.
#[must_use]
pub fn pass_interval(context: &NodeContext) -> Duration {
    Duration::from_millis(context.config.storage.purge_deadline_ms) / 60
}
