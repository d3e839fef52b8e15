//! The realistic scenario: the [workload](crate::workload) in two phases on one cluster.
//!
//! The paced phase measures latency in open loop. The saturated phase measures CPU cost in closed
//! loop. A fixed rate would hide differences in cost, because a server with spare CPU spends it on
//! smaller batches. Each phase sends a fixed, seeded sequence of messages, so that every build does
//! the same work.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::measurements::Run;
use crate::procfs::{self, MachineCpu, Usage};
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::target::Target;
use crate::workload::{Counts, Mix, Population, Workload};
use crate::{paired, progress};

/// CPU use of the machine above which latency mostly measures waiting for a CPU.
const MACHINE_CPU_PERCENT_MAX: f64 = 60.0;
/// Messages in the saturated phase, per second of the paced phase.
const SATURATED_MESSAGES_PER_SECOND: u64 = 1_000;
/// Messages on their way to online users in the saturated phase.
pub(super) const WINDOW: usize = 500;
/// Time allowed for the work that follows the last delivery: receipts and the followers' batches.
pub(super) const DEFERRED_WORK_TIME: Duration = Duration::from_secs(4);
/// Names in the results, and the metrics that count them on all nodes.
const NODE_COUNTERS: [(&str, &str); 3] = [
    ("commands", "roost_replica_batch_commands_sum"),
    ("Raft entries", "roost_replica_batch_commands_count"),
    ("syncs", "roost_storage_sync_latency_seconds_count"),
];

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start_with(options, options.shards, "").await?;
    let run = measure(&roost.target(), Some(&roost), Mix::Full, options).await?;
    roost.stop().await?;
    Ok(run)
}

/// Measures a Roost cluster without accounts, or a baseline that already has them.
pub(crate) async fn measure(
    target: &Target,
    roost: Option<&Roost>,
    mix: Mix,
    options: &ScenarioOptions,
) -> Result<Run> {
    let start = Instant::now();
    let log = |step: &str| progress::log("realistic", &format!("{:.0?}: {step}", start.elapsed()));
    let mut population = Population::new(options, mix);
    if let Some(roost) = roost {
        population = population.register(roost).await?;
    }
    log("connecting");
    let mut workload = Workload::connect(target, population).await?;
    let seconds = options
        .seconds
        .unwrap_or(if options.quick { 4 } else { 20 });
    let mut run = Run::default();
    log("paced phase");
    run.extend(
        "paced: ",
        paced(&mut workload, target, roost, seconds, options).await?,
    );
    log("saturated phase");
    let flame = options.flame().map(|flame| flame.record(&target.pids));
    let flame = flame.transpose()?;
    run.extend(
        "saturated: ",
        saturated(&mut workload, target, roost, seconds).await?,
    );
    flame.map_or(Ok(()), |recording| recording.render("realistic"))?;
    run.add(
        "memory, all nodes",
        "MiB",
        procfs::mib(procfs::usage(&target.pids)?.memory_bytes),
    );
    run.add("users", "users", options.users().into());
    paired::barrier().await?;
    log("draining");
    if roost.is_some() {
        workload.drain().await?;
    } else {
        run.add(
            "never delivered",
            "messages",
            workload.drain_and_count_losses().await? as f64,
        );
    }
    log("drained");
    Ok(run)
}

async fn paced(
    workload: &mut Workload,
    target: &Target,
    roost: Option<&Roost>,
    seconds: u64,
    options: &ScenarioOptions,
) -> Result<Run> {
    let rate = options.rate();
    paired::barrier().await?;
    workload
        .send_at_rate(rate, u64::from(rate) * options.warm_up().as_secs())
        .await?;
    workload.settle().await?;
    paired::barrier().await?;
    let before = Reading::take(target, roost).await?;
    workload.shared.take_counts();
    workload
        .send_at_rate(rate, u64::from(rate) * seconds)
        .await?;
    workload.settle().await?;
    let counts = workload.shared.take_counts();
    let after = Reading::take(target, roost).await?;
    let cpu_percent = after.machine.percent_since(before.machine);
    if cpu_percent > MACHINE_CPU_PERCENT_MAX {
        let warning = format!("latency is inflated at {cpu_percent:.0}% CPU use; lower --rate");
        progress::log("realistic", &warning);
    }
    let mut run = Run::default();
    run.add("offered rate", "msg/s", rate.into());
    run.add("delivered p50", "ms", counts.latencies.quantile_ms(0.5));
    run.add("delivered p99", "ms", counts.latencies.quantile_ms(0.99));
    after.add_utilization(&mut run, &before, &counts);
    after.add_costs(&mut run, &before, &counts);
    Ok(run)
}

async fn saturated(
    workload: &mut Workload,
    target: &Target,
    roost: Option<&Roost>,
    seconds: u64,
) -> Result<Run> {
    paired::barrier().await?;
    let before = Reading::take(target, roost).await?;
    workload
        .saturate(SATURATED_MESSAGES_PER_SECOND * seconds, WINDOW)
        .await?;
    workload.settle().await?;
    let delivered = Reading::take(target, roost).await?;
    tokio::time::sleep(DEFERRED_WORK_TIME).await;
    let counts = workload.shared.take_counts();
    let after = Reading::take(target, roost).await?;
    let mut run = Run::default();
    delivered.add_utilization(&mut run, &before, &counts);
    after.add_costs(&mut run, &before, &counts);
    Ok(run)
}

/// The cumulative counters at one time.
struct Reading {
    time: Instant,
    servers: Usage,
    generator: Usage,
    machine: MachineCpu,
    network_bytes: u64,
    /// The values of [`NODE_COUNTERS`]. Empty for a baseline.
    node_counters: Vec<f64>,
}

impl Reading {
    async fn take(target: &Target, roost: Option<&Roost>) -> Result<Self> {
        let mut node_counters = Vec::new();
        if let Some(roost) = roost {
            let metrics = roost.metrics().await?;
            for (_, name) in NODE_COUNTERS {
                node_counters.push(metrics.sum(name)?);
            }
        }
        Ok(Self {
            time: Instant::now(),
            servers: procfs::usage(&target.pids)?,
            generator: procfs::usage(&[std::process::id()])?,
            machine: MachineCpu::read()?,
            network_bytes: procfs::loopback_bytes()?,
            node_counters,
        })
    }

    fn add_utilization(&self, run: &mut Run, before: &Self, counts: &Counts) {
        let elapsed = self.time - before.time;
        let cores = |cpu: Duration| cpu.div_duration_f64(elapsed);
        run.add(
            "rate",
            "msg/s",
            counts.messages as f64 / elapsed.as_secs_f64(),
        );
        run.add(
            "machine CPU",
            "%",
            self.machine.percent_since(before.machine),
        );
        run.add(
            "server CPU",
            "cores",
            cores(self.servers.cpu - before.servers.cpu),
        );
        run.add(
            "generator CPU",
            "cores",
            cores(self.generator.cpu - before.generator.cpu),
        );
    }

    fn add_costs(&self, run: &mut Run, before: &Self, counts: &Counts) {
        let messages = counts.messages as f64;
        let deliveries = counts.deliveries as f64;
        let cpu = (self.servers.cpu - before.servers.cpu).as_secs_f64();
        run.add(
            "messages per server CPU-second",
            "msg/CPU-s",
            messages / cpu,
        );
        run.add(
            "deliveries per server CPU-second",
            "msg/CPU-s",
            deliveries / cpu,
        );
        let values = self.node_counters.iter().zip(&before.node_counters);
        for ((name, _), (after, before)) in NODE_COUNTERS.into_iter().zip(values) {
            run.add(name, "per message", (after - before) / messages);
        }
        let written = self
            .servers
            .written_bytes
            .saturating_sub(before.servers.written_bytes);
        run.add(
            "written to disk, all nodes",
            "bytes per message",
            written as f64 / messages,
        );
        // Both sides of a paired run use the same interface.
        if paired::side().is_none() {
            run.add(
                "network traffic, clients and nodes",
                "bytes per message",
                (self.network_bytes - before.network_bytes) as f64 / messages,
            );
        }
        run.add("retries", "requests", counts.retries as f64);
    }
}
