//! Deletion on delivery: a message that every device has received is in no file any more.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::recording_client::{Witness, drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until};
use roost_client::Credentials;
use tokio::time::{Instant, sleep};

use crate::file_search::{Marks, random_bodies};
use crate::{ANN, BOB, LIMIT};

const MESSAGES: usize = 20;
const BODY_BYTES: usize = 8 << 10;
/// Value of `storage.purge_deadline_ms` in this test. Logs are purged after a third of it, and deleted rows every sixth.
const RECLAIM: Duration = Duration::from_secs(9);
/// Pause between two searches through all files.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The node that gets the bodies in a snapshot.
const AWAY: u16 = 3;
/// Number of compactions that must run while a device is offline.
const RECLAIMS_SEEN: f64 = 3.0;

/// Goal: an entry stays until both devices of its user have acknowledged it. After that, its body disappears from all files
/// of all nodes within the bound. Method: search all files (write-ahead log, tables, node logs) for bodies of random bytes.
/// They are found before the last acknowledgement, also after several compactions, and not after it. One node is down until
/// the others' logs hold none of the bodies, so that it gets them in a snapshot.
#[tokio::test]
async fn bodies_are_in_no_file_once_every_device_has_them() -> Result<()> {
    let toml = format!("[storage]\nreclaim_ms = {}\n", RECLAIM.as_millis());
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(4).alone().toml(toml)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let phone = cluster.add_device(BOB, "phone").await?;
    let laptop = cluster.add_device(BOB, "laptop").await?;
    let bodies = random_bodies(MESSAGES, BODY_BYTES);
    let marks = Marks::of(&bodies);
    let sender = Witness::connect(&cluster.history, cluster.anywhere(&ann))?;
    cluster.kill(AWAY).await?;
    sender.send_all(BOB, "m", &bodies, LIMIT).await?;
    return_by_snapshot(&mut cluster, &marks).await?;

    take(&cluster, &phone).await?;
    for k in 1..=3 {
        let count = "roost_storage_purge_latency_seconds_count";
        let before = cluster.metric(k, count).await?.unwrap_or_default();
        until(LIMIT, "removals of deleted rows", async || {
            let ended = cluster.metric(k, count).await?.unwrap_or_default();
            Ok((ended - before >= RECLAIMS_SEEN).then_some(()))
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

    let acknowledged = take(&cluster, &laptop).await?;
    gone_in_time(&marks, &cluster.directory().join("cluster"), acknowledged).await?;
    for device in [&phone, &laptop] {
        drained(&cluster.history, device);
    }
    cluster.pass().await
}

/// Starts the node once only the queues of the others hold the bodies, so that it gets them in a snapshot.
async fn return_by_snapshot(cluster: &mut TestCluster, marks: &Marks) -> Result<()> {
    let others = || (1..=3).filter(|k| *k != AWAY);
    let log_bytes = async |k| {
        let bytes = cluster.metric(k, "roost_raft_log_bytes").await?;
        anyhow::Ok(bytes.unwrap_or_default())
    };
    // The logs come first: for a moment the files may have each body once because only the log is written.
    for k in others() {
        until(LIMIT, "bodies in the log", async || {
            Ok((log_bytes(k).await? >= (MESSAGES * BODY_BYTES) as f64).then_some(()))
        })
        .await?;
    }
    for k in others() {
        until(LIMIT, "bodies only in the queue", async || {
            let (places, _) = marks.find(&cluster.local.node(k).data_dir())?;
            let is_purged = log_bytes(k).await? < BODY_BYTES as f64;
            Ok((is_purged && places.len() == marks.len()).then_some(()))
        })
        .await?;
    }
    cluster.restart(AWAY).await?;
    until(LIMIT, "a snapshot with the bodies", async || {
        let counted =
            async |name| anyhow::Ok(cluster.metric(AWAY, name).await?.unwrap_or_default());
        let installed = counted("roost_raft_installed_snapshots_total").await? > 0.0;
        let came = counted("roost_raft_received_snapshot_bytes_total").await?;
        Ok((installed && came >= (MESSAGES * BODY_BYTES) as f64).then_some(()))
    })
    .await?;
    Ok(())
}

/// Waits until no file contains a piece of a body. A search that begins after the bound must find none.
async fn gone_in_time(marks: &Marks, files: &Path, acknowledged: Instant) -> Result<()> {
    loop {
        let begun = acknowledged.elapsed();
        let (places, _) = marks.find(files)?;
        let Some(first) = places.first() else { break };
        ensure!(
            begun < RECLAIM,
            "bodies are still in {} places {begun:?} after the last acknowledgement, one of them at {} of {}",
            places.len(),
            first.offset,
            first.file.display()
        );
        sleep(LOOK_EVERY).await;
    }
    println!(
        "gone from every file {:?} after the last acknowledgement, with a bound of {RECLAIM:?}",
        acknowledged.elapsed()
    );
    // Data that moved from one file to another during the search is found by the next search.
    let (places, _) = marks.find(files)?;
    ensure!(
        places.is_empty(),
        "bodies were found again: {:?}",
        places[0]
    );
    Ok(())
}

/// Receives and acknowledges everything. Returns the time of the commit.
async fn take(cluster: &TestCluster, device: &Credentials) -> Result<Instant> {
    let witness = Witness::listen(&cluster.history, cluster.anywhere(device), None)?;
    let deliveries = witness.receive(MESSAGES, LIMIT).await?;
    let last = deliveries.last().context("no message arrived")?;
    witness.ack(last.cursor(), LIMIT).await?;
    let acknowledged = Instant::now();
    witness.close().await;
    Ok(acknowledged)
}
