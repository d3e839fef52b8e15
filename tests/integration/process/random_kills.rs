//! A multi-user workload with repeated node kills.

use std::time::Duration;

use anyhow::{Context as _, Result};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_chaos_tests::workload::{self, WorkloadConfig};
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};
use tokio::time::sleep;

const SEED: u64 = 7;
const ROUND_TIMEOUT: Duration = Duration::from_secs(600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke`"]
async fn contract_holds_under_three_kills() -> Result<()> {
    run(3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test slow`"]
async fn contract_holds_under_twenty_kills_slow() -> Result<()> {
    run(20).await
}

/// The contract holds for all users, whichever node dies and whenever it dies. Runs the seeded
/// workload, including receipts, in rounds. Each round kills a random node with SIGKILL after a
/// random delay of less than a second, then restarts it.
async fn run(kills: usize) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(SEED);
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let users = ["+15550001", "+15550002", "+15550003", "+15550004"];
    for round in 0..kills {
        let mut devices = Vec::new();
        for user in users {
            // Use new devices in each round, because a device can never reuse a message id.
            let user = format!("{user}{round:02}");
            for name in ["phone", "laptop"] {
                devices.push(cluster.add_device(&user, name).await?);
            }
        }
        let config = WorkloadConfig {
            seed: SEED + round as u64,
            messages: 400,
            pipeline_depth: 32,
            clients: 4,
            timeout: Duration::from_secs(90),
        };
        let history = cluster.history.clone();
        let servers = cluster.servers();
        let load = workload::run(&history, &servers, &devices, config);
        let victim = rng.random_range(1..=3);
        let delay = Duration::from_millis(rng.random_range(0..800));
        let kill = async {
            sleep(delay).await;
            cluster.kill(victim).await?;
            cluster.restart(victim).await
        };
        with_timeout(ROUND_TIMEOUT, "the round to finish", async {
            futures::try_join!(load, kill)
        })
        .await?
        .with_context(|| {
            format!("seed {SEED}, round {round}, node {victim} killed after {delay:?}")
        })?;
        cluster
            .check()
            .with_context(|| format!("seed {SEED}, round {round}"))?;
    }
    cluster.finish().await
}
