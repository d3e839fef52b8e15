//! Tests that require root: file systems that lose power or fill up, and syncs that fail or hang.
//!
//! Without root, these tests fail with a clear error; `cargo xtask test` skips them and prints a
//! notice.

mod failing_syncs;
mod full_disk;
mod loop_device_fixture;
mod power_loss;
mod sync_fault_injector;
mod system_commands;
mod tmpfs_fixture;

use std::time::Duration;

/// Timeout for each step of a test, long enough for a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Exit code of a node that stopped because of a fatal error.
const EXIT_INTERNAL: i32 = 2;

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";
const CAROL: &str = "+15550003";
