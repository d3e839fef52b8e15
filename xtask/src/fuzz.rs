//! `fuzz`: libFuzzer searches for inputs that make a decoder panic.
//!
//! The package `fuzz` has the targets. Its test plays some inputs without libFuzzer in every `cargo xtask test`. Here the
//! workspace's own packages are compiled again, with coverage counters (`fuzz/rustc.sh`); dependencies and RocksDB are not.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::workspace::{PROFILE, Workspace, output, run};

/// How long each target runs by default.
const DEFAULT_SECONDS: u64 = 60;
/// The line of libFuzzer that tells how many inputs it has tried.
const INPUT_COUNT_PREFIX: &str = "stat::number_of_executed_units:";
/// libFuzzer's options: it also follows how close compared values are, and has limits for the length of an input in bytes, for
/// memory in MiB and for the time of an input in seconds.
const LIBFUZZER_OPTIONS: [&str; 4] = [
    "-max_len=4096",
    "-use_value_profile=1",
    "-rss_limit_mb=2048",
    "-timeout=60",
];

/// Runs one target or all, as the options say.
///
/// # Errors
///
/// When an input makes a target panic. The error names its file.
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

/// Runs each target for some seconds. A failure does not stop the targets after it.
///
/// # Errors
///
/// As [`run_with`].
pub(crate) fn run_all(workspace: &Workspace, seconds: u64) -> Result<()> {
    let binary = build(workspace)?;
    let targets = output(&mut Command::new(&binary))?;
    ensure!(!targets.is_empty(), "there are no targets");
    let mut failures = Vec::new();
    for target in targets.lines() {
        if let Err(error) = run_target(workspace, &binary, target, seconds) {
            println!("{error:#}");
            failures.push(target);
        }
    }
    ensure!(failures.is_empty(), "failed: {}", failures.join(", "));
    Ok(())
}

fn build(workspace: &Workspace) -> Result<std::path::PathBuf> {
    let mut cargo = workspace.cargo();
    cargo
        .args(["build", "--locked", "--workspace", "--profile", PROFILE])
        .args(["--features", "roost-fuzz/libfuzzer", "--bin", "fuzz"])
        .env(
            "RUSTC_WORKSPACE_WRAPPER",
            workspace.root.join("fuzz/rustc.sh"),
        );
    run(&mut cargo)?;
    Ok(workspace.binaries().join("fuzz"))
}

/// Everything of a target is in `fuzz/TARGET` in the target directory: the inputs that reached new code, which the next run
/// begins with, those that failed, and the log.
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
        .with_context(|| format!("cannot start {}", binary.display()))?;
    let text = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
    if status.success() {
        let inputs = text
            .lines()
            .find_map(|line| line.strip_prefix(INPUT_COUNT_PREFIX));
        println!("{target}: {} inputs", inputs.unwrap_or("no").trim());
        return Ok(());
    }
    let panic = text
        .lines()
        .skip_while(|line| !line.contains("panicked at"));
    let panic: Vec<&str> = panic.take(3).collect();
    bail!(
        "{target} failed: {}\nThe input is the newest file in {}; the log is beside it",
        panic.join(" "),
        directory.display()
    )
}
