//! Tests that take minutes: repeated kills, load, and a trace of every system call.
//!
//! Run by `cargo xtask test --full`. The binary under test comes from `ROOST_BIN`.

mod backup;
mod group_outage;
mod kills;
mod memory;
mod openapi;
mod push_outage;
mod saturation;
mod trace;
