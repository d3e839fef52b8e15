//! Builds the web app into a directory of static files that a node can serve.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;

use crate::packages::{ensure_javascript, path_with_node};
use crate::workspace::{Workspace, run};

/// Directory of the web app and the TypeScript SDK that it is built on.
const WEB_DIR: &str = "web";
const LOCKFILE: &str = "package-lock.json";

/// Builds the web app next to the binaries, where nodes find it, and returns its directory.
///
/// # Errors
///
/// Fails if npm is missing and cannot be installed, or cannot fetch the locked packages.
pub(crate) fn build(workspace: &Workspace) -> Result<PathBuf> {
    let web_dir = workspace.root.join(WEB_DIR);
    let output_dir = workspace.binaries().join("web");
    ensure_javascript()?;
    let installed = web_dir.join("node_modules").join(LOCKFILE);
    let lockfile = web_dir.join(LOCKFILE);
    if fs::read(&installed).ok() != fs::read(&lockfile).ok() {
        let mut npm = std::process::Command::new("npm");
        let args = ["ci", "--ignore-scripts", "--no-audit", "--no-fund"];
        run(npm.args(args).current_dir(&web_dir))?;
        fs::copy(&lockfile, &installed)?;
    }
    run(std::process::Command::new("node")
        .arg("build.mjs")
        .arg(&output_dir)
        .current_dir(&web_dir))?;
    Ok(output_dir)
}

/// Runs the TypeScript SDK's tests.
///
/// # Errors
///
/// Fails if [`build`] or a test fails.
pub(crate) fn test(workspace: &Workspace) -> Result<()> {
    build(workspace)?;
    let mut tests = std::process::Command::new("node");
    tests.env("PATH", path_with_node(&workspace.target)?);
    run(tests
        .arg("test.mjs")
        .current_dir(workspace.root.join(WEB_DIR)))
}
