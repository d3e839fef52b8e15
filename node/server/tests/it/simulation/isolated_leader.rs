//! A leader that is cut off from its followers, while callers keep asking it.

use std::time::Duration;

use futures::future::join_all;
use roost_base::types::ShardId;
use tokio::time::{Instant, sleep};

use super::cluster::SHARDS;
use super::partial_partition::message;
use super::plan;
use super::scenario::Stage;

const SETTLED: Duration = Duration::from_secs(5);
/// How long the leader is cut off: many times as long as a proposal may take.
const ALONE: Duration = Duration::from_secs(100);
/// How long a caller waits before it asks again.
const WITHIN: Duration = Duration::from_secs(10);

/// Goal: the log of a leader without a majority does not grow, because such a log cannot be purged. Found with retried
/// batches: up to 17 GiB a day for each shard. Method: callers keep asking the node that is cut off.
#[test]
fn the_log_of_a_leader_without_a_majority_does_not_grow() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime of one thread needs nothing");
    runtime.block_on(async {
        let stage = Stage::set(plan(1)).await;
        let cluster = &stage.cluster;
        sleep(SETTLED).await;
        let led: Vec<(usize, ShardId)> = (0..SHARDS)
            .filter_map(|shard| Some((cluster.leader(ShardId(shard))?, ShardId(shard))))
            .collect();
        assert_eq!(led.len(), SHARDS as usize, "every shard has a leader");
        for (one, other) in [(0, 1), (1, 2), (2, 0)] {
            cluster.network.part(cluster.id(one), cluster.id(other));
        }
        let lengths = || -> Vec<Option<u64>> {
            let logs = led.iter();
            logs.map(|(node, shard)| cluster.last_log(*node, *shard))
                .collect()
        };
        let before = lengths();
        let alone_until = Instant::now() + ALONE;
        let callers = led.iter().map(async |(node, shard)| {
            let router = cluster.router(*node).expect("it runs");
            while Instant::now() < alone_until {
                let response = router.propose(*shard, message(), WITHIN).await;
                assert!(response.is_err(), "{response:?}");
            }
        });
        join_all(callers).await;
        for (before, after) in before.into_iter().zip(lengths()) {
            // The proposal in progress when the links were cut, and one retry.
            assert!(
                after <= before.map(|before| before + 2),
                "{before:?}, {after:?}"
            );
        }
        cluster.network.heal();
        let asked = led.iter().map(async |(node, shard)| {
            let router = cluster.router(*node).expect("it runs");
            let response = router.propose(*shard, message(), WITHIN).await;
            assert!(response.is_ok(), "{response:?}");
        });
        join_all(asked).await;
    });
}
