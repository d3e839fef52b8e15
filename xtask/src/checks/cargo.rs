//! Checks that run cargo on the workspace, and the discovery of its test suites.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use super::{Mode, Plan, SEED_VARIABLE};
use crate::system_packages::{
    ensure_browsers, ensure_openssl, ensure_prometheus, ensure_proxies, ensure_python,
    ensure_strace, ensure_xmpp_clients, is_root, path_with_node,
};
use crate::web;
use crate::workspace::{
    FEATURES, NODE_TESTS, PROFILE, Workspace, format_command, members, output, run,
};

/// The package whose tests spawn processes. Its directory has the same name.
const PROCESS_TESTS_PACKAGE: &str = "chaos-tests";
/// The suite in [`PROCESS_TESTS_PACKAGE`] that is too slow for everyday runs.
const FULL_SUITE: &str = "full";
/// The suite in [`PROCESS_TESTS_PACKAGE`] that mounts file systems and attaches to other processes.
const ROOT_SUITE: &str = "root";

/// Name prefixes of the node tests that run as separate checks.
const SIMULATION: &str = "simulation::";
pub(super) const MUTATION_TESTS: &str = "mutation_tests::";
/// The simulation test that runs one random fault schedule per seed.
const SEEDED_SIMULATION: &str = "simulation::every_seed_upholds_all_guarantees";

/// Name prefix of the process tests that need browsers.
const BROWSER_TESTS: &str = "web_app::";

pub(super) fn lints(workspace: &Workspace) -> Result<()> {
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
pub(super) fn build(workspace: &Workspace) -> Result<()> {
    let mut build = workspace_command(workspace, "build");
    build.args(FEATURES);
    run(build.args(["--profile", PROFILE, "--all-targets"]))
}

/// Runs the unit tests, and the integration tests that no other check covers.
pub(super) fn unit_tests(workspace: &Workspace, seed: Option<u64>) -> Result<()> {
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
pub(super) fn rustdoc(workspace: &Workspace) -> Result<()> {
    let mut doc = workspace_command(workspace, "doc");
    let flags = "--deny warnings --allow rustdoc::private_intra_doc_links";
    doc.env("RUSTDOCFLAGS", flags).args(["--profile", PROFILE]);
    run(doc.args(["--no-deps", "--document-private-items"]))
}

pub(super) fn documentation_tests(workspace: &Workspace) -> Result<()> {
    let mut tests = workspace_command(workspace, "test");
    tests.args(FEATURES);
    run(tests.args(["--profile", PROFILE, "--doc"]))
}

/// Runs 300 fixed seeds or, in a full run, 1,000 seeds starting at the random seed. A quick run has
/// 10 seeds and omits the scripted scenarios.
pub(super) fn simulation(workspace: &Workspace, plan: &Plan) -> Result<()> {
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
pub(super) fn node_tests(
    workspace: &Workspace,
    filter: &str,
    variables: &[(&str, &str)],
) -> Result<()> {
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

/// Returns the command that runs the process tests. Fails if there are none, so that a missing
/// suite does not look like a pass. `seed` is set only in a full run, which includes the ignored
/// tests.
pub(super) fn process_tests(workspace: &Workspace, seed: Option<u64>) -> Result<Command> {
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
