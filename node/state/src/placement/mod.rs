//! Decides which nodes should host each shard. The logic is pure: the same input gives the same
//! result on every node.
//!
//! The planner compares the placement in the meta shard with the available nodes and proposes
//! moves. A shard's committed membership is the source of truth.

pub mod plan;
pub mod planner;
mod ring;
mod voters;

pub use plan::{PlanError, initial_state, plan};
pub use voters::{keeps_majority, voters};
