//! Tests for a cluster in which only some shards have a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use roost_chaos_tests::nemesis::clock_skew;
use roost_chaos_tests::nemesis::clock_skew::ClockSkew;
use roost_client::{Client, SendOptions};
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};

use crate::{ANN, STEP_TIMEOUT};

const SHARDS: u32 = 8;
/// Number of users in the unavailable shard. Full pipelines to four of them are enough to fill a
/// session.
const UNAVAILABLE_USERS: usize = 8;
const PIPELINE_DEPTH: usize = 256;

const ONE_MINUTE_SKEW: ClockSkew = ClockSkew {
    offset_seconds: 60,
    drift_ms_per_second: 0,
};

/// A shard without a quorum never delays a session's messages to other shards.
///
/// Killing two of five nodes leaves some shards with one of three replicas. One client keeps full
/// pipelines to eight users on one of those shards, and also sends to one user on each available
/// shard. Messages to available shards are accepted immediately, and the blocked messages are
/// accepted as soon as a node is back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn shard_without_quorum_does_not_block_other_shards() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(5).shards(SHARDS)).await?;
    let replica_nodes = cluster.replica_nodes().await?;
    let (dead_nodes, unavailable_shard) = choose_victims(&replica_nodes, cluster.shard_of(ANN))
        .context("failed to find a suitable pair of nodes to kill")?;
    let has_quorum = |shard: &u32| replica_nodes[shard].difference(&dead_nodes).count() > 1;

    let ann = cluster.add_device(ANN, "phone").await?;
    let mut unavailable_users = Vec::new();
    for user in users_in_shard(&cluster, unavailable_shard).take(UNAVAILABLE_USERS) {
        unavailable_users.push(cluster.add_device(&user, "phone").await?.user);
    }
    let mut users = Vec::new();
    for shard in replica_nodes.keys().filter(|shard| has_quorum(shard)) {
        let user = users_in_shard(&cluster, *shard)
            .next()
            .context("failed to find a user ID for one of the shards")?;
        users.push(cluster.add_device(&user, "phone").await?.user);
    }
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options_via(1, &ann))?;
    for node_number in &dead_nodes {
        cluster.kill(*node_number).await?;
    }

    let pipelines = unavailable_users
        .iter()
        .map(|to| fill_pipeline(sender.client(), to));
    let mut pipelines = pin!(try_join_all(pipelines));
    let bodies = vec![b"hello".to_vec(); 50];
    for round in 0..5 {
        let prefix = format!("round-{round}");
        let description = format!("the messages of round {round} to be accepted");
        let other_sends = users
            .iter()
            .map(|to| sender.send_all(to, &prefix, &bodies, STEP_TIMEOUT));
        tokio::select! {
            responses = &mut pipelines => {
                bail!("a shard without a quorum responded with {responses:?}");
            }
            sent = with_timeout(
                Duration::from_secs(20),
                &description,
                try_join_all(other_sends),
            ) => drop(sent??),
        }
    }
    let restarted_node = dead_nodes.first().context("no node was killed")?;
    cluster.restart(*restarted_node).await?;
    let accepted_counts = with_timeout(
        STEP_TIMEOUT,
        "the blocked messages to be accepted",
        pipelines,
    )
    .await??;
    ensure!(accepted_counts.iter().sum::<usize>() == UNAVAILABLE_USERS * PIPELINE_DEPTH);
    cluster.finish().await
}

/// With half of the nodes down, a shard that has a quorum keeps serving, even after its nodes have
/// restarted with their clocks a minute ahead.
///
/// Regression test: in four-node clusters, a shard queried a majority of all nodes for the time.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn shard_with_quorum_serves_without_a_cluster_majority() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(4).shards(SHARDS), |config| config)?;
    for node_number in 1..=4 {
        clock_skew::prepare(&mut cluster, node_number)?;
    }
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let replica_nodes = cluster.replica_nodes().await?;
    let live_nodes: BTreeSet<u16> = replica_nodes[&cluster.shard_of(ANN)]
        .iter()
        .copied()
        .take(2)
        .collect();
    let mut users = Vec::new();
    for (shard, _) in replica_nodes
        .iter()
        .filter(|(_, nodes)| live_nodes.is_subset(nodes))
    {
        let user = users_in_shard(&cluster, *shard)
            .next()
            .context("failed to find a user ID for one of the shards")?;
        users.push(cluster.add_device(&user, "phone").await?.user);
    }
    cluster.record_fault(format!(
        "killing all nodes and restarting nodes {live_nodes:?}"
    ));
    cluster.local.kill_all().await?;
    for node_number in &live_nodes {
        ONE_MINUTE_SKEW.apply(&cluster, *node_number)?;
        cluster.local.node_mut(*node_number).start()?;
    }
    let first_node = *live_nodes.first().context("no node is running")?;
    let sender = RecordingClient::connect(
        &cluster.history,
        cluster.client_options_via(first_node, &ann),
    )?;
    for to in &users {
        sender
            .send_all(to, "half", &[b"hello".to_vec()], STEP_TIMEOUT)
            .await?;
    }
    cluster.finish().await
}

/// Sends the maximum number of pending messages for one conversation, and returns how many are
/// eventually accepted.
async fn fill_pipeline(client: &Client, to: &str) -> Result<usize> {
    let mut handles = Vec::new();
    for _ in 0..PIPELINE_DEPTH {
        handles.push(client.send(to, "hello", SendOptions::default()).await?);
    }
    let responses = try_join_all(handles).await?;
    Ok(responses
        .iter()
        .filter(|response| response.is_accepted())
        .count())
}

fn users_in_shard(cluster: &TestCluster, shard: u32) -> impl Iterator<Item = String> {
    let names = (0..10_000).map(|number| format!("+1555000{number:04}"));
    names.filter(move |user| user != ANN && cluster.shard_of(user) == shard)
}

/// Picks two nodes, other than node 1, whose failure leaves a shard without a quorum. Returns the
/// nodes and that shard. `spared_shard` keeps its quorum.
pub(crate) fn choose_victims(
    replica_nodes: &BTreeMap<u32, BTreeSet<u16>>,
    spared_shard: u32,
) -> Option<(BTreeSet<u16>, u32)> {
    let pairs = (2..=5).flat_map(|a| (a + 1..=5).map(move |b| BTreeSet::from([a, b])));
    let mut pairs = pairs.filter(|pair| !pair.is_subset(&replica_nodes[&spared_shard]));
    pairs.find_map(|pair| {
        let (unavailable_shard, _) = replica_nodes
            .iter()
            .find(|(_, nodes)| pair.is_subset(nodes))?;
        Some((pair, *unavailable_shard))
    })
}
