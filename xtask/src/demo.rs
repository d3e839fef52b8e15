//! `up` and `demo`: a cluster to try out.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::workspace::{PROFILE, Workspace, run};

/// The binaries for a first run. `chaos` and `bench` are built when they are needed.
const DEMO_BINARIES: [&str; 2] = ["roost", "demo"];

/// Builds these binaries of the workspace and returns their directory. `options` are further arguments for cargo.
///
/// Cargo compiles shared dependencies with the features that the chosen packages need. So the whole workspace is always
/// chosen: with fewer packages the next command would compile some dependencies again.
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

/// Replaces this process by `roost dev`, which serves the chat in the directory `web`.
pub(crate) fn dev(workspace: &Workspace, options: &[&str]) -> Result<()> {
    let roost = build(workspace, &DEMO_BINARIES, &[])?.join("roost");
    let path = roost.display();
    // `roost dev` prints the commands to type itself, because it knows its ports and directory.
    println!(
        "\nNow a cluster of three nodes runs here until Ctrl-C. The commands that it prints need this first:\n\n  \
         alias roost={path}\n"
    );
    let error = Command::new(&roost)
        .arg("dev")
        .args(options)
        .current_dir(&workspace.root)
        .exec();
    bail!("cannot start {path}: {error}")
}
