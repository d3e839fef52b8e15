//! A node that was down until the others had purged the log entries it lacks.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until, within};
use roost_client::Credentials;
use tokio::sync::watch;

use crate::file_search::random_bodies;
use crate::{ANN, LIMIT};

/// With the meta shard each node leads three shards, so each leads the shard of some user.
const SHARDS: u32 = 8;
/// After a failed handover, a leadership is not handed over again for a minute.
const LEADS_WITHIN: Duration = Duration::from_secs(90);
const AWAY: u16 = 3;
const BODY_BYTES: usize = 4 << 10;
/// The queue of a single user has 192 MiB, most of its shard's state ...
const HOARD: usize = 6144;
const HOARD_BODY_BYTES: usize = 32 << 10;
/// ... and more than a node may ever have in memory, including its usual memory.
const MEMORY_KIB_MAX: u64 = 160 << 10;
/// Log entries are purged after 30 s, and a snapshot may take 15 s, which is enough for the hoard at this rate. The bound of a
/// queue lets one sender store the whole hoard, since a sender may fill half of a queue.
const SETTINGS: &str = "
[storage]
purge_deadline_ms = 90000
[raft]
snapshot_bytes_per_second = 134217728
[queue]
bytes_max = 536870912
";

/// Goal: a node that comes back after its peers have purged the entries it lacks catches up by snapshot under traffic,
/// without the whole state in any node's memory, and is then fully functional. Method: one user in every shard. Messages are
/// sent while one node is dead, more of them to one user than a node may have in memory, until the logs of its peers hold
/// none of them. The node starts under traffic, and its replicas catch up. Its metrics count the snapshots, and the kernel
/// measures the memory of all three nodes. Then each other node is killed in turn, so that this node must vote and lead.
/// Every user receives every message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_away_for_longer_than_the_log_comes_back_by_snapshot() -> Result<()> {
    let setup = Setup::nodes(3).shards(SHARDS).alone().toml(SETTINGS);
    let mut cluster = TestCluster::start(setup).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let mut users = Vec::new();
    for shard in 0..SHARDS {
        let mut names = (0..).map(|number| format!("+1555000{number:04}"));
        let user = names.find(|user| user != ANN && cluster.shard_of(user) == shard);
        let user = user.context("no name for one of the shards")?;
        users.push(cluster.add_device(&user, "phone").await?);
    }
    // No traffic to the user with the large queue, so that its shard's log cannot be purged before the snapshot is complete.
    let hoarder = users.pop().context("there are no users")?;
    let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann))?;
    let mut sent = to_all(&sender, &users, "before", &random_bodies(20, BODY_BYTES)).await?;

    cluster.kill(AWAY).await?;
    let hoard = random_bodies(HOARD, HOARD_BODY_BYTES);
    let hoarded = sender.send_all(&hoarder.user, "hoard", &hoard, LIMIT);
    hoarded.await?;
    drop(hoard);
    sent += to_all(&sender, &users, "away", &random_bodies(20, BODY_BYTES)).await?;
    for k in (1..=3).filter(|k| *k != AWAY) {
        until(LIMIT, "the logs are purged", async || {
            let kept = cluster.metric(k, "roost_raft_log_bytes").await?;
            Ok(kept
                .is_some_and(|kept| kept < BODY_BYTES as f64)
                .then_some(()))
        })
        .await?;
    }

    let back = watch::Sender::new(false);
    let traffic = async {
        let mut sent = 0;
        let few = random_bodies(10, BODY_BYTES);
        for round in 0.. {
            sent += to_all(&sender, &users, &format!("returning-{round}"), &few).await?;
            if *back.borrow() {
                break;
            }
        }
        anyhow::Ok(sent)
    };
    let returns = async {
        cluster.restart(AWAY).await?;
        caught_up(&cluster).await?;
        back.send_replace(true);
        anyhow::Ok(())
    };
    let both = within(LIMIT, "the return", async {
        futures::try_join!(traffic, returns)
    });
    sent += both.await??.0;
    came_by_snapshot(&cluster).await?;
    drain(&cluster, &hoarder, HOARD).await?;

    until(
        LEADS_WITHIN,
        "the node that was away leads again",
        async || Ok((led_by(&cluster, AWAY, &users).await? > 0).then_some(())),
    )
    .await?;
    let mut led = 0;
    let few = random_bodies(20, BODY_BYTES);
    for victim in (1..=3).filter(|k| *k != AWAY) {
        cluster.kill(victim).await?;
        sent += to_all(&sender, &users, &format!("without-{victim}"), &few).await?;
        led += led_by(&cluster, AWAY, &users).await?;
        cluster.restart(victim).await?;
        caught_up(&cluster).await?;
    }
    ensure!(
        led > 0,
        "node {AWAY} led no shard while another node was dead"
    );
    let each = sent / users.len();
    for user in &users {
        drain(&cluster, user, each).await?;
    }
    cluster.pass().await
}

/// Checks that every replica of the node has installed a snapshot, one with the large queue, and that no node had it in
/// memory.
async fn came_by_snapshot(cluster: &TestCluster) -> Result<()> {
    let counted = async |name| anyhow::Ok(cluster.metric(AWAY, name).await?.unwrap_or_default());
    // A replica that is only a few entries behind counts as caught up, but may still be installing its snapshot.
    let all_installed = until(LIMIT, "all shards have come by snapshot", async || {
        let installed = counted("roost_raft_installed_snapshots_total").await?;
        Ok((installed >= f64::from(SHARDS)).then_some(installed))
    });
    let installed = all_installed.await?;
    let came = counted("roost_raft_received_snapshot_bytes_total").await?;
    println!("node {AWAY} installed {installed} snapshots, of {came} bytes");
    ensure!(
        came >= (HOARD * HOARD_BODY_BYTES) as f64,
        "node {AWAY} did not catch up by snapshot: {came} bytes"
    );
    for k in 1..=3 {
        let highest = cluster.highest_memory_kib(k)?;
        println!("node {k} had {highest} KiB in memory at most");
        ensure!(
            highest <= MEMORY_KIB_MAX,
            "node {k} had {highest} KiB in memory"
        );
    }
    Ok(())
}

/// Receives everything in a user's queue through the node that was down.
async fn drain(cluster: &TestCluster, user: &Credentials, count: usize) -> Result<()> {
    let listener = Witness::listen(&cluster.history, cluster.through(AWAY, user), None)?;
    let deliveries = listener.receive(count, LIMIT).await?;
    listener.ack(deliveries[count - 1].cursor(), LIMIT).await?;
    drained(&cluster.history, user);
    Ok(())
}

/// Number of these users' shards that a node leads.
async fn led_by(cluster: &TestCluster, node: u16, users: &[Credentials]) -> Result<usize> {
    let mut led = 0;
    for user in users {
        led += usize::from(cluster.leader_of(&user.user).await? == node);
    }
    Ok(led)
}

/// Sends the same messages to each user, and returns their total number.
async fn to_all(
    sender: &Witness,
    users: &[Credentials],
    name: &str,
    bodies: &[Vec<u8>],
) -> Result<usize> {
    let all = users
        .iter()
        .map(|user| sender.send_all(&user.user, name, bodies, LIMIT));
    futures::future::try_join_all(all).await?;
    Ok(bodies.len() * users.len())
}

/// Waits until every shard has a leader and three replicas, and none is far behind.
async fn caught_up(cluster: &TestCluster) -> Result<()> {
    const LAG_MAX: u64 = 20;
    until(
        Duration::from_secs(30),
        "every replica has caught up",
        async || {
            let status = cluster.admin()?.status().await?;
            let near = status.shards.iter().all(|shard| {
                let replicas = &shard.replicas;
                !shard.leader.is_empty()
                    && replicas.len() == 3
                    && replicas.iter().all(|replica| {
                        replica.lag_entries <= LAG_MAX
                            && ["leader", "follower"].contains(&&*replica.role)
                    })
            });
            Ok(near.then_some(()))
        },
    )
    .await
}
