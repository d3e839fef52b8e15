//! Tests that erasing an account removes the user's ID from every file.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use roost_checker::history::Event;
use roost_client::{Options, Status};
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster, device, with_timeout};
use tokio::time::{Instant, sleep};

use crate::STEP_TIMEOUT;
use crate::data_dir_scanner::list_files;

/// The two phone numbers must not share a prefix, because table files use prefix compression for
/// keys.
const ERASED_USER: &str = "+4915112345678";
const OTHER_USER: &str = "+33698765432";
/// Value of `storage.purge_deadline_ms` in this test.
const PURGE_DEADLINE: Duration = Duration::from_secs(9);
/// Interval between scans of all files.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// RocksDB's manifest holds the first and last key of each table file, including deleted files,
/// until the manifest is rewritten at the next start.
const MANIFEST_PREFIX: &str = "MANIFEST";

/// Once an account is removed and the other user has fetched everything, the account's number is
/// purged from all files on all nodes within the deadline.
///
/// Exchanges messages, receipts and read marks in both directions, then scans all files before the
/// removal, after it, and after restarting each node.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn erased_user_is_purged_from_all_files() -> Result<()> {
    let toml = format!(
        "[storage]\npurge_deadline_ms = {}\n",
        PURGE_DEADLINE.as_millis()
    );
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(4).toml(toml)).await?;
    let erased = cluster.add_device(ERASED_USER, "phone").await?;
    let other = cluster.add_device(OTHER_USER, "phone").await?;
    let listen = |credentials| {
        let options = Options {
            watch: true,
            ..cluster.client_options(credentials)
        };
        RecordingClient::listen(&cluster.history, options, None)
    };
    let erased_client = listen(&erased)?;
    let other_client = listen(&other)?;
    exchange(&erased_client, &other_client, OTHER_USER).await?;
    exchange(&other_client, &erased_client, ERASED_USER).await?;
    for client in [erased_client, other_client] {
        client.close().await;
    }
    for credentials in [&erased, &other] {
        record_drained(&cluster.history, credentials);
    }
    for node in cluster.local.nodes() {
        ensure!(
            !files_with_number(&node.data_dir())?.is_empty(),
            "the user was not found in any file of {} before the removal, so the scan proves \
             nothing",
            node.name()
        );
    }

    let device = device(&erased);
    cluster.history.record(Event::DeviceRemoved { device });
    cluster.admin()?.remove_account(ERASED_USER).await?;
    wait_for_purge(&cluster, Instant::now()).await?;

    for node_number in 1..=3 {
        cluster.kill(node_number).await?;
        cluster.restart(node_number).await?;
        let matching_files = files_with_number(&cluster.local.node(node_number).data_dir())?;
        ensure!(
            matching_files.is_empty(),
            "{matching_files:?} still contain the user after a restart"
        );
    }
    cluster.finish().await
}

/// Sends a message, which is received, acknowledged and marked as read. The sender acknowledges the
/// receipts.
async fn exchange(sender: &RecordingClient, receiver: &RecordingClient, to: &str) -> Result<()> {
    let mut receipts = sender.client().receipts();
    let responses = sender
        .send_all(to, "m", &[b"hello".to_vec()], STEP_TIMEOUT)
        .await?;
    let received = receiver.receive(1, STEP_TIMEOUT).await?;
    let last = received.last().context("no message arrived")?;
    receiver.ack(last.cursor(), STEP_TIMEOUT).await?;
    receiver.mark_read(last, STEP_TIMEOUT).await?;
    sender
        .wait_for_status(&responses[0], Status::Read, STEP_TIMEOUT)
        .await?;
    loop {
        let receipt = with_timeout(STEP_TIMEOUT, "a read receipt", receipts.next()).await?;
        let receipt = receipt.context("the client has stopped")??;
        if receipt.status == Status::Read {
            sender.client().ack_receipts(receipt.revision);
            return Ok(());
        }
    }
}

/// Waits until the user's number has been purged from all files. Fails if a scan that starts after
/// the deadline still finds it.
async fn wait_for_purge(cluster: &TestCluster, removed_at: Instant) -> Result<()> {
    loop {
        let elapsed = removed_at.elapsed();
        let mut matching_files = Vec::new();
        for node in cluster.local.nodes() {
            matching_files.extend(files_with_number(&node.data_dir())?);
        }
        matching_files.retain(|file| !is_manifest(file));
        if matching_files.is_empty() {
            println!(
                "purged from every file {elapsed:?} after the removal; the deadline is \
                 {PURGE_DEADLINE:?}"
            );
            return Ok(());
        }
        ensure!(
            elapsed < PURGE_DEADLINE,
            "{matching_files:?} still contain the user {elapsed:?} after the removal"
        );
        sleep(SCAN_INTERVAL).await;
    }
}

fn is_manifest(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default();
    name.to_string_lossy().starts_with(MANIFEST_PREFIX)
}

/// Returns all files under a directory that contain the erased number.
fn files_with_number(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut matching_files = Vec::new();
    for file in list_files(directory)? {
        let bytes = match fs::read(&file) {
            Ok(bytes) => bytes,
            // The node may delete files during the scan.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(error).with_context(|| file.display().to_string()),
        };
        if bytes
            .windows(ERASED_USER.len())
            .any(|part| part == ERASED_USER.as_bytes())
        {
            matching_files.push(file);
        }
    }
    Ok(matching_files)
}
