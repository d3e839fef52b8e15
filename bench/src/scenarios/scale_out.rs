//! The scale-out scenario: a cluster with a large backlog grows from three to six nodes. The new
//! nodes receive half of all replicas.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use roost_admin_client::Admin;
use roost_proto::admin::StatusResponse;
use tokio::time::sleep;

use super::cold_restart;
use super::cold_restart::GIB;
use crate::load::{Load, Pace, Pairs};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::progress;
use crate::roost::{NODES, Roost};
use crate::scenario_options::ScenarioOptions;
use crate::users::{FIRST_SENDER, Users};

const FINAL_NODES: u16 = 2 * NODES;
const PAIRS: u32 = 50;
/// Message rate. It is well below saturation, because added latency is most noticeable on a lightly
/// loaded cluster.
const MESSAGES_PER_SECOND: f64 = 200.0;
const BODY_BYTES: usize = 256;
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Metric that counts the replica snapshot bytes that a node has received.
const RECEIVED_BYTES_METRIC: &str = "roost_raft_received_snapshot_bytes_total";

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let gib = if options.quick { 1 } else { 5 };
    let mut roost = Roost::start_with_spare_nodes(options, options.shards, FINAL_NODES).await?;
    for users in [cold_restart::SENDERS, cold_restart::RECIPIENTS] {
        roost.add_users(users).await?;
    }
    for phase in 0..3 {
        let (senders, receivers) = pairs(phase);
        roost.add_users(senders).await?;
        roost.add_users(receivers).await?;
    }
    cold_restart::fill_queues(&roost, gib * GIB).await?;
    let before_ms = measure_p99_ms(&roost, 0, options).await?;

    progress::log("scale-out", "adding three nodes");
    let start = Instant::now();
    for node_number in NODES + 1..=FINAL_NODES {
        roost.cluster.node_mut(node_number).start()?;
    }
    let during_ms = measure_p99_ms(&roost, 1, options).await?;
    wait_balanced(&roost, FINAL_NODES).await?;
    let elapsed = start.elapsed().as_secs_f64();
    let received_bytes = roost.sum_metric(RECEIVED_BYTES_METRIC).await?;
    let after_ms = measure_p99_ms(&roost, 2, options).await?;
    roost.stop().await?;

    let mut run = Run::default();
    run.add(
        format!("time to rebalance onto 6 nodes with {gib} GiB of bodies"),
        "s",
        elapsed,
    );
    run.add("moved", "GiB", received_bytes / GIB as f64);
    // Each body has three copies, and half of all copies move.
    run.add("bodies that must move", "GiB", gib as f64 * 3.0 / 2.0);
    run.add("delivered p99 before", "ms", before_ms);
    run.add("delivered p99 during", "ms", during_ms);
    run.add("delivered p99 after", "ms", after_ms);
    Ok(run)
}

/// Returns the users for one phase. Each phase uses new users, so that receivers' queues start
/// empty.
pub(super) fn pairs(phase: u32) -> (Users, Users) {
    let senders = cold_restart::SENDERS;
    let receivers = cold_restart::RECIPIENTS;
    let first = phase * PAIRS;
    (
        Users::new(FIRST_SENDER + senders.count + first, PAIRS),
        Users::new(receivers.count + first, PAIRS),
    )
}

/// Returns the message load for one phase.
pub(super) fn pair_load(phase: u32) -> Load {
    let (senders, receivers) = pairs(phase);
    Load::Pairs(Pairs {
        senders,
        receivers,
        body_bytes: BODY_BYTES,
        pace: Pace::PerSecond(MESSAGES_PER_SECOND),
    })
}

/// Measures p99 delivery latency, with clients connected to the first three nodes.
async fn measure_p99_ms(roost: &Roost, phase: u32, options: &ScenarioOptions) -> Result<f64> {
    let load = pair_load(phase);
    let mut target = roost.target();
    target.servers.truncate(NODES.into());
    let window = MeasurementWindow::open("scale-out", &target, load, options).await?;
    let outcome = window.measure().await?.outcome;
    Ok(outcome.delivered.quantile_ms(0.99))
}

/// Waits until replicas are evenly distributed across `nodes` nodes and no move is in progress.
pub(super) async fn wait_balanced(roost: &Roost, nodes: u16) -> Result<()> {
    let admin = Admin::new(roost.admin_urls(), &roost.cluster.admin_token()?)?;
    let start = Instant::now();
    loop {
        let status = admin
            .status()
            .await
            .context("the cluster is not responding")?;
        let replicas = replica_counts(&status);
        let max = replicas.iter().max();
        let min = replicas.iter().min();
        let is_balanced = max.zip(min).is_some_and(|(max, min)| max - min <= 1);
        if is_balanced && replicas.len() == usize::from(nodes) && status.moves.is_empty() {
            return Ok(());
        }
        let time = start.elapsed();
        ensure!(
            time < REBALANCE_TIMEOUT,
            "timed out waiting for replicas to rebalance: {replicas:?}"
        );
        let message = format!(
            "{:3.0} s: replicas per node {replicas:?}",
            time.as_secs_f64()
        );
        progress::log("rebalance", &message);
        sleep(Duration::from_secs(1)).await;
    }
}

/// Returns the number of replicas on each node.
fn replica_counts(status: &StatusResponse) -> Vec<usize> {
    let count_on = |id: &str| {
        let replicas = status.shards.iter().flat_map(|shard| &shard.replicas);
        replicas.filter(|replica| replica.node == id).count()
    };
    status.nodes.iter().map(|node| count_on(&node.id)).collect()
}
