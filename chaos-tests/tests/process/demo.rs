//! The demo for newcomers.

use std::process::Stdio;

use anyhow::{Result, ensure};
use roost_chaos_tests::test_cluster::within;
use tokio::process::Command;

use crate::LIMIT;

/// Goal: the demo runs to its end. Method: run the program of `cargo xtask demo`.
#[tokio::test]
async fn the_demo_succeeds() -> Result<()> {
    let mut demo = Command::new(env!("CARGO_BIN_EXE_demo"));
    demo.stdin(Stdio::null()).kill_on_drop(true);
    let output = within(2 * LIMIT, "the demo", demo.output()).await??;
    let story = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.success() && story.trim_end().ends_with("nothing was lost"),
        "{story}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
