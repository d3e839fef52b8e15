//! Elections, proposals, crashes, snapshots and hand-over among three replicas.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use roost_base::types::ReplicaId;
use roost_base::versions::FEATURE_LEVEL;
use roost_proto::peer::{raft_request, request};
use roost_proto::storage::{Batch, Command, Send, SendItem, command};
use roost_state::storage::keys::Key;
use roost_state::storage::{Column, Read as _, keys};
use tokio::time::{Instant, timeout};

use super::super::types::codec::decode_message;
use super::super::types::{AppendRequest, BatchBytes};
use super::super::{Failed, ProposeError, ReadError, Role, Timing};
use super::cluster::{Cluster, Snapshots, batch, batch_of, node};

fn upto(last: u64) -> BTreeSet<u64> {
    (1..=last).collect()
}

#[tokio::test(start_paused = true)]
async fn accepted_entries_reach_every_replica() {
    let cluster = Cluster::start(1).await;
    for number in 1..=20 {
        cluster.accept(number).await;
    }
    for number in 1..=3 {
        cluster.catches_up(number).await;
        assert_eq!(cluster.numbers(number), upto(20));
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_says_who_leads() {
    let cluster = Cluster::start(2).await;
    let leader = cluster.leader().await;
    let follower = (1..=3).find(|number| *number != leader).unwrap();
    cluster.catches_up(follower).await;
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

/// An append counts as waiting until it is answered, or until its sender has given up.
#[tokio::test(start_paused = true)]
async fn appends_that_wait_are_counted() {
    let cluster = Cluster::start(13).await;
    let answered = Arc::new(Mutex::new(None));
    let seen = answered.clone();
    cluster.at_answer(Arc::new(move |number, _, request| {
        if let Some(request::Request::Raft(raft)) = &request.request
            && matches!(raft.body, Some(raft_request::Body::Append(_)))
        {
            *seen.lock() = Some((number, raft.clone()));
        }
    }));
    cluster.accept(1).await;
    let (number, append) = answered.lock().take().expect("appended");
    let group = cluster.group(number);
    // Appends of the cluster itself, which does not run meanwhile.
    let others = group.waiting_appends();
    {
        let mut again = pin!(group.handle(append));
        assert!(futures::poll!(again.as_mut()).is_pending());
        assert_eq!(group.waiting_appends(), others + 1);
    }
    assert_eq!(group.waiting_appends(), others);
}

/// openraft's time-out for an append is 100 ms. Entries that take longer on a slow link arrive all the same, and are sent only
/// once: copies would make the link even slower.
#[tokio::test(start_paused = true)]
async fn entries_that_take_long_are_sent_once() {
    let cluster = Cluster::start(14).await;
    let leader = cluster.leader().await;
    cluster.accept(1).await;
    for number in 1..=3 {
        cluster.catches_up(number).await;
    }
    let appends = Arc::new(Mutex::new(0));
    let seen = appends.clone();
    cluster.at_answer(Arc::new(move |_, _, request| {
        if let Some(request::Request::Raft(raft)) = &request.request
            && let Some(raft_request::Body::Append(append)) = &raft.body
            && !decode_message::<AppendRequest>("append", append.clone())
                .unwrap()
                .entries
                .is_empty()
        {
            *seen.lock() += 1;
        }
    }));
    cluster.slow_entries(Duration::from_secs(1));
    let group = cluster.group(leader);
    // The second batch is proposed while the first is being sent, so that a repeated append would have more entries.
    let both = async { tokio::join!(group.propose(batch(2)), group.propose(batch(3))) };
    let (first, second) = tokio::time::timeout(Duration::from_secs(5), both)
        .await
        .expect("accepted");
    first.unwrap();
    second.unwrap();
    for number in 1..=3 {
        cluster.catches_up(number).await;
        assert_eq!(cluster.numbers(number), upto(3));
    }
    assert!(*appends.lock() <= 4, "{} for two followers", appends.lock());
}

/// A leader that is cut off confirms no read and commits nothing. The other replicas elect a new leader and continue.
#[tokio::test(start_paused = true)]
async fn a_cut_leader_serves_nothing() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    for other in (1..=3).filter(|number| *number != old) {
        cluster.cut(old, other);
        cluster.cut(other, old);
    }
    let cut = cluster.group(old);
    assert_eq!(cut.confirm_read().await, Err(ReadError::NoQuorum));
    let proposed = tokio::time::timeout(Duration::from_secs(1), cut.propose(batch(99))).await;
    assert!(proposed.is_err(), "{proposed:?}");
    cluster.accept(1).await;
    assert_ne!(cluster.leader().await, old);
    cluster.heal();
    cluster.catches_up(old).await;
    assert_eq!(cluster.numbers(old), upto(1));
}

/// The leadership is handed over only to a replica that has answered recently. With a frozen target, proposals would be paused
/// for nothing.
#[tokio::test(start_paused = true)]
async fn a_leader_knows_whom_it_hears() {
    let timing = Timing::LOCAL;
    let cluster = Cluster::start(12).await;
    cluster.accept(1).await;
    let leader = cluster.leader().await;
    let other = (1..=3).find(|number| *number != leader).unwrap();
    cluster.catches_up(other).await;
    let (group, target) = (cluster.group(leader), ReplicaId(other));
    assert!(group.hears(target));
    cluster.cut(leader, other);
    tokio::time::sleep(timing.election_max + timing.heartbeat).await;
    assert!(!group.hears(target));
    cluster.heal();
    tokio::time::sleep(timing.backoff() + timing.heartbeat * 2).await;
    assert!(group.hears(target));
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_was_away_catches_up_from_the_log() {
    let mut cluster = Cluster::start(4).await;
    cluster.accept(1).await;
    let away = cluster.leader().await;
    cluster.crash(away, 0).await;
    for number in 2..=30 {
        cluster.accept(number).await;
    }
    cluster.open(away).await;
    cluster.catches_up(away).await;
    assert_eq!(cluster.numbers(away), upto(30));
    let state = cluster.group(away).state();
    assert_eq!(state.now().generation, 0);
}

/// A replica that was away does not know its lag until a leader has sent an append. It once computed the lag from the old
/// leader and its own log, and its node reported itself ready with half of its entries missing. Found by snapshots that were
/// damaged on the way.
#[tokio::test(start_paused = true)]
async fn a_replica_that_was_away_does_not_know_its_lag_until_its_leader_speaks() {
    let mut cluster = Cluster::start(13).await;
    cluster.accept(1).await;
    let leader = cluster.leader().await;
    let away = (1..=3).find(|number| *number != leader).unwrap();
    cluster.catches_up(away).await;
    assert_eq!(cluster.group(leader).lag_entries(), Some(0));
    assert_eq!(cluster.group(away).lag_entries(), Some(0));
    // A former leader leads again at once in its old term, even if another replica has led since.
    for (number, away) in [(2, away), (3, leader)] {
        cluster.crash(away, 0).await;
        cluster.accept(number).await;
        cluster.isolate(away);
        cluster.open(away).await;
        assert_eq!(cluster.group(away).lag_entries(), None);
        cluster.heal();
        cluster.catches_up(away).await;
        assert_eq!(cluster.group(away).lag_entries(), Some(0));
    }
}

/// A replica that is cut off knows for how long, as a follower and as a leader. The other replicas do not count its silence.
#[tokio::test(start_paused = true)]
async fn a_replica_that_is_cut_off_knows_for_how_long() {
    const LONG: Duration = Duration::from_secs(2);
    let cluster = Cluster::start(14).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    for away in [follower, leader] {
        cluster.isolate(away);
        tokio::time::sleep(LONG + Timing::LOCAL.election_max).await;
        for number in 1..=3 {
            let silence = cluster.group(number).silence();
            assert_eq!(silence > LONG, number == away, "{number}: {silence:?}");
        }
        cluster.heal();
        tokio::time::sleep(LONG).await;
        let silence = cluster.group(away).silence();
        assert!(silence < LONG, "{silence:?}");
    }
}

/// If the leader's log no longer reaches back far enough, a replica gets a snapshot, in several chunks, into a new generation.
/// The old generation is removed. The new one is still in use after a restart.
#[tokio::test(start_paused = true)]
async fn a_replica_that_was_away_for_too_long_gets_a_snapshot() {
    let mut cluster = Cluster::start(5).await;
    cluster.accept(1).await;
    let away = (1..=3)
        .find(|number| cluster.role(*number) != Role::Leader)
        .unwrap();
    cluster.catches_up(away).await;
    cluster.crash(away, 0).await;
    for number in 2..=300 {
        cluster.accept(number).await;
    }
    for number in (1..=3).filter(|number| *number != away) {
        cluster.catches_up(number).await;
        assert!(cluster.purge(number).await >= Some(300));
    }
    cluster.open(away).await;
    cluster.catches_up(away).await;
    assert_eq!(cluster.numbers(away), upto(300));
    assert_eq!(cluster.group(away).state().now().generation, 1);
    cluster.accept(301).await;
    cluster.catches_up(away).await;

    let all = keys::replica_state_range(ReplicaId(away));
    let home = cluster.group(away).view().home();
    let kept = keys::home_range(home);
    let count = |range| cluster.disk(away).scan(Column::State, range).count();
    assert_eq!(count(all), count(kept), "the old generation is gone");

    cluster.crash(away, 0).await;
    cluster.open(away).await;
    cluster.catches_up(away).await;
    assert_eq!(cluster.numbers(away), upto(301));
}

/// A leader that was cut off for longer than the logs reach back gets a snapshot, and openraft then never answers its pending
/// proposals. The proposer used to wait for that answer, and when the replica led again, all proposals were delayed for
/// seconds. Found by cutting off one leader after the other. Method: compare `RaftGroup::propose` with a direct proposal to
/// openraft.
#[tokio::test(start_paused = true)]
async fn a_proposal_that_a_snapshot_has_overtaken_is_ended() {
    let mut cluster = Cluster::start(6).await;
    cluster.accept(1).await;
    let old = cluster.leader().await;
    cluster.isolate(old);
    let group = cluster.group(old);
    let forgotten = group.raft.client_write_ff(BatchBytes(batch(998))).await;
    let forgotten = tokio::spawn(forgotten.unwrap());
    let proposed = tokio::spawn(async move { group.propose(batch(999)).await });
    for number in 2..=300 {
        cluster.accept(number).await;
    }
    for number in (1..=3).filter(|number| *number != old) {
        cluster.catches_up(number).await;
        let upto = cluster.purge(number).await;
        assert!(upto >= Some(300));
        let mut state = cluster.group(number).state();
        state.wait_for(|state| state.purged >= upto).await.unwrap();
        // After a restart, this node has no old append left to send.
        cluster.crash(number, usize::MAX).await;
        cluster.open(number).await;
    }
    cluster.accept(301).await;
    cluster.heal();
    cluster.catches_up(old).await;
    assert_eq!(cluster.group(old).state().now().generation, 1);
    let ended = tokio::time::timeout(Duration::from_secs(1), proposed).await;
    assert_eq!(ended.unwrap().unwrap(), Err(ProposeError::Unknown));
    assert!(!forgotten.is_finished(), "openraft answers by itself now");
}

/// Goal: a snapshot that is too large for its time-out at the node's rate arrives in the end. It once never did, without a
/// warning. Method: a state of several chunks, each of which takes four times as long as the time-out.
#[tokio::test(start_paused = true)]
async fn a_state_that_takes_longer_than_a_snapshot_lives_arrives_in_the_end() {
    let slow = Snapshots {
        bytes_per_second: 32 << 10,
        life: Duration::from_secs(2),
    };
    let mut cluster = Cluster::start_with(3, 15, slow).await;
    let away = (1..=3)
        .find(|number| cluster.role(*number) != Role::Leader)
        .unwrap();
    cluster.crash(away, 0).await;
    for number in 1..=300 {
        cluster.accept(number).await;
    }
    for number in (1..=3).filter(|number| *number != away) {
        cluster.catches_up(number).await;
        assert!(cluster.purge(number).await >= Some(300));
    }
    cluster.open(away).await;
    let returned = Instant::now();
    cluster.catches_up(away).await;
    assert_eq!(cluster.numbers(away), upto(300));
    let took = returned.elapsed();
    assert!(took > slow.life, "it was done at once, after {took:?}");
}

/// Purged entries are removed from the store, on every replica.
#[tokio::test(start_paused = true)]
async fn collection_removes_entries() {
    let cluster = Cluster::start(6).await;
    for number in 1..=20 {
        cluster.accept(number).await;
    }
    for number in 1..=3 {
        cluster.catches_up(number).await;
        let upto = cluster.purge(number).await.unwrap();
        let mut state = cluster.group(number).state();
        state
            .wait_for(|state| state.purged >= Some(upto))
            .await
            .unwrap();
        let replica = ReplicaId(number);
        let gone = keys::log_entries(replica, 0..upto + 1);
        assert_eq!(cluster.disk(number).scan(Column::Log, gone).count(), 0);
    }
    cluster.accept(21).await;
}

/// Goal: a follower learns of the last commit even if no entry follows. Method: another follower is cut off meanwhile, and the
/// leader's core keeps sending to it.
#[tokio::test(start_paused = true)]
async fn the_last_commit_is_heard_of() {
    let cluster = Cluster::start(18).await;
    cluster.accept(1).await;
    let leader = cluster.leader().await;
    let (away, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.isolate(away);
    cluster.accept(2).await;
    let last = cluster.group(leader).state().now().last_applied;
    let mut state = cluster.group(other).state();
    let heard = state.wait_for(|state| state.last_applied == last);
    let heard = timeout(2 * Timing::LOCAL.core_silence_max(), heard).await;
    heard.unwrap().unwrap();
}

/// Goal: every replica's log keeps exactly the entries that another replica lacks, because any replica may lead next. Method:
/// one replica dies, misses some entries, and catches up without a snapshot.
#[tokio::test(start_paused = true)]
async fn a_log_keeps_what_somebody_lacks() {
    async fn kept(cluster: &Cluster, numbers: &[u64]) -> Vec<usize> {
        // Heartbeats tell the followers which entries all replicas have.
        tokio::time::sleep(3 * Timing::LOCAL.heartbeat).await;
        for number in numbers {
            cluster.group(*number).catch_up().await.unwrap();
        }
        tokio::time::sleep(Timing::LOCAL.heartbeat).await;
        let kept = numbers.iter().map(|number| {
            let log = keys::log_entries(ReplicaId(*number), 0..u64::MAX);
            cluster.disk(*number).scan(Column::Log, log).count()
        });
        kept.collect()
    }
    let mut cluster = Cluster::start(16).await;
    for number in 1..=20 {
        cluster.accept(number).await;
    }
    assert_eq!(kept(&cluster, &[1, 2, 3]).await, [1, 1, 1]);
    let leader = cluster.leader().await;
    let (away, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.crash(away, 0).await;
    for number in 21..=40 {
        cluster.accept(number).await;
    }
    assert_eq!(kept(&cluster, &[leader, other]).await, [20, 20]);
    cluster.open(away).await;
    cluster.catches_up(away).await;
    assert_eq!(cluster.numbers(away), upto(40));
    assert_eq!(cluster.group(away).state().now().generation, 0);
    assert_eq!(kept(&cluster, &[1, 2, 3]).await, [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_hands_over() {
    let cluster = Cluster::start(7).await;
    cluster.accept(1).await;
    let old = cluster.leader().await;
    let target = (1..=3).find(|number| *number != old).unwrap();
    // A new leader rejects to vote for its successor at first.
    tokio::time::sleep(Timing::LOCAL.election_max).await;
    assert!(cluster.group(old).caught_up(ReplicaId(target)).await);
    cluster.group(target).elect().await.unwrap();
    let mut state = cluster.group(target).state();
    let leads = state.wait_for(|state| state.serves());
    let handed_over = tokio::time::timeout(Duration::from_millis(100), leads).await;
    assert!(
        handed_over.is_ok(),
        "{:?}",
        cluster.group(target).state().now()
    );
}

/// Goal: reads are confirmed even if followers are busy with slow syncs most of the time. Method: proposals one after the
/// other, and reads at any moment between them.
#[tokio::test(start_paused = true)]
async fn reads_are_confirmed_on_slow_disks() {
    let cluster = Cluster::start_on_disks(17).await;
    cluster.slow_syncs(Duration::from_millis(250));
    for number in 1..7 {
        cluster.accept(number).await;
    }
    let leader = cluster.group(cluster.leader().await);
    let proposing = leader.clone();
    let proposals = tokio::spawn(async move {
        for number in 7.. {
            proposing.propose(batch(number)).await.unwrap();
        }
    });
    for number in 0..100 {
        tokio::time::sleep(Duration::from_millis(number * 7)).await;
        leader.confirm_read().await.unwrap();
    }
    proposals.abort();
}

/// A group that was stopped is opened again with the same store, as after a panic of its core.
#[tokio::test(start_paused = true)]
async fn a_stopped_group_opens_again() {
    let mut cluster = Cluster::start(10).await;
    for number in 1..=5 {
        cluster.accept(number).await;
    }
    let again = cluster.leader().await;
    cluster.group(again).shutdown().await;
    let mut state = cluster.group(again).state();
    let stopped = state.wait_for(|state| state.role == Role::Stopped);
    assert_eq!(stopped.await.unwrap().failed, None);
    let group = cluster.group(again);
    assert_eq!(group.propose(batch(6)).await, Err(ProposeError::Stopped));
    cluster.open(again).await;
    cluster.accept(6).await;
    cluster.catches_up(again).await;
    assert_eq!(cluster.numbers(again), upto(6));
}

/// A damaged row stops the group with an error that says so. The replica then answers no request.
#[tokio::test(start_paused = true)]
async fn damage_stops_the_replica() {
    let cluster = Cluster::start(9).await;
    cluster.accept(1).await;
    let damaged = (1..=3)
        .find(|number| cluster.role(*number) != Role::Leader)
        .unwrap();
    cluster.catches_up(damaged).await;
    let home = cluster.group(damaged).view().home();
    let total = Key::Applied(home).encode();
    cluster.disk(damaged).flip_bit(Column::State, &total);
    cluster.accept(2).await;
    cluster.catches_up(damaged).await;
    let mut state = cluster.group(damaged).state();
    let stopped = state.wait_for(|state| state.role == Role::Stopped);
    let state = stopped.await.unwrap().clone();
    assert!(
        matches!(state.failed, Some(Failed::Corrupt(_))),
        "{:?}",
        state.failed
    );
    cluster.accept(3).await;
}

/// Goal: a command that this build does not know is never skipped. Method: a batch of the next feature level, as a newer leader
/// would write it. The replica stops, reports what to do, and keeps the earlier batches.
#[tokio::test(start_paused = true)]
async fn an_unknown_feature_level_stops_the_replica() {
    let cluster = Cluster::start(11).await;
    cluster.accept(1).await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let newer = batch_of(2, FEATURE_LEVEL + 1);
    assert!(group.propose(newer).await.is_err());
    let mut state = group.state();
    let stopped = state.wait_for(|state| state.role == Role::Stopped);
    match &stopped.await.unwrap().failed {
        Some(Failed::Store(reason)) => assert!(reason.contains("newer roost"), "{reason}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(cluster.numbers(leader), upto(1));
}

/// A leader that restarts quickly still leads, but its log is completely purged, so it has no entries to compare logs with. It
/// sends no snapshot, because the followers lack nothing.
#[tokio::test(start_paused = true)]
async fn a_quick_restart_of_a_leader_sends_no_snapshot() {
    let mut cluster = Cluster::start(11).await;
    for number in 1..=20 {
        cluster.accept(number).await;
    }
    for number in 1..=3 {
        cluster.catches_up(number).await;
        cluster.purge(number).await.unwrap();
    }
    let leader = cluster.leader().await;
    cluster.crash(leader, usize::MAX).await;
    cluster.open(leader).await;
    let mut state = cluster.group(leader).state();
    let leads = state.wait_for(|state| state.role == Role::Leader);
    let state = tokio::time::timeout(Timing::LOCAL.election_min / 2, leads).await;
    let state = state.expect("it is back in time").unwrap().clone();
    assert_eq!(state.purged, state.last_log, "nothing is left to send");
    for number in (1..=3).filter(|number| *number != leader) {
        let again = cluster.group(leader);
        let known = again.caught_up(ReplicaId(number));
        let limit = Duration::from_secs(10);
        assert_eq!(tokio::time::timeout(limit, known).await, Ok(true));
    }
    cluster.accept(21).await;
    for number in 1..=3 {
        cluster.catches_up(number).await;
        assert_eq!(cluster.numbers(number), upto(21));
        assert_eq!(
            cluster.group(number).state().now().generation,
            0,
            "a snapshot came"
        );
    }
}

/// Goal: a new leader sends no entries that the other replicas have. openraft finds the index up to which logs agree by sending
/// entries. A restarted cluster therefore once sent its whole logs again, to each follower, and leaders were replaced because
/// of that work. Method: a log of large entries; its leader dies, then all nodes do; the bytes of all appends are counted.
#[tokio::test(start_paused = true)]
async fn a_new_leader_sends_nothing_that_others_have() {
    const ENTRIES: u64 = 100;
    const BODY_BYTES: usize = 50_000;
    let large = |number| {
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
        group.propose(large(number)).await.unwrap();
    }
    drop(group);
    for number in 1..=3 {
        cluster.catches_up(number).await;
    }
    let sent = Arc::new(Mutex::new(0));
    let seen = sent.clone();
    cluster.at_answer(Arc::new(move |_, _, request| {
        if let Some(request::Request::Raft(raft)) = &request.request
            && let Some(raft_request::Body::Append(append)) = &raft.body
        {
            *seen.lock() += append.len();
        }
    }));
    cluster.crash(leader, usize::MAX).await;
    cluster.accept(ENTRIES + 1).await;
    cluster.open(leader).await;
    cluster.catches_up(leader).await;
    for number in 1..=3 {
        cluster.crash(number, usize::MAX).await;
    }
    for number in 1..=3 {
        cluster.open(number).await;
    }
    cluster.accept(ENTRIES + 2).await;
    for number in 1..=3 {
        cluster.catches_up(number).await;
        assert_eq!(cluster.numbers(number), upto(ENTRIES + 2));
    }
    let sent = *sent.lock();
    assert!(sent < BODY_BYTES, "{sent} bytes");
}

/// Goal: after a power loss, a leader that returns within its term confirms no read of a state that lacks accepted batches. Its
/// log was synced, its state was not. Method: the last part of the state is lost on every node, and entries take so long that
/// the followers confirm the leader before they have told it how far their logs reach.
#[tokio::test(start_paused = true)]
async fn a_restarted_leader_serves_nothing_old() {
    for seed in 0..10 {
        let mut cluster = Cluster::start(20 + seed).await;
        for number in 1..=5 {
            cluster.accept(number).await;
        }
        let leader = cluster.leader().await;
        for number in 1..=3 {
            cluster.crash(number, 0).await;
        }
        cluster.slow_entries(Duration::from_millis(20));
        for number in 1..=3 {
            cluster.open(number).await;
        }
        assert_ne!(cluster.numbers(leader), upto(5), "nothing was lost");
        let group = cluster.group(leader);
        let mut state = group.state();
        let leads = state.wait_for(|state| state.role == Role::Leader);
        let leads = tokio::time::timeout(Timing::LOCAL.election_min / 2, leads).await;
        leads.expect("it is back within its term").unwrap();
        let asked = async { while group.confirm_read().await.is_err() {} };
        let asked = tokio::time::timeout(Duration::from_secs(5), asked).await;
        asked.expect("a majority is up");
        assert_eq!(cluster.numbers(leader), upto(5));
    }
}
