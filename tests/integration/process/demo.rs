//! Smoke test for the introductory demo.

use std::process::Stdio;

use anyhow::{Result, ensure};
use roost_test_harness::test_cluster::{binary, with_timeout};
use tokio::process::Command;

use crate::STEP_TIMEOUT;

/// `roost demo` runs to completion.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn demo_succeeds() -> Result<()> {
    let mut demo = Command::new(binary()?);
    demo.arg("demo").stdin(Stdio::null()).kill_on_drop(true);
    let output = with_timeout(2 * STEP_TIMEOUT, "the demo to finish", demo.output()).await??;
    let stdout = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.success() && stdout.trim_end().ends_with("nothing was lost"),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
