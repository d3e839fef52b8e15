//! Tests that take minutes: repeated kills, heavy load, and system call tracing.
//!
//! Run by `cargo xtask test --full`. `ROOST_BIN` names the binary under test.

mod backup;
mod group_outage;
mod kills;
mod memory;
mod openapi;
mod push_outage;
mod saturation;
mod trace;
