//! Leader stability under a load that saturates all CPUs.
//!
//! In measurements on two CPUs with 32 shards, there were no leader changes, even with ten other
//! processes competing for CPU time. Leaders do change after bootstrap: a shard's first leader is
//! arbitrary, and leadership is transferred to its preferred node a few seconds later. The test
//! waits for these transfers before it starts the load.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_client::Credentials;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};
use tokio::time::Instant;

const SENDERS: usize = 8;
const SHARDS: u32 = 32;
/// Number of messages in flight per sender.
const PIPELINE_DEPTH: usize = 256;
const BODY_BYTES: usize = 256;
const LOAD_DURATION: Duration = Duration::from_secs(25);
/// Timeout for all shards to be led by their preferred nodes, before the load starts.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Leaders count as stable after this long without a change. Nodes transfer leadership 5 s after
/// startup.
const STABLE_PERIOD: Duration = Duration::from_secs(10);
/// Minimum number of shards that each node leads. Each of the three nodes leads a third of the
/// shards, including the meta shard.
const LED_SHARDS_MIN: usize = SHARDS as usize / 3;
/// Maximum number of leader changes under load. A few are tolerated because a busy machine may
/// stall for longer than any timeout.
const LEADER_CHANGES_MAX: usize = SHARDS as usize / 4;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Text that a node logs when one of its replicas becomes leader.
const ELECTED_LOG_MARKER: &str = "became leader";

/// A saturated cluster keeps its leaders and does not lose messages. Eight senders send pipelined
/// messages to eight offline users for 25 s. Leader changes are counted in the nodes' logs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test slow`"]
async fn saturated_nodes_keep_their_leaders() -> Result<()> {
    let large_queues = "[queue]\nentries_max = 100_000_000\nbytes_max = 60_000_000_000\n";
    let setup = Setup::nodes(3).shards(SHARDS).toml(large_queues);
    let cluster = TestCluster::start(setup).await?;
    let mut pairs = Vec::new();
    for number in 0..SENDERS {
        let sender = cluster
            .add_device(&format!("+1555100{number}"), "phone")
            .await?;
        let receiver = cluster
            .add_device(&format!("+1555200{number}"), "phone")
            .await?;
        pairs.push((sender, receiver));
    }
    let admin = cluster.admin()?;
    // Also wait for a stable period: the initial leaders may be balanced by chance, and leadership
    // is transferred even then.
    let last_change = Cell::new((0, Instant::now()));
    poll_until(
        SETTLE_TIMEOUT,
        "leaders to be balanced and stable",
        async || {
            let mut led_shards = BTreeMap::new();
            for shard in admin.status().await?.shards {
                *led_shards.entry(shard.leader).or_insert(0) += 1;
            }
            let elections = count_elections(&cluster)?;
            if elections != last_change.get().0 {
                last_change.set((elections, Instant::now()));
            }
            let is_balanced = led_shards.len() == 3
                && led_shards
                    .values()
                    .all(|led_shards| *led_shards >= LED_SHARDS_MIN);
            Ok((is_balanced && last_change.get().1.elapsed() >= STABLE_PERIOD).then_some(()))
        },
    )
    .await?;
    let initial_elections = count_elections(&cluster)?;
    let loads = pairs.iter().map(|(from, to)| send_load(&cluster, from, to));
    let accepted = try_join_all(loads).await?;
    let changes = count_elections(&cluster)? - initial_elections;
    let total: usize = accepted.iter().sum();
    println!("{changes} leader changes, {total} messages accepted in {LOAD_DURATION:?}");
    for ((_, receiver), accepted) in pairs.iter().zip(accepted) {
        let listener =
            RecordingClient::listen(&cluster.history, cluster.client_options(receiver), None)?;
        listener.receive(accepted, TIMEOUT).await?;
        record_drained(&cluster.history, receiver);
        listener.close().await;
    }
    ensure!(
        changes <= LEADER_CHANGES_MAX,
        "too many leader changes: {changes}"
    );
    cluster.finish().await
}

async fn send_load(cluster: &TestCluster, from: &Credentials, to: &Credentials) -> Result<usize> {
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(from))?;
    let deadline = Instant::now() + LOAD_DURATION;
    let mut in_flight = FuturesUnordered::new();
    let mut sent = 0;
    let mut accepted = 0;
    loop {
        while in_flight.len() < PIPELINE_DEPTH && Instant::now() < deadline {
            sent += 1;
            let body = vec![b'x'; BODY_BYTES];
            let pending = sender
                .send(&to.user, &format!("m-{sent}"), body, None)
                .await?;
            in_flight.push(sender.wait_for_response(pending, TIMEOUT));
        }
        let Some(response) = in_flight.next().await else {
            return Ok(accepted);
        };
        let response = response?;
        ensure!(response.is_accepted(), "{response:?}");
        accepted += 1;
    }
}

fn count_elections(cluster: &TestCluster) -> Result<usize> {
    let mut elections = 0;
    for node in 1..=3 {
        elections += cluster.log(node)?.matches(ELECTED_LOG_MARKER).count();
    }
    Ok(elections)
}
