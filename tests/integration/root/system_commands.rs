//! Runs system commands for these tests.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Runs a command to completion. On failure, the error includes its standard error output.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command
        .output()
        .with_context(|| format!("failed to start {name}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name}: {}", stderr.trim());
    Ok(())
}
