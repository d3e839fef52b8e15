//! Two nodes that cannot reach each other, and a third that can reach both.

use std::time::Duration;

use futures::future::join_all;
use roost_base::ids::ShardId;
use roost_cluster::peer::simulated_network::Network;
use roost_proto::storage::command::Command;
use roost_proto::storage::{Send, SendItem};
use roost_proto::v1::Kind;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, NODES, SHARDS};
use super::plan;
use super::scenario_driver::Scenario;

/// Time to let the cluster settle: longer than it takes for links to time out and leaders to be
/// elected.
const SETTLE_TIME: Duration = Duration::from_secs(5);
const LATENCY_LIMIT: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Any node can serve any shard that has a majority, even if the leader is reachable only through
/// another node. Regression test for the `bridge` fault under full load, in which clients of a node
/// that could not reach the leader stalled until the fault ended.
#[test]
fn unreachable_leader_is_reached_through_third_node() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("the runtime builds");
    runtime.block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let cluster = &scenario.cluster;
        sleep(SETTLE_TIME).await;
        cluster
            .network
            .partition(cluster.node_id(0), cluster.node_id(1));
        // Requests in flight when the partition begins are resent once the links time out.
        for (latency, label) in request_all_shards(cluster).await {
            assert!(
                latency < Network::BREAK_AFTER + LATENCY_LIMIT,
                "{label}: the request took {latency:?}"
            );
        }
        sleep(SETTLE_TIME).await;
        let affected_shards =
            (0..SHARDS).filter(|&shard| cluster.leader(ShardId(shard)) != Some(2));
        assert!(
            affected_shards.count() > 0,
            "no shard's leader is affected by the partition"
        );
        for (latency, label) in request_all_shards(cluster).await {
            assert!(
                latency < LATENCY_LIMIT,
                "{label}: the request took {latency:?}"
            );
        }
    });
}

/// Sends a request from every node to every shard concurrently. Returns the latency of each.
async fn request_all_shards(cluster: &Cluster) -> Vec<(Duration, String)> {
    let pairs = (0..NODES).flat_map(|node| (0..SHARDS).map(move |shard| (node, shard)));
    let requests = pairs.map(async |(node, shard)| {
        let router = cluster.router(node).expect("the node is running");
        let started_at = Instant::now();
        let response = router
            .propose(
                ShardId(shard),
                message_to_unknown_user(ShardId(shard)),
                REQUEST_TIMEOUT,
            )
            .await;
        let label = format!("node {node}, shard {shard}");
        assert!(response.is_ok(), "{label}: {response:?}");
        (started_at.elapsed(), label)
    });
    join_all(requests).await
}

/// Returns a message to a nonexistent user of `shard`, which the shard's leader rejects.
pub(super) fn message_to_unknown_user(shard: ShardId) -> Command {
    let mut names = (0..1_000).map(|number| format!("nobody{number}"));
    let to = names.find(|name| ShardId::of_str(name, SHARDS) == shard);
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
        to: to.expect("the hash spreads names over all shards"),
        items: vec![item],
        ..Send::default()
    })
}
