//! Injects faults into a cluster under load: `all` has each fault once, and `brief` the selection
//! that CI runs. Every test runs the `chaos` binary in its own namespaces, so several can run at a
//! time. Tests whose names start with `root_` require root. `ROOST_CHAOS_SEED` replaces the default
//! seed.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::runner::fault_catalog::FAULTS;
use roost_chaos_tests::runner::scenario;

/// A quarter of the default rate, so that two scenarios at a time do not saturate two slow CPUs. A
/// starved cluster rightly reports that it is degraded. Each fault still lasts until the usual
/// number of messages has been accepted.
const RATE: &str = "--rate=250";

macro_rules! scenarios {
    ($suite:ident, $hint:literal: $($test:ident = $scenario:literal,)*) => {
        mod $suite {
            pub(super) const SCENARIOS: &[(&str, &str)] = &[$((stringify!($test), $scenario),)*];
            $(
                #[test]
                #[ignore = $hint]
                fn $test() -> anyhow::Result<()> {
                    super::run(stringify!($test), $scenario)
                }
            )*
        }
    };
}

scenarios! {
    brief, "run with `cargo xtask test chaos`":
    membership = "bootstrap-race+join+replace",
    network = "hook-wait+partition-majority+one-way-out+large-packets-out+silent-connections",
    operations = "history+shard-split+backup-restore",
    processes = "sign-ups+pause-leader+rolling-restart+clock-years+known-loss-cases",
    root_disks = "power-all+disk-full+disk-hangs+sync-errors+disk-wipe+flipped-log",
}

scenarios! {
    all, "run with `cargo xtask test chaos-all`":
    accounts = "accounts",
    alerts = "alerts",
    connections = "connections",
    corruption = "corruption",
    five_nodes = "hook-wait+kill-minority",
    floods = "connection-flood+group-flood",
    half_of_the_nodes = "kill-half",
    membership = "membership",
    network = "partitions+links",
    operations = "history+shard-split+mixed-versions+backup-restore",
    processes_and_clocks = "kill-leader+pause-leader+rolling-restart+clocks+known-loss-cases",
    root_combined = "pair+triple",
    root_disks_and_memory = "memory+disks+disk-space",
    wan = "wan",
}

#[test]
fn scenarios_cover_every_fault() -> Result<()> {
    let mut missing: Vec<&str> = FAULTS.iter().map(|spec| spec.name).collect();
    for (_, name) in all::SCENARIOS {
        let scenario = scenario::parse(name).context(*name)?;
        missing.retain(|fault| scenario.faults.iter().all(|spec| spec.name != *fault));
    }
    ensure!(missing.is_empty(), "no scenario injects {missing:?}");
    Ok(())
}

#[test]
fn names_tell_which_tests_require_root() -> Result<()> {
    for (test, name) in [brief::SCENARIOS, all::SCENARIOS].concat() {
        ensure!(
            scenario::parse(name).context(name)?.requirements().root == test.starts_with("root_"),
            "{test} must start with root_ if and only if it requires root"
        );
    }
    Ok(())
}

fn run(test: &str, scenario: &str) -> Result<()> {
    let reports = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("chaos");
    let seed = std::env::var("ROOST_CHAOS_SEED").unwrap_or_else(|_| "1".to_owned());
    let status = Command::new(env!("CARGO_BIN_EXE_chaos"))
        .args([
            "--scenario",
            scenario,
            &format!("--seed={seed}"),
            "--hold=2",
            RATE,
            "--out",
        ])
        .arg(reports.join(test))
        .status()?;
    ensure!(status.success(), "{scenario} failed with {status}");
    Ok(())
}
