//! Third-party linters, installed on first use into the `tools` subdirectory of the target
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
        let installed = output(tool_command(workspace, &binary).arg("--version"));
        if !installed.is_ok_and(|text| text.split_whitespace().any(|word| word == version)) {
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

/// Returns a command that runs actionlint in the workspace root, or `None` if it is neither on the
/// `PATH` nor installable with `micromamba`.
pub(crate) fn actionlint(workspace: &Workspace) -> Option<Command> {
    let prefix = workspace.target.join("tools/actionlint");
    let binary = prefix.join("bin/actionlint");
    let find = |binary: &Path| {
        let version = output(Command::new(binary).arg("--version"));
        version.ok().map(|_| tool_command(workspace, binary))
    };
    find(Path::new("actionlint"))
        .or_else(|| find(&binary))
        .or_else(|| {
            let mut conda = Command::new("micromamba");
            conda.args(["create", "--quiet", "--yes", "-c", "conda-forge"]);
            run(conda.args(["actionlint=1.7", "--prefix"]).arg(&prefix)).ok()?;
            find(&binary)
        })
}

fn tool_command(workspace: &Workspace, binary: &Path) -> Command {
    let mut command = Command::new(binary);
    // With `CARGO` set, cargo-machete may assume that its first argument is a subcommand name.
    command.current_dir(&workspace.root).env_remove("CARGO");
    command
}
