//! A cluster of 30 nodes in three zones with 256 shards, which bootstraps, loses a zone and grows.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use roost_base::ids::{ShardId, UserRef};
use roost_cluster::replica::reader;
use roost_proto::storage::command::Command;
use roost_proto::storage::outcome::Outcome;
use roost_state::testing::{add, messages};
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, Layout};

const LAYOUT: Layout = Layout {
    nodes: 30,
    shards: 256,
    zones: 3,
    announces_stores: true,
    has_short_logs: true,
    round_trip_ms: 0,
};
/// Time after which the cluster's shards have quiesced.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// Time within which every shard must accept a message, including right after a fault (C8).
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
async fn large_cluster_bootstraps_loses_a_zone_and_grows() {
    let cluster = Cluster::start_with(1, LAYOUT, &[]).await;
    wait_until("bootstrap", || cluster.is_healthy()).await;
    sleep(IDLE_TIME).await;
    let placement = cluster.latest_placement();
    for shard in shards() {
        let leader = cluster.leader(shard).expect("every shard has a leader");
        assert_eq!(cluster.node_id(leader), placement.replicas(shard)[0].1);
        let router = cluster.router(leader).expect("the node is running");
        let replica = router
            .replicas
            .get(shard)
            .expect("the node leads the shard");
        assert_eq!(
            replica.group().state().current().term,
            1,
            "shard {shard} had several elections"
        );
    }
    let users: Vec<String> = shards().map(user_in).collect();
    propose_to_all(&cluster, &users, add).await;
    send_to_all(&cluster, &users, 1).await;

    sleep(IDLE_TIME).await;
    let zone: Vec<usize> = (1..LAYOUT.nodes).step_by(LAYOUT.zones).collect();
    zone.iter().for_each(|node| cluster.crash(*node, 0));
    send_to_all(&cluster, &users, 2).await;
    for node in zone {
        cluster.power_on(node).await;
    }

    let router = cluster.router(0).expect("the node is running");
    for _ in 0..LAYOUT.zones {
        cluster.add_node(&router).await;
    }
    send_to_all(&cluster, &users, 3).await;
    wait_until("rebalancing", || {
        is_balanced(&cluster) && cluster.is_healthy()
    })
    .await;
    send_to_all(&cluster, &users, 4).await;

    let placement = cluster.latest_placement();
    for (shard, user) in shards().zip(&users) {
        let nodes = placement.replicas(shard).iter();
        let zones: BTreeSet<_> = nodes
            .map(|(_, node)| &placement.nodes()[node].zone)
            .collect();
        assert_eq!(zones.len(), LAYOUT.zones, "shard {shard}");
        let leader = cluster.leader(shard).and_then(|node| cluster.router(node));
        let replica = leader.and_then(|router| router.replicas.get(shard));
        let view = replica.expect("every shard has a leader").view();
        let queue = reader(&view).entries(UserRef::new(user), 1, 10, u64::MAX);
        assert_eq!(queue.expect("the store is healthy").entries.len(), 4);
    }
}

fn shards() -> impl Iterator<Item = ShardId> {
    (0..LAYOUT.shards).map(ShardId)
}

fn user_in(shard: ShardId) -> String {
    let mut names = (0..u32::MAX).map(|number| format!("user-{number}"));
    let name = names.find(|name| ShardId::of_str(name, LAYOUT.shards) == shard);
    name.expect("every shard has a name that hashes to it")
}

/// Whether the replica counts of all nodes differ by at most one.
fn is_balanced(cluster: &Cluster) -> bool {
    let routers = (0..cluster.node_count()).filter_map(|node| cluster.router(node));
    let counts: BTreeSet<usize> = routers.map(|router| router.replicas.all().len()).collect();
    counts.last().copied() <= counts.first().map(|count| count + 1)
}

async fn wait_until(step: &str, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !is_done() {
        assert!(Instant::now() < deadline, "{step} did not finish");
        sleep(Duration::from_millis(500)).await;
    }
}

async fn send_to_all(cluster: &Cluster, users: &[String], position: u64) {
    let send = |user: &str| messages(user, position..=position);
    for outcome in propose_to_all(cluster, users, send).await {
        let is_accepted =
            matches!(&outcome, Outcome::Send(sent) if sent.responses[0].error.is_none());
        assert!(is_accepted, "message {position}: {outcome:?}");
    }
}

/// Proposes a command for each shard's user through node 0.
async fn propose_to_all(
    cluster: &Cluster,
    users: &[String],
    command: impl Fn(&str) -> Command,
) -> Vec<Outcome> {
    let router = cluster.router(0).expect("the node is running");
    let proposals = shards().zip(users).map(async |(shard, user)| {
        let result = router.propose(shard, command(user), SEND_TIMEOUT).await;
        let outcome = result.unwrap_or_else(|error| panic!("shard {shard}: {error}"));
        outcome.outcome.expect("every command has an outcome")
    });
    join_all(proposals).await
}
