//! Erasure of an account: no file names the user any more.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_chaos_tests::history::Event;
use roost_chaos_tests::recording_client::{RecordingClient, record_drained};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, device, with_timeout};
use roost_client::{Options, Status};
use tokio::time::{Instant, sleep};

use crate::STEP_TIMEOUT;
use crate::file_search::list_files;

/// The numbers have no common prefix: table files shorten a key that begins like the one before it.
const ERASED: &str = "+4915112345678";
const OTHER: &str = "+33698765432";
/// Value of `storage.purge_deadline_ms` in this test.
const PURGE_DEADLINE: Duration = Duration::from_secs(9);
/// Pause between two searches through all files.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// RocksDB's list of its files names the first and last key of table files, also of those that are gone, until the list is
/// written again. Each start does that.
const MANIFEST_PREFIX: &str = "MANIFEST";

/// Goal: after the removal of an account, and when the other user has fetched everything, the number of the account
/// disappears from all files of all nodes within the bound. Method: exchange messages, receipts and read marks in both
/// directions. Search all files for the number, before the removal and after it, and once more after a restart of all nodes.
#[tokio::test]
async fn erased_user_is_purged_from_all_files() -> Result<()> {
    let toml = format!(
        "[storage]\npurge_deadline_ms = {}\n",
        PURGE_DEADLINE.as_millis()
    );
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(4).exclusive().toml(toml)).await?;
    let erased = cluster.add_device(ERASED, "phone").await?;
    let other = cluster.add_device(OTHER, "phone").await?;
    let listen = |credentials| {
        let options = Options {
            watch: true,
            ..cluster.client_options(credentials)
        };
        RecordingClient::listen(&cluster.history, options, None)
    };
    let (erased_client, other_client) = (listen(&erased)?, listen(&other)?);
    exchange(&erased_client, &other_client, ERASED, OTHER).await?;
    exchange(&other_client, &erased_client, OTHER, ERASED).await?;
    for client in [erased_client, other_client] {
        client.close().await;
    }
    for credentials in [&erased, &other] {
        record_drained(&cluster.history, credentials);
    }
    for node in cluster.local.nodes() {
        ensure!(
            !files_with_number(&node.data_dir())?.is_empty(),
            "no file of {} names the user before the removal, so the search proves nothing",
            node.name()
        );
    }

    let device = device(&erased);
    cluster.history.record(Event::DeviceRemoved { device });
    cluster.admin()?.remove_account(ERASED).await?;
    wait_for_purge(&cluster, Instant::now()).await?;

    for k in 1..=3 {
        cluster.kill(k).await?;
        cluster.restart(k).await?;
        let found = files_with_number(&cluster.local.node(k).data_dir())?;
        ensure!(found.is_empty(), "after a restart {found:?} name the user");
    }
    cluster.finish().await
}

/// Sends a message, which is received, acknowledged and marked as read. The sender acknowledges the receipts.
async fn exchange(
    sender: &RecordingClient,
    receiver: &RecordingClient,
    from: &str,
    to: &str,
) -> Result<()> {
    let mut receipts = sender.client().receipts();
    let responses = sender
        .send_all(to, "m", &[b"hello".to_vec()], STEP_TIMEOUT)
        .await?;
    let received = receiver.receive(1, STEP_TIMEOUT).await?;
    let cursor = received.last().context("no message arrived")?.cursor();
    receiver.ack(cursor, STEP_TIMEOUT).await?;
    receiver.mark_read(from, cursor, STEP_TIMEOUT).await?;
    sender
        .wait_status(&responses[0], Status::Read, STEP_TIMEOUT)
        .await?;
    loop {
        let receipt = with_timeout(STEP_TIMEOUT, "a read receipt", receipts.next()).await?;
        let receipt = receipt.context("the client has ended")??;
        if receipt.status == Status::Read {
            sender.client().ack_receipts(receipt.revision);
            return Ok(());
        }
    }
}

/// Waits until no file names the user. A search that begins after the bound must find none.
async fn wait_for_purge(cluster: &TestCluster, removed: Instant) -> Result<()> {
    loop {
        let elapsed = removed.elapsed();
        let mut found = Vec::new();
        for node in cluster.local.nodes() {
            found.extend(files_with_number(&node.data_dir())?);
        }
        found.retain(|file| !is_manifest(file));
        if found.is_empty() {
            println!(
                "gone from every file {elapsed:?} after the removal, with a bound of {PURGE_DEADLINE:?}"
            );
            return Ok(());
        }
        ensure!(
            elapsed < PURGE_DEADLINE,
            "{found:?} still name the user {elapsed:?} after the removal"
        );
        sleep(SCAN_INTERVAL).await;
    }
}

fn is_manifest(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default();
    name.to_string_lossy().starts_with(MANIFEST_PREFIX)
}

/// The files in a directory and below it that contain the number.
fn files_with_number(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for file in list_files(directory)? {
        let bytes = match fs::read(&file) {
            Ok(bytes) => bytes,
            // The node may delete files meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(error).with_context(|| file.display().to_string()),
        };
        if bytes
            .windows(ERASED.len())
            .any(|part| part == ERASED.as_bytes())
        {
            found.push(file);
        }
    }
    Ok(found)
}
