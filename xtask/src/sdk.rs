//! Builds the native SDK: the shared library, and a JVM library with its Kotlin bindings.

use std::env::consts::{DLL_PREFIX, DLL_SUFFIX};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::system_packages::{JNA_JAR, ensure_java};
use crate::workspace::{PROFILE, Workspace, run};

/// The Kotlin compiler's package on conda-forge.
const KOTLIN_PACKAGE: &str = "kotlin=2.3.20";

/// Builds the SDK and the example client, and returns the directory that contains them and the
/// libraries that they need.
///
/// # Errors
///
/// Fails if a tool cannot be installed or the build fails.
pub(crate) fn build(workspace: &Workspace) -> Result<PathBuf> {
    ensure_java()?;
    let (kotlin, out) = (kotlin_home(workspace)?, workspace.target.join("sdk"));
    fs::create_dir_all(&out)?;
    run(workspace.cargo().args([
        "build",
        "--locked",
        "-p",
        "roost-sdk-ffi",
        "--profile",
        PROFILE,
    ]))?;
    let library = workspace
        .binaries()
        .join(format!("{DLL_PREFIX}roost_sdk_ffi{DLL_SUFFIX}"));
    let mut generate = bindgen(workspace)?;
    generate.args([
        "generate",
        "--language",
        "kotlin",
        "--no-format",
        "--out-dir",
    ]);
    run(generate.arg(out.join("kotlin")).arg(&library))?;

    let mut jars = vec![
        PathBuf::from(JNA_JAR),
        kotlin.join("lib/kotlin-stdlib.jar"),
        kotlin.join("lib/kotlinx-coroutines-core-jvm.jar"),
    ];
    for file in jars.iter().chain([&library]) {
        fs::copy(file, out.join(file.file_name().unwrap_or_default()))
            .with_context(|| format!("failed to copy {}", file.display()))?;
    }
    for (jar, sources) in [
        (
            "roost.jar",
            vec![out.join("kotlin"), workspace.root.join("sdk/kotlin")],
        ),
        (
            "example.jar",
            vec![workspace.root.join("docs/examples/kotlin")],
        ),
    ] {
        let mut compile = Command::new(kotlin.join("bin/kotlinc"));
        compile
            .args(["-nowarn", "-cp"])
            .arg(std::env::join_paths(&jars)?);
        run(compile.args(sources).arg("-d").arg(out.join(jar)))?;
        jars.push(out.join(jar));
    }
    Ok(out)
}

/// Returns `KOTLIN_HOME`, or else a compiler that it installs with `micromamba`.
///
/// # Errors
///
/// Fails if neither is available.
pub(crate) fn kotlin_home(workspace: &Workspace) -> Result<PathBuf> {
    if let Some(home) = std::env::var_os("KOTLIN_HOME") {
        return Ok(home.into());
    }
    let prefix = workspace.target.join("tools/kotlin");
    let home = prefix.join("libexec/kotlin");
    if !home.exists() {
        let mut conda = Command::new("micromamba");
        conda.args([
            "create",
            "--quiet",
            "--yes",
            "--no-deps",
            "-c",
            "conda-forge",
        ]);
        run(conda.args([KOTLIN_PACKAGE, "--prefix"]).arg(&prefix))
            .context("set KOTLIN_HOME to a Kotlin 2 compiler, or install micromamba")?;
    }
    Ok(home)
}

/// Returns UniFFI's generator, in the version that the library uses.
fn bindgen(workspace: &Workspace) -> Result<Command> {
    let (version, root) = (
        workspace.locked_version("uniffi")?,
        workspace.target.join("tools"),
    );
    let mut install = workspace.cargo();
    install.args([
        "install",
        "--locked",
        "--debug",
        "uniffi",
        "--features",
        "cli",
        "--version",
        &version,
    ]);
    run(install.arg("--root").arg(&root))?;
    let mut command = Command::new(root.join("bin/uniffi-bindgen"));
    command.current_dir(&workspace.root);
    Ok(command)
}
