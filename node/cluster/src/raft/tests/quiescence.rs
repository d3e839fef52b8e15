//! Tests for idle groups: they exchange almost no messages, but detect failures as quickly as busy
//! groups do. Time is virtual.

use std::time::Duration;

use roost_base::ids::ReplicaId;
use roost_state::testing::seeds;
use tokio::time::{Instant, sleep};

use super::super::Role;
use super::cluster_fixture::{Cluster, batch};

/// Starts a cluster and waits until it has quiesced, plus a seed-dependent part of a lease. Returns
/// the leader and the followers.
async fn start_quiesced(seed: u64) -> (Cluster, u64, [u64; 2]) {
    let cluster = Cluster::start(seed).await;
    cluster.commit_batch(1).await;
    let leader = cluster.leader().await;
    sleep(Duration::from_millis(4_000 + seed * 557)).await;
    assert!(is_quiesced(&cluster));
    (cluster, leader, [leader % 3 + 1, (leader + 1) % 3 + 1])
}

fn is_quiesced(cluster: &Cluster) -> bool {
    (1..=3).all(|node| cluster.group(node).is_quiesced())
}

/// Returns the time until one of `nodes` is the leader. Does not send any request, because that
/// would wake the group.
async fn time_until_leader_among(cluster: &Cluster, nodes: [u64; 2]) -> Duration {
    let start = Instant::now();
    while !nodes.iter().any(|node| cluster.role(*node) == Role::Leader) {
        assert!(
            start.elapsed() < Duration::from_secs(30),
            "no leader was elected"
        );
        sleep(Duration::from_millis(10)).await;
    }
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn idle_group_only_renews_its_leases() {
    let (cluster, leader, _) = start_quiesced(0).await;
    let term = cluster.term(leader);
    let messages = cluster.group_messages();
    sleep(Duration::from_secs(60)).await;
    let messages = cluster.group_messages() - messages;
    assert!(messages <= 2 * 6, "{messages}");
    assert!(is_quiesced(&cluster));
    assert!(cluster.group(leader).time_since_contact() <= Duration::from_millis(110));
    cluster.group(leader).propose(batch(2)).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert!((1..=3).all(|node| !cluster.group(node).is_quiesced()));
    assert!((1..=3).all(|node| cluster.term(node) == term));
}

#[tokio::test(start_paused = true)]
async fn failed_leader_of_idle_group_is_replaced_quickly() {
    for seed in seeds(20) {
        for fault in ["crash", "partition", "cannot receive", "replica closed"] {
            let (mut cluster, leader, followers) = start_quiesced(seed).await;
            match fault {
                "crash" => cluster.crash(leader, 0).await,
                "partition" => cluster.isolate(leader),
                "cannot receive" => followers
                    .iter()
                    .for_each(|from| cluster.block(*from, leader)),
                _ => cluster.close_replica(leader).await,
            }
            let time = time_until_leader_among(&cluster, followers).await;
            let time_max = Duration::from_millis(if fault == "crash" { 700 } else { 1_400 });
            assert!(time < time_max, "{fault}, seed {seed}: {time:?}");
        }
    }
}

/// The node keeps extending its leases, but does not renew those of the stopped replica.
#[tokio::test(start_paused = true)]
async fn leader_that_stops_unnoticed_is_replaced_when_its_leases_expire() {
    let (cluster, leader, followers) = start_quiesced(0).await;
    cluster.group(leader).shutdown().await;
    let time = time_until_leader_among(&cluster, followers).await;
    assert!(time < Duration::from_secs(16), "{time:?}");
}

/// A restarted node extends the leases of its previous process as soon as it leads any idle group.
#[tokio::test(start_paused = true)]
async fn lease_from_before_a_restart_does_not_prevent_an_election() {
    let (mut cluster, leader, followers) = start_quiesced(0).await;
    cluster.crash(leader, 0).await;
    cluster.start_replica(leader).await;
    for _ in 0..30 {
        for follower in followers {
            cluster.extend_leases(leader, follower);
        }
        sleep(Duration::from_millis(50)).await;
    }
    assert!((1..=3).any(|node| cluster.role(node) == Role::Leader));
}

#[tokio::test(start_paused = true)]
async fn idle_group_survives_follower_faults_without_election() {
    for seed in seeds(20) {
        let (mut cluster, leader, [follower, _]) = start_quiesced(seed).await;
        let term = cluster.term(leader);
        let outage = Duration::from_millis(seed * seed * 60);
        cluster.crash(follower, 0).await;
        sleep(outage).await;
        cluster.start_replica(follower).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(
            cluster.group(follower).lag_entries(),
            Some(0),
            "seed {seed}"
        );
        sleep(Duration::from_secs(4)).await;
        assert!(is_quiesced(&cluster), "seed {seed}");
        cluster.isolate(follower);
        sleep(outage).await;
        cluster.heal();
        sleep(Duration::from_secs(5)).await;
        assert!(is_quiesced(&cluster), "seed {seed}");
        assert!(
            (1..=3).all(|node| cluster.term(node) == term),
            "seed {seed}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn follower_that_cannot_reach_an_idle_leader_does_not_depose_it() {
    for seed in seeds(20) {
        let (cluster, leader, [follower, _]) = start_quiesced(seed).await;
        let term = cluster.term(leader);
        cluster.block(leader, follower);
        cluster.block(follower, leader);
        sleep(Duration::from_secs(30)).await;
        assert!(
            (1..=3).all(|node| cluster.term(node) == term),
            "seed {seed}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn stopped_follower_of_idle_group_is_unresponsive_after_refresh() {
    let (cluster, leader, [stopped, running]) = start_quiesced(0).await;
    cluster.group(stopped).shutdown().await;
    let leader = cluster.group(leader);
    leader.refresh_responsiveness().await;
    assert!(!leader.is_responsive(ReplicaId(stopped)));
    assert!(leader.is_responsive(ReplicaId(running)));
}

#[tokio::test(start_paused = true)]
async fn leases_do_not_confirm_reads() {
    let (cluster, leader, followers) = start_quiesced(0).await;
    for follower in followers {
        cluster.group(follower).shutdown().await;
    }
    assert!(cluster.group(leader).is_quiesced());
    assert!(cluster.group(leader).confirm_read().await.is_err());
}
