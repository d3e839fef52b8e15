//! Tests with nodes that are down. They check which disks the cluster declares lost and which nodes
//! stay ready.

use std::time::Duration;

use roost_base::ids::{NodeId, ShardId};
use roost_cluster::router::Router;
use roost_proto::storage::{NodeRecord, NodeState, StartMove, command};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Cluster, NODES, REPLACE_AFTER};
use super::scenario_driver::Scenario;
use super::{plan, run};

const SHARD: ShardId = ShardId(0);
/// Nodes that join later.
const NEW_NODES: [usize; 2] = [3, 4];
/// Interval between join requests. The cluster assumes that a node has gone away if it sends them
/// less often.
const JOIN_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let wait = timeout(WAIT_TIMEOUT, async {
        while !condition() {
            sleep(POLL_INTERVAL).await;
        }
    });
    assert!(wait.await.is_ok(), "{description}");
}

/// Moves one of the shard's replicas to another node. The first node keeps its replica.
async fn move_to(cluster: &Cluster, router: &Router, node: usize) {
    let placement = router.placement();
    let is_old = |host: NodeId| (1..NODES).any(|old| cluster.node_id(old) == host);
    let mut replicas = placement.replicas(SHARD).iter();
    let old = replicas.find(|(_, host)| is_old(*host));
    let (from, _) = old.expect("at most two of the three replicas have moved");
    let start = StartMove {
        shard: SHARD.0,
        from: from.0,
        node: cluster.node_id(node).to_string(),
        store_id: 1,
        ..StartMove::default()
    };
    let start = command::Command::StartMove(start);
    let result = router.propose(ShardId::META, start, SHORT_TIMEOUT).await;
    assert!(result.is_ok(), "{result:?}");
    wait_until("the replica never moved", || {
        let placement = router.placement();
        let mut replicas = placement.replicas(SHARD).iter();
        placement.move_of(SHARD).is_none()
            && replicas.any(|(_, host)| *host == cluster.node_id(node))
    })
    .await;
}

/// Submits a join request from a new node with an empty disk and the same name and address as
/// `node`. Returns the reason why it must wait.
fn request_join(cluster: &Cluster, router: &Router, node: usize) -> String {
    let former_name = cluster.node_id(node).to_string();
    let id = NodeId::from_bytes([node as u8; 16]);
    let record = NodeRecord {
        id: id.to_string(),
        name: former_name.clone(),
        peer_address: former_name,
        ..NodeRecord::default()
    };
    router.context.join_requests.submit(id, record)
}

/// An intact disk is not declared lost while a shard needs it, and a shard without a majority does
/// not make a node unready for its other shards. Regression test: two unmounted volumes were both
/// declared lost, leaving a third of the shards without a leader.
///
/// Two of a shard's three nodes go down, and nodes with empty disks send join requests to replace
/// them. A node is replaced only when no other node is down.
#[test]
fn two_unmounted_disks_are_not_declared_lost() {
    run::runtime().block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let cluster = &scenario.cluster;
        let router = cluster.router(1).expect("the node is running");
        for node in NEW_NODES {
            cluster.add_node(&router).await;
            move_to(cluster, &router, node).await;
        }
        let state = |node| router.placement().node_state(cluster.node_id(node));
        for node in NEW_NODES {
            cluster.crash(node, 0);
        }
        // After it restarts, the node with the shard's last running replica does not know of any
        // leader for that shard.
        cluster.crash(0, 0);
        cluster.power_on(0).await;
        let started_at = Instant::now();
        while started_at.elapsed() < 2 * REPLACE_AFTER {
            for node in NEW_NODES {
                request_join(cluster, &router, node);
            }
            sleep(JOIN_REQUEST_INTERVAL).await;
        }
        for node in NEW_NODES {
            let reason = request_join(cluster, &router, node);
            assert!(reason.contains("needs that disk"), "{reason}");
            assert_eq!(state(node), Some(NodeState::Serving));
        }
        let readiness = cluster.router(0).expect("the node is running").readiness();
        assert_eq!(
            readiness,
            Ok(()),
            "the node must stay ready, because the other shards need it"
        );

        for node in NEW_NODES {
            cluster.power_on(node).await;
        }
        wait_until("the shard never elected a leader", || {
            cluster.leader(SHARD).is_some()
        })
        .await;
        cluster.crash(NEW_NODES[0], 0);
        wait_until("the disk was never declared lost", || {
            request_join(cluster, &router, NEW_NODES[0]);
            state(NEW_NODES[0]) == Some(NodeState::Lost)
        })
        .await;
        assert_eq!(state(NEW_NODES[1]), Some(NodeState::Serving));
    });
}

/// A node that cannot serve any shard is not ready, so load balancers do not send clients to it.
/// Two of three nodes go down and then come back.
#[test]
fn last_node_is_not_ready_without_quorum() {
    run::runtime().block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let cluster = &scenario.cluster;
        let router = cluster.router(0).expect("the node is running");
        let wait_for_readiness = async |ready: bool| {
            let started_at = Instant::now();
            loop {
                router.replicas.check_node();
                let readiness = router.readiness();
                if readiness.is_ok() == ready {
                    return;
                }
                assert!(started_at.elapsed() < SHORT_TIMEOUT, "{readiness:?}");
                sleep(router.replicas.timing.heartbeat).await;
            }
        };
        sleep(SHORT_TIMEOUT).await;
        wait_for_readiness(true).await;
        for node in 1..NODES {
            cluster.crash(node, 0);
        }
        wait_for_readiness(false).await;
        for node in 1..NODES {
            cluster.power_on(node).await;
        }
        wait_for_readiness(true).await;
    });
}
