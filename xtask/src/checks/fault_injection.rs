//! The `chaos` check: the scenarios and seeds of each mode.

use anyhow::Result;

use super::{Mode, Outcome, Plan, passed, skipped};
use crate::chaos;
use crate::system_packages::is_root;
use crate::workspace::Workspace;

/// The scenario with the floods. It runs alone, because it saturates the CPU.
const FLOOD_SCENARIO: &str = "smoke";
/// Two lists of scenarios that run concurrently and take about equally long. Together with
/// [`FLOOD_SCENARIO`], they cover every fault; a test next to the scenario definitions enforces
/// this.
const CONCURRENT_SCENARIOS: [&str; 2] = [
    "kill-minority+pair+triple,accounts,history+shard-split+mixed-versions+backup-restore",
    "wan,kill-half,membership",
];

/// The scenarios that do not require root.
const ROOTLESS_SCENARIOS: &str = "rootless,wan,kill-half,kill-minority,accounts,history+shard-split+mixed-versions+backup-restore,membership";

/// Injects every fault with a fixed seed. A full run repeats the faults for longer with another
/// seed, and adds an upgrade that changes formats. Without root, faults that require root are
/// skipped.
pub(super) fn chaos_tests(workspace: &Workspace, plan: &Plan) -> Result<Outcome> {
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
