//! Tests that take minutes: repeated kills, heavy load, and system call tracing.
//!
//! Run by `cargo xtask test --full`. `ROOST_BIN` names the binary under test.

mod backup_performance;
mod kills;
mod leader_stability;
mod openapi;
mod push_outage;
mod queue_memory;
mod trace;
mod unreachable_group_member;
