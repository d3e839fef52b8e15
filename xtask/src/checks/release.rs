//! Checks of the packages that `cargo xtask dist` builds.

use std::process::Command;

use anyhow::Result;

use super::Plan;
use super::nextest::process_tests;
use crate::workspace::{Profile, Workspace, run};
use crate::{chaos, dist, system_packages};

/// The process tests that need failpoints.
const FAILPOINT_TESTS: &str = "test(clock_skew::) \
    + test(upgrades::feature_level_is_not_raised_while_a_node_is_down) \
    + test(message_content::unchecked_content_is_unsupported_everywhere) \
    + test(splits::cleaner_that_ignores_splits_is_detected)";
/// Scenarios that do not need failpoints. Snapshot corruption does, for the TLS keys.
const RELEASE_SCENARIOS: &str = "processes+partitions+disk-wipe+flipped-log+truncated-log+\
    flipped-tables+truncated-tables+flipped-tables-dead+truncated-tables-dead";

pub(super) fn packages(workspace: &Workspace) -> Result<()> {
    system_packages::ensure_command("debootstrap", &["--version"], "debootstrap")?;
    system_packages::ensure_command("systemd-nspawn", &["--version"], "systemd-container")?;
    let mut script = Command::new(workspace.root.join("tests/packages/run.sh"));
    run(script.args(["dist", "tools/debian"].map(|path| workspace.target.join(path))))
}

pub(super) fn packaged_binary(workspace: &Workspace, plan: &Plan) -> Result<()> {
    let package = dist::extract_archive(workspace)?;
    let fast = workspace.prepare(Profile::Fast)?;
    let files = [
        ("ROOST_BIN", package.join("roost")),
        ("ROOST_WEB", package.join("web")),
    ];
    println!("skipped, because a release has no failpoints: {FAILPOINT_TESTS}");
    let filterset = format!("not ({FAILPOINT_TESTS})");
    let [smoke, process] = ["smoke", "process"]
        .map(|profile| run(process_tests(&fast, plan, profile, &filterset)?.envs(files.clone())));
    let options = [
        "--scenario",
        RELEASE_SCENARIOS,
        "--seed",
        "1",
        "--hold",
        "2",
    ];
    let mut chaos = chaos::prepare_command(&fast, &options)?;
    smoke.and(process).and(run(chaos.envs(files)))
}
