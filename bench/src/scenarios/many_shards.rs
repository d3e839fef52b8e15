//! The many-shards scenario: bootstrapping and growing a cluster with thousands of empty shards.

use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::time::sleep;

use super::scale_out;
use crate::measurements::Run;
use crate::roost::{NODES, Roost};
use crate::scenario_options::ScenarioOptions;

/// Time allowed for leader transfers to the preferred nodes to finish.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const TERM_METRIC: &str = "roost_raft_current_term";

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let shards = if options.quick { 256 } else { 4_096 };
    let mut run = Run::default();
    run.extend(
        &format!("{shards} shards: "),
        bootstrap(options, shards).await?,
    );
    let shards = shards / 4;
    run.add(
        format!("{shards} shards: time to rebalance onto a fourth node"),
        "s",
        join(options, shards).await?.as_secs_f64(),
    );
    Ok(run)
}

async fn bootstrap(options: &ScenarioOptions, shards: u32) -> Result<Run> {
    let start = Instant::now();
    let roost = Roost::start(options, shards).await?;
    let mut run = Run::default();
    run.add("ready", "s", start.elapsed().as_secs_f64());
    sleep(SETTLE_TIME).await;
    let terms_before = roost.sum_metric(TERM_METRIC).await?;
    sleep(options.measurement_duration()).await;
    let new_terms = roost.sum_metric(TERM_METRIC).await? - terms_before;
    // An election increments the term on every replica of the shard.
    let elections = new_terms / roost.replication_factor();
    run.add("elections once ready", "elections", elections);
    roost.stop().await?;
    Ok(run)
}

/// Returns the time that a new node takes to receive its share of the replicas.
async fn join(options: &ScenarioOptions, shards: u32) -> Result<Duration> {
    let nodes = NODES + 1;
    let mut roost = Roost::start_with_spare_nodes(options, shards, nodes).await?;
    let start = Instant::now();
    roost.cluster.node_mut(nodes).start()?;
    scale_out::wait_balanced(&roost, nodes).await?;
    let elapsed = start.elapsed();
    roost.stop().await?;
    Ok(elapsed)
}
