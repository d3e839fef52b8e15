//! Checks of the packages that `cargo xtask dist` builds.

use std::process::Command;

use anyhow::Result;

use super::cargo::process_tests;
use crate::workspace::{Workspace, run};
use crate::{chaos, dist, system_packages};

/// The process tests that need a binary with the `failpoints` feature.
const FAILPOINT_TESTS: [&str; 3] = [
    "clock_skew::",
    "upgrades::feature_level_is_not_raised_while_a_node_is_down",
    "splits::cleaner_that_ignores_splits_is_detected",
];
/// Scenarios that do not need that feature. Snapshot corruption does, for the TLS keys.
const RELEASE_SCENARIOS: &str = "processes+partitions+disk-wipe+flipped-log+truncated-log+\
    flipped-tables+truncated-tables+flipped-tables-dead+truncated-tables-dead";

pub(super) fn packages(workspace: &Workspace) -> Result<()> {
    system_packages::ensure_command("debootstrap", &["--version"], "debootstrap")?;
    system_packages::ensure_command("systemd-nspawn", &["--version"], "systemd-container")?;
    let mut script = Command::new(workspace.root.join("chaos-tests/packages/run.sh"));
    run(script.args(["dist", "tools/debian"].map(|path| workspace.target.join(path))))
}

pub(super) fn packaged_binary(workspace: &Workspace) -> Result<()> {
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
