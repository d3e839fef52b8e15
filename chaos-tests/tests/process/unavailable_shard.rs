//! A shard without a quorum alongside shards that have one.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use roost_chaos_tests::nemesis::clock::{self, ClockSkew};
use roost_chaos_tests::recording_client::RecordingClient;
use roost_chaos_tests::test_cluster::{Setup, TestCluster, with_timeout};
use roost_client::{Client, SendOptions};

use crate::{ANN, STEP_TIMEOUT};

const SHARDS: u32 = 8;
/// Number of users in the unavailable shard. Four of them are enough to fill a session.
const UNAVAILABLE_USERS: usize = 8;
const PIPELINE: usize = 256;

const ONE_MINUTE: ClockSkew = ClockSkew {
    offset_seconds: 60,
    drift_ms_per_second: 0,
};

/// A shard without a quorum never delays a session's messages to other shards.
///
/// Killing two of five nodes leaves some shards with one of three replicas. One client keeps full
/// pipelines to eight users of such a shard, and also sends to a user of each available shard. The
/// latter messages are accepted immediately, and the former as soon as a node is back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_without_quorum_does_not_block_other_shards() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(5).shards(SHARDS).exclusive()).await?;
    let holders = cluster.replica_nodes().await?;
    let (dead, unavailable) = choose_victims(&holders, cluster.shard_of(ANN))
        .context("found no suitable pair of nodes to kill")?;
    let has_quorum = |shard: &u32| holders[shard].difference(&dead).count() > 1;

    let ann = cluster.add_device(ANN, "phone").await?;
    let mut unavailable_users = Vec::new();
    for user in users_in_shard(&cluster, unavailable).take(UNAVAILABLE_USERS) {
        unavailable_users.push(cluster.add_device(&user, "phone").await?.user);
    }
    let mut users = Vec::new();
    for shard in holders.keys().filter(|shard| has_quorum(shard)) {
        let user = users_in_shard(&cluster, *shard)
            .next()
            .context("found no user ID for one of the shards")?;
        users.push(cluster.add_device(&user, "phone").await?.user);
    }
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options_via(1, &ann))?;
    for k in &dead {
        cluster.kill(*k).await?;
    }

    let pipelines = unavailable_users
        .iter()
        .map(|to| fill_pipeline(sender.client(), to));
    let mut pipelines = pin!(try_join_all(pipelines));
    let bodies = vec![b"hello".to_vec(); 50];
    for round in 0..5 {
        let prefix = format!("round-{round}");
        let others = users
            .iter()
            .map(|to| sender.send_all(to, &prefix, &bodies, STEP_TIMEOUT));
        tokio::select! {
            responses = &mut pipelines => bail!("a shard without a quorum responded with {responses:?}"),
            sent = with_timeout(Duration::from_secs(20), &prefix, try_join_all(others)) => drop(sent??),
        }
    }
    let restarted = dead.first().context("no node was killed")?;
    cluster.restart(*restarted).await?;
    let accepted = with_timeout(STEP_TIMEOUT, "the blocked messages", pipelines).await??;
    ensure!(accepted.iter().sum::<usize>() == UNAVAILABLE_USERS * PIPELINE);
    cluster.finish().await
}

/// With half of the nodes down, a shard with a quorum serves, even after its nodes have restarted
/// with clocks a minute ahead.
///
/// Regression test: in four-node clusters, a shard queried a majority of all nodes for the time.
#[tokio::test]
async fn shard_with_quorum_serves_without_a_cluster_majority() -> Result<()> {
    let mut cluster =
        TestCluster::prepare(Setup::nodes(4).shards(SHARDS).exclusive(), |config| config)?;
    for k in 1..=4 {
        clock::prepare(&mut cluster, k)?;
    }
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let holders = cluster.replica_nodes().await?;
    let alive: BTreeSet<u16> = holders[&cluster.shard_of(ANN)]
        .iter()
        .copied()
        .take(2)
        .collect();
    let mut users = Vec::new();
    for (shard, _) in holders.iter().filter(|(_, nodes)| alive.is_subset(nodes)) {
        let user = users_in_shard(&cluster, *shard)
            .next()
            .context("found no user ID for one of the shards")?;
        users.push(cluster.add_device(&user, "phone").await?.user);
    }
    cluster.record_fault(format!("kill -9 of all; nodes {alive:?} start again"));
    cluster.local.kill_all().await?;
    for k in &alive {
        ONE_MINUTE.apply(&cluster, *k)?;
        cluster.local.node_mut(*k).start()?;
    }
    let first = *alive.first().context("no node is running")?;
    let sender =
        RecordingClient::connect(&cluster.history, cluster.client_options_via(first, &ann))?;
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
    for _ in 0..PIPELINE {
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

/// Returns two nodes, excluding the first, whose failure costs a shard its quorum, and that shard.
/// The shard `spared` keeps its quorum.
fn choose_victims(
    holders: &BTreeMap<u32, BTreeSet<u16>>,
    spared: u32,
) -> Option<(BTreeSet<u16>, u32)> {
    let pairs = (2..=5).flat_map(|a| (a + 1..=5).map(move |b| BTreeSet::from([a, b])));
    let mut pairs = pairs.filter(|pair| !pair.is_subset(&holders[&spared]));
    pairs.find_map(|pair| {
        let (unavailable, _) = holders.iter().find(|(_, nodes)| pair.is_subset(nodes))?;
        Some((pair, *unavailable))
    })
}
