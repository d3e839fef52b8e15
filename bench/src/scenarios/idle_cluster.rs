//! Row H: what a cluster without connected users costs: processor time, and traffic between its nodes.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::measurements::Run;
use crate::plan::Plan;
use crate::procfs::{loopback_bytes, mib, usage};
use crate::progress;
use crate::roost::Roost;

/// By then the cluster is founded, and elections and transfers to preferred leaders are over.
const SETTLING: Duration = Duration::from_secs(15);
const SHARDS: [u32; 2] = [32, 256];

pub(super) async fn run(plan: &Plan) -> Result<Run> {
    let mut run = Run::default();
    let [few, many] = SHARDS;
    let (with_few, with_many) = (measure(plan, few).await?, measure(plan, many).await?);
    for (shards, node) in [(few, &with_few), (many, &with_many)] {
        let mut add =
            |what: &str, unit, value| run.add(format!("{shards} shards: {what}"), unit, value);
        add("processor, a node", "% of a core", 100.0 * node.cores);
        add("on the wire, a node", "bytes/s", node.wire_bytes_per_s);
        add("memory, a node", "MiB", mib(node.memory_bytes as u64));
    }
    // Every node has a replica of every shard.
    let more = f64::from(many - few);
    let of_each = |of: fn(&Node) -> f64| (of(&with_many) - of(&with_few)) / more;
    run.add("processor, a replica", "cores", of_each(|node| node.cores));
    run.add(
        "on the wire, a replica",
        "bytes/s",
        of_each(|node| node.wire_bytes_per_s),
    );
    run.add(
        "memory, a replica",
        "bytes",
        of_each(|node| node.memory_bytes),
    );
    Ok(run)
}

/// What each node uses.
struct Node {
    cores: f64,
    wire_bytes_per_s: f64,
    memory_bytes: f64,
}

async fn measure(plan: &Plan, shards: u32) -> Result<Node> {
    progress::show("H", &format!("{shards} shards, no users connected"));
    let roost = Roost::start(plan, shards).await?;
    tokio::time::sleep(SETTLING).await;
    let pids = roost.target().pids;
    let (before, wire_before, start) = (usage(&pids)?, loopback_bytes()?, Instant::now());
    tokio::time::sleep(plan.measured()).await;
    let (after, wire) = (usage(&pids)?, loopback_bytes()? - wire_before);
    let (took, nodes) = (start.elapsed().as_secs_f64(), pids.len() as f64);
    roost.stop().await?;

    let cpu = (after.cpu - before.cpu).as_secs_f64();
    Ok(Node {
        cores: cpu / took / nodes,
        wire_bytes_per_s: wire as f64 / took / nodes,
        memory_bytes: after.memory_bytes as f64 / nodes,
    })
}
