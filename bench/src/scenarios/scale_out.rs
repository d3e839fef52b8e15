//! Row J: a cluster of three nodes grows to six while much data waits. New nodes get half of all replicas.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use roost_admin_client::Admin;
use roost_proto::admin::StatusResponse;
use tokio::time::sleep;

use super::cold_restart;
use super::cold_restart::GIB;
use crate::load::{Load, Pace, Pairs};
use crate::measurements::Run;
use crate::plan::Plan;
use crate::progress;
use crate::roost::{NODES, Roost};
use crate::users::{SENDERS_FROM, Users};
use crate::window::Window;

const NODES_AT_THE_END: u16 = 2 * NODES;
const PAIRS: u32 = 50;
/// Far from saturation, where a user notices each delay.
const PER_SECOND: f64 = 200.0;
const BODY_BYTES: usize = 256;
const SETTLED_LIMIT: Duration = Duration::from_secs(1_800);
/// The metric that counts the bytes of replicas that a node received.
const RECEIVED: &str = "roost_raft_received_snapshot_bytes_total";

pub(super) async fn run(plan: &Plan) -> Result<Run> {
    let gib = if plan.quick { 1 } else { 5 };
    let mut roost = Roost::start_to_grow(plan, plan.shards, NODES_AT_THE_END).await?;
    for users in [cold_restart::SENDERS, cold_restart::RECIPIENTS] {
        roost.add(users).await?;
    }
    for phase in 0..3 {
        let (senders, receivers) = pairs(phase);
        roost.add(senders).await?;
        roost.add(receivers).await?;
    }
    cold_restart::fill(&roost, gib * GIB).await?;
    let before_ms = p99_ms(&roost, 0, plan).await?;

    progress::show("J", "three nodes join");
    let start = Instant::now();
    for k in NODES + 1..=NODES_AT_THE_END {
        roost.cluster.node_mut(k).start()?;
    }
    let during_ms = p99_ms(&roost, 1, plan).await?;
    settled(&roost).await?;
    let took = start.elapsed().as_secs_f64();
    let received = roost.sum(RECEIVED).await?;
    let after_ms = p99_ms(&roost, 2, plan).await?;
    roost.stop().await?;

    let mut run = Run::default();
    run.add(
        format!("6 nodes in use over {gib} GiB of bodies"),
        "s",
        took,
    );
    run.add("moved", "GiB", received / GIB as f64);
    // Each body has three copies, and half of them move.
    run.add("bodies that must move", "GiB", gib as f64 * 3.0 / 2.0);
    run.add("delivered p99 before", "ms", before_ms);
    run.add("delivered p99 meanwhile", "ms", during_ms);
    run.add("delivered p99 after", "ms", after_ms);
    Ok(run)
}

/// The users of one measurement. Each has others, so that each receiver's queue begins empty.
fn pairs(phase: u32) -> (Users, Users) {
    let (senders, receivers) = (cold_restart::SENDERS, cold_restart::RECIPIENTS);
    let first = phase * PAIRS;
    (
        Users::new(SENDERS_FROM + senders.count + first, PAIRS),
        Users::new(receivers.count + first, PAIRS),
    )
}

/// Measures while clients use the first three nodes.
async fn p99_ms(roost: &Roost, phase: u32, plan: &Plan) -> Result<f64> {
    let (senders, receivers) = pairs(phase);
    let load = Load::Pairs(Pairs {
        senders,
        receivers,
        body_bytes: BODY_BYTES,
        pace: Pace::PerSecond(PER_SECOND),
    });
    let mut target = roost.target();
    target.servers.truncate(NODES.into());
    let window = Window::open("J", &target, load, plan).await?;
    let outcome = window.measure().await?.outcome;
    Ok(outcome.delivered.quantile_ms(0.99))
}

/// Waits until all nodes hold equally many replicas, and none is on its way.
async fn settled(roost: &Roost) -> Result<()> {
    let admin = Admin::new(roost.admin_urls(), &roost.cluster.admin_token()?)?;
    let start = Instant::now();
    loop {
        let status = admin
            .status()
            .await
            .context("the cluster does not answer")?;
        let replicas = replicas(&status);
        let (most, fewest) = (replicas.iter().max(), replicas.iter().min());
        let even = most
            .zip(fewest)
            .is_some_and(|(most, fewest)| most - fewest <= 1);
        if even && replicas.len() == usize::from(NODES_AT_THE_END) && status.moves.is_empty() {
            return Ok(());
        }
        let time = start.elapsed();
        ensure!(
            time < SETTLED_LIMIT,
            "the replicas do not become even: {replicas:?}"
        );
        let what = format!(
            "{:3.0} s: replicas of the nodes {replicas:?}",
            time.as_secs_f64()
        );
        progress::show("J", &what);
        sleep(Duration::from_secs(1)).await;
    }
}

/// How many replicas each node has.
fn replicas(status: &StatusResponse) -> Vec<usize> {
    let of = |id: &str| {
        let replicas = status.shards.iter().flat_map(|shard| &shard.replicas);
        replicas.filter(|replica| replica.node == id).count()
    };
    status.nodes.iter().map(|node| of(&node.id)).collect()
}
