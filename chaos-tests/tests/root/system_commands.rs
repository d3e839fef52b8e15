//! Runs system programs for these tests.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Runs a command to its end. A failure returns its standard error.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command
        .output()
        .with_context(|| format!("cannot start {name}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name}: {}", stderr.trim());
    Ok(())
}
