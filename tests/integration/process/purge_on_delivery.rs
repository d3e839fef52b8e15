//! Tests that a message is purged from all files once every device has received it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_client::Credentials;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};
use tokio::time::{Instant, sleep};

use crate::data_dir_scanner::{BodyMarkers, random_bodies};
use crate::{ANN, BOB, STEP_TIMEOUT};

const MESSAGES: usize = 20;
const BODY_BYTES: usize = 8 << 10;
/// Value of `storage.purge_deadline_ms` in this test. Logs are purged after a third of the
/// deadline, and deleted rows are purged at intervals of a sixth of the deadline.
const PURGE_DEADLINE: Duration = Duration::from_secs(9);
/// Interval between scans of all files.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// The node that receives the bodies in a snapshot.
const OFFLINE_NODE: u16 = 3;
/// Number of compactions that must run while a device is offline.
const PURGES_MIN: f64 = 3.0;

/// An entry is retained until both of its user's devices have acknowledged it. Its body is then
/// purged from all files on all nodes within the deadline.
///
/// Scans the write-ahead logs, tables and node logs for random bodies. They must be present before
/// the last ack, even after several compactions, and absent after it. One node stays down until the
/// other nodes' logs no longer hold the bodies, so it receives them in a snapshot.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn bodies_are_purged_once_every_device_has_acked() -> Result<()> {
    let toml = format!(
        "[storage]\npurge_deadline_ms = {}\n",
        PURGE_DEADLINE.as_millis()
    );
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(4).toml(toml)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let phone = cluster.add_device(BOB, "phone").await?;
    let laptop = cluster.add_device(BOB, "laptop").await?;
    let bodies = random_bodies(MESSAGES, BODY_BYTES);
    let markers = BodyMarkers::new(&bodies);
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    cluster.kill(OFFLINE_NODE).await?;
    sender.send_all(BOB, "m", &bodies, STEP_TIMEOUT).await?;
    rejoin_via_snapshot(&mut cluster, &markers).await?;

    receive_and_ack(&cluster, &phone).await?;
    for node_number in 1..=3 {
        let metric_name = "roost_storage_purge_latency_seconds_count";
        let before = cluster
            .metric(node_number, metric_name)
            .await?
            .unwrap_or_default();
        poll_until(STEP_TIMEOUT, "deleted rows to be purged", async || {
            let purge_count = cluster
                .metric(node_number, metric_name)
                .await?
                .unwrap_or_default();
            Ok((purge_count - before >= PURGES_MIN).then_some(()))
        })
        .await?;
    }
    ensure!(
        cluster.queued_entries(BOB).await? == MESSAGES as u64,
        "the laptop's entries were removed"
    );
    for node in cluster.local.nodes() {
        let (_, found_bodies) = markers.find(&node.data_dir())?;
        ensure!(
            found_bodies.len() == MESSAGES,
            "found only {} of {MESSAGES} bodies in the files of {}, so the scan proves nothing",
            found_bodies.len(),
            node.name()
        );
    }

    let acked_at = receive_and_ack(&cluster, &laptop).await?;
    wait_for_purge(&markers, &cluster.directory().join("cluster"), acked_at).await?;
    for device in [&phone, &laptop] {
        record_drained(&cluster.history, device);
    }
    cluster.finish().await
}

/// Starts the offline node once the other nodes hold the bodies only in their queues, so that it
/// receives them in a snapshot.
async fn rejoin_via_snapshot(cluster: &mut TestCluster, markers: &BodyMarkers) -> Result<()> {
    let other_nodes = || (1..=3).filter(|node_number| *node_number != OFFLINE_NODE);
    let log_bytes = async |node_number| {
        let bytes = cluster.metric(node_number, "roost_raft_log_bytes").await?;
        anyhow::Ok(bytes.unwrap_or_default())
    };
    // Wait for the bodies to reach the Raft log first. The files also hold exactly one copy of each
    // body for a moment when only the log has been written, which would satisfy the next check too
    // early.
    for node_number in other_nodes() {
        poll_until(
            STEP_TIMEOUT,
            "the bodies to reach the Raft log",
            async || {
                Ok((log_bytes(node_number).await? >= (MESSAGES * BODY_BYTES) as f64).then_some(()))
            },
        )
        .await?;
    }
    for node_number in other_nodes() {
        poll_until(
            STEP_TIMEOUT,
            "the bodies to remain only in the queue",
            async || {
                let (matches, _) = markers.find(&cluster.local.node(node_number).data_dir())?;
                let is_purged = log_bytes(node_number).await? < BODY_BYTES as f64;
                Ok((is_purged && matches.len() == markers.len()).then_some(()))
            },
        )
        .await?;
    }
    cluster.restart(OFFLINE_NODE).await?;
    poll_until(
        STEP_TIMEOUT,
        "the node to install a snapshot with the bodies",
        async || {
            let counter = async |name| {
                anyhow::Ok(
                    cluster
                        .metric(OFFLINE_NODE, name)
                        .await?
                        .unwrap_or_default(),
                )
            };
            let is_installed = counter("roost_raft_installed_snapshots_total").await? > 0.0;
            let received_bytes = counter("roost_raft_received_snapshot_bytes_total").await?;
            Ok((is_installed && received_bytes >= (MESSAGES * BODY_BYTES) as f64).then_some(()))
        },
    )
    .await?;
    Ok(())
}

/// Waits until all fragments of the bodies have been purged from all files. Fails if a scan that
/// starts after the deadline still finds one.
async fn wait_for_purge(markers: &BodyMarkers, directory: &Path, acked_at: Instant) -> Result<()> {
    loop {
        let elapsed = acked_at.elapsed();
        let (matches, _) = markers.find(directory)?;
        let Some(first) = matches.first() else { break };
        ensure!(
            elapsed < PURGE_DEADLINE,
            "bodies remain in {} locations {elapsed:?} after the last ack, including offset {} \
             of {}",
            matches.len(),
            first.offset,
            first.file.display()
        );
        sleep(SCAN_INTERVAL).await;
    }
    println!(
        "purged from every file {:?} after the last ack; the deadline is {PURGE_DEADLINE:?}",
        acked_at.elapsed()
    );
    // Scan again to catch data that moved between files during the previous scan.
    let (matches, _) = markers.find(directory)?;
    ensure!(matches.is_empty(), "bodies reappeared: {:?}", matches[0]);
    Ok(())
}

/// Receives and acknowledges all messages. Returns the time at which the ack was committed.
async fn receive_and_ack(cluster: &TestCluster, device: &Credentials) -> Result<Instant> {
    let listener = RecordingClient::listen(&cluster.history, cluster.client_options(device), None)?;
    let deliveries = listener.receive(MESSAGES, STEP_TIMEOUT).await?;
    let last = deliveries.last().context("no message arrived")?;
    listener.ack(last.cursor(), STEP_TIMEOUT).await?;
    let acked_at = Instant::now();
    listener.close().await;
    Ok(acked_at)
}
