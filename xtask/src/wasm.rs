//! Builds the WebAssembly module with which the TypeScript SDK encrypts.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::conda;
use crate::workspace::{Workspace, output, run};

const TARGET: &str = "wasm32-unknown-unknown";
/// The newest compiler for which conda-forge has the target.
const CONDA_RUST_VERSION: &str = "1.96.0";

/// Builds the module and returns its path, or `None` if there is no compiler for it.
///
/// # Errors
///
/// Fails if the compilation does.
pub(crate) fn build(workspace: &Workspace) -> Result<Option<PathBuf>> {
    let rustc = match compiler(workspace) {
        Ok(rustc) => rustc,
        Err(error) => {
            println!(
                "warning: the web app will offer only unencrypted accounts. For end-to-end \
                 encryption, run `rustup target add {TARGET}`. ({error:#})"
            );
            return Ok(None);
        }
    };
    // With a directory of its own, this build neither waits for nor invalidates the native one.
    let directory = workspace.target.join("wasm");
    let mut cargo = workspace.cargo();
    cargo
        .env("CARGO_TARGET_DIR", &directory)
        .env("RUSTC", rustc);
    cargo.env_remove("CARGO_ENCODED_RUSTFLAGS");
    cargo.env("RUSTFLAGS", r#"--cfg getrandom_backend="custom""#);
    cargo.args([
        "build",
        "--locked",
        "--quiet",
        "--package=roost-encryption-wasm",
    ]);
    run(cargo.args(["--profile=wasm", "--target", TARGET]))?;
    Ok(Some(
        directory
            .join(TARGET)
            .join("wasm/roost_encryption_wasm.wasm"),
    ))
}

/// Returns a `rustc` that has the target: the default one if possible, or else conda-forge's.
fn compiler(workspace: &Workspace) -> Result<PathBuf> {
    let prefix = workspace
        .target
        .join(format!("tools/rust-{CONDA_RUST_VERSION}"));
    let (default, downloaded) = (PathBuf::from("rustc"), prefix.join("bin/rustc"));
    let has_target = |rustc: &PathBuf| {
        let query = ["--print=target-libdir", "--target", TARGET];
        let directory = output(workspace.command(rustc).args(query));
        directory.is_ok_and(|it| PathBuf::from(it.trim()).exists())
    };
    if let Some(rustc) = [&default, &downloaded]
        .into_iter()
        .find(|it| has_target(it))
    {
        return Ok(rustc.clone());
    }
    let mut rustup = Command::new("rustup");
    rustup
        .current_dir(&workspace.root)
        .args(["target", "add", TARGET]);
    if output(&mut rustup).is_ok() && has_target(&default) {
        return Ok(default);
    }
    let version = output(Command::new("rustc").arg("-vV"))?;
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    let host = host.context("rustc does not name its host")?;
    // The dependencies of `rust` are a C toolchain, which the system already has.
    let packages = [
        "rust".to_owned(),
        format!("rust-std-{host}"),
        format!("rust-std-{TARGET}"),
    ];
    let [rust, host, target] = packages.map(|name| format!("{name}={CONDA_RUST_VERSION}"));
    conda::create(&prefix, &["--no-deps", &rust, &host, &target])?;
    output(Command::new(&downloaded).arg("--version"))?;
    Ok(downloaded)
}
