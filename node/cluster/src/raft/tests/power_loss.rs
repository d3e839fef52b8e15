//! Tests for crashes that lose unsynced data, at arbitrary moments and on all replicas at the same
//! time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use roost_base::ids::ReplicaId;
use roost_proto::peer::{raft_request, request};
use roost_state::storage::{Column, keys};

use super::cluster_fixture::{Cluster, batch};

/// Accepted batches survive when all replicas lose power right after the last batch is accepted.
#[tokio::test(start_paused = true)]
async fn accepted_batches_survive_cluster_wide_power_loss() {
    for seed in 0..10 {
        let mut cluster = Cluster::start(seed).await;
        let mut accepted = BTreeSet::new();
        for round in 0..3 {
            for number in 1..=5 {
                cluster.commit_batch(round * 5 + number).await;
                accepted.insert(round * 5 + number);
            }
            for number in 1..=3 {
                // Some replicas lose all unsynced batches; others lose only the most recent ones.
                let surviving_batches = usize::try_from((seed + number) % 3).unwrap();
                cluster.crash(number, surviving_batches).await;
            }
            for number in 1..=3 {
                cluster.start_replica(number).await;
            }
        }
        let leader = cluster.leader().await;
        assert_eq!(cluster.applied_batches(leader), accepted, "seed {seed}");
    }
}

/// Replicas crash one after another while batches are accepted. Eventually every replica has all
/// accepted batches.
#[tokio::test(start_paused = true)]
async fn accepted_batches_survive_rolling_crashes() {
    for seed in 0..10 {
        let mut cluster = Cluster::start(100 + seed).await;
        let mut next_batch = 1;
        for round in 0..6 {
            let victim = (seed + round) % 3 + 1;
            cluster.commit_batch(next_batch).await;
            cluster
                .crash(victim, usize::try_from(round % 2).unwrap())
                .await;
            for _ in 0..4 {
                next_batch += 1;
                cluster.commit_batch(next_batch).await;
            }
            if round % 2 == 0 {
                for number in (1..=3).filter(|number| *number != victim) {
                    cluster.purge(number).await;
                }
            }
            cluster.start_replica(victim).await;
            next_batch += 1;
        }
        let accepted: BTreeSet<u64> = (1..next_batch).collect();
        for number in 1..=3 {
            cluster.wait_for_catch_up(number).await;
            assert_eq!(
                cluster.applied_batches(number),
                accepted,
                "seed {seed}, node {number}"
            );
        }
    }
}

/// The leader and its followers sync an entry at the same time, and the commit waits for that.
#[tokio::test(start_paused = true)]
async fn commit_takes_one_sync() {
    const SYNC_TIME: Duration = Duration::from_millis(40);
    let cluster = Cluster::start_with_sync_latency(2).await;
    cluster.commit_batch(1).await;
    let group = cluster.group(cluster.leader().await);
    cluster.set_sync_latency(SYNC_TIME);
    for number in 2..=5 {
        tokio::time::sleep(SYNC_TIME).await;
        let started_at = tokio::time::Instant::now();
        group.propose(batch(number)).await.unwrap();
        let elapsed = started_at.elapsed();
        assert!((SYNC_TIME..SYNC_TIME * 2).contains(&elapsed), "{elapsed:?}");
    }
}

/// A leader loses an entry that its followers already have, and restarts before they notice. If it
/// resumed its term, it would write another entry with the same id, which they would not store.
#[tokio::test(start_paused = true)]
async fn leader_does_not_reuse_id_of_lost_entry() {
    const SYNC_TIME: Duration = Duration::from_millis(40);
    let mut cluster = Cluster::start_with_sync_latency(3).await;
    cluster.commit_batch(1).await;
    let leader = cluster.leader().await;
    cluster.set_sync_latency(SYNC_TIME);
    tokio::time::sleep(SYNC_TIME).await;
    let group = cluster.group(leader);
    drop(tokio::time::timeout(SYNC_TIME / 2, group.propose(batch(2))).await);
    cluster.set_sync_latency(Duration::ZERO);
    cluster.crash(leader, 0).await;
    cluster.start_replica(leader).await;
    let group = cluster.group(leader);
    drop(tokio::time::timeout(SYNC_TIME, group.propose(batch(3))).await);
    cluster.commit_batch(4).await;
    for number in 1..=3 {
        cluster.wait_for_catch_up(number).await;
        let applied = cluster.applied_batches(number);
        assert_eq!(applied, BTreeSet::from([1, 2, 4]), "node {number}");
    }
}

/// A replica loses power at arbitrary points while it receives and installs a snapshot. It reopens
/// with either the complete old state or the complete new one, and catches up.
#[tokio::test(start_paused = true)]
async fn snapshot_install_is_atomic() {
    let mut cluster = Cluster::start(12).await;
    let leader = cluster.leader().await;
    let victim = leader % 3 + 1;
    cluster.crash(victim, 0).await;
    let mut last_batch = 0;
    let mut generations = BTreeSet::new();
    for crash_after_ms in (0..160).step_by(8) {
        for _ in 0..60 {
            last_batch += 1;
            cluster.commit_batch(last_batch).await;
        }
        for number in (1..=3).filter(|number| *number != victim) {
            cluster.wait_for_catch_up(number).await;
            cluster.purge(number).await;
        }
        cluster.start_replica(victim).await;
        tokio::time::sleep(Duration::from_millis(crash_after_ms)).await;
        generations.insert(cluster.group(victim).state().current().generation);
        let surviving_batches = usize::try_from(crash_after_ms / 8 % 5).unwrap();
        cluster.crash(victim, surviving_batches).await;
    }
    assert!(
        generations.len() > 2,
        "some installs should finish before the crash: {generations:?}"
    );
    cluster.start_replica(victim).await;
    cluster.wait_for_catch_up(victim).await;
    assert_eq!(cluster.applied_batches(victim), (1..=last_batch).collect());
}

/// Validates the tests above: if the disk only pretends to sync, accepted batches are lost.
#[tokio::test(start_paused = true)]
async fn detects_disk_that_ignores_syncs() {
    let mut cluster = Cluster::start(1).await;
    for number in 1..=3 {
        cluster.disk(number).skip_syncs(true);
    }
    cluster.commit_batch(1).await;
    for number in 1..=3 {
        cluster.crash(number, 0).await;
    }
    for number in 1..=3 {
        cluster.start_replica(number).await;
    }
    let leader = cluster.leader().await;
    assert!(cluster.applied_batches(leader).is_empty());
}

/// A crash right after an append or a vote is acknowledged does not lose any log entry or vote. At
/// that point, the durable contents of the log column family equal its visible contents.
#[tokio::test(start_paused = true)]
async fn votes_and_entries_are_synced_before_response() {
    let mut cluster = Cluster::start(11).await;
    let check_counts = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    let counts = check_counts.clone();
    cluster.set_response_hook(Arc::new(move |number, disk, request| {
        let Some(request::Request::Raft(raft)) = &request.request else {
            return;
        };
        let kind = match raft.body {
            Some(raft_request::Body::Append(_)) => 0,
            Some(raft_request::Body::Vote(_)) => 1,
            _ => return,
        };
        let range = keys::replica_log_range(ReplicaId(number));
        let log_rows = |disk: &dyn roost_state::storage::Read| -> Vec<_> {
            let rows = disk.scan(Column::Log, range.clone());
            rows.map(|row| row.unwrap()).collect()
        };
        let visible = log_rows(disk);
        let durable = log_rows(disk.durable().as_ref());
        assert_eq!(
            visible, durable,
            "node {number} responded before its log was durable"
        );
        counts[kind].fetch_add(1, Ordering::Relaxed);
    }));
    for number in 1..=10 {
        cluster.commit_batch(number).await;
    }
    let leader = cluster.leader().await;
    cluster.crash(leader, 0).await;
    cluster.commit_batch(11).await;
    assert!(check_counts[0].load(Ordering::Relaxed) > 10);
    assert!(check_counts[1].load(Ordering::Relaxed) > 0);
}
