//! Checks that run Rust tests. Each has a profile of the same name in `.config/nextest.toml`, which
//! selects and schedules its tests. This module provides what those tests need.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Result, ensure};

use super::{Outcome, Plan, SEED_VARIABLE, passed, skipped};
use crate::system_packages::{ensure_browsers, ensure_test_tools, is_root, path_with_node};
use crate::tools::{nextest, seaweedfs};
use crate::workspace::{NODE_TESTS, Profile, Workspace, output, run};
use crate::{chaos, sdk, web};

/// The profile for the tests that need no setup. These are the tests without `#[ignore]`.
const UNIT: &str = "unit";
/// The profiles for the tests with `#[ignore]`.
const SETUP_PROFILES: [&str; 6] = [
    "smoke",
    "simulation",
    "process",
    "chaos",
    "chaos-all",
    "slow",
];

/// Number of random simulation seeds in a full run.
const FULL_SIMULATION_SEEDS: u64 = 1_000;

pub(super) fn unit(workspace: &Workspace, plan: &Plan) -> Result<()> {
    // Without a binary, a process test that lacks `#[ignore]` fails, as in a plain `cargo test`.
    run(tests(workspace, plan, UNIT)?.env_remove("ROOST_BIN"))
}

pub(super) fn smoke(workspace: &Workspace, plan: &Plan) -> Result<()> {
    let roost = workspace.binaries().join("roost");
    run(tests(workspace, plan, "smoke")?.env("ROOST_BIN", roost))
}

pub(super) fn simulation(workspace: &Workspace, plan: &Plan) -> Result<()> {
    let mut tests = tests(&workspace.prepare(Profile::Fast)?, plan, "simulation")?;
    if let Some(first) = plan.seed {
        let last = first + FULL_SIMULATION_SEEDS - 1;
        tests.env("ROOST_SIMULATION_SEEDS", format!("{first}-{last}"));
    }
    run(tests.args(["--test", NODE_TESTS]))
}

pub(super) fn process(workspace: &Workspace, plan: &Plan) -> Result<()> {
    let fast = workspace.prepare(Profile::Fast)?;
    let mut tests = process_tests(&fast, plan, "process", "all()")?;
    run(tests.env("ROOST_BIN", fast.build_roost()?))
}

pub(super) fn slow(workspace: &Workspace, plan: &Plan) -> Result<()> {
    let fast = workspace.prepare(Profile::Fast)?;
    let mut tests = process_tests(&fast, plan, "slow", "all()")?;
    tests.arg("--tests");
    tests.env("ROOST_WEED", seaweedfs(workspace)?);
    tests.env("ROOST_SDK", sdk::build(workspace, &[])?);
    run(tests.env("ROOST_BIN", fast.build_roost()?))
}

/// Runs the chaos scenarios of `profile`. Without root, faults that require root are skipped.
pub(super) fn scenarios(workspace: &Workspace, plan: &Plan, profile: &str) -> Result<Outcome> {
    if !chaos::has_network_namespaces() {
        return Ok(skipped("network namespaces require root on this system"));
    }
    let fast = workspace.prepare(Profile::Fast)?;
    let mut tests = tests(&fast, plan, profile)?;
    tests.args(["--test", "scenarios"]);
    if !is_root() {
        println!("skipped: faults that mount disks or limit memory; run as root");
        tests.args(["--filterset", "not test(/::root_/)"]);
    }
    run(tests.envs(chaos::prepare_environment(&fast)?)).map(passed)
}

/// Verifies that every test belongs to exactly one profile, so that none is forgotten or repeated.
pub(super) fn selection(workspace: &Workspace) -> Result<()> {
    let list = |profile| -> Result<String> {
        output(command(workspace, "list", profile)?.arg("--message-format=oneline"))
    };
    let mut profiles_by_test: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for test in list("default")?.lines() {
        profiles_by_test.insert(test.to_owned(), Vec::new());
    }
    for profile in SETUP_PROFILES.into_iter().chain([UNIT]) {
        for test in list(profile)?.lines() {
            let profiles = profiles_by_test.entry(test.to_owned()).or_default();
            profiles.push(profile);
        }
    }
    println!("{} tests", profiles_by_test.len());
    profiles_by_test.retain(|_, profiles| profiles.len() != 1);
    ensure!(
        profiles_by_test.is_empty(),
        "each test must be in exactly one profile of .config/nextest.toml: {profiles_by_test:#?}"
    );
    Ok(())
}

/// Installs the tools of the process tests, and returns the command that runs those in `filterset`
/// that can run on this machine. The caller sets `ROOST_BIN`.
pub(super) fn process_tests(
    workspace: &Workspace,
    plan: &Plan,
    profile: &str,
    filterset: &str,
) -> Result<Command> {
    ensure_test_tools()?;
    let mut filterset = format!("({filterset})");
    if !ensure_browsers()? {
        println!("skipped: the browser tests; install `chromium` and `firefox-esr` to run them");
        filterset += " - test(/^web_app::/)";
    }
    if !is_root() {
        println!("skipped: the tests that mount file systems; run as root");
        filterset += " - binary(root)";
    }
    let mut tests = tests(workspace, plan, profile)?;
    tests.args(["--test=process", "--test=root", "--filterset", &filterset]);
    tests.env("ROOST_WEB", web::build(workspace)?);
    tests.env("PATH", path_with_node(&workspace.target)?);
    Ok(tests)
}

fn tests(workspace: &Workspace, plan: &Plan, profile: &str) -> Result<Command> {
    let mut tests = command(workspace, "run", profile)?;
    tests.envs(plan.seed.map(|seed| (SEED_VARIABLE, seed.to_string())));
    tests.args(&plan.nextest_args);
    Ok(tests)
}

fn command(workspace: &Workspace, action: &str, profile: &str) -> Result<Command> {
    let mut command = nextest(workspace)?;
    command.args([action, "--locked", "--workspace", "--profile", profile]);
    command.args(["--cargo-profile", workspace.profile.name()]);
    if profile != UNIT {
        command.arg("--run-ignored=only");
    }
    Ok(command)
}
