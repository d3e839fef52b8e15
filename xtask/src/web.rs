//! The chat for browsers, as one directory of files that a node can serve.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;

use crate::packages::{ensure_javascript, path_with_node};
use crate::workspace::{Workspace, run};

/// The chat, and the library that it is built on.
const CHAT: &str = "web";
const LOCKFILE: &str = "package-lock.json";

/// Builds the directory beside the binaries, where nodes find it, and returns it.
///
/// # Errors
///
/// When npm is missing and cannot be installed from here, or cannot fetch the packages of the lockfiles.
pub(crate) fn build(workspace: &Workspace) -> Result<PathBuf> {
    let chat = workspace.root.join(CHAT);
    let built = workspace.binaries().join("web");
    ensure_javascript()?;
    let installed = chat.join("node_modules").join(LOCKFILE);
    let wanted = chat.join(LOCKFILE);
    if fs::read(&installed).ok() != fs::read(&wanted).ok() {
        let mut npm = std::process::Command::new("npm");
        let words = ["ci", "--ignore-scripts", "--no-audit", "--no-fund"];
        run(npm.args(words).current_dir(&chat))?;
        fs::copy(&wanted, &installed)?;
    }
    run(std::process::Command::new("node")
        .arg("build.mjs")
        .arg(&built)
        .current_dir(&chat))?;
    Ok(built)
}

/// Runs the tests of the client library for browsers.
///
/// # Errors
///
/// As [`build`], or when a test fails.
pub(crate) fn test(workspace: &Workspace) -> Result<()> {
    build(workspace)?;
    let mut tests = std::process::Command::new("node");
    tests.env("PATH", path_with_node(&workspace.target)?);
    run(tests.arg("test.mjs").current_dir(workspace.root.join(CHAT)))
}
