//! Third-party tools, installed on first use into the `tools` subdirectory of the target
//! directory.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::conda;
use crate::workspace::{Workspace, output, run};

/// A crate that provides a binary of the same name. The version must build with the workspace's
/// `rust-version`. Prefer one that conda-forge has, because compiling a tool takes minutes.
pub(crate) struct Tool {
    name: &'static str,
    version: &'static str,
}

const CARGO_NEXTEST: Tool = Tool {
    name: "cargo-nextest",
    version: "0.9.132",
};

pub(crate) const CARGO_DENY: Tool = Tool {
    name: "cargo-deny",
    version: "0.19.0",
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
        Ok(tool_command(workspace, &self.install(workspace)?))
    }

    fn install(&self, workspace: &Workspace) -> Result<PathBuf> {
        let Self { name, version } = *self;
        let root = workspace.target.join(format!("tools/{name}-{version}"));
        let binary = root.join("bin").join(name);
        if !binary.exists()
            && let Err(error) = conda::create(&root, &[&format!("{name}={version}")])
        {
            println!("compiling {name} {version}, because it cannot be downloaded: {error:#}");
            let mut cargo = workspace.cargo();
            // Without a target directory, cargo builds in a temporary one and then deletes it.
            cargo.env_remove("CARGO_TARGET_DIR");
            // A debug build compiles several times faster, and the tools only run for seconds.
            cargo.env("CARGO_PROFILE_DEV_DEBUG", "0");
            cargo.args(["install", "--locked", "--debug", "--force", "--root"]);
            run(cargo.arg(&root).args([name, "--version", version]))
                .with_context(|| format!("failed to install {name}"))?;
        }
        Ok(binary)
    }
}

/// Returns a `cargo nextest` command. Uses the installed nextest if `.config/nextest.toml` accepts
/// its version.
///
/// # Errors
///
/// See [`Tool::command`].
pub(crate) fn nextest(workspace: &Workspace) -> Result<Command> {
    let version_check = ["nextest", "show-config", "version"];
    let mut command = match output(workspace.cargo().args(version_check)) {
        Ok(_) => workspace.cargo(),
        Err(_) => workspace.command(CARGO_NEXTEST.install(workspace)?),
    };
    command.arg("nextest");
    Ok(command)
}

/// Returns a command that runs actionlint; see [`conda_tool`].
pub(crate) fn actionlint(workspace: &Workspace) -> Option<Command> {
    conda_tool(workspace, "actionlint", "actionlint=1.7")
}

/// Returns a command that runs Helm; see [`conda_tool`].
pub(crate) fn helm(workspace: &Workspace) -> Option<Command> {
    conda_tool(workspace, "helm", "kubernetes-helm=4")
}

/// Returns a command that runs lychee; see [`conda_tool`].
pub(crate) fn lychee(workspace: &Workspace) -> Option<Command> {
    conda_tool(workspace, "lychee", "lychee=0.23")
}

/// Returns a command that runs mdBook; see [`conda_tool`].
pub(crate) fn mdbook(workspace: &Workspace) -> Option<Command> {
    conda_tool(workspace, "mdbook", "mdbook=0.5")
}

/// Returns the path of the SeaweedFS binary: `ROOST_WEED`, or a download from conda-forge.
///
/// # Errors
///
/// Fails if the download fails.
pub(crate) fn seaweedfs(workspace: &Workspace) -> Result<PathBuf> {
    let prefix = workspace.target.join("tools/seaweedfs");
    let binary = std::env::var_os("ROOST_WEED").map_or(prefix.join("bin/weed"), PathBuf::from);
    if !binary.exists() {
        conda::create(&prefix, &["seaweedfs=4"]).context("set ROOST_WEED to a SeaweedFS binary")?;
    }
    Ok(binary)
}

/// Returns a command that runs a tool in the workspace root, or `None` if it is neither on the
/// `PATH` nor installable from conda-forge.
fn conda_tool(workspace: &Workspace, name: &str, package: &str) -> Option<Command> {
    let prefix = workspace.target.join("tools").join(name);
    let binary = prefix.join("bin").join(name);
    let find = |binary: &Path| {
        let help = output(Command::new(binary).arg("--help"));
        help.ok().map(|_| tool_command(workspace, binary))
    };
    find(Path::new(name)).or_else(|| find(&binary)).or_else(|| {
        let result = conda::create(&prefix, &[package]);
        result.inspect_err(|error| println!("{error:#}")).ok()?;
        find(&binary)
    })
}

fn tool_command(workspace: &Workspace, binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command.current_dir(&workspace.root);
    command
}
