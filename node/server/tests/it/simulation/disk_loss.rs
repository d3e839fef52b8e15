//! Nodes that lose their disks.

use std::time::Duration;

use roost_base::ids::ShardId;
use tokio::time::{sleep, timeout};

use super::cluster::{NODES, SHARDS};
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

/// A node that was down during a split is only behind, so the child survives the loss of a disk.
#[test]
fn missed_split_and_lost_disk_leave_the_child_a_majority() {
    run::runtime().block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let cluster = &scenario.cluster;
        let parent = ShardId(0);
        let child = ShardId(SHARDS);
        let has_child = |node| {
            cluster
                .router(node)
                .is_some_and(|it| it.replicas.get(child).is_some())
        };
        let steps = async {
            cluster.set_shard_target(SHARDS + 1).await;
            cluster.network.set_delay(5..=5);
            while !(0..NODES).any(has_child) {
                sleep(Duration::from_millis(1)).await;
            }
            let leader = cluster.leader(parent).expect("the parent has just split");
            let absent = (leader + 1) % NODES;
            let wiped = (leader + 2) % NODES;
            assert!(!has_child(absent));
            cluster.crash(absent, 0);
            // The parent purges the entries that the absent node lacks.
            sleep(Duration::from_secs(15)).await;
            cluster.crash(wiped, 0);
            cluster.wipe(wiped);
            cluster.power_on(absent).await;
            cluster.power_on(wiped).await;
            while !cluster.is_healthy() || cluster.leader(child).is_none() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let result = timeout(BOOTSTRAP_TIMEOUT, steps).await;
        assert!(result.is_ok(), "{:?}", cluster.health_problems());
    });
}
