//! Leaderships under a load that uses all processors.
//!
//! Measured on two processors with 32 shards: no leadership moves, even beside ten other processes that compete for the
//! processors. Leaderships do move after the founding: the first leader of a shard is any node, and a few seconds later the
//! shard is handed over to its preferred node. The test waits for this first.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until};
use roost_client::Credentials;
use tokio::time::Instant;

const SENDERS: usize = 8;
const SHARDS: u32 = 32;
/// Number of messages that each sender has in flight.
const PIPELINE: usize = 256;
const BODY_BYTES: usize = 256;
const LOAD: Duration = Duration::from_secs(25);
/// Limit until all shards are led by their preferred nodes, before the load begins.
const SETTLING: Duration = Duration::from_secs(60);
/// Leaders stay if none has changed for this long: nodes hand shards over 5 s after the start.
const QUIET: Duration = Duration::from_secs(10);
/// Each of three nodes leads a third of the shards, including the meta shard.
const LEADS_EACH: usize = SHARDS as usize / 3;
/// Allowed number of new leaders under load: a busy machine may stall for longer than any time-out.
const CHANGES_MAX: usize = SHARDS as usize / 4;
const LIMIT: Duration = Duration::from_secs(60);
/// Text in a node's log when one of its replicas becomes the leader.
const LEADS: &str = " leads ";

/// Goal: a saturated cluster keeps its leaders and loses no message. Method: eight senders in pipelines to eight offline
/// users for 25 s. New leaders are counted in the nodes' logs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saturated_nodes_keep_their_leaders() -> Result<()> {
    let roomy = "[queue]\nentries_max = 100_000_000\nbytes_max = 60_000_000_000\n";
    let setup = Setup::nodes(3).shards(SHARDS).toml(roomy).alone();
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
    // The first leaders may be spread evenly by chance. They are still handed over then.
    let newest = Cell::new((0, Instant::now()));
    until(SETTLING, "leaders spread evenly and stay", async || {
        let mut led = BTreeMap::new();
        for shard in admin.status().await?.shards {
            *led.entry(shard.leader).or_insert(0) += 1;
        }
        let begun = leaders_begun(&cluster)?;
        if begun != newest.get().0 {
            newest.set((begun, Instant::now()));
        }
        let is_even = led.len() == 3 && led.values().all(|led| *led >= LEADS_EACH);
        Ok((is_even && newest.get().1.elapsed() >= QUIET).then_some(()))
    })
    .await?;
    let before = leaders_begun(&cluster)?;
    let loads = pairs.iter().map(|(from, to)| load(&cluster, from, to));
    let accepted = try_join_all(loads).await?;
    let changes = leaders_begun(&cluster)? - before;
    let total: usize = accepted.iter().sum();
    println!("{changes} changes of leaders, {total} messages accepted in {LOAD:?}");
    for ((_, receiver), accepted) in pairs.iter().zip(accepted) {
        let listener = Witness::listen(&cluster.history, cluster.anywhere(receiver), None)?;
        listener.receive(accepted, LIMIT).await?;
        drained(&cluster.history, receiver);
        listener.close().await;
    }
    ensure!(changes <= CHANGES_MAX, "{changes} changes of leaders");
    cluster.pass().await
}

async fn load(cluster: &TestCluster, from: &Credentials, to: &Credentials) -> Result<usize> {
    let sender = Witness::connect(&cluster.history, cluster.anywhere(from))?;
    let ends = Instant::now() + LOAD;
    let mut under_way = FuturesUnordered::new();
    let (mut sent, mut accepted) = (0, 0);
    loop {
        while under_way.len() < PIPELINE && Instant::now() < ends {
            sent += 1;
            let body = vec![b'x'; BODY_BYTES];
            let pending = sender
                .send(&to.user, &format!("m-{sent}"), body, None)
                .await?;
            under_way.push(sender.answer(pending, LIMIT));
        }
        let Some(response) = under_way.next().await else {
            return Ok(accepted);
        };
        let response = response?;
        ensure!(response.is_accepted(), "{response:?}");
        accepted += 1;
    }
}

fn leaders_begun(cluster: &TestCluster) -> Result<usize> {
    let mut begun = 0;
    for k in 1..=3 {
        begun += cluster.log(k)?.matches(LEADS).count();
    }
    Ok(begun)
}
