//! Installs prebuilt packages from conda-forge. Every caller has a fallback or is optional.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result};

use crate::workspace::output;

/// Conda clients, fastest first.
const CLIENTS: [&str; 3] = ["micromamba", "mamba", "conda"];
/// Variables with the path of a client that the user's shell provides only as a function.
const CLIENT_VARIABLES: [&str; 2] = ["MAMBA_EXE", "CONDA_EXE"];

/// Replaces the directory `prefix` with a new environment. `args` are packages and options.
///
/// # Errors
///
/// Fails if there is no conda client or it cannot install the packages. It leaves no partial
/// environment behind.
pub(crate) fn create(prefix: &Path, args: &[&str]) -> Result<()> {
    let client = CLIENTS
        .into_iter()
        .map(Into::into)
        .chain(CLIENT_VARIABLES.into_iter().filter_map(env::var_os))
        .find(|client| output(Command::new(client).arg("--version")).is_ok())
        .context("micromamba, mamba and conda are not installed")?;
    println!("downloading {} from conda-forge", args.join(" "));
    remove(prefix)?;
    let mut create = Command::new(client);
    create.args(["create", "--quiet", "--yes", "--override-channels"]);
    create.args(["--channel", "conda-forge", "--prefix"]);
    let result = output(create.arg(prefix).args(args));
    if result.is_err() {
        remove(prefix)?;
    }
    result.map(drop)
}

fn remove(prefix: &Path) -> Result<()> {
    if prefix.exists() {
        fs::remove_dir_all(prefix).with_context(|| prefix.display().to_string())?;
    }
    Ok(())
}
