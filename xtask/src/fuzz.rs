//! `fuzz`: uses libFuzzer to search for inputs that make a decoder panic.
//!
//! The targets are in the `fuzz` package, whose tests run some inputs without libFuzzer on every
//! `cargo xtask test`. This command recompiles the workspace's own packages, but not their
//! dependencies or RocksDB, with coverage instrumentation (`tests/fuzz/rustc_wrapper.sh`).

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::workspace::{Workspace, output, run};

/// Default run time per target.
const DEFAULT_SECONDS: u64 = 60;
/// Prefix of the libFuzzer output line that reports the number of inputs tried.
const INPUT_COUNT_PREFIX: &str = "stat::number_of_executed_units:";
/// Options for libFuzzer: value profiling, and limits on input length (bytes), memory (MiB) and
/// time per input (seconds).
const LIBFUZZER_OPTIONS: [&str; 4] = [
    "-max_len=4096",
    "-use_value_profile=1",
    "-rss_limit_mb=2048",
    "-timeout=60",
];

/// Runs one target or all of them, depending on `options`.
///
/// # Errors
///
/// Fails if an input makes a target panic. The error points to the input file.
pub(crate) fn run_with(workspace: &Workspace, options: &[&str]) -> Result<()> {
    let (seconds, target) = match options {
        ["--seconds", seconds, rest @ ..] => (seconds.parse()?, rest),
        rest => (DEFAULT_SECONDS, rest),
    };
    match target {
        [] => run_all(workspace, seconds),
        [target] if !target.starts_with('-') => {
            let binary = build(workspace)?;
            run_target(workspace, &binary, target, seconds)
        }
        _ => bail!("usage: cargo xtask fuzz [--seconds N] [TARGET]"),
    }
}

/// Runs each target for `seconds`. A failure does not stop the remaining targets.
///
/// # Errors
///
/// See [`run_with`].
pub(crate) fn run_all(workspace: &Workspace, seconds: u64) -> Result<()> {
    let binary = build(workspace)?;
    let targets = output(&mut Command::new(&binary))?;
    ensure!(!targets.is_empty(), "no fuzz targets found");
    let mut failures = Vec::new();
    for target in targets.lines() {
        if let Err(error) = run_target(workspace, &binary, target, seconds) {
            println!("{error:#}");
            failures.push(target);
        }
    }
    ensure!(
        failures.is_empty(),
        "fuzz targets failed: {}",
        failures.join(", ")
    );
    Ok(())
}

fn build(workspace: &Workspace) -> Result<std::path::PathBuf> {
    let mut cargo = workspace.compile("build");
    cargo
        .args(["--features", "roost-fuzz/libfuzzer", "--bin", "fuzz"])
        .env(
            "RUSTC_WORKSPACE_WRAPPER",
            workspace.root.join("tests/fuzz/rustc_wrapper.sh"),
        );
    run(&mut cargo)?;
    Ok(workspace.binaries().join("fuzz"))
}

/// Runs one target. Its corpus (which seeds the next run), failing inputs and log are stored in
/// `fuzz/TARGET` in the target directory.
fn run_target(workspace: &Workspace, binary: &Path, target: &str, seconds: u64) -> Result<()> {
    let directory = workspace.target.join("fuzz").join(target);
    fs::create_dir_all(&directory)?;
    let log = directory.join("log");
    let status = Command::new(binary)
        .current_dir(&directory)
        .env("ROOST_FUZZ_TARGET", target)
        .args(["corpus", "-print_final_stats=1"])
        .arg(format!("-max_total_time={seconds}"))
        .args(LIBFUZZER_OPTIONS)
        .stderr(File::create(&log)?)
        .status()
        .with_context(|| format!("failed to start {}", binary.display()))?;
    let text = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
    if status.success() {
        let input_count = text
            .lines()
            .find_map(|line| line.strip_prefix(INPUT_COUNT_PREFIX));
        println!("{target}: {} inputs", input_count.unwrap_or("no").trim());
        return Ok(());
    }
    let panic = text
        .lines()
        .skip_while(|line| !line.contains("panicked at"));
    let panic: Vec<&str> = panic.take(3).collect();
    bail!(
        "{target} failed: {}\nThe failing input is the newest file in {}, next to the log",
        panic.join(" "),
        directory.display()
    )
}
