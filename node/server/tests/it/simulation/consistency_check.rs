//! Tests replicas whose data diverges even though all their rows have valid checksums.

use std::sync::Arc;
use std::time::Duration;

use roost_base::ids::ShardId;
use tokio::time::sleep;

use super::cluster::{Cluster, NODES};
use super::scenario_driver::Scenario;
use super::{plan, run};

const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// A replica that differs from two identical replicas is replaced, whether it is the leader or a
/// follower, and no other replica is replaced. If all three differ, none is replaced. The test
/// injects a row into one replica of each of three shards, and a different row into every replica
/// of the last shard.
#[test]
fn only_replica_diverging_from_majority_is_replaced() {
    run::runtime().block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let cluster = &scenario.cluster;
        set_check_interval(cluster, CHECK_INTERVAL);
        sleep(3 * CHECK_INTERVAL).await;
        assert!(cluster.is_healthy() && cluster.replaced_count() == 0);

        let last_shard = ShardId(NODES as u32);
        let leader = cluster.leader(ShardId(0)).expect("the shard has a leader");
        let follower = |shard| {
            (cluster
                .leader(ShardId(shard))
                .expect("the shard has a leader")
                + 1)
                % NODES
        };
        let outliers = [(leader, 0), (follower(1), 1), (follower(2), 2)];
        let outliers =
            outliers.map(|(node, shard)| cluster.inject_row(node, ShardId(shard), "odd"));
        let all_diverged = ["a", "b", "c"].into_iter().enumerate();
        let all_diverged: Vec<_> = all_diverged
            .map(|(node, user)| cluster.inject_row(node, last_shard, user))
            .collect();
        sleep(3 * CHECK_INTERVAL).await;

        assert!(
            outliers
                .iter()
                .all(|replica| replica.corruption().is_some())
        );
        assert!(
            all_diverged
                .iter()
                .all(|replica| replica.corruption().is_none())
        );
        assert_eq!(cluster.health_problems(), [""; 0]);
        assert_eq!(cluster.replaced_count(), 3);
        // Each check is a log entry, so stop them and let the followers apply the last one.
        set_check_interval(cluster, Duration::ZERO);
        sleep(CHECK_INTERVAL).await;
        assert_eq!(cluster.compare_replicas().diverged, [last_shard]);
    });
}

fn set_check_interval(cluster: &Cluster, interval: Duration) {
    for router in (0..NODES).filter_map(|node| cluster.router(node)) {
        router.context.current_config.send_modify(|config| {
            Arc::make_mut(config).raft.consistency_check_interval_ms = interval.as_millis() as u64;
        });
    }
}
