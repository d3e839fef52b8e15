//! Measures the numbers quoted in `docs/operate/backups.md`: backup and restore throughput, how
//! they and splits scale with the nodes, and message latency during a backup.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rand::Rng as _;
use roost_client::{Accounts, Client, SendOptions};
use roost_test_harness::backups::{Backups, start_empty_nodes};
use roost_test_harness::cli_runner;
use roost_test_harness::seaweedfs::SeaweedFs;
use roost_test_harness::test_cluster::{Setup, TestCluster};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};

const USERS: usize = 100;
/// Messages queued per user, each of [`QUEUED_BYTES`] bytes.
const QUEUED_MESSAGES: usize = 2_000;
const QUEUED_BYTES: usize = 1_000;
const FILES: usize = 20;
const FILE_BYTES: usize = 10_000_000;
/// Interval between the messages whose latency is measured.
const SEND_INTERVAL: Duration = Duration::from_millis(2);
const BASELINE_DURATION: Duration = Duration::from_secs(10);
const NO_LIMITS: &str = "[session]\nmessages_per_second = 0\nbytes_per_second = 0\n";

fn random_bytes(bytes: usize) -> Vec<u8> {
    let mut body = vec![0; bytes];
    rand::rng().fill_bytes(&mut body);
    body
}

async fn send(client: &Client, to: &str, bytes: usize) -> Result<()> {
    let response = client.send(to, random_bytes(bytes), SendOptions::default());
    ensure!(response.await?.await?.is_accepted());
    Ok(())
}

/// Sends at a fixed rate while `work` runs, and prints the latency from each message's scheduled
/// time to its acceptance.
async fn measure_latency<T>(
    label: &str,
    client: &Arc<Client>,
    users: &[String],
    work: impl Future<Output = T>,
) -> Result<T> {
    let mut sends = JoinSet::new();
    let mut ticker = interval(SEND_INTERVAL);
    let load = async {
        for to in users.iter().cycle() {
            let scheduled_at = ticker.tick().await;
            let client = Arc::clone(client);
            let to = to.clone();
            sends.spawn(async move {
                send(&client, &to, 100)
                    .await
                    .map(|()| Instant::now() - scheduled_at)
            });
        }
    };
    let output = tokio::select! {
        output = work => output,
        () = load => unreachable!("cycle() never ends"),
    };
    let mut latencies = sends
        .join_all()
        .await
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    latencies.sort();
    let p50 = latencies[latencies.len() / 2];
    let p99 = latencies[latencies.len() * 99 / 100];
    println!(
        "{label}: {} messages, p50 {p50:.1?}, p99 {p99:.1?}",
        latencies.len()
    );
    Ok(output)
}

/// A backup of several hundred megabytes, taken under load, contains all queued messages.
#[tokio::test]
#[ignore = "run with `cargo xtask test slow`"]
async fn large_backup_under_load_is_restored() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(16).toml(NO_LIMITS)).await?;
    let sender = cluster.add_device("+4915199999999", "phone").await?;
    let users: Vec<String> = (0..USERS)
        .map(|number| format!("+491510000{number:04}"))
        .collect();
    for user in &users {
        cluster.add_device(user, "phone").await?;
    }
    let client = Arc::new(Client::connect(cluster.client_options(&sender))?);
    for user in &users {
        try_join_all((0..QUEUED_MESSAGES).map(|_| send(&client, user, QUEUED_BYTES))).await?;
    }
    let account = Accounts::new(cluster.local.client_urls())?.login(&sender)?;
    for user in &users[..FILES] {
        let path = cluster.directory().join("video.mp4");
        fs::write(&path, random_bytes(FILE_BYTES))?;
        account.upload(&path, user, |_, _| ()).await?;
    }

    let backups = Backups::create(&cluster).await?;
    for label in ["first backup", "second backup, without new files"] {
        measure_latency("no backup", &client, &users, sleep(BASELINE_DURATION)).await?;
        let output =
            measure_latency(label, &client, &users, backups.run(&["backup"], &[])).await??;
        print!("{}", output.expect(cli_runner::OK)?.stdout);
    }
    cluster.local.kill_all().await?;

    let mut restored_cluster = TestCluster::prepare(Setup::nodes(1).shards(16), |config| config)?;
    let output = backups.restore(restored_cluster.local.node(1), &[]).await?;
    print!("{}", output.expect(cli_runner::OK)?.stdout);
    restored_cluster.restart(1).await?;
    ensure!(restored_cluster.queued_entries(&users[USERS - 1]).await? > QUEUED_MESSAGES as u64);
    restored_cluster.finish().await?;
    cluster.finish().await
}

/// Prints how long three and six nodes take to back up, restore and double the same data, with a
/// per-node rate so low that CPUs do not matter.
#[tokio::test]
#[ignore = "run with `cargo xtask test slow`"]
async fn backup_restore_and_doubling_on_three_and_six_nodes() -> Result<()> {
    const RATE: &str = "[raft]\nsnapshot_bytes_per_second = 1048576";
    let s3_server = SeaweedFs::start().await?;
    for nodes in [3, 6] {
        let setup = Setup::nodes(nodes).shards(32).toml(RATE);
        let mut cluster = TestCluster::prepare(setup, |config| config)?;
        let backups = s3_server
            .create_repository(&mut cluster, &nodes.to_string())
            .await?;
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        let sender = cluster.add_device("+4915199999999", "phone").await?;
        let client = Client::connect(cluster.client_options(&sender))?;
        let users = Vec::from_iter((0..640).map(|number| format!("+491510000{number:04}")));
        for user in &users {
            cluster.add_device(user, "phone").await?;
            try_join_all((0..4).map(|_| send(&client, user, 32_000))).await?;
        }
        client.close().await;
        let backups = Backups {
            cli: backups.cli.timeout(Duration::from_secs(900)),
            ..backups
        };
        let start = Instant::now();
        backups
            .run(&["backup"], &[])
            .await?
            .expect(cli_runner::OK)?;
        println!("{nodes} nodes back up in {:.1?}", start.elapsed());
        start_empty_nodes(&mut cluster).await?;
        let start = Instant::now();
        backups
            .restore_to_nodes(&cluster, &[])
            .await?
            .expect(cli_runner::OK)?;
        cluster.local.wait_ready().await?;
        println!("{nodes} nodes restore in {:.1?}", start.elapsed());
        let start = Instant::now();
        backups
            .cli
            .run(&["shard", "double"])
            .await?
            .expect(cli_runner::OK)?;
        println!("{nodes} nodes double in {:.1?}", start.elapsed());
        ensure!(cluster.queued_entries(&users[0]).await? >= 4);
        cluster.tear_down().await?;
    }
    Ok(())
}
