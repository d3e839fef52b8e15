//! Election tests: which replica wins, how quickly it wins, and that a healthy leader is never
//! deposed. Time is virtual, so the measurements include only timer delays.

use std::collections::BTreeSet;
use std::time::Duration;

use roost_base::ids::ReplicaId;
use roost_state::testing::seeds;
use tokio::time::{Instant, sleep};

use super::super::{Role, Timing};
use super::cluster_fixture::Cluster;

/// A wait that is longer than any election timeout.
const SETTLE_TIME: Duration = Duration::from_secs(3);

fn other_nodes(node: u64) -> impl Iterator<Item = u64> {
    (1..=3).filter(move |other| *other != node)
}

/// Runs a measurement for many seeds and returns the median and the maximum.
async fn measure_seeds(measure: impl AsyncFn(u64) -> Duration) -> (Duration, Duration) {
    let mut times = Vec::new();
    for seed in seeds(100) {
        times.push(measure(2_000 + seed).await);
    }
    times.sort();
    (times[times.len() / 2], times[times.len() - 1])
}

/// Asserts that `leader` is still the leader and that all replicas are still in `term`.
async fn assert_undisturbed(cluster: &Cluster, leader: u64, term: u64, next_batch: u64) {
    cluster.commit_batch(next_batch).await;
    for node in 1..=3 {
        cluster.wait_for_catch_up(node).await;
        assert_eq!(
            cluster.term(node),
            term,
            "the term of replica {node} should not change"
        );
    }
    assert_eq!(cluster.role(leader), Role::Leader);
}

/// A killed leader is replaced well within the 2 s that C8 guarantees, regardless of the random
/// delays, and the survivors do not split the vote forever.
#[tokio::test(start_paused = true)]
async fn killed_leader_is_replaced_quickly() {
    let times = measure_seeds(async |seed| {
        let mut cluster = Cluster::start(seed).await;
        cluster.commit_batch(1).await;
        sleep(Duration::from_millis(seed % 100 * 7)).await;
        let old_leader = cluster.leader().await;
        let killed_at = Instant::now();
        cluster.crash(old_leader, 0).await;
        cluster.commit_batch(2).await;
        killed_at.elapsed()
    });
    let (median, max) = times.await;
    assert!(median < Duration::from_millis(400), "{median:?}");
    assert!(max < Duration::from_millis(900), "{max:?}");
}

/// An unresponsive leader is also replaced within 2 s. A partition, a frozen process and a dead
/// host are all indistinguishable from a slow leader.
#[tokio::test(start_paused = true)]
async fn unresponsive_leader_is_replaced() {
    let times = measure_seeds(async |seed| {
        let cluster = Cluster::start(seed).await;
        cluster.commit_batch(1).await;
        sleep(Duration::from_millis(seed % 100 * 7)).await;
        let old_leader = cluster.leader().await;
        let partitioned_at = Instant::now();
        cluster.isolate(old_leader);
        cluster.commit_batch(2).await;
        assert_ne!(cluster.leader().await, old_leader);
        partitioned_at.elapsed()
    });
    let (median, max) = times.await;
    assert!(median < Duration::from_millis(800), "{median:?}");
    assert!(max < Duration::from_millis(1_300), "{max:?}");
}

/// A group elects a leader even if a sync takes longer than openraft's vote timeout, whether the
/// disks slow down long before the leader dies or just before. Regression: with 250 ms syncs,
/// shards stayed leaderless after a kill until the disks were fast again.
#[tokio::test(start_paused = true)]
async fn killed_leader_is_replaced_on_slow_disks() {
    for (seed, is_slow_early) in seeds(20).flat_map(|seed| [(seed, true), (seed, false)]) {
        let mut cluster = Cluster::start_with_sync_latency(2_500 + seed).await;
        cluster.commit_batch(1).await;
        cluster.set_sync_latency(Duration::from_millis(250));
        if is_slow_early {
            for batch in 2..8 {
                cluster.commit_batch(batch).await;
            }
        }
        let old_leader = cluster.leader().await;
        let killed_at = Instant::now();
        cluster.crash(old_leader, 0).await;
        cluster.commit_batch(8).await;
        let elapsed = killed_at.elapsed();
        assert!(
            elapsed < Duration::from_secs(10),
            "failover took {elapsed:?} with seed {seed}"
        );
    }
}

/// On slow disks, a leader transfer completes before the leader resumes proposals.
#[tokio::test(start_paused = true)]
async fn leader_transfer_completes_on_slow_disks() {
    for seed in 0..20 {
        let cluster = Cluster::start_with_sync_latency(10_000 + seed).await;
        cluster.set_sync_latency(Duration::from_millis(250));
        for batch in 1..7 {
            cluster.commit_batch(batch).await;
        }
        let old_leader = cluster.leader().await;
        let target = other_nodes(old_leader).next().unwrap();
        assert!(
            cluster
                .group(old_leader)
                .wait_until_caught_up(ReplicaId(target))
                .await
        );
        let timeout = cluster.group(old_leader).leader_transfer_timeout();
        cluster.group(target).elect().await.unwrap();
        let mut state = cluster.group(target).state();
        let election = state.wait_for(|state| state.is_serving());
        assert!(
            tokio::time::timeout(timeout, election).await.is_ok(),
            "{timeout:?}"
        );
    }
}

/// A replica that returns from a partition has not incremented the term and does not disrupt the
/// group. Regression: shards lost their leader whenever a partitioned node rejoined.
#[tokio::test(start_paused = true)]
async fn replica_returning_from_partition_does_not_depose_leader() {
    for (seed, has_traffic) in [(1, true), (2, false), (3, true), (4, false)] {
        let cluster = Cluster::start(3_000 + seed).await;
        cluster.commit_batch(1).await;
        let leader = cluster.leader().await;
        let follower = other_nodes(leader).next().unwrap();
        cluster.wait_for_catch_up(follower).await;
        let term = cluster.term(leader);
        cluster.isolate(follower);
        sleep(SETTLE_TIME).await;
        if has_traffic {
            cluster.commit_batch(2).await;
            sleep(SETTLE_TIME).await;
        }
        cluster.heal();
        sleep(SETTLE_TIME).await;
        assert_undisturbed(&cluster, leader, term, 3).await;
    }
}

/// A follower that cannot receive messages, either from anyone or just from the leader, is not
/// granted pre-votes, because the other replicas are still in contact with the leader.
#[tokio::test(start_paused = true)]
async fn follower_that_cannot_receive_does_not_depose_leader() {
    for blocks_all_nodes in [true, false] {
        let cluster = Cluster::start(4_000).await;
        cluster.commit_batch(1).await;
        let leader = cluster.leader().await;
        let follower = other_nodes(leader).next().unwrap();
        cluster.wait_for_catch_up(follower).await;
        let term = cluster.term(leader);
        for other in other_nodes(follower).filter(|other| blocks_all_nodes || *other == leader) {
            cluster.block(other, follower);
        }
        sleep(SETTLE_TIME).await;
        cluster.commit_batch(2).await;
        assert_eq!(cluster.term(leader), term);
        cluster.heal();
        sleep(SETTLE_TIME).await;
        assert_undisturbed(&cluster, leader, term, 3).await;
    }
}

/// A leader whose entries are dropped is replaced, even though its heartbeats, which bypass
/// openraft's `RaftCore` task, still arrive.
#[tokio::test(start_paused = true)]
async fn leader_whose_entries_are_dropped_is_replaced() {
    let cluster = Cluster::start(4_500).await;
    cluster.commit_batch(1).await;
    let old_leader = cluster.leader().await;
    cluster.drop_entries_from(old_leader);
    cluster.commit_batch(2).await;
    assert_ne!(cluster.leader().await, old_leader);
}

/// A leader that can send but not receive is replaced, even though its messages keep reaching the
/// followers. Tested with and without a pending proposal that the leader keeps resending.
#[tokio::test(start_paused = true)]
async fn leader_that_cannot_receive_is_replaced() {
    for has_proposal in [true, false] {
        let cluster = Cluster::start(5_000).await;
        cluster.commit_batch(1).await;
        let old_leader = cluster.leader().await;
        for other in other_nodes(old_leader) {
            cluster.block(other, old_leader);
        }
        let group = cluster.group(old_leader);
        if has_proposal {
            let stuck_batch = super::cluster_fixture::batch(9);
            tokio::spawn(async move { group.propose(stuck_batch).await });
        }
        let partitioned_at = Instant::now();
        cluster.commit_batch(2).await;
        assert_ne!(cluster.leader().await, old_leader);
        let elapsed = partitioned_at.elapsed();
        assert!(elapsed < Duration::from_millis(1_500), "{elapsed:?}");
        cluster.heal();
        cluster.wait_for_catch_up(old_leader).await;
    }
}

/// A leader is elected soon after a full partition heals.
#[tokio::test(start_paused = true)]
async fn elects_leader_after_full_partition_heals() {
    for seed in 0..20 {
        let cluster = Cluster::start(6_000 + seed).await;
        cluster.commit_batch(1).await;
        (1..=3).for_each(|node| cluster.isolate(node));
        sleep(SETTLE_TIME + Duration::from_millis(seed * 13)).await;
        cluster.heal();
        let healed_at = Instant::now();
        cluster.commit_batch(2).await;
        let elapsed = healed_at.elapsed();
        assert!(elapsed < Duration::from_secs(1), "{elapsed:?}");
        let terms: BTreeSet<u64> = (1..=3).map(|node| cluster.term(node)).collect();
        assert!(terms.iter().all(|term| *term <= 3), "{terms:?}");
    }
}

/// Only the survivor with the longer log can become leader, even if the other one requests
/// pre-votes first and repeatedly.
#[tokio::test(start_paused = true)]
async fn replica_with_longer_log_is_elected() {
    for seed in 0..20 {
        let mut cluster = Cluster::start(7_000 + seed).await;
        cluster.commit_batch(1).await;
        let leader = cluster.leader().await;
        let [lagging_node, up_to_date_node] = other_nodes(leader).collect::<Vec<_>>()[..] else {
            panic!("expected three replicas")
        };
        cluster.isolate(lagging_node);
        for batch in 2..10 {
            cluster.commit_batch(batch).await;
        }
        cluster.wait_for_catch_up(up_to_date_node).await;
        cluster.crash(leader, 0).await;
        cluster.heal();
        let killed_at = Instant::now();
        cluster.commit_batch(10).await;
        assert_eq!(cluster.leader().await, up_to_date_node);
        let elapsed = killed_at.elapsed();
        assert!(elapsed < Duration::from_secs(1), "{elapsed:?}");
        cluster.wait_for_catch_up(lagging_node).await;
    }
}

/// A survivor that has voted for itself in higher terms does not delay the election, because
/// pre-votes ignore terms.
#[tokio::test(start_paused = true)]
async fn vote_in_higher_term_does_not_delay_election() {
    for seed in 0..20 {
        let mut cluster = Cluster::start(8_000 + seed).await;
        cluster.commit_batch(1).await;
        let leader = cluster.leader().await;
        let [up_to_date_node, stale_node] = other_nodes(leader).collect::<Vec<_>>()[..] else {
            panic!("expected three replicas")
        };
        cluster.isolate(stale_node);
        for batch in 2..5 {
            cluster.commit_batch(batch).await;
            cluster.group(stale_node).elect().await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
        cluster.wait_for_catch_up(up_to_date_node).await;
        assert!(cluster.term(stale_node) > cluster.term(leader) + 1);
        cluster.crash(leader, 0).await;
        cluster.heal();
        let killed_at = Instant::now();
        cluster.commit_batch(5).await;
        let elapsed = killed_at.elapsed();
        assert!(elapsed < Duration::from_millis(1_500), "{elapsed:?}");
        assert_eq!(cluster.leader().await, up_to_date_node);
    }
}

/// A group's only voter skips the pre-vote and becomes leader immediately.
#[tokio::test(start_paused = true)]
async fn sole_voter_becomes_leader_immediately_after_restart() {
    let mut cluster = Cluster::start_with_nodes(1, 9_000).await;
    cluster.commit_batch(1).await;
    let term = cluster.term(1);
    sleep(SETTLE_TIME).await;
    assert_eq!(cluster.term(1), term, "the term should not change");
    cluster.crash(1, usize::MAX).await;
    cluster.start_replica(1).await;
    let opened_at = Instant::now();
    cluster.commit_batch(2).await;
    let elapsed = opened_at.elapsed();
    assert!(elapsed < Timing::LOCAL.election_min, "{elapsed:?}");
}

/// A learner never starts an election, no matter how long the group is leaderless.
#[tokio::test(start_paused = true)]
async fn learner_never_starts_election() {
    let mut cluster = Cluster::start(9_100).await;
    cluster.commit_batch(1).await;
    let learner = other_nodes(cluster.leader().await).next().unwrap();
    cluster.replace(learner, ReplicaId(17)).await;
    for other in other_nodes(learner) {
        cluster.crash(other, usize::MAX).await;
    }
    sleep(SETTLE_TIME).await;
    assert_eq!(cluster.role(learner), Role::Learner);
    assert_eq!(cluster.term(learner), 0);
}
