//! Tests that a node catches up by snapshot if its peers have purged the log entries that it missed
//! while it was down.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_client::Credentials;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use tokio::sync::watch;

use crate::data_dir_scanner::random_bodies;
use crate::{ANN, STEP_TIMEOUT};

/// Number of user shards. With the meta shard included, each node leads three shards, and thus at
/// least one user shard.
const SHARDS: u32 = 8;
/// Time allowed to regain leadership. After a failed leader transfer, the next attempt waits a
/// minute.
const LEADERSHIP_TIMEOUT: Duration = Duration::from_secs(90);
const OFFLINE_NODE: u16 = 3;
const BODY_BYTES: usize = 4 << 10;
/// Number of messages in one user's backlog. They total 192 MiB, which is most of the shard's
/// state.
const BACKLOG_MESSAGES: usize = 6144;
const BACKLOG_BODY_BYTES: usize = 32 << 10;
/// Memory limit for a node in this test, including its baseline usage. It is smaller than the
/// backlog.
const MEMORY_KIB_MAX: u64 = 160 << 10;
/// With these settings, log entries are purged after 30 s, and a snapshot may take 15 s, which is
/// enough to transfer the backlog at this rate. The queue limit is high enough for one sender to
/// store the entire backlog, given that a sender may fill half of a queue.
const SETTINGS: &str = "
[storage]
purge_deadline_ms = 90000
[raft]
snapshot_bytes_per_second = 134217728
[queue]
bytes_max = 536870912
";

/// A node that restarts after its peers have purged the log entries it needs catches up by snapshot
/// under load, and is then fully functional. Nodes never hold the entire state in memory.
///
/// Each shard has one user. While the node is down, one user receives more data than fits in a
/// node's memory limit. After the catch-up, the other nodes are killed one at a time, so that the
/// restarted node must vote and lead. Every user must receive every message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test slow`"]
async fn node_catches_up_by_snapshot_after_log_purge_slow() -> Result<()> {
    let setup = Setup::nodes(3).shards(SHARDS).toml(SETTINGS);
    let mut cluster = TestCluster::start(setup).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let mut users = Vec::new();
    for shard in 0..SHARDS {
        let mut names = (0..).map(|number| format!("+1555000{number:04}"));
        let user = names.find(|user| user != ANN && cluster.shard_of(user) == shard);
        let user = user.context("failed to find a user ID for one of the shards")?;
        users.push(cluster.add_device(&user, "phone").await?);
    }
    // Exclude the user with the backlog from further traffic, so that the shard's log cannot be
    // purged before the snapshot is complete.
    let backlog_user = users.pop().context("no users were created")?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    let mut sent = send_to_all(&sender, &users, "before", &random_bodies(20, BODY_BYTES)).await?;

    cluster.kill(OFFLINE_NODE).await?;
    let backlog = random_bodies(BACKLOG_MESSAGES, BACKLOG_BODY_BYTES);
    let backlog_sent = sender.send_all(&backlog_user.user, "hoard", &backlog, STEP_TIMEOUT);
    backlog_sent.await?;
    drop(backlog);
    sent += send_to_all(&sender, &users, "away", &random_bodies(20, BODY_BYTES)).await?;
    for node_number in (1..=3).filter(|node_number| *node_number != OFFLINE_NODE) {
        poll_until(STEP_TIMEOUT, "the logs to be purged", async || {
            let log_bytes = cluster.metric(node_number, "roost_raft_log_bytes").await?;
            Ok(log_bytes
                .is_some_and(|log_bytes| log_bytes < BODY_BYTES as f64)
                .then_some(()))
        })
        .await?;
    }

    let has_rejoined = watch::Sender::new(false);
    let traffic = async {
        let mut sent = 0;
        let bodies = random_bodies(10, BODY_BYTES);
        for round in 0.. {
            sent += send_to_all(&sender, &users, &format!("returning-{round}"), &bodies).await?;
            if *has_rejoined.borrow() {
                break;
            }
        }
        anyhow::Ok(sent)
    };
    let rejoin = async {
        cluster.restart(OFFLINE_NODE).await?;
        wait_for_catch_up(&cluster).await?;
        has_rejoined.send_replace(true);
        anyhow::Ok(())
    };
    let traffic_and_rejoin = with_timeout(STEP_TIMEOUT, "the node to rejoin", async {
        futures::try_join!(traffic, rejoin)
    });
    sent += traffic_and_rejoin.await??.0;
    check_snapshot_catch_up(&cluster).await?;
    drain(&cluster, &backlog_user, BACKLOG_MESSAGES).await?;

    poll_until(
        LEADERSHIP_TIMEOUT,
        "the restarted node to lead a shard",
        async || Ok((count_led_shards(&cluster, OFFLINE_NODE, &users).await? > 0).then_some(())),
    )
    .await?;
    let mut led_shards = 0;
    let bodies = random_bodies(20, BODY_BYTES);
    for victim in (1..=3).filter(|node_number| *node_number != OFFLINE_NODE) {
        cluster.kill(victim).await?;
        sent += send_to_all(&sender, &users, &format!("without-{victim}"), &bodies).await?;
        led_shards += count_led_shards(&cluster, OFFLINE_NODE, &users).await?;
        cluster.restart(victim).await?;
        wait_for_catch_up(&cluster).await?;
    }
    ensure!(
        led_shards > 0,
        "node {OFFLINE_NODE} did not lead any shard while another node was down"
    );
    let per_user = sent / users.len();
    for user in &users {
        drain(&cluster, user, per_user).await?;
    }
    cluster.finish().await
}

/// Checks that every replica on the node has installed a snapshot, including one with the backlog,
/// and that no node held the backlog in memory.
async fn check_snapshot_catch_up(cluster: &TestCluster) -> Result<()> {
    let counter = async |name| {
        anyhow::Ok(
            cluster
                .metric(OFFLINE_NODE, name)
                .await?
                .unwrap_or_default(),
        )
    };
    // A replica that is only a few entries behind counts as caught up, but may still be installing
    // its snapshot.
    let all_installed = poll_until(
        STEP_TIMEOUT,
        "all shards to install a snapshot",
        async || {
            let snapshot_count = counter("roost_raft_installed_snapshots_total").await?;
            Ok((snapshot_count >= f64::from(SHARDS)).then_some(snapshot_count))
        },
    );
    let snapshot_count = all_installed.await?;
    let received_bytes = counter("roost_raft_received_snapshot_bytes_total").await?;
    println!(
        "node {OFFLINE_NODE} installed {snapshot_count} snapshots, {received_bytes} bytes in total"
    );
    ensure!(
        received_bytes >= (BACKLOG_MESSAGES * BACKLOG_BODY_BYTES) as f64,
        "node {OFFLINE_NODE} did not catch up by snapshot: it received only {received_bytes} bytes"
    );
    for node_number in 1..=3 {
        let peak_kib = cluster.peak_memory_kib(node_number)?;
        println!("peak memory of node {node_number}: {peak_kib} KiB");
        ensure!(
            peak_kib <= MEMORY_KIB_MAX,
            "node {node_number} exceeded the memory limit: {peak_kib} KiB"
        );
    }
    Ok(())
}

/// Receives a user's entire queue through the node that was down.
async fn drain(cluster: &TestCluster, user: &Credentials, count: usize) -> Result<()> {
    let listener = RecordingClient::listen(
        &cluster.history,
        cluster.client_options_via(OFFLINE_NODE, user),
        None,
    )?;
    let deliveries = listener.receive(count, STEP_TIMEOUT).await?;
    listener
        .ack(deliveries[count - 1].cursor(), STEP_TIMEOUT)
        .await?;
    record_drained(&cluster.history, user);
    Ok(())
}

/// Returns how many of these users' shards a node leads.
async fn count_led_shards(
    cluster: &TestCluster,
    node: u16,
    users: &[Credentials],
) -> Result<usize> {
    let mut led_shards = 0;
    for user in users {
        led_shards += usize::from(cluster.leader_of(&user.user).await? == node);
    }
    Ok(led_shards)
}

/// Sends the same messages to each user, and returns the total number sent.
async fn send_to_all(
    sender: &RecordingClient,
    users: &[Credentials],
    name: &str,
    bodies: &[Vec<u8>],
) -> Result<usize> {
    let sends = users
        .iter()
        .map(|user| sender.send_all(&user.user, name, bodies, STEP_TIMEOUT));
    futures::future::try_join_all(sends).await?;
    Ok(bodies.len() * users.len())
}

/// Waits until every shard has a leader and three replicas, none of which lags far behind.
async fn wait_for_catch_up(cluster: &TestCluster) -> Result<()> {
    const LAG_MAX: u64 = 20;
    poll_until(
        Duration::from_secs(30),
        "every replica to catch up",
        async || {
            let status = cluster.admin()?.status().await?;
            let is_caught_up = status.shards.iter().all(|shard| {
                let replicas = &shard.replicas;
                !shard.leader.is_empty()
                    && replicas.len() == 3
                    && replicas.iter().all(|replica| {
                        replica.lag_entries <= LAG_MAX
                            && ["leader", "follower"].contains(&&*replica.role)
                    })
            });
            Ok(is_caught_up.then_some(()))
        },
    )
    .await
}
