//! Replicas whose states differ, although all their rows have right checksums.

use std::sync::Arc;
use std::time::Duration;

use roost_base::types::ShardId;
use tokio::time::sleep;

use super::cluster::NODES;
use super::scenario::Stage;
use super::{plan, run};

const ROUND: Duration = Duration::from_secs(20);

/// Goal: a replica that differs from two equal ones is replaced, be it leader or follower, and no other is. Where all three differ, none is.
/// Method: each node gets an invented row in another shard, and all get different ones in the last shard.
#[test]
fn only_the_replica_that_differs_from_two_equal_ones_is_replaced() {
    run::runtime().block_on(async {
        let stage = Stage::set(plan(1)).await;
        let cluster = &stage.cluster;
        for router in (0..NODES).filter_map(|number| cluster.router(number)) {
            let compare = |config: &mut Arc<_>| {
                let config: &mut roost_base::config::Config = Arc::make_mut(config);
                config.raft.consistency_check_interval_ms = ROUND.as_millis() as u64;
            };
            router.context.reloaded.send_modify(compare);
        }
        sleep(3 * ROUND).await;
        assert!(cluster.is_whole() && cluster.replaced() == 0);

        let last = ShardId(NODES as u32);
        let leader = cluster.leader(ShardId(0)).expect("a leader");
        let follower = |shard| (cluster.leader(ShardId(shard)).expect("a leader") + 1) % NODES;
        let odd = [(leader, 0), (follower(1), 1), (follower(2), 2)];
        let odd = odd.map(|(number, shard)| cluster.invent_row(number, ShardId(shard), "odd"));
        let all = ["a", "b", "c"].into_iter().enumerate();
        let all: Vec<_> = all
            .map(|(number, user)| cluster.invent_row(number, last, user))
            .collect();
        sleep(3 * ROUND).await;

        assert!(odd.iter().all(|replica| replica.damage().is_some()));
        assert!(all.iter().all(|replica| replica.damage().is_none()));
        assert_eq!(cluster.lacks(), [""; 0]);
        assert_eq!(cluster.replaced(), 3);
        assert_eq!(cluster.compare().different, [last]);
    });
}
