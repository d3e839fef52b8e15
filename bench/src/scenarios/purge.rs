//! The purge scenario: the cost of one purge of deleted rows (contract C5) on a large node, while
//! users from the whole key space run the realistic [workload](crate::workload).

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use super::backlog::{FILL_TIMEOUT, SENDERS};
use crate::generator_fleet::Fleet;
use crate::load::{Load, Pace, RecipientChoice, Sends};
use crate::measurements::Run;
use crate::procfs::{self, mib};
use crate::progress;
use crate::roost::{NO_RATE_LIMITS, Roost};
use crate::scenario_options::ScenarioOptions;
use crate::users::Users;
use crate::workload::{Mix, Population, Workload};

/// Size of the queued bodies: large enough to load quickly, and small enough to reach many queues.
const BODY_BYTES: usize = 8 << 10;
const WINDOW: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Purges before the measured one, which remove the rows that loading and logins have deleted.
const WARM_UP_PURGES: u32 = 2;

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let (accounts, queued_mib, seconds) = if options.quick {
        (10_000, 32, 30)
    } else {
        (1_000_000, 2_048, 180)
    };
    let accounts = Users::new(0, options.accounts.unwrap_or(accounts));
    let queued_mib = options.queued_mib.unwrap_or(queued_mib);
    let deadline = Duration::from_secs(options.seconds.unwrap_or(seconds));
    ensure!(
        options.users() <= accounts.count,
        "--users exceeds --accounts"
    );

    let mut roost = Roost::start_single_node(options, NO_RATE_LIMITS).await?;
    let population = Population::new(options, Mix::Full).spread_over(accounts);
    let population = population.register(&roost).await?;
    fill_queues(&roost, accounts, queued_mib << 20).await?;
    // Shorten the deadline only now, so that purges do not slow down the loading.
    let node = roost.cluster.node_mut(1);
    node.kill().await?;
    node.overrides_mut().toml = format!("storage.purge_deadline_ms = {}", deadline.as_millis());
    node.start()?;
    node.wait_ready().await?;

    let mut workload = Workload::connect(&roost.target(), population).await?;
    let purges = async {
        for _ in 0..WARM_UP_PURGES {
            measure_next_purge(&roost, deadline).await?;
        }
        measure_next_purge(&roost, deadline).await
    };
    let mut run = workload.send_during(options.rate(), purges).await?;
    run.add("offered rate", "msg/s", options.rate().into());
    run.add("accounts", "accounts", accounts.count.into());
    run.add(
        "queued",
        "MiB",
        mib(roost.sum_metric("roost_shard_queue_bytes").await? as u64),
    );
    run.add("store size", "MiB", mib(roost.disk_bytes()?));
    workload.drain().await?;
    roost.stop().await?;
    Ok(run)
}

async fn fill_queues(roost: &Roost, recipients: Users, bytes: u64) -> Result<()> {
    roost.add_users(SENDERS).await?;
    let load = Load::Sends(Sends {
        senders: SENDERS,
        recipients,
        choice: RecipientChoice::Random,
        body_bytes: BODY_BYTES,
        pace: Pace::Window(WINDOW),
        messages: Some(bytes / BODY_BYTES as u64),
    });
    let log_progress = |time: Duration, done: u64| {
        if time.as_secs().is_multiple_of(10) {
            progress::log(
                "purge",
                &format!("{:.0} MiB queued", mib(done * BODY_BYTES as u64)),
            );
        }
    };
    Fleet::run_to_completion(&roost.target(), load, FILL_TIMEOUT, log_progress).await
}

/// Waits for the next purge to finish, and returns its cost. The kernel's counts include the
/// writes for messages.
async fn measure_next_purge(roost: &Roost, deadline: Duration) -> Result<Run> {
    let start = Instant::now();
    let before = roost.metrics().await?;
    let pids = roost.target().pids;
    let initial_bytes = procfs::usage(&pids)?.written_bytes;
    // A purge's start is only known once it has finished, so keep all readings.
    let mut readings = Vec::new();
    let mut written = 0.0;
    while start.elapsed() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let after = roost.metrics().await?;
        written = mib(procfs::usage(&pids)?
            .written_bytes
            .saturating_sub(initial_bytes));
        readings.push((Instant::now(), written));
        let increase = |name| after.counter(name) - before.counter(name);
        if increase("roost_storage_purge_latency_seconds_count") == 0.0 {
            continue;
        }
        let duration = Duration::from_secs_f64(increase("roost_storage_purge_latency_seconds_sum"));
        let at_start = readings
            .iter()
            .rfind(|(time, _)| time.elapsed() >= duration + POLL_INTERVAL);
        let during = written - at_start.map_or(0.0, |(_, written)| *written);
        progress::log(
            "purge",
            &format!("a purge took {duration:.1?} and wrote {during:.1} MiB"),
        );
        let rewritten = mib(increase("roost_storage_rewritten_bytes_total") as u64);
        let mut run = Run::default();
        run.add("duration", "s", duration.as_secs_f64());
        run.add(
            "purged ranges",
            "ranges",
            increase("roost_storage_purged_ranges_total"),
        );
        run.add("written, by the node's metric", "MiB", rewritten);
        run.add("written, by the kernel's count", "MiB", during);
        run.add(
            "time since the previous purge",
            "s",
            start.elapsed().as_secs_f64(),
        );
        run.add("written since the previous purge", "MiB", written);
        return Ok(run);
    }
    bail!("no purge finished within the deadline of {deadline:?}; the node wrote {written:.0} MiB")
}
