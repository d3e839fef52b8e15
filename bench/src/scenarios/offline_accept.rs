//! The offline-accept scenario: messages to offline users, at saturation.

use anyhow::Result;

use crate::load::{Load, Pace, RecipientChoice, Sends};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::procfs::mib;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{FIRST_SENDER, Users};

pub(crate) const SENDERS: Users = Users::new(FIRST_SENDER, 50);
pub(crate) const RECIPIENTS: Users = Users::new(0, 20_000);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start(options, options.shards).await?;
    progress::log(
        "offline-accept",
        &format!("adding {} accounts", RECIPIENTS.count),
    );
    roost.add_users(SENDERS).await?;
    roost.add_users(RECIPIENTS).await?;
    let target = roost.target();
    let window = MeasurementWindow::open(
        "offline-accept",
        &target,
        load(RECIPIENTS, options),
        options,
    )
    .await?;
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
    run.add("in flight per sender", "messages", options.window as f64);
    roost.stop().await?;
    Ok(run)
}

/// Returns this scenario's load, for any system.
pub(crate) fn load(recipients: Users, options: &ScenarioOptions) -> Load {
    Load::Sends(Sends {
        senders: SENDERS,
        recipients,
        choice: RecipientChoice::Random,
        body_bytes: options.body_bytes,
        pace: Pace::Window(options.window),
        messages: None,
    })
}
