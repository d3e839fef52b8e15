//! Third-party tools, installed on first use into the `tools` subdirectory of the target
//! directory.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace::{Workspace, output, run};

/// A crate that provides a binary of the same name. The version must build with the workspace's
/// `rust-version`.
pub(crate) struct Tool {
    name: &'static str,
    version: &'static str,
}

pub(crate) const CARGO_DENY: Tool = Tool {
    name: "cargo-deny",
    version: "0.22.3",
};

pub(crate) const CARGO_MACHETE: Tool = Tool {
    name: "cargo-machete",
    version: "0.9.2",
};

pub(crate) const CARGO_DEB: Tool = Tool {
    name: "cargo-deb",
    version: "3.8.0",
};

pub(crate) const CARGO_CYCLONEDX: Tool = Tool {
    name: "cargo-cyclonedx",
    version: "0.5.10",
};

impl Tool {
    /// Returns a command that runs the tool in the workspace root. Installs the pinned version if
    /// it is missing.
    ///
    /// # Errors
    ///
    /// Fails if the tool cannot be downloaded or compiled.
    pub(crate) fn command(&self, workspace: &Workspace) -> Result<Command> {
        let Self { name, version } = *self;
        let root = workspace.target.join("tools");
        let binary = root.join("bin").join(name);
        let installed = output(
            workspace
                .cargo()
                .args(["install", "--list", "--root"])
                .arg(&root),
        )?;
        if !installed.contains(&format!("{name} v{version}:")) {
            println!("installing {name} {version}");
            let mut cargo = workspace.cargo();
            // Without a target directory, cargo builds in a temporary one and then deletes it.
            cargo.env_remove("CARGO_TARGET_DIR");
            // A debug build compiles several times faster, and the tools only run for seconds.
            cargo.args(["install", "--locked", "--debug", "--force", "--root"]);
            run(cargo.arg(&root).args([name, "--version", version]))
                .with_context(|| format!("failed to install {name}"))?;
        }
        Ok(tool_command(workspace, &binary))
    }
}

/// Returns a command that runs actionlint; see [`conda_tool`].
pub(crate) fn actionlint(workspace: &Workspace) -> Option<Command> {
    conda_tool(workspace, "actionlint", "actionlint=1.7")
}

/// Returns a command that runs Helm; see [`conda_tool`].
pub(crate) fn helm(workspace: &Workspace) -> Option<Command> {
    conda_tool(workspace, "helm", "kubernetes-helm=4")
}

/// Returns a command that runs a tool in the workspace root, or `None` if it is neither on the
/// `PATH` nor installable with `micromamba`.
fn conda_tool(workspace: &Workspace, name: &str, package: &str) -> Option<Command> {
    let prefix = workspace.target.join("tools").join(name);
    let binary = prefix.join("bin").join(name);
    let find = |binary: &Path| {
        let help = output(Command::new(binary).arg("--help"));
        help.ok().map(|_| tool_command(workspace, binary))
    };
    find(Path::new(name)).or_else(|| find(&binary)).or_else(|| {
        let mut conda = Command::new("micromamba");
        conda.args(["create", "--quiet", "--yes", "-c", "conda-forge"]);
        run(conda.args([package, "--prefix"]).arg(&prefix)).ok()?;
        find(&binary)
    })
}

fn tool_command(workspace: &Workspace, binary: &Path) -> Command {
    let mut command = Command::new(binary);
    // With `CARGO` set, cargo-machete may assume that its first argument is a subcommand name.
    command.current_dir(&workspace.root).env_remove("CARGO");
    command
}
