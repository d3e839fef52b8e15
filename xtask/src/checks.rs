//! All CI checks, ordered so that cheap failures come first.
//!
//! The checks can run on any machine. They all compile the whole workspace in one profile, so they
//! share build artifacts. A failed check does not stop later ones, but tests are skipped if the
//! build fails.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::packages::{
    ensure_browser, ensure_javascript, ensure_openssl, ensure_prometheus, ensure_proxies,
    ensure_python, ensure_strace, ensure_xmpp_clients, is_root, path_with_node,
};
use crate::workspace::{FEATURES, NODE_TESTS, PROFILE, Workspace, format_command, output, run};
use crate::{chaos, dependencies, docs, fuzz, help, instruction_counts, next_level, rocksdb, web};

/// The package whose tests spawn processes. Its directory has the same name.
const PROCESS_TESTS: &str = "chaos-tests";
/// The suite in that package that is too slow for everyday runs.
const FULL_TESTS: &str = "full";
/// The suite in that package that mounts file systems and attaches to other processes.
const ROOT_TESTS: &str = "root";

/// Name prefixes of the node tests that run as separate checks.
const SIMULATION: &str = "simulation::";
const MUTATION_TESTS: &str = "mutation_tests::";

/// Scenarios that together cover every fault. A test next to the scenarios enforces this.
const ALL_FAULTS: &str = "smoke,wan,kill-half,kill-minority+pair+triple,accounts,backup-restore+mixed-versions,membership";

/// The scenarios that do not require root.
const ROOTLESS_FAULTS: &str =
    "rootless,wan,kill-half,kill-minority,accounts,backup-restore+mixed-versions,membership";

/// libFuzzer run time per target in a full run. The unit tests run fixed inputs in every run.
const FUZZ_SECONDS: u64 = 30;

/// Environment variable with the seed of randomized tests. `.cargo/config.toml` sets the default.
const SEED_VARIABLE: &str = "PROPTEST_RNG_SEED";

struct CheckResult {
    name: &'static str,
    elapsed: Duration,
    passed: bool,
}

/// Runs all checks, prints a summary, and returns whether all passed.
///
/// # Errors
///
/// Fails if the checkout cannot be read. A failed check is not an error.
pub(crate) fn run_all(workspace: &Workspace, full: bool) -> Result<bool> {
    // A plain `cargo build` before the first xtask run may already have compiled RocksDB.
    let rocksdb_builds = rocksdb::completed_builds(&workspace.target).len();
    let seed = full.then(random_seed);
    print_seed(seed);
    let mut results = vec![
        check("format", || {
            run(workspace.cargo().args(["fmt", "--all", "--check"]))
        }),
        check("dependencies", || dependencies::audit(workspace)),
        check("format change example", || next_level::check(workspace)),
        check("lints", || lints(workspace)),
    ];
    let build = check("build", || build(workspace));
    let built = build.passed;
    results.push(build);
    if built {
        let processes = integration_tests(&workspace.root.join(PROCESS_TESTS))?;
        let others = other_integration_tests(workspace)?;
        results.push(check("unit and property tests", || {
            unit_tests(workspace, &others, seed)
        }));
        results.push(check("web", || web::test(workspace)));
        results.push(check("instruction counts", || {
            instruction_counts::check(workspace)
        }));
        results.push(check("help", || help::check(workspace)));
        results.push(check("documentation", || docs::check(workspace)));
        results.push(check("documentation tests", || {
            documentation_tests(workspace)
        }));
        results.push(check("simulation", || simulation(workspace, seed)));
        results.push(check("mutation tests", || {
            node_tests(workspace, MUTATION_TESTS, &[])
        }));
        results.push(check("process tests", || {
            process_tests(workspace, processes, seed)
        }));
        results.push(check("chaos", || chaos_tests(workspace, full)));
        if full {
            results.push(check("fuzzing", || fuzz::run_all(workspace, FUZZ_SECONDS)));
        }
    }
    results.push(check("RocksDB compiled once", || {
        let compiled = rocksdb::completed_builds(&workspace.target).len();
        anyhow::ensure!(
            compiled <= rocksdb_builds,
            "RocksDB was recompiled: check that .cargo/config.toml includes .cargo/rocksdb.toml"
        );
        Ok(())
    }));
    print_summary(&results);
    print_seed(seed);
    Ok(results.iter().all(|check| check.passed))
}

/// Returns a 32-bit seed, so that tests can add offsets to it without overflow.
fn random_seed() -> u64 {
    RandomState::new().hash_one(()) >> 32
}

fn print_seed(seed: Option<u64>) {
    if let Some(seed) = seed {
        println!("random seed {seed}; reproduce a test with {SEED_VARIABLE}={seed}");
    }
}

fn check(name: &'static str, body: impl FnOnce() -> Result<()>) -> CheckResult {
    println!("\n== {name}");
    let start = Instant::now();
    let result = body();
    let elapsed = start.elapsed();
    if let Err(error) = &result {
        println!("{error:#}");
    }
    let passed = result.is_ok();
    println!(
        "== {name}: {} in {}",
        verdict(passed),
        format_duration(elapsed)
    );
    CheckResult {
        name,
        elapsed,
        passed,
    }
}

fn verdict(passed: bool) -> &'static str {
    if passed { "passed" } else { "FAILED" }
}

fn print_summary(results: &[CheckResult]) {
    println!("\n== summary");
    for CheckResult {
        name,
        elapsed,
        passed,
    } in results
    {
        println!(
            "{}  {name}, {}",
            verdict(*passed),
            format_duration(*elapsed)
        );
    }
    let total = results.iter().map(|check| check.elapsed).sum();
    println!("{} checks in {}", results.len(), format_duration(total));
}

/// Formats a duration for display, such as `4 min 09 s`.
fn format_duration(duration: Duration) -> String {
    match (duration.as_secs() / 60, duration.as_secs() % 60) {
        (0, _) => format!("{:.1} s", duration.as_secs_f64()),
        (minutes, seconds) => format!("{minutes} min {seconds:02} s"),
    }
}

fn lints(workspace: &Workspace) -> Result<()> {
    let mut clippy = workspace_command(workspace, "clippy");
    run(clippy.args([
        "--profile",
        PROFILE,
        "--all-targets",
        "--",
        "--deny",
        "warnings",
    ]))
}

/// Builds all targets, including tests, so that the binary has exactly the same dependencies as the
/// tests.
fn build(workspace: &Workspace) -> Result<()> {
    let mut build = workspace_command(workspace, "build");
    build.args(FEATURES);
    run(build.args(["--profile", PROFILE, "--all-targets"]))
}

fn unit_tests(workspace: &Workspace, integration: &[String], seed: Option<u64>) -> Result<()> {
    let mut tests = tests(workspace);
    tests.envs(seed.map(|seed| (SEED_VARIABLE, seed.to_string())));
    select_suites(tests.args(["--lib", "--bins"]), integration);
    run(tests.args(["--", "--skip", SIMULATION, "--skip", MUTATION_TESTS]))
}

fn documentation_tests(workspace: &Workspace) -> Result<()> {
    let mut tests = workspace_command(workspace, "test");
    tests.args(FEATURES);
    run(tests.args(["--profile", PROFILE, "--doc"]))
}

/// Runs 300 fixed seeds or, in a full run, 1,000 seeds starting at the random seed.
fn simulation(workspace: &Workspace, seed: Option<u64>) -> Result<()> {
    let (first, last) = seed.map_or((1, 300), |seed| (seed, seed + 999));
    let seeds = format!("{first}-{last}");
    println!("seeds {seeds}");
    let seeds = ("ROOST_SIMULATION_SEEDS", seeds.as_str());
    node_tests(workspace, SIMULATION, &[seeds])
}

/// Runs the node tests that match `filter` serially and shows their output, because they spawn
/// their own processes and report counts. Fails if none match, so that a renamed test does not look
/// like a pass.
fn node_tests(workspace: &Workspace, filter: &str, variables: &[(&str, &str)]) -> Result<()> {
    let tests = || {
        let mut tests = workspace_command(workspace, "test");
        tests.args(FEATURES);
        tests.args(["--profile", PROFILE, "--test", NODE_TESTS, "--", filter]);
        tests
    };
    let listing = output(tests().arg("--list"))?;
    anyhow::ensure!(listing.contains(": test"), "no tests match {filter}");
    let mut tests = tests();
    tests
        .args(["--include-ignored", "--nocapture", "--test-threads=1"])
        .envs(variables.iter().copied());
    run(&mut tests)
}

/// Runs the process tests. Fails if there are none, so that a missing suite does not look like a
/// pass. Only a full run has a `seed`.
fn process_tests(
    workspace: &Workspace,
    mut integration: Vec<String>,
    seed: Option<u64>,
) -> Result<()> {
    integration.retain(|name| can_run(name, seed.is_some(), is_root()));
    ensure_python()?;
    ensure_javascript()?;
    ensure_browser()?;
    ensure_xmpp_clients()?;
    ensure_openssl()?;
    ensure_prometheus()?;
    ensure_proxies()?;
    if integration.iter().any(|name| name == ROOT_TESTS) {
        ensure_strace()?;
    }
    anyhow::ensure!(
        !integration.is_empty(),
        "no tests found in {PROCESS_TESTS}/tests"
    );
    let mut tests = tests(workspace);
    tests.envs(seed.map(|seed| (SEED_VARIABLE, seed.to_string())));
    tests.env("ROOST_BIN", workspace.binaries().join("roost"));
    tests.env("ROOST_WEB", web::build(workspace)?);
    tests.env("PATH", path_with_node(&workspace.target)?);
    run(select_suites(&mut tests, &integration))
}

/// Runs every fault with a fixed seed. A full run repeats them for longer with another seed, and
/// adds an upgrade that changes formats. Without root, only the faults that do not require it run.
fn chaos_tests(workspace: &Workspace, full: bool) -> Result<()> {
    if !chaos::has_network_namespaces() {
        println!("skipped: network namespaces require root on this system; run as root");
        return Ok(());
    }
    let run_scenarios = |scenarios, seed, hold| {
        let args = ["--scenario", scenarios, "--seed", seed, "--hold", hold];
        chaos::run_with(workspace, &args)
    };
    if !is_root() {
        println!("skipped: faults that mount disks or limit memory; run as root");
        return run_scenarios(ROOTLESS_FAULTS, "1", "2");
    }
    run_scenarios(ALL_FAULTS, "1", "2")?;
    if full {
        run_scenarios(ALL_FAULTS, "2", "6")?;
        chaos::upgrade(workspace, &["--seed", "3"])
    } else {
        Ok(())
    }
}

/// Returns whether a suite can run. A skipped suite is reported and never counts as passed.
fn can_run(name: &str, full: bool, root: bool) -> bool {
    match name {
        FULL_TESTS if !full => println!("skipped: {name}, which is slow; add --full"),
        ROOT_TESTS if !root => println!("skipped: {name}, which mounts file systems; run as root"),
        _ => return true,
    }
    false
}

fn select_suites<'a>(tests: &'a mut Command, integration: &[String]) -> &'a mut Command {
    for name in integration {
        tests.args(["--test", name]);
    }
    println!("{}", format_command(tests));
    tests
}

/// Returns the test command: nextest if it is installed, otherwise `cargo test`.
fn tests(workspace: &Workspace) -> Command {
    if has_nextest(workspace) {
        let mut nextest = workspace.cargo();
        nextest.args([
            "nextest",
            "run",
            "--locked",
            "--workspace",
            "--no-fail-fast",
            "--cargo-profile",
            PROFILE,
        ]);
        nextest.args(FEATURES);
        return nextest;
    }
    let mut test = workspace_command(workspace, "test");
    test.args(FEATURES);
    test.args(["--no-fail-fast", "--profile", PROFILE]);
    test
}

fn has_nextest(workspace: &Workspace) -> bool {
    let mut version = workspace.cargo();
    version
        .args(["nextest", "--version"])
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    version.status().is_ok_and(|status| status.success())
}

fn workspace_command(workspace: &Workspace, command: &str) -> Command {
    let mut cargo = workspace.cargo();
    cargo.args([command, "--locked", "--workspace"]);
    cargo
}

/// Returns the integration tests of all other packages.
fn other_integration_tests(workspace: &Workspace) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for package in directories(&workspace.root)? {
        if package != PROCESS_TESTS && workspace.root.join(&package).join("Cargo.toml").exists() {
            names.extend(integration_tests(&workspace.root.join(package))?);
        }
    }
    Ok(names)
}

/// Returns the integration tests of a package, discovered as cargo does: `tests/NAME.rs` and
/// `tests/NAME/main.rs`.
fn integration_tests(package: &Path) -> Result<Vec<String>> {
    let tests = package.join("tests");
    if !tests.exists() {
        return Ok(Vec::new());
    }
    let mut names: Vec<String> = entries(&tests)?
        .into_iter()
        .filter_map(|name| test_name(&tests, &name))
        .collect();
    names.sort();
    Ok(names)
}

fn test_name(tests: &Path, entry: &str) -> Option<String> {
    match entry.strip_suffix(".rs") {
        Some(name) => Some(name.to_owned()),
        None => tests
            .join(entry)
            .join("main.rs")
            .exists()
            .then(|| entry.to_owned()),
    }
}

fn directories(root: &Path) -> Result<Vec<String>> {
    Ok(entries(root)?
        .into_iter()
        .filter(|name| root.join(name).is_dir())
        .collect())
}

fn entries(directory: &Path) -> Result<Vec<String>> {
    let entries =
        fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))?;
    Ok(entries
        .filter_map(Result::ok)
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_durations() {
        assert_eq!(format_duration(Duration::from_millis(1_240)), "1.2 s");
        assert_eq!(format_duration(Duration::from_secs(249)), "4 min 09 s");
    }

    #[test]
    fn skips_suites_that_cannot_run() {
        let suites = |full, root| ["full", "process", "root"].map(|name| can_run(name, full, root));
        assert_eq!(suites(false, false), [false, true, false]);
        assert_eq!(suites(false, true), [false, true, true]);
        assert_eq!(suites(true, true), [true, true, true]);
    }

    #[test]
    fn discovers_integration_tests_like_cargo() -> Result<()> {
        let package = std::env::temp_dir().join(format!("xtask-tests-{}", std::process::id()));
        fs::create_dir_all(package.join("tests/simulation"))?;
        fs::create_dir_all(package.join("tests/support"))?;
        for file in ["kill.rs", "simulation/main.rs", "support/mod.rs"] {
            fs::write(package.join("tests").join(file), "")?;
        }
        assert_eq!(integration_tests(&package)?, ["kill", "simulation"]);
        assert!(integration_tests(&package.join("tests"))?.is_empty());
        fs::remove_dir_all(package)?;
        Ok(())
    }
}
