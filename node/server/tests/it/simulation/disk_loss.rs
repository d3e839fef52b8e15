//! A node that has lost its disk, in a cluster without other faults.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::cluster::NODES;
use super::scenario::Scenario;
use super::{plan, run};

/// Time from the node's start until it has a replica of every shard again.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(6);
/// The same for a new cluster.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Goal: the new replicas of the node exist as soon as they are ordered, not when the node next reads the placement by
/// chance. Method: in virtual time, for each node in turn, because it matters where the meta shard's leader is.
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
        let bootstrapped = timeout(BOOTSTRAP_TIMEOUT, wait_until_healthy()).await;
        bootstrapped.expect("a new cluster lacks nothing");
        for number in 0..NODES {
            cluster.crash(number, 0);
            cluster.wipe(number);
            cluster.power_on(number).await;
            let rebuilt = timeout(REBUILD_TIMEOUT, wait_until_healthy()).await;
            assert!(
                rebuilt.is_ok(),
                "node {number}: {:?}",
                cluster.health_problems()
            );
        }
    });
}
