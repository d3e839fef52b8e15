//! Two nodes that cannot reach each other, and a third that reaches both.

use std::time::Duration;

use futures::future::join_all;
use roost_base::types::ShardId;
use roost_cluster::peer::memory::Network;
use roost_proto::storage::command::Command;
use roost_proto::storage::{Send, SendItem};
use roost_proto::v1::Kind;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, NODES, SHARDS};
use super::plan;
use super::scenario::Scenario;

/// Longer than it takes links to break and leaders to be elected.
const SETTLE_TIME: Duration = Duration::from_secs(5);
const LATENCY_LIMIT: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Goal: any node serves any shard that has a majority, even if its leader can only be reached through another node.
/// Found by the fault `bridge` under full load: clients of the wrong node waited for as long as the fault lasted.
#[test]
fn unreachable_leader_is_reached_through_third_node() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime of one thread needs nothing");
    runtime.block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let cluster = &scenario.cluster;
        sleep(SETTLE_TIME).await;
        cluster.network.partition(cluster.id(0), cluster.id(1));
        // Requests in progress when the links are cut are sent again when the links break.
        for (latency, label) in request_all_shards(cluster).await {
            assert!(
                latency < Network::BREAK_AFTER + LATENCY_LIMIT,
                "{label}: {latency:?}"
            );
        }
        sleep(SETTLE_TIME).await;
        let partitioned = (0..SHARDS).filter(|&shard| cluster.leader(ShardId(shard)) != Some(2));
        assert!(
            partitioned.count() > 0,
            "some are led by a node that another does not see"
        );
        for (latency, label) in request_all_shards(cluster).await {
            assert!(latency < LATENCY_LIMIT, "{label}: {latency:?}");
        }
    });
}

/// Every node asks every shard, all at once. Returns how long each request took.
async fn request_all_shards(cluster: &Cluster) -> Vec<(Duration, String)> {
    let pairs = (0..NODES).flat_map(|node| (0..SHARDS).map(move |shard| (node, shard)));
    let pending = pairs.map(async |(node, shard)| {
        let (router, pending) = (cluster.router(node).expect("it runs"), Instant::now());
        let response = router
            .propose(ShardId(shard), message(), REQUEST_TIMEOUT)
            .await;
        let label = format!("node {node}, shard {shard}");
        assert!(response.is_ok(), "{label}: {response:?}");
        (pending.elapsed(), label)
    });
    join_all(pending).await
}

/// A message to a user that does not exist. The shard's leader rejects it.
pub(super) fn message() -> Command {
    let item = SendItem {
        id: "m1".to_owned(),
        producer_id: 1,
        position: 1,
        kind: Kind::Text.into(),
        ttl_ms: 1_000,
        ..SendItem::default()
    };
    Command::Send(Send {
        from: "ann".to_owned(),
        device: 1,
        to: "nobody".to_owned(),
        items: vec![item],
        ..Send::default()
    })
}
