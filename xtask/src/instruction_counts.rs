//! `counts`: compares the instruction counts of the hot paths with the committed baselines.
//!
//! A benchmark is a test in an `instruction_counts` module: single-threaded, with an in-memory
//! store and a fixed workload. valgrind runs it and counts the instructions executed inside
//! `count_instructions`. The count does not depend on machine load, so it reveals changes of a few
//! percent that timing would miss.

use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::system_packages;
use crate::workspace::{NODE_TESTS, Workspace, output};

/// Path of the baseline file, relative to the checkout.
const BASELINE_FILE: &str = "node/instruction-counts.txt";
/// Architecture of the baselines. Other CPUs have different instruction sets.
const BASELINE_ARCH: &str = "x86_64";
/// Substring of every benchmark's name.
const BENCHMARK_MARKER: &str = "instruction_counts::";
/// Allowed deviation from the baseline, in percent.
const TOLERANCE_PERCENT: f64 = 5.0;
/// Allowed deviation if the baselines come from another compiler, which generates slightly
/// different code.
const OTHER_COMPILER_TOLERANCE_PERCENT: f64 = 25.0;

/// Allocator settings that make the counts deterministic by disabling periodic work: releasing
/// pages, and garbage-collecting thread caches after a certain number of allocated bytes.
const DETERMINISTIC_MALLOC_CONF: &str =
    "dirty_decay_ms:-1,muzzy_decay_ms:-1,tcache_gc_incr_bytes:1099511627776";

/// Instruction counts by benchmark.
type Counts = BTreeMap<String, u64>;

/// Runs all benchmarks and compares them with their baselines.
///
/// # Errors
///
/// Fails if a benchmark exceeds its baseline by more than the tolerance, has no baseline, or fails
/// to run.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let Some(current) = run_all_benchmarks(workspace)? else {
        return Ok(());
    };
    let path = workspace.root.join(BASELINE_FILE);
    let baselines = fs::read_to_string(path).with_context(|| {
        format!("failed to read {BASELINE_FILE}; create it with `cargo xtask counts --accept`")
    })?;
    let (compiler, baselines) = parse_baselines(&baselines)?;
    let current_compiler = compiler_version()?;
    let mut tolerance = TOLERANCE_PERCENT;
    if compiler != current_compiler {
        tolerance = OTHER_COMPILER_TOLERANCE_PERCENT;
        println!(
            "warning: {BASELINE_FILE} was generated with {compiler}, but the current compiler is \
             {current_compiler}; only increases above {tolerance}% will fail the check"
        );
    }
    let Comparison { table, failures } = compare(&baselines, &current, tolerance);
    print!("{table}");
    if failures.is_empty() {
        return Ok(());
    }
    bail!(
        "{}\nRun `callgrind_annotate {}/BENCHMARK` for details. To accept the change, run `cargo \
         xtask counts --accept` and commit {BASELINE_FILE} with an explanation",
        failures.join("\n"),
        profile_dir(workspace).display()
    )
}

/// Runs all benchmarks and saves the counts as the new baselines.
///
/// # Errors
///
/// Fails if a benchmark fails or the file cannot be written.
pub(crate) fn accept(workspace: &Workspace) -> Result<()> {
    let Some(current) = run_all_benchmarks(workspace)? else {
        return Ok(());
    };
    let path = workspace.root.join(BASELINE_FILE);
    let previous = fs::read_to_string(&path).unwrap_or_default();
    let previous = parse_baselines(&previous).map(|(_, baselines)| baselines);
    print!(
        "{}",
        compare(&previous.unwrap_or_default(), &current, TOLERANCE_PERCENT).table
    );
    fs::write(path, format_baselines(&compiler_version()?, &current))
        .with_context(|| format!("failed to write {BASELINE_FILE}"))?;
    println!("wrote {BASELINE_FILE}; remember to commit it");
    Ok(())
}

/// Runs all benchmarks. On an architecture without baselines, prints a note and returns `None`.
fn run_all_benchmarks(workspace: &Workspace) -> Result<Option<Counts>> {
    if ARCH != BASELINE_ARCH {
        println!("skipped: instruction count baselines exist only for {BASELINE_ARCH}");
        return Ok(None);
    }
    let has_valgrind = output(Command::new("valgrind").arg("--version")).is_ok();
    system_packages::install(if has_valgrind { &[] } else { &["valgrind"] })?;
    let profiles = profile_dir(workspace);
    fs::create_dir_all(&profiles)?;
    let mut counts = Counts::new();
    let binary = test_binary(workspace)?;
    let tests = output(Command::new(&binary).arg("--list"))?;
    let tests = tests.lines().filter_map(|line| line.strip_suffix(": test"));
    for benchmark in tests.filter(|name| name.contains(BENCHMARK_MARKER)) {
        let count = run_benchmark(&binary, benchmark, &profiles.join(benchmark));
        counts.insert(benchmark.to_owned(), count.context(benchmark.to_owned())?);
    }
    ensure!(!counts.is_empty(), "no tests match {BENCHMARK_MARKER}");
    Ok(Some(counts))
}

/// Builds and returns the test binary that contains the benchmarks.
fn test_binary(workspace: &Workspace) -> Result<PathBuf> {
    let mut build = workspace.compile("test");
    build
        .args(["--no-run", "--test", NODE_TESTS])
        .arg("--message-format=json-render-diagnostics")
        .stderr(Stdio::inherit());
    let messages = output(&mut build)?;
    // Cargo also reports the regular binaries that it builds for the tests.
    let tests = messages
        .lines()
        .filter(|line| line.contains(r#""kind":["test"]"#));
    tests
        .filter_map(|line| line.split_once(r#""executable":""#))
        .find_map(|(_, rest)| rest.split('"').next().map(PathBuf::from))
        .context("cargo did not build the test binary")
}

/// Returns the directory for the benchmarks' callgrind profiles, which are kept until the next run.
fn profile_dir(workspace: &Workspace) -> PathBuf {
    workspace.target.join("counts")
}

fn run_benchmark(binary: &Path, benchmark: &str, profile: &Path) -> Result<u64> {
    let mut valgrind = Command::new("valgrind");
    valgrind
        .env("MALLOC_CONF", DETERMINISTIC_MALLOC_CONF)
        .args(["--tool=callgrind", "--toggle-collect=*count_instructions*"])
        .arg(format!("--callgrind-out-file={}", profile.display()))
        .arg(binary)
        .args([benchmark, "--exact", "--nocapture", "--test-threads=1"]);
    output(&mut valgrind)?;
    let profile = fs::read_to_string(profile)?;
    let total = profile
        .lines()
        .find_map(|line| line.strip_prefix("totals: "));
    let total = total.and_then(|total| total.trim().parse().ok());
    total
        .filter(|&total| total > 0)
        .context("no instructions were counted: does the benchmark call count_instructions?")
}

fn compiler_version() -> Result<String> {
    Ok(output(Command::new("rustc").arg("--version"))?
        .trim()
        .to_owned())
}

/// Formats the contents of [`BASELINE_FILE`]: the compiler version, then one line per benchmark.
fn format_baselines(compiler: &str, counts: &Counts) -> String {
    let lines = counts
        .iter()
        .map(|(benchmark, count)| format!("{count:>12} {benchmark}\n"));
    format!(
        "# Instruction counts per benchmark; see docs/internals/performance.md. Generated by `cargo xtask \
         counts --accept`.\n{compiler}\n{}",
        lines.collect::<String>()
    )
}

fn parse_baselines(text: &str) -> Result<(&str, Counts)> {
    let mut lines = text.lines().filter(|line| !line.starts_with('#'));
    let compiler = lines.next().context("the compiler version is missing")?;
    let counts = lines.map(|line| {
        let (count, benchmark) = line.trim().split_once(' ')?;
        Some((benchmark.to_owned(), count.parse().ok()?))
    });
    let counts: Option<Counts> = counts.collect();
    let counts = counts.with_context(|| {
        format!("{BASELINE_FILE} has a malformed line; expected a count and a benchmark name")
    })?;
    Ok((compiler, counts))
}

struct Comparison {
    table: String,
    failures: Vec<String>,
}

fn compare(baselines: &Counts, current: &Counts, tolerance: f64) -> Comparison {
    let benchmarks: BTreeSet<&String> = baselines.keys().chain(current.keys()).collect();
    let width = benchmarks
        .iter()
        .map(|benchmark| benchmark.len())
        .max()
        .unwrap_or(0);
    let mut table = format!(
        "{:width$}  {:>12}  {:>12}\n",
        "instructions", "baseline", "current"
    );
    let mut failures = Vec::new();
    for benchmark in benchmarks {
        let baseline = baselines.get(benchmark);
        let count = current.get(benchmark);
        let cell = |count: Option<&u64>| count.map_or("-".to_owned(), ToString::to_string);
        let remark = match (baseline, count) {
            (Some(&baseline), Some(&count)) => {
                let change = (count as f64 / baseline as f64 - 1.0) * 100.0;
                if change > tolerance {
                    failures.push(format!(
                        "{benchmark} executes {change:.1}% more instructions"
                    ));
                }
                if change < -tolerance {
                    format!("{change:+.1}%: improved; run `cargo xtask counts --accept`")
                } else {
                    format!("{change:+.1}%")
                }
            }
            _ => {
                failures.push(format!(
                    "{benchmark} is missing from either {BASELINE_FILE} or the tests"
                ));
                String::new()
            }
        };
        let baseline = cell(baseline);
        let count = cell(count);
        table += &format!("{benchmark:width$}  {baseline:>12}  {count:>12}  {remark}\n");
    }
    Comparison { table, failures }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(entries: &[(&str, u64)]) -> Counts {
        let entries = entries
            .iter()
            .map(|(benchmark, count)| ((*benchmark).to_owned(), *count));
        entries.collect()
    }

    #[test]
    fn baselines_round_trip() -> Result<()> {
        let baselines = counts(&[
            ("a::instruction_counts::b", 7),
            ("a::instruction_counts::c", 123_456_789_012_345),
        ]);
        assert_eq!(
            parse_baselines(&format_baselines("rustc 1", &baselines))?,
            ("rustc 1", baselines)
        );
        assert!(parse_baselines("").is_err());
        assert!(parse_baselines("rustc 1\n12 a\nb").is_err());
        Ok(())
    }

    #[test]
    fn only_regressions_and_unmatched_benchmarks_fail() {
        let baselines = counts(&[
            ("gone", 1),
            ("less", 1_000),
            ("more", 1_000),
            ("same", 1_000),
        ]);
        let current = counts(&[("less", 900), ("more", 1_051), ("new", 1), ("same", 1_049)]);
        let Comparison { table, failures } = compare(&baselines, &current, 5.0);
        let failed: Vec<_> = failures
            .iter()
            .filter_map(|c| c.split(' ').next())
            .collect();
        assert_eq!(failed, ["gone", "more", "new"]);
        let suggestions = table.lines().filter(|line| line.contains("--accept"));
        assert!(suggestions.eq(table.lines().filter(|line| line.starts_with("less"))));
        assert_eq!(compare(&baselines, &baselines, 5.0).failures, [""; 0]);
    }
}
