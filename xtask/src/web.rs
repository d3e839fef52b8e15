//! Builds the web app into a directory of static files that a node can serve.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use anyhow::Result;

use crate::system_packages::path_with_node;
use crate::workspace::{Profile, Workspace, run};

/// Directory of the web app and the TypeScript SDK that it is built on.
const WEB_DIR: &str = "web";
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
    let web_dir = workspace.root.join(WEB_DIR);
    let output_dir = workspace.target.join("web");
    // npm takes any name without a leading dot for a package.
    let installed_lockfile = web_dir.join("node_modules/.installed-lockfile");
    let lockfile = web_dir.join(LOCKFILE);
    if fs::read(&installed_lockfile).ok() != fs::read(&lockfile).ok() {
        let mut npm = command(workspace, "npm")?;
        let args = ["ci", "--ignore-scripts", "--no-audit", "--no-fund"];
        run(npm.args(args))?;
        fs::copy(&lockfile, &installed_lockfile)?;
    }
    run(command(workspace, "node")?
        .arg("build.mjs")
        .arg(&output_dir))?;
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
    run(command(workspace, "node")?.arg("test.mjs"))
}

/// Returns a `node` or `npm` command that runs in the web directory with a supported Node.js.
pub(crate) fn command(workspace: &Workspace, program: &str) -> Result<Command> {
    let mut command = Command::new(program);
    command.env("PATH", path_with_node(&workspace.target)?);
    command.current_dir(workspace.root.join(WEB_DIR));
    Ok(command)
}
