//! Queued messages use disk space, not memory.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::test_cluster::{Setup, TestCluster};

const SENDERS: usize = 4;
const RECIPIENTS_PER_SENDER: usize = 5;
/// Number of entries per queue, below all queue limits.
const ENTRIES: usize = 50_000;
const IDLE_KIB_MAX: u64 = 200_000_000 / 1024;
const GROWTH_KIB_MAX: u64 = 100_000_000 / 1024;

/// An idle node with 32 shards uses less than 200 MB, and a million queued entries add less than
/// 100 MB to any node, even at peak. The test fills twenty queues with 50,000 entries each, using
/// default settings, and compares each process's initial RSS with its peak RSS.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test slow`"]
async fn million_queued_entries_use_disk_not_memory() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3).shards(32)).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let sender = |number| format!("+15551{number:04}");
    let recipient = |number, index| format!("+15552{number:02}{index:02}");
    for number in 0..SENDERS {
        add_account(&cli, &sender(number)).await?;
        for index in 0..RECIPIENTS_PER_SENDER {
            add_account(&cli, &recipient(number, index)).await?;
        }
    }
    let mut baselines_kib = Vec::new();
    for node in 1..=3 {
        let idle_kib = cluster.memory_kib(node)?;
        ensure!(
            idle_kib < IDLE_KIB_MAX,
            "node {node} uses {idle_kib} KiB when idle"
        );
        baselines_kib.push(idle_kib);
    }

    let lines: String = (0..ENTRIES).map(|line| format!("{line}\n")).collect();
    let senders = (0..SENDERS).map(|number| {
        let cli = &cli;
        let lines = &lines;
        async move {
            for index in 0..RECIPIENTS_PER_SENDER {
                let from = sender(number);
                let to = recipient(number, index);
                let args = ["send", "--as", &from, "--to", &to, "--timeout", "5m"];
                cli.run_with_input(&args, lines.as_bytes())
                    .await?
                    .expect(0)?;
            }
            anyhow::Ok(())
        }
    });
    try_join_all(senders).await?;
    for number in 0..SENDERS {
        for index in 0..RECIPIENTS_PER_SENDER {
            cluster
                .wait_for_queue_length(&recipient(number, index), ENTRIES as u64)
                .await?;
        }
    }

    for (node, idle_kib) in (1..=3).zip(baselines_kib) {
        let peak_kib = cluster.peak_memory_kib(node)?;
        let growth_kib = peak_kib.saturating_sub(idle_kib);
        println!("node {node}: {idle_kib} KiB idle, {peak_kib} KiB peak, {growth_kib} KiB growth");
        ensure!(
            growth_kib < GROWTH_KIB_MAX,
            "the memory usage of node {node} grew by {growth_kib} KiB"
        );
    }
    cluster.finish().await
}

async fn add_account(cli: &Cli, user: &str) -> Result<()> {
    let args = ["account", "add", user, "--device", "phone"];
    cli.run(&args).await?.expect(0).map(drop)
}
