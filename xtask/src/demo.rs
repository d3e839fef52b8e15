//! `up` and `demo`: a local cluster for trying out Roost.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::workspace::{PROFILE, Workspace, run};

/// Binaries that `up` and `demo` need. `chaos` and `bench` are built on demand.
const DEMO_BINARIES: [&str; 2] = ["roost", "demo"];

/// Builds the given workspace binaries and returns their directory. `options` are extra arguments
/// for cargo.
///
/// Cargo unifies the features of shared dependencies across the selected packages. This function
/// always selects the whole workspace, because with fewer packages the next command would recompile
/// some dependencies.
pub(crate) fn build(workspace: &Workspace, binaries: &[&str], options: &[&str]) -> Result<PathBuf> {
    let mut cargo = workspace.cargo();
    cargo.args(["build", "--locked", "--workspace", "--profile", PROFILE]);
    cargo.args(options);
    for binary in binaries {
        cargo.args(["--bin", binary]);
    }
    run(&mut cargo)?;
    Ok(workspace.binaries())
}

/// Runs the demo: messages are accepted, a node is killed, and nothing is lost.
pub(crate) fn demo(workspace: &Workspace) -> Result<()> {
    let binaries = build(workspace, &DEMO_BINARIES, &[])?;
    run(Command::new(binaries.join("demo")).env("ROOST_BIN", binaries.join("roost")))
        .context("the demo failed")
}

/// Replaces this process with `roost dev`, which serves the web app from the `web` directory.
pub(crate) fn dev(workspace: &Workspace, options: &[&str]) -> Result<()> {
    let roost = build(workspace, &DEMO_BINARIES, &[])?.join("roost");
    let path = roost.display();
    println!("\nStarting the development cluster.");
    let error = Command::new(&roost)
        .arg("dev")
        .args(options)
        .current_dir(&workspace.root)
        .exec();
    bail!("failed to start {path}: {error}")
}
