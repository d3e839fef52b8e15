//! Roost's cost per message: a measurement window under load, plus Roost-specific counters.

use anyhow::Result;

use crate::load::{Load, Outcome};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::procfs::mib;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;

/// Measures a load on Roost, and adds Roost-specific metrics to the results.
///
/// # Errors
/// Fails if a generator or node fails, or no message completed.
pub(super) async fn measure(
    scenario: &str,
    roost: &Roost,
    load: Load,
    options: &ScenarioOptions,
) -> Result<(Run, Outcome)> {
    let target = roost.target();
    let window = MeasurementWindow::open(scenario, &target, load, options).await?;
    let disk_before = roost.disk_bytes()?;
    let syncs_before = roost.sync_count().await?;
    let result = window.measure().await?;
    let syncs = roost.sync_count().await? - syncs_before;
    let disk = roost.disk_bytes()?.saturating_sub(disk_before);

    let mut run = result.run;
    let outcome = result.outcome;
    let messages = outcome.completed as f64;
    let replicas = roost.replication_factor();
    let rejections = outcome.rejected as f64;
    run.add("rejected and retried", "per message", rejections / messages);
    run.add("fsyncs, all nodes", "per message", syncs / messages);
    run.add(
        "written to disk per replica",
        "bytes per message",
        result.written_bytes as f64 / messages / replicas,
    );
    run.add(
        "stored on disk per replica",
        "bytes per message",
        disk as f64 / messages / replicas,
    );
    run.add("memory, all nodes", "MiB", mib(result.memory_bytes));
    Ok((run, outcome))
}
