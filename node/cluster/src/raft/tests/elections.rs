//! Elections: which replica wins, how soon, and that no healthy leader is deposed. Time is virtual, so only the timers are
//! measured.

use std::collections::BTreeSet;
use std::time::Duration;

use roost_base::types::ReplicaId;
use tokio::time::{Instant, sleep};

use super::super::{Role, Timing};
use super::cluster::Cluster;

/// Longer than every election time-out.
const LONG: Duration = Duration::from_secs(3);

fn others(number: u64) -> impl Iterator<Item = u64> {
    (1..=3).filter(move |other| *other != number)
}

/// Measures a hundred seeds and returns the sorted times.
async fn times(measure: impl AsyncFn(u64) -> Duration) -> Vec<Duration> {
    let mut times = Vec::new();
    for seed in 0..100 {
        times.push(measure(2_000 + seed).await);
    }
    times.sort();
    println!("median {:?}, longest {:?}", times[50], times[99]);
    times
}

/// Asserts that all replicas accept the leader, in the same term as before.
async fn assert_undisturbed(cluster: &Cluster, leader: u64, term: u64, next: u64) {
    cluster.accept(next).await;
    for number in 1..=3 {
        cluster.catches_up(number).await;
        assert_eq!(cluster.term(number), term, "of replica {number}");
    }
    assert_eq!(cluster.role(leader), Role::Leader);
}

/// Goal: a killed leader is replaced well within the promised time, for all random delays, and survivors do not tie for ever.
#[tokio::test(start_paused = true)]
async fn a_killed_leader_is_soon_replaced() {
    let times = times(async |seed| {
        let mut cluster = Cluster::start(seed).await;
        cluster.accept(1).await;
        sleep(Duration::from_millis(seed % 100 * 7)).await;
        let dead = cluster.leader().await;
        let killed = Instant::now();
        cluster.crash(dead, 0).await;
        cluster.accept(2).await;
        killed.elapsed()
    });
    let times = times.await;
    assert!(times[50] < Duration::from_millis(400), "{:?}", times[50]);
    assert!(times[99] < Duration::from_millis(900), "{:?}", times[99]);
}

/// The same for a leader that looks like a slow one: it is cut off or frozen, or its host is dead.
#[tokio::test(start_paused = true)]
async fn a_silent_leader_is_replaced() {
    let times = times(async |seed| {
        let cluster = Cluster::start(seed).await;
        cluster.accept(1).await;
        sleep(Duration::from_millis(seed % 100 * 7)).await;
        let silent = cluster.leader().await;
        let cut = Instant::now();
        cluster.isolate(silent);
        cluster.accept(2).await;
        assert_ne!(cluster.leader().await, silent);
        cut.elapsed()
    });
    let times = times.await;
    assert!(times[50] < Duration::from_millis(800), "{:?}", times[50]);
    assert!(times[99] < Duration::from_millis(1_300), "{:?}", times[99]);
}

/// Goal: a group gets a leader even if a sync takes longer than openraft waits for a vote. Found on disks with syncs of 250 ms:
/// after a kill the shards had no leader until the disks were fast again. Method: disks that become slow long before the leader
/// dies, or just before.
#[tokio::test(start_paused = true)]
async fn a_killed_leader_is_replaced_on_slow_disks() {
    for (seed, long_before) in (0..20).flat_map(|seed| [(seed, true), (seed, false)]) {
        let mut cluster = Cluster::start_on_disks(2_500 + seed).await;
        cluster.accept(1).await;
        cluster.slow_syncs(Duration::from_millis(250));
        if long_before {
            for number in 2..8 {
                cluster.accept(number).await;
            }
        }
        let dead = cluster.leader().await;
        let killed = Instant::now();
        cluster.crash(dead, 0).await;
        cluster.accept(8).await;
        let took = killed.elapsed();
        assert!(took < Duration::from_secs(10), "seed {seed}: {took:?}");
    }
}

/// Goal: on slow disks a hand-over ends within the time for which the leader pauses proposals.
#[tokio::test(start_paused = true)]
async fn a_leader_hands_over_on_slow_disks() {
    for seed in 0..20 {
        let cluster = Cluster::start_on_disks(10_000 + seed).await;
        cluster.slow_syncs(Duration::from_millis(250));
        for number in 1..7 {
            cluster.accept(number).await;
        }
        let old = cluster.leader().await;
        let target = others(old).next().unwrap();
        assert!(cluster.group(old).caught_up(ReplicaId(target)).await);
        let max = cluster.group(old).hand_over_max();
        cluster.group(target).elect().await.unwrap();
        let mut state = cluster.group(target).state();
        let leads = state.wait_for(|state| state.serves());
        assert!(tokio::time::timeout(max, leads).await.is_ok(), "{max:?}");
    }
}

/// Goal: a replica that returns after a cut has not raised the term, and does not disturb the group. Found by shards that had
/// no leader whenever a node returned after a cut.
#[tokio::test(start_paused = true)]
async fn a_replica_that_returns_after_a_cut_does_not_depose_the_leader() {
    for (seed, traffic) in [(1, true), (2, false), (3, true), (4, false)] {
        let cluster = Cluster::start(3_000 + seed).await;
        cluster.accept(1).await;
        let leader = cluster.leader().await;
        let away = others(leader).next().unwrap();
        cluster.catches_up(away).await;
        let term = cluster.term(leader);
        cluster.isolate(away);
        sleep(LONG).await;
        if traffic {
            cluster.accept(2).await;
            sleep(LONG).await;
        }
        cluster.heal();
        sleep(LONG).await;
        assert_undisturbed(&cluster, leader, term, 3).await;
    }
}

/// A follower that receives no messages, or none of the leader, gets no pre-votes: the other replicas hear the leader.
#[tokio::test(start_paused = true)]
async fn a_deaf_follower_deposes_nobody() {
    for from_all in [true, false] {
        let cluster = Cluster::start(4_000).await;
        cluster.accept(1).await;
        let leader = cluster.leader().await;
        let deaf = others(leader).next().unwrap();
        cluster.catches_up(deaf).await;
        let term = cluster.term(leader);
        for other in others(deaf).filter(|other| from_all || *other == leader) {
            cluster.cut(other, deaf);
        }
        sleep(LONG).await;
        cluster.accept(2).await;
        assert_eq!(cluster.term(leader), term);
        cluster.heal();
        sleep(LONG).await;
        assert_undisturbed(&cluster, leader, term, 3).await;
    }
}

/// Goal: a leader whose entries do not arrive is replaced, though its heartbeats arrive: they bypass openraft's cores.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_entries_do_not_arrive_is_replaced() {
    let cluster = Cluster::start(4_500).await;
    cluster.accept(1).await;
    let mute = cluster.leader().await;
    cluster.mute(mute);
    cluster.accept(2).await;
    assert_ne!(cluster.leader().await, mute);
}

/// Goal: a leader that can send but not receive is replaced, though its followers hear it all the time. Method: with proposals
/// that it sends again and again, and without.
#[tokio::test(start_paused = true)]
async fn a_deaf_leader_is_replaced() {
    for proposes in [true, false] {
        let cluster = Cluster::start(5_000).await;
        cluster.accept(1).await;
        let deaf = cluster.leader().await;
        for other in others(deaf) {
            cluster.cut(other, deaf);
        }
        let group = cluster.group(deaf);
        if proposes {
            let never = super::cluster::batch(9);
            tokio::spawn(async move { group.propose(never).await });
        }
        let cut = Instant::now();
        cluster.accept(2).await;
        assert_ne!(cluster.leader().await, deaf);
        let took = cut.elapsed();
        assert!(took < Duration::from_millis(1_500), "{took:?}");
        cluster.heal();
        cluster.catches_up(deaf).await;
    }
}

/// While all replicas are cut off from each other, there is no leader. Soon after they are connected again, there is one.
#[tokio::test(start_paused = true)]
async fn a_group_that_fell_apart_comes_together() {
    for seed in 0..20 {
        let cluster = Cluster::start(6_000 + seed).await;
        cluster.accept(1).await;
        (1..=3).for_each(|number| cluster.isolate(number));
        sleep(LONG + Duration::from_millis(seed * 13)).await;
        cluster.heal();
        let healed = Instant::now();
        cluster.accept(2).await;
        let took = healed.elapsed();
        assert!(took < Duration::from_secs(1), "{took:?}");
        let terms: BTreeSet<u64> = (1..=3).map(|number| cluster.term(number)).collect();
        assert!(terms.iter().all(|term| *term <= 3), "{terms:?}");
    }
}

/// Only the survivor with the longer log can lead, even if the other one asks for pre-votes first, and repeatedly.
#[tokio::test(start_paused = true)]
async fn the_longer_log_is_elected() {
    for seed in 0..20 {
        let mut cluster = Cluster::start(7_000 + seed).await;
        cluster.accept(1).await;
        let leader = cluster.leader().await;
        let [behind, ahead] = others(leader).collect::<Vec<_>>()[..] else {
            panic!("three replicas")
        };
        cluster.isolate(behind);
        for number in 2..10 {
            cluster.accept(number).await;
        }
        cluster.catches_up(ahead).await;
        cluster.crash(leader, 0).await;
        cluster.heal();
        let killed = Instant::now();
        cluster.accept(10).await;
        assert_eq!(cluster.leader().await, ahead);
        let took = killed.elapsed();
        assert!(took < Duration::from_secs(1), "{took:?}");
        cluster.catches_up(behind).await;
    }
}

/// A survivor that has voted for itself in later terms does not delay the election: a pre-vote ignores terms.
#[tokio::test(start_paused = true)]
async fn a_vote_in_a_later_term_holds_nobody_up() {
    for seed in 0..20 {
        let mut cluster = Cluster::start(8_000 + seed).await;
        cluster.accept(1).await;
        let leader = cluster.leader().await;
        let [ahead, late] = others(leader).collect::<Vec<_>>()[..] else {
            panic!("three replicas")
        };
        cluster.isolate(late);
        for number in 2..5 {
            cluster.accept(number).await;
            cluster.group(late).elect().await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
        cluster.catches_up(ahead).await;
        assert!(cluster.term(late) > cluster.term(leader) + 1);
        cluster.crash(leader, 0).await;
        cluster.heal();
        let killed = Instant::now();
        cluster.accept(5).await;
        let took = killed.elapsed();
        assert!(took < Duration::from_millis(1_500), "{took:?}");
        assert_eq!(cluster.leader().await, ahead);
    }
}

/// The only voter of a group needs no pre-vote and leads at once.
#[tokio::test(start_paused = true)]
async fn a_group_of_one_leads_again_at_once() {
    let mut cluster = Cluster::start_of(1, 9_000).await;
    cluster.accept(1).await;
    let term = cluster.term(1);
    sleep(LONG).await;
    assert_eq!(cluster.term(1), term, "and stays");
    cluster.crash(1, usize::MAX).await;
    cluster.open(1).await;
    let opened = Instant::now();
    cluster.accept(2).await;
    let took = opened.elapsed();
    assert!(took < Timing::LOCAL.election_min, "{took:?}");
}

/// A replica without a vote never starts an election, however long there is no leader.
#[tokio::test(start_paused = true)]
async fn a_learner_never_stands() {
    let mut cluster = Cluster::start(9_100).await;
    cluster.accept(1).await;
    let lost = others(cluster.leader().await).next().unwrap();
    cluster.replace(lost, ReplicaId(17)).await;
    for other in others(lost) {
        cluster.crash(other, usize::MAX).await;
    }
    sleep(LONG).await;
    assert_eq!(cluster.role(lost), Role::Learner);
    assert_eq!(cluster.term(lost), 0);
}
