//! Tests for elections, proposals, crashes, snapshots and leader transfer with three replicas.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use roost_base::ids::ReplicaId;
use roost_base::versions::FEATURE_LEVEL;
use roost_proto::peer::{raft_request, request};
use roost_proto::storage::{Batch, Command, Send, SendItem, command};
use roost_state::storage::{Column, Read as _, keys};
use tokio::time::{Instant, timeout};

use super::super::group::ChangeError;
use super::super::types::codec::decode_message;
use super::super::types::{AppendRequest, BatchBytes};
use super::super::{GroupFailure, MembershipStep, ProposeError, ReadError, Role, Timing};
use super::cluster_fixture::{Cluster, SnapshotSettings, batch, batch_with_level, node};

fn up_to(last: u64) -> BTreeSet<u64> {
    (1..=last).collect()
}

#[tokio::test(start_paused = true)]
async fn accepted_entries_reach_every_replica() {
    let cluster = Cluster::start(1).await;
    for number in 1..=20 {
        cluster.commit_batch(number).await;
    }
    for number in 1..=3 {
        cluster.wait_for_catch_up(number).await;
        assert_eq!(cluster.applied_batches(number), up_to(20));
    }
}

#[tokio::test(start_paused = true)]
async fn follower_returns_leader_hint() {
    let cluster = Cluster::start(2).await;
    let leader = cluster.leader().await;
    let follower = (1..=3).find(|number| *number != leader).unwrap();
    cluster.wait_for_catch_up(follower).await;
    let hint = Some(node(leader));
    let group = cluster.group(follower);
    assert_eq!(
        group.propose(batch(1)).await,
        Err(ProposeError::NotLeader { hint })
    );
    assert_eq!(
        group.confirm_read().await,
        Err(ReadError::NotLeader { hint })
    );
}

/// An append counts as pending until it gets a response or its sender gives up.
#[tokio::test(start_paused = true)]
async fn counts_pending_appends() {
    let cluster = Cluster::start(13).await;
    let last_append = Arc::new(Mutex::new(None));
    let hook_last_append = last_append.clone();
    cluster.set_response_hook(Arc::new(move |number, _, request| {
        if let Some(request::Request::Raft(raft)) = &request.request
            && matches!(raft.body, Some(raft_request::Body::Append(_)))
        {
            *hook_last_append.lock() = Some((number, raft.clone()));
        }
    }));
    cluster.commit_batch(1).await;
    let (number, append) = last_append
        .lock()
        .take()
        .expect("an append should have been recorded");
    let group = cluster.group(number);
    // The appends that were already pending. Their number is stable, because the cluster does not
    // make progress during this check.
    let baseline = group.pending_appends();
    {
        let mut duplicate = pin!(group.handle(append));
        assert!(futures::poll!(duplicate.as_mut()).is_pending());
        assert_eq!(group.pending_appends(), baseline + 1);
    }
    assert_eq!(group.pending_appends(), baseline);
}

/// openraft times out an append after 100 ms. Entries that take longer than that on a slow link
/// still arrive, and are sent only once, because duplicates would slow the link further.
#[tokio::test(start_paused = true)]
async fn slow_entries_are_sent_only_once() {
    let cluster = Cluster::start(14).await;
    let leader = cluster.leader().await;
    cluster.commit_batch(1).await;
    for number in 1..=3 {
        cluster.wait_for_catch_up(number).await;
    }
    let appends = Arc::new(Mutex::new(0));
    let hook_appends = appends.clone();
    cluster.set_response_hook(Arc::new(move |_, _, request| {
        if let Some(request::Request::Raft(raft)) = &request.request
            && let Some(raft_request::Body::Append(append)) = &raft.body
            && !decode_message::<AppendRequest>("append", append.clone())
                .unwrap()
                .entries
                .is_empty()
        {
            *hook_appends.lock() += 1;
        }
    }));
    cluster.set_entry_delay(Duration::from_secs(1));
    let group = cluster.group(leader);
    // The second batch is proposed while the first is in flight, so a retried append would contain
    // more entries.
    let proposals = async { tokio::join!(group.propose(batch(2)), group.propose(batch(3))) };
    let (first, second) = tokio::time::timeout(Duration::from_secs(5), proposals)
        .await
        .expect("both proposals should complete in time");
    first.unwrap();
    second.unwrap();
    for number in 1..=3 {
        cluster.wait_for_catch_up(number).await;
        assert_eq!(cluster.applied_batches(number), up_to(3));
    }
    assert!(
        *appends.lock() <= 4,
        "expected at most two appends for each of the two followers, got {} in total",
        appends.lock()
    );
}

/// A partitioned leader can neither confirm reads nor commit entries. The other replicas elect a
/// new leader and continue.
#[tokio::test(start_paused = true)]
async fn partitioned_leader_does_not_serve_reads_or_writes() {
    let cluster = Cluster::start(3).await;
    let old_leader = cluster.leader().await;
    for other in (1..=3).filter(|number| *number != old_leader) {
        cluster.block(old_leader, other);
        cluster.block(other, old_leader);
    }
    let partitioned_group = cluster.group(old_leader);
    assert_eq!(
        partitioned_group.confirm_read().await,
        Err(ReadError::NoQuorum)
    );
    let proposal =
        tokio::time::timeout(Duration::from_secs(1), partitioned_group.propose(batch(99))).await;
    assert!(proposal.is_err(), "{proposal:?}");
    cluster.commit_batch(1).await;
    assert_ne!(cluster.leader().await, old_leader);
    cluster.heal();
    cluster.wait_for_catch_up(old_leader).await;
    assert_eq!(cluster.applied_batches(old_leader), up_to(1));
}

/// Leadership is transferred only to a replica that has responded recently. A frozen target would
/// pause proposals needlessly.
#[tokio::test(start_paused = true)]
async fn leader_tracks_responsive_followers() {
    let timing = Timing::LOCAL;
    let cluster = Cluster::start(12).await;
    cluster.commit_batch(1).await;
    let leader = cluster.leader().await;
    let other = (1..=3).find(|number| *number != leader).unwrap();
    cluster.wait_for_catch_up(other).await;
    let group = cluster.group(leader);
    let target = ReplicaId(other);
    assert!(group.is_responsive(target));
    cluster.block(leader, other);
    tokio::time::sleep(timing.election_max + timing.heartbeat).await;
    assert!(!group.is_responsive(target));
    cluster.heal();
    tokio::time::sleep(timing.backoff() + timing.heartbeat * 2).await;
    assert!(group.is_responsive(target));
}

#[tokio::test(start_paused = true)]
async fn restarted_replica_catches_up_from_log() {
    let mut cluster = Cluster::start(4).await;
    cluster.commit_batch(1).await;
    let offline_node = cluster.leader().await;
    cluster.crash(offline_node, 0).await;
    for number in 2..=30 {
        cluster.commit_batch(number).await;
    }
    cluster.start_replica(offline_node).await;
    cluster.wait_for_catch_up(offline_node).await;
    assert_eq!(cluster.applied_batches(offline_node), up_to(30));
    let state = cluster.group(offline_node).state();
    assert_eq!(state.current().generation, 0);
}

/// A restarted replica does not know its lag until a leader has sent it an append. Regression: the
/// replica computed the lag from the old leader and its own log, so its node reported ready with
/// half of its entries missing. Found by corrupting snapshots in transit.
#[tokio::test(start_paused = true)]
async fn lag_is_unknown_after_restart_until_first_append() {
    let mut cluster = Cluster::start(13).await;
    cluster.commit_batch(1).await;
    let leader = cluster.leader().await;
    let offline_node = (1..=3).find(|number| *number != leader).unwrap();
    cluster.wait_for_catch_up(offline_node).await;
    assert_eq!(cluster.group(leader).lag_entries(), Some(0));
    assert_eq!(cluster.group(offline_node).lag_entries(), Some(0));
    for (number, offline_node) in [(2, offline_node), (3, leader)] {
        cluster.crash(offline_node, 0).await;
        cluster.commit_batch(number).await;
        cluster.isolate(offline_node);
        cluster.start_replica(offline_node).await;
        assert_eq!(cluster.group(offline_node).lag_entries(), None);
        cluster.heal();
        cluster.wait_for_catch_up(offline_node).await;
        assert_eq!(cluster.group(offline_node).lag_entries(), Some(0));
    }
}

/// A partitioned replica, whether follower or leader, tracks how long it has been out of contact.
/// The other replicas do not consider themselves out of contact.
#[tokio::test(start_paused = true)]
async fn partitioned_replica_measures_time_since_last_contact() {
    const CONTACT_THRESHOLD: Duration = Duration::from_secs(2);
    let cluster = Cluster::start(14).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    for offline_node in [follower, leader] {
        cluster.isolate(offline_node);
        tokio::time::sleep(CONTACT_THRESHOLD + Timing::LOCAL.election_max).await;
        for number in 1..=3 {
            let time_since_contact = cluster.group(number).time_since_contact();
            assert_eq!(
                time_since_contact > CONTACT_THRESHOLD,
                number == offline_node,
                "node {number} has been out of contact for {time_since_contact:?}"
            );
        }
        cluster.heal();
        tokio::time::sleep(CONTACT_THRESHOLD).await;
        let time_since_contact = cluster.group(offline_node).time_since_contact();
        assert!(
            time_since_contact < CONTACT_THRESHOLD,
            "{time_since_contact:?}"
        );
    }
}

/// If the leader has purged the entries that a replica needs, the replica receives a snapshot, in
/// several chunks, into a new generation. The old generation is deleted, and the new one survives a
/// restart.
#[tokio::test(start_paused = true)]
async fn replica_behind_purged_log_receives_snapshot() {
    let mut cluster = Cluster::start(5).await;
    cluster.commit_batch(1).await;
    let offline_node = (1..=3)
        .find(|number| cluster.role(*number) != Role::Leader)
        .unwrap();
    cluster.wait_for_catch_up(offline_node).await;
    cluster.crash(offline_node, 0).await;
    for number in 2..=300 {
        cluster.commit_batch(number).await;
    }
    for number in (1..=3).filter(|number| *number != offline_node) {
        cluster.wait_for_catch_up(number).await;
        assert!(cluster.purge(number).await >= Some(300));
    }
    cluster.start_replica(offline_node).await;
    cluster.wait_for_catch_up(offline_node).await;
    assert_eq!(cluster.applied_batches(offline_node), up_to(300));
    assert_eq!(cluster.group(offline_node).state().current().generation, 1);
    cluster.commit_batch(301).await;
    cluster.wait_for_catch_up(offline_node).await;

    let replica_range = keys::replica_state_range(ReplicaId(offline_node));
    let prefix = cluster.group(offline_node).view().prefix();
    let current_range = keys::generation_range(prefix);
    let count = |range| {
        cluster
            .disk(offline_node)
            .scan(Column::State, range)
            .count()
    };
    assert_eq!(
        count(replica_range),
        count(current_range),
        "the old generation should be deleted"
    );

    cluster.crash(offline_node, 0).await;
    cluster.start_replica(offline_node).await;
    cluster.wait_for_catch_up(offline_node).await;
    assert_eq!(cluster.applied_batches(offline_node), up_to(301));
}

/// A leader that was partitioned until the other replicas purged their logs receives a snapshot,
/// after which openraft never completes its pending proposals. Regression: the proposer waited for
/// those proposals, which delayed all new proposals for seconds once the replica became leader
/// again. Found by partitioning one leader after another. The test compares `RaftGroup::propose`
/// with a direct proposal to openraft. A pending membership change must fail too, or it would block
/// the shard's later moves.
#[tokio::test(start_paused = true)]
async fn snapshot_install_fails_pending_proposals() {
    let mut cluster = Cluster::start(6).await;
    cluster.commit_batch(1).await;
    let old_leader = cluster.leader().await;
    cluster.isolate(old_leader);
    let group = cluster.group(old_leader);
    #[expect(clippy::disallowed_methods, reason = "shows what `run_write` prevents")]
    let direct_proposal = group.raft.client_write_ff(BatchBytes(batch(998))).await;
    let direct_proposal = tokio::spawn(direct_proposal.unwrap());
    let proposal = tokio::spawn(async move { group.propose(batch(999)).await });
    let group = cluster.group(old_leader);
    let step = MembershipStep::Remove(BTreeSet::new());
    let change = tokio::spawn(async move { group.apply_step(step).await });
    for number in 2..=300 {
        cluster.commit_batch(number).await;
    }
    for number in (1..=3).filter(|number| *number != old_leader) {
        cluster.wait_for_catch_up(number).await;
        let purged_up_to = cluster.purge(number).await;
        assert!(purged_up_to >= Some(300));
        let mut state = cluster.group(number).state();
        state
            .wait_for(|state| state.purged >= purged_up_to)
            .await
            .unwrap();
        // Restart the node to discard any old append that it could still send.
        cluster.crash(number, usize::MAX).await;
        cluster.start_replica(number).await;
    }
    cluster.commit_batch(301).await;
    cluster.heal();
    cluster.wait_for_catch_up(old_leader).await;
    assert_eq!(cluster.group(old_leader).state().current().generation, 1);
    let result = tokio::time::timeout(Duration::from_secs(1), proposal).await;
    assert_eq!(result.unwrap().unwrap(), Err(ProposeError::Unknown));
    let result = timeout(Duration::from_secs(1), change).await;
    assert_eq!(result.unwrap().unwrap(), Err(ChangeError::NotLeader));
    assert!(
        !direct_proposal.is_finished(),
        "openraft now completes the proposal itself, so the workaround may be obsolete"
    );
}

/// A snapshot that is too large to send within its timeout at the node's rate limit eventually
/// arrives. Regression: the snapshot never arrived, and nothing was logged. At the initial rate,
/// sending each chunk takes four times the timeout.
#[tokio::test(start_paused = true)]
async fn snapshot_slower_than_its_timeout_eventually_arrives() {
    let slow_settings = SnapshotSettings {
        bytes_per_second: 32 << 10,
        ttl: Duration::from_secs(2),
    };
    let mut cluster = Cluster::start_with(3, 15, slow_settings).await;
    let offline_node = (1..=3)
        .find(|number| cluster.role(*number) != Role::Leader)
        .unwrap();
    cluster.crash(offline_node, 0).await;
    for number in 1..=300 {
        cluster.commit_batch(number).await;
    }
    for number in (1..=3).filter(|number| *number != offline_node) {
        cluster.wait_for_catch_up(number).await;
        assert!(cluster.purge(number).await >= Some(300));
    }
    cluster.start_replica(offline_node).await;
    let restarted_at = Instant::now();
    cluster.wait_for_catch_up(offline_node).await;
    assert_eq!(cluster.applied_batches(offline_node), up_to(300));
    let elapsed = restarted_at.elapsed();
    assert!(
        elapsed > slow_settings.ttl,
        "the transfer took only {elapsed:?}"
    );
}

/// Purged entries are removed from the store, on every replica.
#[tokio::test(start_paused = true)]
async fn purge_removes_entries_from_store() {
    let cluster = Cluster::start(6).await;
    for number in 1..=20 {
        cluster.commit_batch(number).await;
    }
    for number in 1..=3 {
        cluster.wait_for_catch_up(number).await;
        let purged_up_to = cluster.purge(number).await.unwrap();
        let mut state = cluster.group(number).state();
        state
            .wait_for(|state| state.purged >= Some(purged_up_to))
            .await
            .unwrap();
        let replica = ReplicaId(number);
        let purged_range = keys::log_entries(replica, 0..purged_up_to + 1);
        assert_eq!(
            cluster.disk(number).scan(Column::Log, purged_range).count(),
            0
        );
    }
    cluster.commit_batch(21).await;
}

/// A follower learns of the last commit even if no entry follows it. The other follower is
/// partitioned, so the leader's core keeps retrying appends to it.
#[tokio::test(start_paused = true)]
async fn follower_learns_of_last_commit() {
    let cluster = Cluster::start(18).await;
    cluster.commit_batch(1).await;
    let leader = cluster.leader().await;
    let offline_node = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    cluster.isolate(offline_node);
    cluster.commit_batch(2).await;
    let last = cluster.group(leader).state().current().last_applied;
    let mut state = cluster.group(other).state();
    let applied = state.wait_for(|state| state.last_applied == last);
    let applied = timeout(2 * Timing::LOCAL.core_heartbeat_interval(), applied).await;
    applied.unwrap().unwrap();
}

/// Every log retains exactly the entries that some replica is missing, because any replica may
/// become the next leader. A replica that crashes and misses some entries therefore catches up
/// without a snapshot.
#[tokio::test(start_paused = true)]
async fn log_retains_entries_missing_from_any_replica() {
    async fn retained_entry_counts(cluster: &Cluster, numbers: &[u64]) -> Vec<usize> {
        // Heartbeats report to the followers which entries all replicas have.
        tokio::time::sleep(3 * Timing::LOCAL.heartbeat).await;
        for number in numbers {
            cluster.group(*number).catch_up().await.unwrap();
        }
        tokio::time::sleep(Timing::LOCAL.heartbeat).await;
        let counts = numbers.iter().map(|number| {
            let log = keys::log_entries(ReplicaId(*number), 0..u64::MAX);
            cluster.disk(*number).scan(Column::Log, log).count()
        });
        counts.collect()
    }
    let mut cluster = Cluster::start(16).await;
    for number in 1..=20 {
        cluster.commit_batch(number).await;
    }
    assert_eq!(retained_entry_counts(&cluster, &[1, 2, 3]).await, [1, 1, 1]);
    let leader = cluster.leader().await;
    let offline_node = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    cluster.crash(offline_node, 0).await;
    for number in 21..=40 {
        cluster.commit_batch(number).await;
    }
    assert_eq!(
        retained_entry_counts(&cluster, &[leader, other]).await,
        [20, 20]
    );
    cluster.start_replica(offline_node).await;
    cluster.wait_for_catch_up(offline_node).await;
    assert_eq!(cluster.applied_batches(offline_node), up_to(40));
    assert_eq!(cluster.group(offline_node).state().current().generation, 0);
    assert_eq!(retained_entry_counts(&cluster, &[1, 2, 3]).await, [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn leader_transfers_leadership() {
    let cluster = Cluster::start(7).await;
    cluster.commit_batch(1).await;
    let old_leader = cluster.leader().await;
    let target = (1..=3).find(|number| *number != old_leader).unwrap();
    // A newly elected leader initially rejects its successor's vote request.
    tokio::time::sleep(Timing::LOCAL.election_max).await;
    assert!(
        cluster
            .group(old_leader)
            .wait_until_caught_up(ReplicaId(target))
            .await
    );
    cluster.group(target).elect().await.unwrap();
    let mut state = cluster.group(target).state();
    let election = state.wait_for(|state| state.is_serving());
    let transfer_result = tokio::time::timeout(Duration::from_millis(100), election).await;
    assert!(
        transfer_result.is_ok(),
        "{:?}",
        cluster.group(target).state().current()
    );
}

/// Reads are confirmed even if the followers spend most of their time in slow syncs. Reads are
/// issued at varying points in a continuous stream of proposals.
#[tokio::test(start_paused = true)]
async fn reads_are_confirmed_on_slow_disks() {
    let cluster = Cluster::start_with_sync_latency(17).await;
    cluster.set_sync_latency(Duration::from_millis(250));
    for number in 1..7 {
        cluster.commit_batch(number).await;
    }
    let leader = cluster.group(cluster.leader().await);
    let proposer = leader.clone();
    let proposals = tokio::spawn(async move {
        for number in 7..100_000 {
            proposer.propose(batch(number)).await.unwrap();
        }
    });
    for number in 0..100 {
        tokio::time::sleep(Duration::from_millis(number * 7)).await;
        leader.confirm_read().await.unwrap();
    }
    proposals.abort();
}

/// A stopped group can be reopened on the same store, as happens after its core panics.
#[tokio::test(start_paused = true)]
async fn stopped_group_can_be_reopened() {
    let mut cluster = Cluster::start(10).await;
    for number in 1..=5 {
        cluster.commit_batch(number).await;
    }
    let restarted_node = cluster.leader().await;
    cluster.group(restarted_node).shutdown().await;
    let mut state = cluster.group(restarted_node).state();
    let stopped = state.wait_for(|state| state.role == Role::Stopped);
    assert_eq!(stopped.await.unwrap().failure, None);
    let group = cluster.group(restarted_node);
    assert_eq!(group.propose(batch(6)).await, Err(ProposeError::Stopped));
    cluster.start_replica(restarted_node).await;
    cluster.commit_batch(6).await;
    cluster.wait_for_catch_up(restarted_node).await;
    assert_eq!(cluster.applied_batches(restarted_node), up_to(6));
}

/// A corrupt row stops the group with a corruption error. The replica then stops serving requests.
#[tokio::test(start_paused = true)]
async fn corruption_stops_replica() {
    let cluster = Cluster::start(9).await;
    cluster.commit_batch(1).await;
    let corrupt_node = (1..=3)
        .find(|number| cluster.role(*number) != Role::Leader)
        .unwrap();
    cluster.wait_for_catch_up(corrupt_node).await;
    let prefix = cluster.group(corrupt_node).view().prefix();
    let total_key = roost_state::rows::Row::encode_key(roost_state::rows::Applied, prefix, ());
    cluster
        .disk(corrupt_node)
        .flip_bit(Column::State, &total_key);
    cluster.commit_batch(2).await;
    cluster.wait_for_catch_up(corrupt_node).await;
    let mut state = cluster.group(corrupt_node).state();
    let stopped = state.wait_for(|state| state.role == Role::Stopped);
    let state = stopped.await.unwrap().clone();
    assert!(
        matches!(state.failure, Some(GroupFailure::Corrupt(_))),
        "{:?}",
        state.failure
    );
    cluster.commit_batch(3).await;
}

/// A command that this build does not understand is never skipped. When a replica gets a batch at
/// the next feature level, as a newer leader would write it, the replica stops with an actionable
/// error and retains the earlier batches.
#[tokio::test(start_paused = true)]
async fn unknown_feature_level_stops_replica() {
    let cluster = Cluster::start(11).await;
    cluster.commit_batch(1).await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let newer_batch = batch_with_level(2, FEATURE_LEVEL + 1);
    assert!(group.propose(newer_batch).await.is_err());
    let mut state = group.state();
    let stopped = state.wait_for(|state| state.role == Role::Stopped);
    match &stopped.await.unwrap().failure {
        Some(GroupFailure::Store(reason)) => assert!(reason.contains("newer roost"), "{reason}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(cluster.applied_batches(leader), up_to(1));
}

/// After a leader restarts, all logs are fully purged, so the next leader does not have any earlier
/// entries with which to probe the followers' logs. It must not send a snapshot, because the
/// followers are up to date.
#[tokio::test(start_paused = true)]
async fn quick_leader_restart_does_not_send_snapshot() {
    let mut cluster = Cluster::start(11).await;
    for number in 1..=20 {
        cluster.commit_batch(number).await;
    }
    for number in 1..=3 {
        cluster.wait_for_catch_up(number).await;
        cluster.purge(number).await.unwrap();
    }
    let leader = cluster.leader().await;
    cluster.crash(leader, usize::MAX).await;
    cluster.start_replica(leader).await;
    cluster.commit_batch(21).await;
    for number in 1..=3 {
        cluster.wait_for_catch_up(number).await;
        assert_eq!(cluster.applied_batches(number), up_to(21));
        assert_eq!(
            cluster.group(number).state().current().generation,
            0,
            "the replica should not have received a snapshot"
        );
    }
}

/// A new leader does not resend entries that the other replicas already have, even though openraft
/// finds the match index by sending entries. Regression: a restarted cluster resent its entire logs
/// to each follower, and the load caused leader changes. The test fills the log with large entries,
/// crashes the leader and then every node, and counts the bytes of all subsequent appends.
#[tokio::test(start_paused = true)]
async fn new_leader_does_not_resend_replicated_entries() {
    const ENTRIES: u64 = 100;
    const BODY_BYTES: usize = 50_000;
    let large_batch = |number| {
        let item = SendItem {
            body: vec![7; BODY_BYTES].into(),
            ..SendItem::default()
        };
        let send = Send {
            items: vec![item],
            ..Send::default()
        };
        let batch = Batch {
            time_ms: number,
            commands: vec![Command {
                command: Some(command::Command::Send(send)),
            }],
            feature_level: FEATURE_LEVEL,
            ..Batch::default()
        };
        batch.encode_to_vec().into()
    };
    let mut cluster = Cluster::start(15).await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    for number in 1..=ENTRIES {
        group.propose(large_batch(number)).await.unwrap();
    }
    drop(group);
    for number in 1..=3 {
        cluster.wait_for_catch_up(number).await;
    }
    let sent_bytes = Arc::new(Mutex::new(0));
    let hook_sent_bytes = sent_bytes.clone();
    cluster.set_response_hook(Arc::new(move |_, _, request| {
        if let Some(request::Request::Raft(raft)) = &request.request
            && let Some(raft_request::Body::Append(append)) = &raft.body
        {
            *hook_sent_bytes.lock() += append.len();
        }
    }));
    cluster.crash(leader, usize::MAX).await;
    cluster.commit_batch(ENTRIES + 1).await;
    cluster.start_replica(leader).await;
    cluster.wait_for_catch_up(leader).await;
    for number in 1..=3 {
        cluster.crash(number, usize::MAX).await;
    }
    for number in 1..=3 {
        cluster.start_replica(number).await;
    }
    cluster.commit_batch(ENTRIES + 2).await;
    for number in 1..=3 {
        cluster.wait_for_catch_up(number).await;
        assert_eq!(cluster.applied_batches(number), up_to(ENTRIES + 2));
    }
    let sent_bytes = *sent_bytes.lock();
    assert!(
        sent_bytes < BODY_BYTES,
        "entries were resent: appends carried {sent_bytes} bytes"
    );
}

/// After a power loss, the next leader does not confirm reads while its state is missing accepted
/// batches (its log was synced, but its state was not). Every node loses the tail of its state, and
/// entries are delayed so that the followers confirm the leader before they report their log
/// positions.
#[tokio::test(start_paused = true)]
async fn restarted_leader_does_not_serve_stale_reads() {
    for seed in 0..10 {
        let mut cluster = Cluster::start(20 + seed).await;
        for number in 1..=5 {
            cluster.commit_batch(number).await;
        }
        let leader = cluster.leader().await;
        for number in 1..=3 {
            cluster.crash(number, 0).await;
        }
        cluster.set_entry_delay(Duration::from_millis(20));
        for number in 1..=3 {
            cluster.start_replica(number).await;
        }
        assert_ne!(
            cluster.applied_batches(leader),
            up_to(5),
            "the crash should have lost state"
        );
        let elections = (1..=3).map(|number| {
            let mut state = cluster.group(number).state();
            Box::pin(async move { state.wait_for(|it| it.role == Role::Leader).await.is_ok() })
        });
        let election = futures::future::select_all(elections);
        let election = tokio::time::timeout(Duration::from_secs(5), election).await;
        let leader = election.expect("a leader should be elected").1 as u64 + 1;
        let group = cluster.group(leader);
        let confirmation = async { while group.confirm_read().await.is_err() {} };
        let confirmation = tokio::time::timeout(Duration::from_secs(5), confirmation).await;
        confirmation.expect("the read should be confirmed while a majority is up");
        assert_eq!(cluster.applied_batches(leader), up_to(5));
    }
}
