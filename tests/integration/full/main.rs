//! Tests that take minutes: heavy load and system call tracing.
//!
//! Run by `cargo xtask test slow`. `ROOST_BIN` names the binary under test.

mod backup_performance;
mod leader_stability;
mod openapi;
mod push_outage;
mod queue_memory;
mod trace;
mod unreachable_group_member;
