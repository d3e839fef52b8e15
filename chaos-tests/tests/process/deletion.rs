//! Deletion on delivery: a message that every device has received is in no file any more.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::recording_client::{RecordingClient, record_drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, poll_until};
use roost_client::Credentials;
use tokio::time::{Instant, sleep};

use crate::file_search::{BodyMarkers, random_bodies};
use crate::{ANN, BOB, STEP_TIMEOUT};

const MESSAGES: usize = 20;
const BODY_BYTES: usize = 8 << 10;
/// Value of `storage.purge_deadline_ms` in this test. Logs are purged after a third of it, and deleted rows every sixth.
const PURGE_DEADLINE: Duration = Duration::from_secs(9);
/// Pause between two searches through all files.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// The node that gets the bodies in a snapshot.
const OFFLINE_NODE: u16 = 3;
/// Number of compactions that must run while a device is offline.
const PURGES_MIN: f64 = 3.0;

/// Goal: an entry stays until both devices of its user have acknowledged it. After that, its body disappears from all files
/// of all nodes within the bound. Method: search all files (write-ahead log, tables, node logs) for bodies of random bytes.
/// They are found before the last acknowledgement, also after several compactions, and not after it. One node is down until
/// the others' logs hold none of the bodies, so that it gets them in a snapshot.
#[tokio::test]
async fn bodies_are_purged_once_every_device_has_acked() -> Result<()> {
    let toml = format!(
        "[storage]\npurge_deadline_ms = {}\n",
        PURGE_DEADLINE.as_millis()
    );
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(4).exclusive().toml(toml)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let phone = cluster.add_device(BOB, "phone").await?;
    let laptop = cluster.add_device(BOB, "laptop").await?;
    let bodies = random_bodies(MESSAGES, BODY_BYTES);
    let marks = BodyMarkers::new(&bodies);
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    cluster.kill(OFFLINE_NODE).await?;
    sender.send_all(BOB, "m", &bodies, STEP_TIMEOUT).await?;
    rejoin_via_snapshot(&mut cluster, &marks).await?;

    receive_and_ack(&cluster, &phone).await?;
    for k in 1..=3 {
        let count = "roost_storage_purge_latency_seconds_count";
        let before = cluster.metric(k, count).await?.unwrap_or_default();
        poll_until(STEP_TIMEOUT, "removals of deleted rows", async || {
            let completed = cluster.metric(k, count).await?.unwrap_or_default();
            Ok((completed - before >= PURGES_MIN).then_some(()))
        })
        .await?;
    }
    ensure!(
        cluster.queued_entries(BOB).await? == MESSAGES as u64,
        "the laptop's entries were removed"
    );
    for node in cluster.local.nodes() {
        let (_, found) = marks.find(&node.data_dir())?;
        ensure!(
            found.len() == MESSAGES,
            "only {} of {MESSAGES} bodies are found in the files of {}, so the search proves nothing",
            found.len(),
            node.name()
        );
    }

    let acknowledged = receive_and_ack(&cluster, &laptop).await?;
    wait_for_purge(&marks, &cluster.directory().join("cluster"), acknowledged).await?;
    for device in [&phone, &laptop] {
        record_drained(&cluster.history, device);
    }
    cluster.finish().await
}

/// Starts the node once only the queues of the others hold the bodies, so that it gets them in a snapshot.
async fn rejoin_via_snapshot(cluster: &mut TestCluster, marks: &BodyMarkers) -> Result<()> {
    let others = || (1..=3).filter(|k| *k != OFFLINE_NODE);
    let log_bytes = async |k| {
        let bytes = cluster.metric(k, "roost_raft_log_bytes").await?;
        anyhow::Ok(bytes.unwrap_or_default())
    };
    // The logs come first: for a moment the files may have each body once because only the log is written.
    for k in others() {
        poll_until(STEP_TIMEOUT, "bodies in the log", async || {
            Ok((log_bytes(k).await? >= (MESSAGES * BODY_BYTES) as f64).then_some(()))
        })
        .await?;
    }
    for k in others() {
        poll_until(STEP_TIMEOUT, "bodies only in the queue", async || {
            let (matches, _) = marks.find(&cluster.local.node(k).data_dir())?;
            let is_purged = log_bytes(k).await? < BODY_BYTES as f64;
            Ok((is_purged && matches.len() == marks.len()).then_some(()))
        })
        .await?;
    }
    cluster.restart(OFFLINE_NODE).await?;
    poll_until(STEP_TIMEOUT, "a snapshot with the bodies", async || {
        let counter = async |name| {
            anyhow::Ok(
                cluster
                    .metric(OFFLINE_NODE, name)
                    .await?
                    .unwrap_or_default(),
            )
        };
        let installed = counter("roost_raft_installed_snapshots_total").await? > 0.0;
        let received_bytes = counter("roost_raft_received_snapshot_bytes_total").await?;
        Ok((installed && received_bytes >= (MESSAGES * BODY_BYTES) as f64).then_some(()))
    })
    .await?;
    Ok(())
}

/// Waits until no file contains a piece of a body. A search that begins after the bound must find none.
async fn wait_for_purge(marks: &BodyMarkers, files: &Path, acknowledged: Instant) -> Result<()> {
    loop {
        let elapsed = acknowledged.elapsed();
        let (matches, _) = marks.find(files)?;
        let Some(first) = matches.first() else { break };
        ensure!(
            elapsed < PURGE_DEADLINE,
            "bodies are still in {} places {elapsed:?} after the last acknowledgement, one of them at {} of {}",
            matches.len(),
            first.offset,
            first.file.display()
        );
        sleep(SCAN_INTERVAL).await;
    }
    println!(
        "gone from every file {:?} after the last acknowledgement, with a bound of {PURGE_DEADLINE:?}",
        acknowledged.elapsed()
    );
    // Data that moved from one file to another during the search is found by the next search.
    let (matches, _) = marks.find(files)?;
    ensure!(
        matches.is_empty(),
        "bodies were found again: {:?}",
        matches[0]
    );
    Ok(())
}

/// Receives and acknowledges everything. Returns the time of the commit.
async fn receive_and_ack(cluster: &TestCluster, device: &Credentials) -> Result<Instant> {
    let listener = RecordingClient::listen(&cluster.history, cluster.client_options(device), None)?;
    let deliveries = listener.receive(MESSAGES, STEP_TIMEOUT).await?;
    let last = deliveries.last().context("no message arrived")?;
    listener.ack(last.cursor(), STEP_TIMEOUT).await?;
    let acknowledged = Instant::now();
    listener.close().await;
    Ok(acknowledged)
}
