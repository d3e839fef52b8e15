//! The file-repair scenario: one of three nodes gets an empty volume while messages flow.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use roost_admin_client::Admin;

use super::files::{self, FileServers, NO_UPLOAD_RATE_LIMIT};
use super::scale_out::{pair_load, pairs};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::progress;
use crate::scenario_options::ScenarioOptions;
use crate::users::Users;

const NAME: &str = "file-repair";
const OWNERS: Users = Users::new(41_000, 50);
/// The size at which 10,000 files add up to 2 GiB.
const FILE_BYTES: usize = (2 << 30) / 10_000;
/// The default of `raft.snapshot_bytes_per_second`.
const REPAIR_BYTES_PER_SECOND: u64 = 32 << 20;
const REPLACED_NODE: u16 = 3;
const REPAIR_TIMEOUT: Duration = Duration::from_secs(900);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let settings = format!(
        "{NO_UPLOAD_RATE_LIMIT}[cluster]\nreplace_after_ms = 3000\n\
         [raft]\nsnapshot_bytes_per_second = {REPAIR_BYTES_PER_SECOND}\n"
    );
    let (mut roost, file_servers) = files::start(options, &settings).await?;
    for users in [OWNERS, pairs(0).0, pairs(0).1, pairs(1).0, pairs(1).1] {
        roost.add_users(users).await?;
    }
    let count = if options.quick { 1_000 } else { 10_000 };
    progress::log(NAME, &format!("uploading {count} files"));
    try_join_all(
        OWNERS
            .iter()
            .map(|user| upload(&file_servers, user, count / OWNERS.count)),
    )
    .await?;

    // Clients use only the nodes that keep running.
    let mut target = roost.target();
    target.servers.pop();
    target.pids.pop();
    let window = MeasurementWindow::open(NAME, &target, pair_load(0), options).await?;
    let quiet = window.measure().await?.outcome;
    let admin = Admin::new(
        roost.admin_urls()[..1].to_vec(),
        &roost.cluster.admin_token()?,
    )?;
    let node = roost.cluster.node_mut(REPLACED_NODE);
    node.kill().await?;
    std::fs::remove_dir_all(node.data_dir())?;
    let window = MeasurementWindow::open(NAME, &target, pair_load(1), options).await?;
    let start = Instant::now();
    let mut replicas_s = None;
    let status = admin.status().await?;
    let old_node = status
        .nodes
        .into_iter()
        .find(|it| it.name == node.name())
        .unwrap_or_default();
    node.start()?;
    let repair = window.measure_until(async || {
        let status = admin.status().await?;
        let message = format!("{} copies are missing", status.missing_file_copies);
        progress::log(NAME, &message);
        ensure!(
            start.elapsed() < REPAIR_TIMEOUT,
            "timed out while {message}"
        );
        if status
            .shards
            .iter()
            .flat_map(|it| &it.replicas)
            .all(|it| it.node != old_node.id)
        {
            replicas_s.get_or_insert(start.elapsed().as_secs_f64());
        }
        Ok(status.problems.is_empty())
    });
    let repair = repair.await?;
    let files_s = start.elapsed().as_secs_f64();
    let bytes = f64::from(count) * FILE_BYTES as f64;
    let fetched_bytes = roost.sum_metric("roost_media_repair_bytes_total").await?;
    ensure!(
        fetched_bytes >= bytes,
        "only {fetched_bytes} of {bytes} bytes were repaired"
    );
    roost.stop().await?;

    let mut run = Run::default();
    run.add(
        "time to restore the Raft replicas",
        "s",
        replicas_s.unwrap_or(files_s),
    );
    run.add(format!("time to restore {count} files"), "s", files_s);
    run.add(
        "share of the configured rate",
        "%",
        100.0 * bytes / files_s / REPAIR_BYTES_PER_SECOND as f64,
    );
    for (phase, outcome) in [("before", quiet), ("during", repair)] {
        for (name, quantile) in [("p50", 0.5), ("p99", 0.99)] {
            run.add(
                format!("delivered {name} {phase} the repair"),
                "ms",
                outcome.delivered.quantile_ms(quantile),
            );
        }
    }
    Ok(run)
}

async fn upload(servers: &FileServers, user: u32, count: u32) -> Result<()> {
    let mut http = servers.open(user as usize).await?;
    let content = vec![0x5a; FILE_BYTES];
    for number in 0..count {
        servers.upload(&mut http, user, number, &content).await?;
    }
    Ok(())
}
