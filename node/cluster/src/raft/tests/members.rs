//! Changes of a group's members: copies are added, replaced and removed, also the leader's.

use std::collections::BTreeSet;
use std::time::Duration;

use roost_base::types::{NodeId, ReplicaId};
use tokio::time::timeout;

use super::super::{Copies, Role, Step, Timing};
use super::cluster::{Cluster, node};

/// How long a test waits for a replica to catch up.
const PATIENCE: Duration = Duration::from_secs(5);

/// Copies from pairs of replica and node. The one with the highest id is on its way.
fn copies(of: &[(u64, u64)]) -> Copies {
    let all: Vec<(ReplicaId, NodeId)> = of
        .iter()
        .map(|(id, number)| (ReplicaId(*id), node(*number)))
        .collect();
    let new = all.iter().map(|(id, _)| *id).max();
    Copies { all, new }
}

/// Changes the members at a node that leads, until these copies are the members. Returns the step that this node cannot take.
async fn reshape(cluster: &Cluster, number: u64, copies: &Copies) -> Step {
    let group = cluster.group(number);
    loop {
        match group.next_step(copies) {
            step @ Step::Await(late) => {
                assert!(group.comes_near(late, PATIENCE).await);
                if group.next_step(copies) == step {
                    return step;
                }
            }
            step @ (Step::Done | Step::HandOver) => return step,
            step => group.take_step(step).await.unwrap(),
        }
    }
}

/// The replica ids of the members and of the voters, as a node's replica knows them.
fn members(cluster: &Cluster, number: u64) -> (Vec<u64>, Vec<u64>) {
    let state = cluster.group(number).state().now();
    let voters: BTreeSet<u64> = state.voters.iter().map(|id| id.0).collect();
    let members = state.members.keys().map(|id| id.0);
    (members.collect(), voters.into_iter().collect())
}

/// Makes a node the leader, as a hand-over does.
async fn lead(cluster: &Cluster, number: u64) {
    cluster.catches_up(number).await;
    tokio::time::sleep(Timing::LOCAL.election_max).await;
    let group = cluster.group(number);
    group.elect().await.unwrap();
    let mut state = group.state();
    let leads = timeout(
        Duration::from_secs(5),
        state.wait_for(|state| state.serves()),
    );
    leads.await.expect("it leads").unwrap();
}

fn upto(last: u64) -> BTreeSet<u64> {
    (1..=last).collect()
}

/// A cluster of one node grows. While there are two copies, the second one has no vote, and its node may fail.
#[tokio::test(start_paused = true)]
async fn one_copy_becomes_three() {
    let mut cluster = Cluster::start_of(1, 30).await;
    cluster.accept(1).await;
    let two = copies(&[(1, 1), (17, 2)]);
    cluster.replace(2, ReplicaId(17)).await;
    assert_eq!(reshape(&cluster, 1, &two).await, Step::Done);
    assert_eq!(members(&cluster, 1), (vec![1, 17], vec![1]));
    cluster.crash(2, 0).await;
    cluster.accept(2).await;
    cluster.open(2).await;
    cluster.replace(3, ReplicaId(18)).await;
    let three = copies(&[(1, 1), (17, 2), (18, 3)]);
    assert_eq!(reshape(&cluster, 1, &three).await, Step::Done);
    assert_eq!(members(&cluster, 1), (vec![1, 17, 18], vec![1, 17, 18]));
    cluster.crash(1, 0).await;
    cluster.accept(3).await;
    for number in [2, 3] {
        cluster.catches_up(number).await;
        assert_eq!(cluster.numbers(number), upto(3));
    }
}

/// A node that has lost its disk gets a new replica, with a new id, in place of the old one.
#[tokio::test(start_paused = true)]
async fn a_lost_replica_is_replaced() {
    let mut cluster = Cluster::start(8).await;
    for number in 1..=10 {
        cluster.accept(number).await;
    }
    let leader = cluster.leader().await;
    let (lost, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let with = |new| copies(&[(new, lost), (leader, leader), (other, other)]);
    cluster.replace(lost, ReplicaId(17)).await;
    assert_eq!(reshape(&cluster, leader, &with(17)).await, Step::Done);
    cluster.accept(11).await;
    cluster.catches_up(lost).await;
    assert_eq!(cluster.numbers(lost), upto(11));
    // The new replica is lost too, after it got its vote. The next one replaces it.
    cluster.replace(lost, ReplicaId(18)).await;
    let leader = cluster.leader().await;
    assert_eq!(reshape(&cluster, leader, &with(18)).await, Step::Done);
    cluster.catches_up(lost).await;
    // The new replica has a vote: without the other follower there is still a majority.
    let other = (1..=3).find(|number| *number != lost && cluster.role(*number) != Role::Leader);
    cluster.crash(other.unwrap(), 0).await;
    cluster.accept(12).await;
}

/// A new replica that is elected before its move has ended completes that move itself. It once waited for its own log to
/// catch up with itself, and the move never ended. Found by the simulation.
#[tokio::test(start_paused = true)]
async fn a_new_replica_that_leads_ends_its_own_move() {
    let mut cluster = Cluster::start(12).await;
    cluster.accept(1).await;
    let old = cluster.leader().await;
    let (lost, other) = (old % 3 + 1, (old + 1) % 3 + 1);
    let wanted = copies(&[(17, lost), (old, old), (other, other)]);
    cluster.replace(lost, ReplicaId(17)).await;
    assert_eq!(reshape(&cluster, old, &wanted).await, Step::Done);
    lead(&cluster, lost).await;
    assert_eq!(reshape(&cluster, lost, &wanted).await, Step::Done);
}

/// Two of three disks are lost. The replica that is left continues alone under a new id, with all that it had, and gets new copies.
#[tokio::test(start_paused = true)]
async fn the_last_replica_continues_alone() {
    let mut cluster = Cluster::start(9).await;
    for number in 1..=10 {
        cluster.accept(number).await;
    }
    cluster.catches_up(1).await;
    for number in 1..=3 {
        cluster.crash(number, 0).await;
    }
    cluster.recover(1).await;
    cluster.accept(11).await;
    let new = ReplicaId(1).successor().0;
    assert_eq!(members(&cluster, 1), (vec![new], vec![new]));
    cluster.replace(2, ReplicaId(17)).await;
    cluster.replace(3, ReplicaId(18)).await;
    let copies = copies(&[(new, 1), (17, 2), (18, 3)]);
    assert_eq!(reshape(&cluster, 1, &copies).await, Step::Done);
    cluster.accept(12).await;
    for number in 1..=3 {
        cluster.catches_up(number).await;
        assert_eq!(cluster.numbers(number), upto(12));
    }
    // The new replica restarts like any other.
    cluster.crash(1, 0).await;
    cluster.open(1).await;
    cluster.accept(13).await;
    cluster.catches_up(1).await;
    assert_eq!(cluster.numbers(1), upto(13));
}

/// The other nodes were not lost, but behind a broken network. Their group cannot overwrite the replica that continues without them.
#[tokio::test(start_paused = true)]
async fn the_former_group_cannot_reach_a_recovered_replica() {
    let mut cluster = Cluster::start(10).await;
    cluster.accept(1).await;
    cluster.catches_up(1).await;
    cluster.isolate(1);
    cluster.crash(1, 0).await;
    cluster.accept(2).await;
    cluster.recover(1).await;
    cluster.heal();
    tokio::time::sleep(10 * Timing::LOCAL.election_max).await;
    let new = ReplicaId(1).successor().0;
    assert_eq!(members(&cluster, 1), (vec![new], vec![new]));
    assert_eq!(cluster.role(1), Role::Leader);
    assert_eq!(cluster.numbers(1), upto(1));
}

/// The leader's replica moves to a fourth node: another replica leads before the old one loses its vote.
#[tokio::test(start_paused = true)]
async fn a_leader_that_moves_away_hands_over_first() {
    let mut cluster = Cluster::start(31).await;
    cluster.accept(1).await;
    let old = cluster.leader().await;
    let (next, other) = (old % 3 + 1, (old + 1) % 3 + 1);
    let wanted = copies(&[(17, 4), (next, next), (other, other)]);
    cluster.replace(4, ReplicaId(17)).await;
    assert_eq!(reshape(&cluster, old, &wanted).await, Step::HandOver);
    lead(&cluster, next).await;
    assert_eq!(reshape(&cluster, next, &wanted).await, Step::Done);
    cluster.crash(old, 0).await;
    cluster.crash(other, 0).await;
    cluster.accept(2).await;
    cluster.catches_up(4).await;
    assert_eq!(cluster.numbers(4), upto(2));
}

/// The only voter moves away. No voter stays, so the new replica gets its vote first, and then leads.
#[tokio::test(start_paused = true)]
async fn the_only_copy_moves() {
    let mut cluster = Cluster::start_of(1, 32).await;
    cluster.accept(1).await;
    cluster.replace(2, ReplicaId(17)).await;
    let wanted = copies(&[(17, 2)]);
    assert_eq!(reshape(&cluster, 1, &wanted).await, Step::HandOver);
    assert_eq!(members(&cluster, 1), (vec![1, 17], vec![1, 17]));
    lead(&cluster, 2).await;
    assert_eq!(reshape(&cluster, 2, &wanted).await, Step::Done);
    cluster.crash(1, 0).await;
    cluster.accept(2).await;
    assert_eq!(cluster.numbers(2), upto(2));
}

/// The leader dies while a new replica, which cannot be reached yet, is a learner. The next leader ends the change, or
/// withdraws it.
#[tokio::test(start_paused = true)]
async fn the_next_leader_continues_a_change() {
    for is_withdrawn in [false, true] {
        let mut cluster = Cluster::start(33).await;
        cluster.accept(1).await;
        let old = cluster.leader().await;
        let (leaves, stays) = (old % 3 + 1, (old + 1) % 3 + 1);
        cluster.replace(4, ReplicaId(17)).await;
        cluster.isolate(4);
        let before = copies(&[(leaves, leaves), (old, old), (stays, stays)]);
        let wanted = copies(&[(17, 4), (old, old), (stays, stays)]);
        let waits = reshape(&cluster, old, &wanted).await;
        assert_eq!(waits, Step::Await(ReplicaId(17)));
        assert!(members(&cluster, old).0.contains(&17));
        cluster.crash(old, usize::MAX).await;
        let next = cluster.leader().await;
        let wanted = if is_withdrawn {
            before
        } else {
            cluster.heal();
            // The replica that leaves may have become the leader.
            if next == leaves {
                lead(&cluster, stays).await;
            }
            wanted
        };
        let leader = cluster.leader().await;
        assert_eq!(reshape(&cluster, leader, &wanted).await, Step::Done);
    }
}

/// The second copy dies, and a third one is added. The dead copy gets no vote, although it lacked nothing when it died: with the
/// third one, it could stop the shard. The third copy can take its place.
#[tokio::test(start_paused = true)]
async fn a_dead_copy_gets_no_vote_and_holds_up_no_other() {
    let mut cluster = Cluster::start_of(1, 34).await;
    cluster.accept(1).await;
    cluster.replace(2, ReplicaId(17)).await;
    let two = copies(&[(1, 1), (17, 2)]);
    assert_eq!(reshape(&cluster, 1, &two).await, Step::Done);
    cluster.crash(2, 0).await;
    tokio::time::sleep(Timing::LOCAL.election_max * 2).await;
    cluster.replace(3, ReplicaId(18)).await;
    let three = copies(&[(1, 1), (17, 2), (18, 3)]);
    let dead = Step::Await(ReplicaId(17));
    assert_eq!(reshape(&cluster, 1, &three).await, dead);
    assert_eq!(members(&cluster, 1), (vec![1, 17, 18], vec![1]));
    let others = copies(&[(1, 1), (18, 3)]);
    assert_eq!(reshape(&cluster, 1, &others).await, Step::Done);
    assert_eq!(members(&cluster, 1), (vec![1, 18], vec![1]));
}
