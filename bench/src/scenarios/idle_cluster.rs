//! The idle-cluster scenario: CPU time and inter-node traffic of a cluster without connected users.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::measurements::Run;
use crate::procfs::{loopback_bytes, mib, usage};
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;

/// Time allowed for bootstrap, elections, and leader transfers to the preferred nodes to finish.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const SHARD_COUNTS: [u32; 2] = [32, 1_024];

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let mut run = Run::default();
    let [few_shards, many_shards] = SHARD_COUNTS;
    let usage_with_few = measure(options, few_shards).await?;
    let usage_with_many = measure(options, many_shards).await?;
    for (shards, node) in [
        (few_shards, &usage_with_few),
        (many_shards, &usage_with_many),
    ] {
        let mut add =
            |metric: &str, unit, value| run.add(format!("{shards} shards: {metric}"), unit, value);
        add("CPU per node", "% of a core", 100.0 * node.cores);
        add(
            "network traffic per node",
            "bytes/s",
            node.network_bytes_per_second,
        );
        add("memory per node", "MiB", mib(node.memory_bytes as u64));
    }
    // Every node has a replica of every shard.
    let extra_replicas = f64::from(many_shards - few_shards);
    let per_replica = |field: fn(&NodeUsage) -> f64| {
        (field(&usage_with_many) - field(&usage_with_few)) / extra_replicas
    };
    run.add("CPU per replica", "cores", per_replica(|node| node.cores));
    run.add(
        "network traffic per replica",
        "bytes/s",
        per_replica(|node| node.network_bytes_per_second),
    );
    run.add(
        "memory per replica",
        "bytes",
        per_replica(|node| node.memory_bytes),
    );
    Ok(run)
}

/// Average resource usage per node.
struct NodeUsage {
    cores: f64,
    network_bytes_per_second: f64,
    memory_bytes: f64,
}

async fn measure(options: &ScenarioOptions, shards: u32) -> Result<NodeUsage> {
    progress::log(
        "idle-cluster",
        &format!("{shards} shards, no users connected"),
    );
    let roost = Roost::start(options, shards).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    let pids = roost.target().pids;
    let before = usage(&pids)?;
    let network_bytes_before = loopback_bytes()?;
    let start = Instant::now();
    tokio::time::sleep(options.measurement_duration()).await;
    let after = usage(&pids)?;
    let network_bytes = loopback_bytes()? - network_bytes_before;
    let elapsed = start.elapsed().as_secs_f64();
    let nodes = pids.len() as f64;
    roost.stop().await?;

    let cpu = (after.cpu - before.cpu).as_secs_f64();
    Ok(NodeUsage {
        cores: cpu / elapsed / nodes,
        network_bytes_per_second: network_bytes as f64 / elapsed / nodes,
        memory_bytes: after.memory_bytes as f64 / nodes,
    })
}
