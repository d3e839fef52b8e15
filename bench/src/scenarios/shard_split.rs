//! The shard-split scenario: a cluster with a backlog doubles its shards while messages flow.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use roost_admin_client::Admin;

use super::backlog::{self, GIB};
use crate::load::{Load, Pace, Pairs};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{FIRST_SENDER, Users};

/// The users whose messages flow during the splits.
const PAIRS: Pairs = Pairs {
    senders: Users::new(FIRST_SENDER + backlog::SENDERS.count, 50),
    receivers: Users::new(backlog::RECIPIENTS.count, 50),
    body_bytes: 256,
    pace: Pace::PerSecond(200.0),
};
const SPLIT_TIMEOUT: Duration = Duration::from_secs(1_800);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start(options, options.shards).await?;
    for users in [
        backlog::SENDERS,
        backlog::RECIPIENTS,
        PAIRS.senders,
        PAIRS.receivers,
    ] {
        roost.add_users(users).await?;
    }
    let (bytes, size) = if options.quick {
        (GIB / 8, "128 MiB")
    } else {
        (GIB, "1 GiB")
    };
    backlog::fill_queues(&roost, bytes).await?;
    let admin = Admin::new(roost.admin_urls(), &roost.cluster.admin_token()?)?;
    let target = roost.target();
    let window =
        MeasurementWindow::open("shard-split", &target, Load::Pairs(PAIRS), options).await?;

    // The status lists one shard that holds no users.
    let initial_shards = u32::try_from(admin.status().await?.shards.len() - 1)?;
    let start = Instant::now();
    let final_shards = 2 * initial_shards;
    admin.set_shard_target(final_shards).await?;
    let outcome = window.measure_until(async || {
        let status = admin.status().await?;
        let message = format!("{} of {final_shards} shards", status.shards.len() - 1);
        progress::log("shard-split", &message);
        ensure!(start.elapsed() < SPLIT_TIMEOUT, "timed out at {message}");
        Ok(status.target_shards == 0 && status.shards.iter().all(|it| !it.leader.is_empty()))
    });
    let outcome = outcome.await?;
    let elapsed = start.elapsed().as_secs_f64();
    roost.stop().await?;

    let mut run = Run::default();
    run.add(
        format!("time to double the shards with {size} of bodies"),
        "s",
        elapsed,
    );
    for (name, quantile) in [("p50", 0.5), ("p99", 0.99), ("max", 1.0)] {
        run.add(
            format!("delivered {name}"),
            "ms",
            outcome.delivered.quantile_ms(quantile),
        );
    }
    Ok(run)
}
