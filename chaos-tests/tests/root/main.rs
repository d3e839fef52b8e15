//! Tests that need root: file systems that lose power or fill up, syncs that fail or hang.
//!
//! Without root these tests fail with a clear error. `cargo xtask test` skips them without root, and says so.

mod failing_syncs;
mod full_disk;
mod loop_device;
mod power_loss;
mod sync_faults;
mod system_commands;
mod tmpfs;

use std::time::Duration;

/// Limit for each step of a test, on a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Exit code of a node that had to stop.
const EXIT_INTERNAL: i32 = 2;

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";
const CAROL: &str = "+15550003";
