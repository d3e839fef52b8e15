//! A leader that is partitioned from its followers while callers keep sending it requests.

use std::time::Duration;

use futures::future::join_all;
use roost_base::ids::ShardId;
use tokio::time::{Instant, sleep};

use super::cluster::SHARDS;
use super::partial_partition::message_to_unknown_user;
use super::plan;
use super::scenario_driver::Scenario;

const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Duration of the partition, many times the timeout of a proposal.
const ISOLATION_TIME: Duration = Duration::from_secs(100);
/// Time that a caller waits before retrying.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The log of a leader without a majority must not grow, because it cannot be purged. Regression
/// test: retried batches added up to 17 GiB per shard per day.
#[test]
fn leader_log_does_not_grow_without_quorum() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("the runtime builds");
    runtime.block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let cluster = &scenario.cluster;
        sleep(SETTLE_TIME).await;
        let leaders: Vec<(usize, ShardId)> = (0..SHARDS)
            .filter_map(|shard| Some((cluster.leader(ShardId(shard))?, ShardId(shard))))
            .collect();
        assert_eq!(leaders.len(), SHARDS as usize, "every shard has a leader");
        for (node_a, node_b) in [(0, 1), (1, 2), (2, 0)] {
            cluster
                .network
                .partition(cluster.node_id(node_a), cluster.node_id(node_b));
        }
        let last_log_indexes = || -> Vec<Option<u64>> {
            let logs = leaders.iter();
            logs.map(|(node, shard)| cluster.last_log(*node, *shard))
                .collect()
        };
        let before = last_log_indexes();
        let isolated_until = Instant::now() + ISOLATION_TIME;
        let callers = leaders.iter().map(async |(node, shard)| {
            let router = cluster.router(*node).expect("the node is running");
            while Instant::now() < isolated_until {
                let response = router
                    .propose(*shard, message_to_unknown_user(*shard), REQUEST_TIMEOUT)
                    .await;
                assert!(response.is_err(), "{response:?}");
            }
        });
        join_all(callers).await;
        for (before, after) in before.into_iter().zip(last_log_indexes()) {
            // Allow for the proposal that was in flight when the partition began, and one retry.
            assert!(
                after <= before.map(|before| before + 2),
                "{before:?}, {after:?}"
            );
        }
        cluster.network.heal();
        let requests = leaders.iter().map(async |(node, shard)| {
            let router = cluster.router(*node).expect("the node is running");
            let response = router
                .propose(*shard, message_to_unknown_user(*shard), REQUEST_TIMEOUT)
                .await;
            assert!(response.is_ok(), "{response:?}");
        });
        join_all(requests).await;
    });
}
