//! Kills nodes while they bootstrap the cluster.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::{Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::TestCluster;

/// Number of nodes that bootstrap the cluster. The others join later.
pub const BOOTSTRAP_NODES: u16 = 3;
/// Number of starts and kills during bootstrap.
const RACE_STEPS: usize = 20;
/// Maximum delay between consecutive starts or kills.
const RACE_DELAY_MS: u64 = 800;

/// Starts and kills the bootstrap nodes in random order while they create the cluster. All of them
/// are running when this function returns.
///
/// # Errors
/// Fails if a process cannot be started or killed.
pub async fn race(cluster: &mut TestCluster, rng: &mut StdRng) -> Result<()> {
    for _ in 0..RACE_STEPS {
        let node_number = rng.random_range(1..=BOOTSTRAP_NODES);
        let node = cluster.local.node_mut(node_number);
        if node.is_running() {
            node.kill().await?;
        } else {
            node.start()?;
        }
        sleep(Duration::from_millis(rng.random_range(0..RACE_DELAY_MS))).await;
    }
    for node_number in 1..=BOOTSTRAP_NODES {
        let node = cluster.local.node_mut(node_number);
        if !node.is_running() {
            node.start()?;
        }
    }
    Ok(())
}

/// Checks that nodes killed during bootstrap end up in a single cluster.
#[derive(Debug, Default)]
pub struct BootstrapRace;

impl Fault for BootstrapRace {
    fn description(&self) -> String {
        "nodes killed while bootstrapping the cluster".to_owned()
    }

    fn inject<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async { Ok(()) })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let mut cluster_ids = Vec::new();
            let mut start_count = 0;
            for node_number in 1..=BOOTSTRAP_NODES {
                start_count += ctx
                    .cluster
                    .log(node_number)?
                    .matches("node starting")
                    .count();
                cluster_ids.push(
                    ctx.cluster
                        .admin_via(node_number)?
                        .status()
                        .await?
                        .cluster_id,
                );
            }
            ensure!(
                start_count > usize::from(BOOTSTRAP_NODES),
                "no bootstrap node was restarted"
            );
            cluster_ids.dedup();
            match cluster_ids.as_slice() {
                [cluster_id] => Ok(format!(
                    "the bootstrap nodes were started {start_count} times and belong to cluster \
                     {cluster_id}"
                )),
                _ => bail!("the bootstrap nodes belong to different clusters: {cluster_ids:?}"),
            }
        })
    }

    fn heal<'a>(&'a mut self, _ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async { Ok(()) })
    }
}
