//! A node that loses its disk in an otherwise healthy cluster.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::cluster::NODES;
use super::scenario_driver::Scenario;
use super::{plan, run};

/// Time allowed from the node's start until it has a replica of every shard again.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(6);
/// Time allowed for a new cluster to become healthy.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A node opens its new replicas as soon as they are assigned, not whenever it next happens to read
/// the placement. Each node is wiped in turn, to cover both the meta shard's leader and its
/// followers.
#[test]
fn wiped_node_regains_replicas_within_seconds() {
    run::runtime().block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let cluster = &scenario.cluster;
        let wait_until_healthy = async || {
            while !cluster.is_healthy() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let bootstrap_result = timeout(BOOTSTRAP_TIMEOUT, wait_until_healthy()).await;
        bootstrap_result.expect("a new cluster becomes healthy");
        for node_index in 0..NODES {
            cluster.crash(node_index, 0);
            cluster.wipe(node_index);
            cluster.power_on(node_index).await;
            let rebuild_result = timeout(REBUILD_TIMEOUT, wait_until_healthy()).await;
            assert!(
                rebuild_result.is_ok(),
                "node {node_index} did not regain its replicas in time: {:?}",
                cluster.health_problems()
            );
        }
    });
}
