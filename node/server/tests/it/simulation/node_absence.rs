//! Nodes that are away: which disks the cluster gives up, and which nodes are ready.

use std::time::Duration;

use roost_base::types::{NodeId, ShardId};
use roost_cluster::router::Router;
use roost_proto::storage::{NodeRecord, NodeState, StartMove, command};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Cluster, NODES, REPLACE_AFTER};
use super::scenario::Stage;
use super::{plan, run};

const SHARD: ShardId = ShardId(0);
/// Nodes that join later.
const NEW: [usize; 2] = [3, 4];
/// A node that asks less often counts as gone.
const ASKS_EVERY: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(5);
const LIMIT: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(100);

async fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let waited = timeout(LIMIT, async {
        while !is_so() {
            sleep(LOOK).await;
        }
    });
    assert!(waited.await.is_ok(), "{what}");
}

/// Moves a replica of the shard to another node. The first node keeps its own.
async fn move_to(cluster: &Cluster, router: &Router, number: usize) {
    let placement = router.placement();
    let is_old = |at: NodeId| (1..NODES).any(|old| cluster.id(old) == at);
    let mut placed = placement.replicas(SHARD).iter();
    let old = placed.find(|(_, at)| is_old(*at));
    let (from, _) = old.expect("at most two of three have moved");
    let order = StartMove {
        shard: SHARD.0,
        from: from.0,
        node: cluster.id(number).to_string(),
        store: 1,
        ..StartMove::default()
    };
    let order = command::Command::StartMove(order);
    let ordered = router.propose(ShardId::META, order, SOON).await;
    assert!(ordered.is_ok(), "{ordered:?}");
    until("the replica has moved", || {
        let placement = router.placement();
        let mut placed = placement.replicas(SHARD).iter();
        placement.move_of(SHARD).is_none() && placed.any(|(_, at)| *at == cluster.id(number))
    })
    .await;
}

/// An empty disk asks to join with the name and the address of this node. Returns what it waits for.
fn ask(cluster: &Cluster, router: &Router, number: usize) -> String {
    let former = cluster.id(number).to_string();
    let id = NodeId::from_bytes([number as u8; 16]);
    let record = NodeRecord {
        id: id.to_string(),
        name: former.clone(),
        peer_address: former,
        ..NodeRecord::default()
    };
    router.context.newcomers.ask(id, record)
}

/// Goal: no intact disk is rejected while a shard needs it, and a shard without a majority takes no clients away from others. Found
/// with two volumes that were not mounted: both disks counted as lost, and a third of the shards had no leader any more. Method:
/// two of a shard's three nodes are down, and empty disks ask for their places. When one of them is down alone, its place is taken.
#[test]
fn two_disks_that_are_not_mounted_are_not_given_up() {
    run::runtime().block_on(async {
        let stage = Stage::set(plan(1)).await;
        let cluster = &stage.cluster;
        let router = cluster.router(1).expect("it runs");
        for number in NEW {
            cluster.join(&router).await;
            move_to(cluster, &router, number).await;
        }
        let state = |number| router.placement().standing(cluster.id(number));
        for number in NEW {
            cluster.crash(number, 0);
        }
        // After its restart, the last node of the shard hears no leader of it.
        cluster.crash(0, 0);
        cluster.power_on(0).await;
        let began = Instant::now();
        while began.elapsed() < 2 * REPLACE_AFTER {
            for number in NEW {
                ask(cluster, &router, number);
            }
            sleep(ASKS_EVERY).await;
        }
        for number in NEW {
            let why = ask(cluster, &router, number);
            assert!(why.contains("needs that disk"), "{why}");
            assert_eq!(state(number), Some(NodeState::Serving));
        }
        let ready = cluster.router(0).expect("it runs").readiness();
        assert_eq!(ready, Ok(()), "the other shards need this node");

        for number in NEW {
            cluster.power_on(number).await;
        }
        until("the shard has a leader", || cluster.leader(SHARD).is_some()).await;
        cluster.crash(NEW[0], 0);
        until("the disk is given up", || {
            ask(cluster, &router, NEW[0]);
            state(NEW[0]) == Some(NodeState::Lost)
        })
        .await;
        assert_eq!(state(NEW[1]), Some(NodeState::Serving));
    });
}

/// Goal: load balancers send no clients to a node that can serve nobody. Method: two of three nodes are down, then back.
#[test]
fn the_last_node_without_a_majority_is_not_ready() {
    run::runtime().block_on(async {
        let stage = Stage::set(plan(1)).await;
        let cluster = &stage.cluster;
        let router = cluster.router(0).expect("it runs");
        let ready = async |ready: bool| {
            let began = Instant::now();
            loop {
                router.replicas.check_node();
                let now = router.readiness();
                if now.is_ok() == ready {
                    return;
                }
                assert!(began.elapsed() < SOON, "{now:?}");
                sleep(router.replicas.timing.heartbeat).await;
            }
        };
        sleep(SOON).await;
        ready(true).await;
        for number in 1..NODES {
            cluster.crash(number, 0);
        }
        ready(false).await;
        for number in 1..NODES {
            cluster.power_on(number).await;
        }
        ready(true).await;
    });
}
