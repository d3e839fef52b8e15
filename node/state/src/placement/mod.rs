//! Decides which nodes should hold which shard. Pure: the same nodes always give the same answer, on every node.
//!
//! The planner compares the placement in the meta shard with the nodes that there are, and names what should move. A
//! shard's committed membership is the fact.

pub mod plan;
pub mod planner;
mod ring;
mod voters;

pub use plan::{PlanError, initial_state, plan};
pub use voters::{keeps_majority, voters};
