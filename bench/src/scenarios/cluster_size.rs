//! The cluster-size scenario: the cost of the saturated [workload](crate::workload) on clusters of
//! several sizes.
//!
//! Twelve nodes always run, as four clusters of three, two of six or one of twelve. The load per
//! node and the number of processes per CPU are therefore the same for every size.

use anyhow::Result;
use futures::future::try_join_all;

use super::realistic::{DEFERRED_WORK_TIME, WINDOW};
use crate::measurements::Run;
use crate::roost::{NODES, Roost};
use crate::scenario_options::ScenarioOptions;
use crate::workload::{Mix, Population, Workload};
use crate::{procfs, progress};

/// The number of nodes and of shards in a cluster.
pub(crate) const SIZES: [(u16, u32); 3] = [(3, 4), (6, 8), (12, 16)];
const TOTAL_NODES: u16 = 12;
const MESSAGES_PER_NODE: u64 = 2_000;
const ENTRIES_METRIC: &str = "roost_replica_batch_commands_count";

/// Returns the name of the cost in the results.
pub(crate) fn cost_metric(nodes: u16) -> String {
    format!("{nodes} nodes: CPU per message")
}

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let mut run = Run::default();
    for (nodes, shards) in SIZES {
        progress::log("cluster-size", &format!("clusters of {nodes} nodes"));
        measure(&mut run, nodes, shards, options).await?;
    }
    Ok(run)
}

async fn measure(run: &mut Run, nodes: u16, shards: u32, options: &ScenarioOptions) -> Result<()> {
    let count = u32::from(TOTAL_NODES / nodes);
    let (mut clusters, mut workloads) = (Vec::new(), Vec::new());
    for number in 0..count {
        let directory = options.in_directory(&number.to_string());
        let options = directory.with_users(options.users() / count);
        let roost = Roost::start_nodes(&options, shards, nodes, |config| config).await?;
        let population = Population::new(&options, Mix::Full).register(&roost);
        workloads.push(Workload::connect(&roost.target(), population.await?).await?);
        clusters.push(roost);
    }
    let messages = MESSAGES_PER_NODE * u64::from(nodes) / if options.quick { 10 } else { 1 };
    let window = WINDOW * usize::from(nodes / NODES);
    let before = read_costs(&clusters).await?;
    let saturate = async |workload: &mut Workload| {
        workload.saturate(messages, window).await?;
        workload.settle().await
    };
    try_join_all(workloads.iter_mut().map(saturate)).await?;
    let after = read_costs(&clusters).await?;
    try_join_all(workloads.into_iter().map(Workload::drain)).await?;
    try_join_all(clusters.into_iter().map(Roost::stop)).await?;

    let total = messages as f64 * f64::from(count);
    let [cpu_ms, entries] = [0, 1].map(|index| (after[index] - before[index]) / total);
    run.add(cost_metric(nodes), "ms", cpu_ms);
    let entries_metric = format!("{nodes} nodes: Raft entries");
    run.add(entries_metric, "per message", entries);
    Ok(())
}

/// Waits for deferred work, and returns all nodes' CPU time in milliseconds and their Raft entries.
async fn read_costs(clusters: &[Roost]) -> Result<[f64; 2]> {
    tokio::time::sleep(DEFERRED_WORK_TIME).await;
    let (mut cpu_ms, mut entries) = (0.0, 0.0);
    for roost in clusters {
        cpu_ms += 1_000.0 * procfs::usage(&roost.target().pids)?.cpu.as_secs_f64();
        entries += roost.metrics().await?.sum(ENTRIES_METRIC)?;
    }
    Ok([cpu_ms, entries])
}
