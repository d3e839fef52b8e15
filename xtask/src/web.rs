//! Builds the web app into a directory of static files that a node can serve.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use anyhow::Result;

use crate::system_packages::path_with_node;
use crate::wasm;
use crate::workspace::{Profile, Workspace, run};

/// Lockfile of the npm workspace, which contains the web app and the TypeScript SDK.
const LOCKFILE: &str = "package-lock.json";

/// Builds the web app, once per process, and returns its directory. Nodes find it through a link
/// next to the binaries of each profile.
///
/// # Errors
///
/// Fails if npm is missing and cannot be installed, or cannot fetch the locked packages.
pub(crate) fn build(workspace: &Workspace) -> Result<PathBuf> {
    static OUTPUT_DIR: OnceLock<PathBuf> = OnceLock::new();
    if let Some(output_dir) = OUTPUT_DIR.get() {
        return Ok(output_dir.clone());
    }
    let output_dir = workspace.target.join("web");
    // npm takes any name without a leading dot for a package.
    let installed_lockfile = workspace.root.join("node_modules/.installed-lockfile");
    let lockfile = workspace.root.join(LOCKFILE);
    if fs::read(&installed_lockfile).ok() != fs::read(&lockfile).ok() {
        let mut npm = command(workspace, "npm")?;
        let args = ["ci", "--ignore-scripts", "--no-audit", "--no-fund"];
        run(npm.args(args))?;
        fs::copy(&lockfile, &installed_lockfile)?;
    }
    run(command(workspace, "node")?
        .arg("web/build.mjs")
        .arg(&output_dir)
        .args(wasm::build(workspace)?))?;
    for profile in Profile::ALL {
        let link = workspace.target.join(profile.directory()).join("web");
        if !link.is_symlink() {
            // This creates the profile's directory, and removes any copy of the app from it.
            fs::create_dir_all(&link)?;
            fs::remove_dir_all(&link)?;
            symlink("../web", link)?;
        }
    }
    Ok(OUTPUT_DIR.get_or_init(|| output_dir).clone())
}

/// Runs Biome, the type checker and the TypeScript tests.
///
/// # Errors
///
/// Fails if [`build`] or a test fails.
pub(crate) fn test(workspace: &Workspace) -> Result<()> {
    build(workspace)?;
    run(command(workspace, "npm")?.arg("test"))
}

/// Returns a `node` or `npm` command that runs in the repository root with a supported Node.js.
pub(crate) fn command(workspace: &Workspace, program: &str) -> Result<Command> {
    let mut command = Command::new(program);
    command.env("PATH", path_with_node(&workspace.target)?);
    command.current_dir(&workspace.root);
    Ok(command)
}
