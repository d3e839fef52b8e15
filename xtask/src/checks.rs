//! `test`: the CI checks. [`CHECKS`] drives selection, execution order and the help text.
//!
//! The checks can run on any machine. They all compile the whole workspace in one profile, so they
//! share build artifacts. A failed check does not stop later ones, but tests are skipped if the
//! build fails.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::system_packages::{
    ensure_browsers, ensure_openssl, ensure_prometheus, ensure_proxies, ensure_python,
    ensure_strace, ensure_xmpp_clients, is_root, path_with_node,
};
use crate::workspace::{FEATURES, NODE_TESTS, PROFILE, Workspace, format_command, output, run};
use crate::{
    chaos, chart, dependency_checks, dist, doc_checks, fuzz, help, instruction_counts,
    next_feature_level, rocksdb, system_packages, tools, web,
};

/// The package whose tests spawn processes. Its directory has the same name.
const PROCESS_TESTS_PACKAGE: &str = "chaos-tests";
/// The suite in [`PROCESS_TESTS_PACKAGE`] that is too slow for everyday runs.
const FULL_SUITE: &str = "full";
/// The suite in [`PROCESS_TESTS_PACKAGE`] that mounts file systems and attaches to other processes.
const ROOT_SUITE: &str = "root";

/// Name prefixes of the node tests that run as separate checks.
const SIMULATION: &str = "simulation::";
const MUTATION_TESTS: &str = "mutation_tests::";
/// The simulation test that runs one random fault schedule per seed.
const SEEDED_SIMULATION: &str = "simulation::every_seed_upholds_all_guarantees";

/// Name prefix of the process tests that need browsers.
const BROWSER_TESTS: &str = "web_app::";

/// The scenario with the floods. It runs alone, because it saturates the CPU.
const FLOOD_SCENARIO: &str = "smoke";
/// Two lists of scenarios that run concurrently and take about equally long. Together with
/// [`FLOOD_SCENARIO`], they cover every fault; a test next to the scenario definitions enforces
/// this.
const CONCURRENT_SCENARIOS: [&str; 2] = [
    "kill-minority+pair+triple,accounts,history+shard-split+backup-restore+mixed-versions",
    "wan,kill-half,membership",
];

/// The scenarios that do not require root.
const ROOTLESS_SCENARIOS: &str = "rootless,wan,kill-half,kill-minority,accounts,history+shard-split+backup-restore+mixed-versions,membership";

/// The process tests that need a binary with the `failpoints` feature.
const FAILPOINT_TESTS: [&str; 3] = [
    "clock_skew::",
    "upgrades::feature_level_is_not_raised_while_a_node_is_down",
    "splits::cleaner_that_ignores_splits_is_detected",
];
/// Scenarios that do not need that feature. Snapshot corruption does, for the TLS keys.
const RELEASE_SCENARIOS: &str = "processes+partitions+disk-wipe+flipped-log+truncated-log+\
    flipped-tables+truncated-tables+flipped-tables-dead+truncated-tables-dead";

/// libFuzzer run time per target in a full run. In every run, the unit tests also exercise the
/// targets with fixed inputs.
const FUZZ_SECONDS: u64 = 30;

/// Environment variable with the seed of randomized tests. `.cargo/config.toml` sets the default.
const SEED_VARIABLE: &str = "PROPTEST_RNG_SEED";

/// Name of the check that [`Prerequisite::Build`] refers to.
const BUILD: &str = "build";

/// All checks, ordered so that cheap failures come first.
const CHECKS: &[Check] = &[
    Check {
        name: "format",
        description: "Rust formatting",
        min_mode: Some(Mode::Quick),
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| run(workspace.cargo().args(["fmt", "--all", "--check"])).map(passed),
    },
    Check {
        name: "dependencies",
        description: "Licenses, duplicate versions, unused dependencies and features",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| dependency_checks::audit(workspace).map(passed),
    },
    Check {
        name: "advisories",
        description: "Security advisories and yanked crates; needs internet access",
        min_mode: None,
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| dependency_checks::advisories(workspace).map(passed),
    },
    Check {
        name: "workflow",
        description: "GitHub Actions workflow, with actionlint",
        min_mode: Some(Mode::Full),
        prerequisite: Prerequisite::Sources,
        run: workflow,
    },
    Check {
        name: "next-level",
        description: "The example format change still applies",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| next_feature_level::check(workspace).map(passed),
    },
    Check {
        name: "lints",
        description: "Clippy, with warnings as errors",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| lints(workspace).map(passed),
    },
    Check {
        name: BUILD,
        description: "All binaries and tests compile",
        min_mode: Some(Mode::Quick),
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| build(workspace).map(passed),
    },
    Check {
        name: "unit",
        description: "Unit and property tests",
        min_mode: Some(Mode::Quick),
        prerequisite: Prerequisite::Build,
        run: |workspace, plan| unit_tests(workspace, plan.seed).map(passed),
    },
    Check {
        name: "web",
        description: "Biome, type checks and tests for the TypeScript SDK and web app",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| web::test(workspace).map(passed),
    },
    Check {
        name: "counts",
        description: "Instruction counts of hot paths",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| instruction_counts::check(workspace).map(passed),
    },
    Check {
        name: "help",
        description: "Help texts in xtask/help match the binaries",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| help::check(workspace).map(passed),
    },
    Check {
        name: "docs",
        description: "Links and commands in the documentation",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| doc_checks::check(workspace, &help()).map(passed),
    },
    Check {
        name: "chart",
        description: "The Helm chart's examples and validation",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| match tools::helm(workspace) {
            Some(_) => chart::check(workspace).map(passed),
            None => Ok(skipped("install either helm or micromamba")),
        },
    },
    Check {
        name: "doctests",
        description: "Examples in the API documentation",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| documentation_tests(workspace).map(passed),
    },
    Check {
        name: "rustdoc",
        description: "Links in the API documentation",
        min_mode: Some(Mode::Full),
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| rustdoc(workspace).map(passed),
    },
    Check {
        name: "simulation",
        description: "Deterministic simulation of a cluster",
        min_mode: Some(Mode::Quick),
        prerequisite: Prerequisite::Build,
        run: |workspace, plan| simulation(workspace, plan).map(passed),
    },
    Check {
        name: "mutation",
        description: "The simulation detects deliberate bugs",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| node_tests(workspace, MUTATION_TESTS, &[]).map(passed),
    },
    Check {
        name: "process",
        description: "End-to-end tests with real node processes",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, plan| run(&mut process_tests(workspace, plan.seed)?).map(passed),
    },
    Check {
        name: "chaos",
        description: "Fault injection into a cluster under load",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: chaos_tests,
    },
    Check {
        name: "fuzz",
        description: "Coverage-guided fuzzing of the decoders",
        min_mode: Some(Mode::Full),
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| fuzz::run_all(workspace, FUZZ_SECONDS).map(passed),
    },
    Check {
        name: "packages",
        description: "The output of `dist` installs on Debian 12 and 13; needs root",
        min_mode: None,
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| packages(workspace).map(passed),
    },
    Check {
        name: "packaged-binary",
        description: "Process and chaos tests with the binary from `dist`; needs root",
        min_mode: None,
        prerequisite: Prerequisite::Build,
        run: |workspace, _| packaged_binary(workspace).map(passed),
    },
];

/// The checks that a command line selects, and how thoroughly to run them.
pub(crate) struct Plan {
    checks: Vec<&'static Check>,
    mode: Mode,
    /// Seed for the randomized tests. Set only in a full run.
    seed: Option<u64>,
}

struct Check {
    name: &'static str,
    description: &'static str,
    /// The least thorough mode that includes the check, or `None` if it only runs when named.
    min_mode: Option<Mode>,
    prerequisite: Prerequisite,
    run: fn(&Workspace, &Plan) -> Result<Outcome>,
}

#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Mode {
    Quick,
    Default,
    Full,
}

/// Prerequisites of a check. Each variant includes the previous one.
#[derive(Clone, Copy, PartialEq)]
enum Prerequisite {
    Sources,
    /// The C++ toolchain and the RocksDB library.
    RocksDb,
    /// A successful [`BUILD`] check.
    Build,
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Passed,
    Failed,
    Skipped,
}

struct CheckResult {
    name: &'static str,
    elapsed: Duration,
    outcome: Outcome,
}

impl Plan {
    /// Parses the arguments of `cargo xtask test`.
    ///
    /// # Errors
    ///
    /// Fails on conflicting options or an unknown argument. The error for an unknown check lists
    /// the valid names.
    pub(crate) fn parse(args: &[&str]) -> Result<Self> {
        let (options, names): (Vec<&str>, Vec<&str>) =
            args.iter().partition(|arg| arg.starts_with('-'));
        let mode = match options.as_slice() {
            [] => Mode::Default,
            ["--quick"] => Mode::Quick,
            ["--full"] => Mode::Full,
            _ => anyhow::bail!(
                "expected either --quick or --full, got {}",
                options.join(" ")
            ),
        };
        let valid_names: Vec<&str> = CHECKS.iter().map(|check| check.name).collect();
        if let Some(name) = names.iter().find(|name| !valid_names.contains(name)) {
            anyhow::bail!(
                "unknown check `{name}`; valid names: {}",
                valid_names.join(", ")
            );
        }
        let is_selected = |check: &Check| match names.as_slice() {
            [] => check.min_mode.is_some_and(|min_mode| min_mode <= mode),
            names => names.contains(&check.name),
        };
        let needs_build = CHECKS
            .iter()
            .any(|check| is_selected(check) && check.prerequisite == Prerequisite::Build);
        let checks = CHECKS
            .iter()
            .filter(|check| is_selected(check) || (needs_build && check.name == BUILD));
        Ok(Self {
            checks: checks.collect(),
            mode,
            seed: (mode == Mode::Full).then(random_seed),
        })
    }

    /// Runs the checks and prints a summary. Returns `false` if any check failed.
    ///
    /// # Errors
    ///
    /// Fails if the build prerequisites cannot be installed. A failed check is not an error.
    pub(crate) fn run(&self, workspace: &Workspace) -> Result<bool> {
        system_packages::ensure_command("git", &["--version"], "git")?;
        let needs_compiler = self
            .checks
            .iter()
            .any(|check| check.prerequisite != Prerequisite::Sources);
        if needs_compiler {
            system_packages::ensure()?;
            rocksdb::ensure(workspace)?;
        }
        // A plain `cargo build` before the first xtask run may already have compiled RocksDB.
        let rocksdb_builds = rocksdb::completed_builds(&workspace.target).len();
        print_seed(self.seed);
        let mut results = Vec::new();
        let mut build_failed = false;
        for check in &self.checks {
            let result = run_timed(check.name, || {
                if build_failed && check.prerequisite == Prerequisite::Build {
                    return Ok(skipped("the build failed"));
                }
                (check.run)(workspace, self)
            });
            build_failed |= check.name == BUILD && result.outcome == Outcome::Failed;
            results.push(result);
        }
        if needs_compiler {
            results.push(run_timed("RocksDB compiled once", || {
                anyhow::ensure!(
                    rocksdb::completed_builds(&workspace.target).len() <= rocksdb_builds,
                    "RocksDB was recompiled: check that .cargo/config.toml includes \
                     .cargo/rocksdb.toml"
                );
                Ok(Outcome::Passed)
            }));
        }
        print_summary(&results);
        print_seed(self.seed);
        Ok(results.iter().all(|check| check.outcome != Outcome::Failed))
    }
}

/// Returns the text of `cargo xtask test --help`.
pub(crate) fn help() -> String {
    let mut text = "\
Usage: cargo xtask test [--quick | --full] [NAME...]

Runs the CI checks. With names, runs only those checks and builds what they need.

Options:
  --quick  Run only the quick checks, with a few simulation seeds
  --full   Add the full checks, slow tests and random seeds

Checks (each mode includes the previous ones: quick, default, full):"
        .to_owned();
    for check in CHECKS {
        let mode = match check.min_mode {
            Some(Mode::Quick) => "quick",
            Some(Mode::Default) => "default",
            Some(Mode::Full) => "full",
            None => "by name",
        };
        text += &format!("\n  {:<17}{mode:<9}{}", check.name, check.description);
    }
    text
}

fn passed((): ()) -> Outcome {
    Outcome::Passed
}

fn skipped(reason: &str) -> Outcome {
    println!("skipped: {reason}");
    Outcome::Skipped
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

fn run_timed(name: &'static str, body: impl FnOnce() -> Result<Outcome>) -> CheckResult {
    println!("\n== {name}");
    let started_at = Instant::now();
    let outcome = body().unwrap_or_else(|error| {
        println!("{error:#}");
        Outcome::Failed
    });
    let elapsed = started_at.elapsed();
    println!(
        "== {name}: {} in {}",
        outcome_label(outcome),
        format_duration(elapsed)
    );
    CheckResult {
        name,
        elapsed,
        outcome,
    }
}

fn outcome_label(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Passed => "passed",
        Outcome::Failed => "FAILED",
        Outcome::Skipped => "skipped",
    }
}

fn print_summary(results: &[CheckResult]) {
    println!("\n== summary");
    for CheckResult {
        name,
        elapsed,
        outcome,
    } in results
    {
        println!(
            "{:<8} {name}, {}",
            outcome_label(*outcome),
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

fn workflow(workspace: &Workspace, _: &Plan) -> Result<Outcome> {
    match tools::actionlint(workspace) {
        Some(mut actionlint) => run(&mut actionlint).map(passed),
        None => Ok(skipped(
            "actionlint is not available; install either actionlint or micromamba",
        )),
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

/// Runs the unit tests, and the integration tests that no other check covers.
fn unit_tests(workspace: &Workspace, seed: Option<u64>) -> Result<()> {
    let tests = || {
        let mut tests = test_command(workspace);
        tests.envs(seed.map(|seed| (SEED_VARIABLE, seed.to_string())));
        tests
    };
    // `--skip` matches substrings, so it must not apply to unit tests: the placement planner also
    // has a `simulation` module.
    let unit = run(tests().args(["--lib", "--bins"]));
    let suites = other_integration_tests(&workspace.root)?;
    let skips = ["--", "--skip", SIMULATION, "--skip", MUTATION_TESTS];
    unit.and(run(select_suites(&mut tests(), &suites).args(skips)))
}

/// Builds the documentation of all items, with warnings as errors. Links to private items are
/// allowed, because module overviews use them.
fn rustdoc(workspace: &Workspace) -> Result<()> {
    let mut doc = workspace_command(workspace, "doc");
    let flags = "--deny warnings --allow rustdoc::private_intra_doc_links";
    doc.env("RUSTDOCFLAGS", flags).args(["--profile", PROFILE]);
    run(doc.args(["--no-deps", "--document-private-items"]))
}

fn documentation_tests(workspace: &Workspace) -> Result<()> {
    let mut tests = workspace_command(workspace, "test");
    tests.args(FEATURES);
    run(tests.args(["--profile", PROFILE, "--doc"]))
}

/// Runs 300 fixed seeds or, in a full run, 1,000 seeds starting at the random seed. A quick run has
/// 10 seeds and omits the scripted scenarios.
fn simulation(workspace: &Workspace, plan: &Plan) -> Result<()> {
    let first = plan.seed.unwrap_or(1);
    let (filter, count) = match plan.mode {
        Mode::Quick => (SEEDED_SIMULATION, 10),
        Mode::Default => (SIMULATION, 300),
        Mode::Full => (SIMULATION, 1_000),
    };
    let last = first + count - 1;
    let seeds = format!("{first}-{last}");
    println!("seeds {seeds}");
    let seeds = ("ROOST_SIMULATION_SEEDS", seeds.as_str());
    node_tests(workspace, filter, &[seeds])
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

fn packages(workspace: &Workspace) -> Result<()> {
    system_packages::ensure_command("debootstrap", &["--version"], "debootstrap")?;
    system_packages::ensure_command("systemd-nspawn", &["--version"], "systemd-container")?;
    let mut script = Command::new(workspace.root.join("chaos-tests/packages/run.sh"));
    run(script.args(["dist", "tools/debian"].map(|path| workspace.target.join(path))))
}

fn packaged_binary(workspace: &Workspace) -> Result<()> {
    let package = dist::extract_archive(workspace)?;
    let files = [
        ("ROOST_BIN", package.join("roost")),
        ("ROOST_WEB", package.join("web")),
    ];
    let mut tests = process_tests(workspace, None)?;
    for name in FAILPOINT_TESTS {
        println!("skipped: {name}, because a release has no failpoints");
        tests.args(["--skip", name]);
    }
    let process = run(tests.envs(files.clone()));
    let options = [
        "--scenario",
        RELEASE_SCENARIOS,
        "--seed",
        "1",
        "--hold",
        "2",
    ];
    process.and(run(chaos::prepare_command(workspace, &options)?.envs(files)))
}

/// Returns the command that runs the process tests. Fails if there are none, so that a missing
/// suite does not look like a pass. `seed` is set only in a full run, which includes the ignored
/// tests.
fn process_tests(workspace: &Workspace, seed: Option<u64>) -> Result<Command> {
    let mut suites = integration_tests(&workspace.root.join(PROCESS_TESTS_PACKAGE))?;
    suites.retain(|name| can_run(name, seed.is_some(), is_root()));
    ensure_python()?;
    let has_browsers = ensure_browsers()?;
    ensure_xmpp_clients()?;
    ensure_openssl()?;
    ensure_prometheus()?;
    ensure_proxies()?;
    if suites.iter().any(|name| name == ROOT_SUITE) {
        ensure_strace()?;
    }
    anyhow::ensure!(
        !suites.is_empty(),
        "no tests found in {PROCESS_TESTS_PACKAGE}/tests"
    );
    let mut tests = test_command(workspace);
    tests.envs(seed.map(|seed| (SEED_VARIABLE, seed.to_string())));
    tests.env("ROOST_BIN", workspace.binaries().join("roost"));
    tests.env("ROOST_WEB", web::build(workspace)?);
    tests.env("PATH", path_with_node(&workspace.target)?);
    select_suites(&mut tests, &suites).arg("--");
    if seed.is_some() {
        tests.arg("--include-ignored");
        tests.env("ROOST_SDK", crate::sdk::build(workspace, &[])?);
    }
    if !has_browsers {
        println!("skipped: the browser tests; install `chromium` and `firefox-esr` to run them");
        tests.args(["--skip", BROWSER_TESTS]);
    }
    Ok(tests)
}

/// Injects every fault with a fixed seed. A full run repeats the faults for longer with another
/// seed, and adds an upgrade that changes formats. Without root, faults that require root are
/// skipped.
fn chaos_tests(workspace: &Workspace, plan: &Plan) -> Result<Outcome> {
    if !chaos::has_network_namespaces() {
        return Ok(skipped("network namespaces require root on this system"));
    }
    let args = |scenarios, seed, hold| ["--scenario", scenarios, "--seed", seed, "--hold", hold];
    let run_all_faults = |seed, hold| {
        let floods = chaos::run_with(workspace, &args(FLOOD_SCENARIO, seed, hold));
        let [first, second] = CONCURRENT_SCENARIOS.map(|scenarios| args(scenarios, seed, hold));
        floods.and(chaos::run_concurrently(workspace, &first, &second))
    };
    if !is_root() {
        println!("skipped: faults that mount disks or limit memory; run as root");
        return chaos::run_with(workspace, &args(ROOTLESS_SCENARIOS, "1", "2")).map(passed);
    }
    run_all_faults("1", "2")?;
    if plan.mode == Mode::Full {
        run_all_faults("2", "6")?;
        chaos::run_with(
            workspace,
            &args(
                "history+smoke,history+accounts,shard-split+backup-restore",
                "4",
                "2",
            ),
        )?;
        chaos::upgrade(workspace, &["--seed", "3"])?;
    }
    Ok(Outcome::Passed)
}

/// Returns whether a suite can run. A skipped suite is reported and never counts as passed.
fn can_run(name: &str, is_full_run: bool, has_root: bool) -> bool {
    match name {
        FULL_SUITE if !is_full_run => println!("skipped: {name}, which is slow; add --full"),
        ROOT_SUITE if !has_root => {
            println!("skipped: {name}, which mounts file systems; run as root")
        }
        _ => return true,
    }
    false
}

fn select_suites<'a>(tests: &'a mut Command, suites: &[String]) -> &'a mut Command {
    for name in suites {
        tests.args(["--test", name]);
    }
    println!("{}", format_command(tests));
    tests
}

/// Returns the test command: nextest if it is installed, otherwise `cargo test`.
fn test_command(workspace: &Workspace) -> Command {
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

/// Returns the integration tests of all workspace members except [`PROCESS_TESTS_PACKAGE`].
fn other_integration_tests(root: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for package in members(root)? {
        if package != root.join(PROCESS_TESTS_PACKAGE) {
            names.extend(integration_tests(&package)?);
        }
    }
    names.sort();
    names.dedup();
    Ok(names)
}

/// Returns the directories of the workspace members, which the manifest must list without globs.
pub(crate) fn members(root: &Path) -> Result<Vec<PathBuf>> {
    let manifest =
        fs::read_to_string(root.join("Cargo.toml")).context("failed to read Cargo.toml")?;
    let (list, _) = manifest
        .split_once("\nmembers = [")
        .and_then(|(_, rest)| rest.split_once(']'))
        .context("Cargo.toml does not list the workspace members")?;
    let paths = list.split('"').skip(1).step_by(2);
    Ok(paths.map(|path| root.join(path)).collect())
}

/// Returns the integration tests of a package, discovered as cargo does: `tests/NAME.rs` and
/// `tests/NAME/main.rs`.
fn integration_tests(package: &Path) -> Result<Vec<String>> {
    let tests = package.join("tests");
    if !tests.exists() {
        return Ok(Vec::new());
    }
    let mut names: Vec<String> = list_dir(&tests)?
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

fn list_dir(directory: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(directory)
        .with_context(|| format!("failed to read {}", directory.display()))?;
    Ok(entries
        .filter_map(Result::ok)
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected_checks(args: &[&str]) -> Result<Vec<&'static str>> {
        Ok(Plan::parse(args)?
            .checks
            .iter()
            .map(|check| check.name)
            .collect())
    }

    #[test]
    fn named_checks_include_the_build_only_if_needed() -> Result<()> {
        assert_eq!(selected_checks(&["web", "format"])?, ["format", "web"]);
        assert_eq!(
            selected_checks(&["docs", "unit"])?,
            ["build", "unit", "docs"]
        );
        Ok(())
    }

    #[test]
    fn modes_select_their_checks() -> Result<()> {
        assert_eq!(
            selected_checks(&["--quick"])?,
            ["format", "build", "unit", "simulation"]
        );
        let (default, full) = (selected_checks(&[])?, selected_checks(&["--full"])?);
        assert!(default.contains(&"chaos") && !default.contains(&"workflow"));
        assert!(full.contains(&"workflow") && !full.contains(&"advisories"));
        Ok(())
    }

    #[test]
    fn rejects_invalid_arguments() {
        assert!(
            selected_checks(&["fly"]).is_err_and(|error| error.to_string().contains("format, "))
        );
        assert!(selected_checks(&["--quick", "--full"]).is_err());
    }

    #[test]
    fn finds_integration_tests_of_nested_packages() -> Result<()> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        assert!(
            members(&root)?
                .iter()
                .all(|member| member.join("Cargo.toml").exists())
        );
        let suites = other_integration_tests(&root)?;
        assert!(suites.iter().any(|name| name == NODE_TESTS));
        assert!(!suites.iter().any(|name| name == ROOT_SUITE));
        Ok(())
    }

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
