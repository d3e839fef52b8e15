//! Links that half work (contract C8). Time is virtual, so waits include only timer delays.

use std::time::Duration;

use futures::future::join_all;
use roost_base::ids::ShardId;
use roost_cluster::peer::simulated_network::Degradation;
use roost_proto::storage::command::Command;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, Layout, NODES, SHARDS};
use super::partial_partition::message_to_unknown_user;

/// Time for the first elections, and for idle shards to quiesce.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Longest outage that C8 allows.
const OUTAGE_MAX: Duration = Duration::from_secs(10);
const FAULT_DURATION: Duration = Duration::from_secs(120);
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// Body size that needs full-size packets.
const BODY_BYTES: usize = 3_000;
/// A bandwidth at which one request takes far longer than an election.
const NARROW: Degradation = Degradation::Narrow(1_000);

/// Degraded paths, as (from, to) pairs. Node 0 is the faulty one.
const OUTBOUND: &[(usize, usize)] = &[(0, 1), (0, 2)];
const INBOUND: &[(usize, usize)] = &[(1, 0), (2, 0)];
const BOTH_WAYS: &[(usize, usize)] = &[(0, 1), (0, 2), (1, 0), (2, 0)];
const ALL: &[(usize, usize)] = &[(0, 1), (0, 2), (1, 0), (2, 0), (1, 2), (2, 1)];

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
async fn shards_serve_whatever_is_wrong_with_one_node() {
    // A node whose fault affects nothing but real entries is tried again after 15 and 30 s.
    for (paths, degradation, elections_max) in [
        (OUTBOUND, Degradation::DropsLargePackets, 1),
        (INBOUND, Degradation::DropsLargePackets, 1),
        (BOTH_WAYS, Degradation::DropsLargePackets, 1),
        (&[(0, 1)], Degradation::DropsLargePackets, 0),
        (&[(1, 0)], Degradation::DropsLargePackets, 0),
        (&[(0, 1)], Degradation::DropsEntries, 0),
        (OUTBOUND, Degradation::DropsEntries, 5),
        (OUTBOUND, NARROW, 1),
    ] {
        let case = format!("{degradation:?} on {paths:?}");
        let cluster = start().await;
        let leaders_before = leaders(&cluster);
        assert!(leaders_before.contains(&Some(0)), "node 0 must lead");
        degrade(&cluster, paths, degradation);
        let (outage, elections) = observe(&cluster, &[1, 2], FAULT_DURATION).await;
        assert!(outage < OUTAGE_MAX, "{case}: an outage of {outage:?}");
        assert!(elections <= elections_max, "{case}: {elections} elections");
        cluster.network.heal();
        sleep(FAULT_DURATION + SETTLE_TIME).await;
        assert_eq!(leaders(&cluster), leaders_before, "{case}: once healed");
        stop(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn shards_serve_while_the_fault_moves_from_node_to_node() {
    let cluster = start().await;
    for faulty in (0..NODES).cycle().take(2 * NODES) {
        let intact = [(faulty + 1) % NODES, (faulty + 2) % NODES];
        let paths = intact.map(|to| (faulty, to));
        degrade(&cluster, &paths, Degradation::DropsLargePackets);
        let (outage, _) = observe(&cluster, &intact, OUTAGE_MAX).await;
        assert!(
            outage < OUTAGE_MAX,
            "node {faulty}: an outage of {outage:?}"
        );
        cluster.network.heal();
        sleep(Duration::from_secs(2)).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
async fn node_that_keeps_losing_leadership_gets_it_ever_more_rarely() {
    const OUTAGES: u64 = 40;
    let cluster = start().await;
    let terms_before = terms(&cluster);
    for _ in 0..OUTAGES {
        for other in 1..NODES {
            (cluster.network).partition(cluster.node_id(0), cluster.node_id(other));
        }
        sleep(Duration::from_secs(3)).await;
        cluster.network.heal();
        sleep(Duration::from_secs(9)).await;
    }
    // Without a backoff, each outage would cause two elections.
    let elections = most_elections(&cluster, terms_before);
    assert!((2..=OUTAGES / 2).contains(&elections), "{elections}");
}

/// The other nodes are fast, but cannot elect a leader, because one of them has lost its replicas.
#[tokio::test(start_paused = true)]
async fn leader_that_nobody_can_replace_resumes_after_a_stall() {
    let cluster = start().await;
    assert!(leaders(&cluster).contains(&Some(0)), "node 0 must lead");
    degrade(&cluster, &[(0, 1)], Degradation::DropsEntries);
    cluster.crash(2, 0);
    cluster.wipe(2);
    cluster.power_on(2).await;
    observe(&cluster, &[0], REQUEST_INTERVAL).await;
    cluster.network.heal();
    cluster
        .network
        .reset(cluster.node_id(0), cluster.node_id(1));
    let (outage, _) = observe(&cluster, &[0], OUTAGE_MAX).await;
    assert!(outage < OUTAGE_MAX, "an outage of {outage:?}");
}

#[tokio::test(start_paused = true)]
async fn uniformly_narrow_links_cause_no_elections() {
    let cluster = start().await;
    degrade(&cluster, ALL, Degradation::Narrow(10_000));
    // Only one node's links are saturated, so the others look idle and fast.
    let shard = leaders(&cluster).iter().position(|it| *it == Some(0));
    let shard = ShardId(shard.expect("node 0 must lead") as u32);
    let terms_before = terms(&cluster);
    let router = cluster.router(0).expect("the node is running");
    let replica = router.replicas.get(shard).expect("the node has a replica");
    let applied = || replica.group().last_applied().unwrap_or_default();
    let applied_before = applied();
    let end = Instant::now() + FAULT_DURATION;
    while Instant::now() < end {
        // Each entry takes over 4 s, so its proposal times out before it commits.
        drop(replica.propose(message(shard, 45_000)).await);
        sleep(REQUEST_INTERVAL).await;
    }
    assert!(applied() >= applied_before + 20, "the shard must commit");
    assert_eq!(terms(&cluster), terms_before);
}

/// Every timeout between nodes allows for the round trips that the election timeout implies.
#[tokio::test(start_paused = true)]
async fn distant_nodes_join_split_and_replace_disks() {
    for round_trip_ms in [300, 600, 1_000] {
        let layout = Layout {
            announces_stores: true,
            round_trip_ms,
            ..Layout::SMALL
        };
        let cluster = start_with(layout).await;
        let wait_for = async |goal: &str, is_reached: &dyn Fn() -> bool| {
            let deadline = Instant::now() + Duration::from_millis(round_trip_ms) * 500;
            while !(is_reached() && cluster.is_healthy()) {
                let problems = cluster.health_problems();
                assert!(
                    Instant::now() < deadline,
                    "{round_trip_ms} ms, {goal}: {problems:?}"
                );
                sleep(REQUEST_INTERVAL).await;
            }
        };
        let router = |node| cluster.router(node).expect("the node is running");
        wait_for("bootstrap", &|| true).await;
        cluster.add_node(&router(0)).await;
        wait_for("join", &|| !router(NODES).replicas.all().is_empty()).await;
        cluster.set_shard_target(SHARDS + 1).await;
        let has_split = || (0..=NODES).all(|node| router(node).placement().shards > SHARDS);
        wait_for("split", &has_split).await;
        cluster.crash(0, 0);
        cluster.wipe(0);
        cluster.power_on(0).await;
        wait_for("new disk", &|| router(0).readiness().is_ok()).await;
        let (outage, _) = observe(&cluster, &[0, 1, 2, 3], OUTAGE_MAX).await;
        assert!(
            outage < OUTAGE_MAX,
            "{round_trip_ms} ms: a wait of {outage:?}"
        );
        stop(&cluster);
    }
}

async fn start() -> Cluster {
    start_with(Layout::SMALL).await
}

async fn start_with(layout: Layout) -> Cluster {
    let cluster = Cluster::start_with(1 + roost_cluster::testing::seed(), layout, &[]).await;
    sleep(SETTLE_TIME).await;
    cluster
}

fn stop(cluster: &Cluster) {
    (0..cluster.node_count()).for_each(|node| cluster.crash(node, 0));
}

fn degrade(cluster: &Cluster, paths: &[(usize, usize)], degradation: Degradation) {
    for (from, to) in paths {
        let (from, to) = (cluster.node_id(*from), cluster.node_id(*to));
        cluster.network.degrade(from, to, degradation);
    }
}

/// Sends requests from `nodes` to every shard. Returns the longest wait for a response, and the
/// highest number of elections in one shard.
async fn observe(cluster: &Cluster, nodes: &[usize], duration: Duration) -> (Duration, u64) {
    let terms_before = terms(cluster);
    let end = Instant::now() + duration;
    let pairs = nodes
        .iter()
        .flat_map(|node| (0..SHARDS).map(|shard| (*node, ShardId(shard))));
    let waits = pairs.map(async |(node, shard)| {
        let router = cluster.router(node).expect("the node is running");
        let mut longest = Duration::ZERO;
        while Instant::now() < end {
            let sent_at = Instant::now();
            // A request that fails has waited for the whole timeout, or was rejected.
            let result = router.propose(shard, message(shard, BODY_BYTES), 2 * OUTAGE_MAX);
            longest = longest.max(result.await.map_or(Duration::MAX, |_| sent_at.elapsed()));
            sleep(REQUEST_INTERVAL).await;
        }
        longest
    });
    let longest = join_all(waits).await.into_iter().max();
    let elections = most_elections(cluster, terms_before);
    (longest.unwrap_or_default(), elections)
}

/// Returns the highest number of elections in one shard since it had the given term.
fn most_elections(cluster: &Cluster, terms_before: Vec<u64>) -> u64 {
    let terms = terms(cluster).into_iter().zip(terms_before);
    let elections = terms.map(|(after, before)| after - before);
    elections.max().unwrap_or_default()
}

fn message(shard: ShardId, bytes: usize) -> Command {
    let mut command = message_to_unknown_user(shard);
    if let Command::Send(send) = &mut command {
        send.items[0].body = vec![0; bytes].into();
    }
    command
}

fn leaders(cluster: &Cluster) -> Vec<Option<usize>> {
    let shards = (0..SHARDS).map(ShardId);
    shards.map(|shard| cluster.leader(shard)).collect()
}

/// Returns each user shard's term, as node 2 knows it.
fn terms(cluster: &Cluster) -> Vec<u64> {
    let router = cluster.router(2).expect("the node is running");
    let replicas = (0..SHARDS).filter_map(|shard| router.replicas.get(ShardId(shard)));
    let terms = replicas.map(|replica| replica.group().state().current().term);
    terms.collect()
}
