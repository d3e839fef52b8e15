//! The replicated state machines, their key layout, and the placement planner.
//!
//! Everything here is deterministic: the same log produces the same bytes on every replica. The
//! crate does not depend on RocksDB or openraft, and its `clippy.toml` forbids clocks and
//! randomness.

#[cfg(any(test, feature = "test-util"))]
pub mod command_generator;
pub mod meta;
pub mod placement;
pub mod rows;
pub mod shard;
pub mod storage;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
mod time;
