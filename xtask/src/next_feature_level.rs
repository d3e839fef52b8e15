//! Builds the "next" version: this checkout plus the example format change from `CONTRIBUTING.md`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace::{Workspace, output, run};

const PATCH: &str = "docs/examples/next-level.patch";
const BINARY: &str = "roost-next";

/// Checks that the example patch still applies.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let mut git = Command::new("git");
    git.args(["apply", "--check", PATCH])
        .current_dir(&workspace.root);
    run(&mut git)
        .with_context(|| format!("{PATCH} no longer applies: redo the change and save its diff"))
}

/// Builds a patched copy of the checkout and returns the path of its binary.
pub(crate) fn build(workspace: &Workspace) -> Result<PathBuf> {
    let root = &workspace.root;
    let copy = workspace.target.join("next");
    if copy.exists() {
        fs::remove_dir_all(&copy)?;
    }
    let files = output(Command::new("git").arg("ls-files").current_dir(root))?;
    for file in files.lines().filter(|file| root.join(file).is_file()) {
        let destination = copy.join(file);
        fs::create_dir_all(destination.parent().unwrap_or(&copy))?;
        fs::copy(root.join(file), destination)?;
    }
    let mut git = Command::new("git");
    // The copy may be inside the checkout, so keep git from discovering that repository.
    git.env("GIT_CEILING_DIRECTORIES", &workspace.target);
    run(git.arg("apply").arg(root.join(PATCH)).current_dir(&copy))?;

    // A different version and binary name let the copy share compiled dependencies without
    // overwriting this checkout's build.
    let version = env!("CARGO_PKG_VERSION");
    for file in ["Cargo.toml", "Cargo.lock"].map(|file| copy.join(file)) {
        let text = fs::read_to_string(&file)?;
        fs::write(
            file,
            text.replace(&format!("\"{version}\""), &format!("\"{version}+next\"")),
        )?;
    }
    let manifest = copy.join("node/cli/Cargo.toml");
    let binary = format!("[[bin]]\nname = \"{BINARY}\"\npath = \"src/main.rs\"\n");
    fs::write(&manifest, fs::read_to_string(&manifest)? + &binary)?;
    let mut cargo = workspace.cargo();
    cargo.args(["build", "--workspace", "--bin", BINARY]);
    cargo.args(["--profile", workspace.profile.name()]);
    run(cargo.arg("--manifest-path").arg(copy.join("Cargo.toml")))?;
    Ok(workspace.binaries().join(BINARY))
}
