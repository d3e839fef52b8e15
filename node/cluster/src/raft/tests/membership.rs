//! Membership change tests: adding, replacing and removing replicas, including the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use roost_base::ids::{NodeId, ReplicaId};
use tokio::time::timeout;

use super::super::{DesiredReplicas, MembershipStep, Role, Timing};
use super::cluster_fixture::{Cluster, node};

/// Timeout for a replica to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds the desired replicas from (replica, node) pairs. The replica with the highest id is the
/// incoming one.
fn desired_replicas(pairs: &[(u64, u64)]) -> DesiredReplicas {
    let replicas: Vec<(ReplicaId, NodeId)> = pairs
        .iter()
        .map(|(id, number)| (ReplicaId(*id), node(*number)))
        .collect();
    let new_id = replicas.iter().map(|(id, _)| *id).max();
    DesiredReplicas {
        replicas,
        incoming: new_id,
    }
}

/// Applies membership steps on a leader until the members match `desired`. Returns `Done`, or the
/// step at which this node cannot make further progress.
async fn reconfigure(cluster: &Cluster, number: u64, desired: &DesiredReplicas) -> MembershipStep {
    let group = cluster.group(number);
    loop {
        match group.next_step(desired) {
            step @ MembershipStep::AwaitCatchUp(lagging) => {
                assert!(group.wait_for_learner(lagging, CATCH_UP_TIMEOUT).await);
                if group.next_step(desired) == step {
                    return step;
                }
            }
            step @ (MembershipStep::Done | MembershipStep::TransferLeader) => return step,
            step => group.apply_step(step).await.unwrap(),
        }
    }
}

/// Returns the replica ids of the members and of the voters, as seen by a node's replica.
fn members(cluster: &Cluster, number: u64) -> (Vec<u64>, Vec<u64>) {
    let state = cluster.group(number).state().current();
    let voters: BTreeSet<u64> = state.voters.iter().map(|id| id.0).collect();
    let members = state.members.keys().map(|id| id.0);
    (members.collect(), voters.into_iter().collect())
}

/// Makes a node the leader, as a leader transfer does.
async fn make_leader(cluster: &Cluster, number: u64) {
    cluster.wait_for_catch_up(number).await;
    tokio::time::sleep(Timing::LOCAL.election_max).await;
    let group = cluster.group(number);
    group.elect().await.unwrap();
    let mut state = group.state();
    let election = timeout(
        Duration::from_secs(5),
        state.wait_for(|state| state.is_serving()),
    );
    election
        .await
        .expect("the replica should become leader")
        .unwrap();
}

fn one_through(last: u64) -> BTreeSet<u64> {
    (1..=last).collect()
}

/// A single-node cluster grows to three nodes. While there are only two replicas, the second is a
/// learner, so the shard survives the failure of its node.
#[tokio::test(start_paused = true)]
async fn grows_from_one_replica_to_three() {
    let mut cluster = Cluster::start_with_nodes(1, 30).await;
    cluster.commit_batch(1).await;
    let two_replicas = desired_replicas(&[(1, 1), (17, 2)]);
    cluster.replace(2, ReplicaId(17)).await;
    assert_eq!(
        reconfigure(&cluster, 1, &two_replicas).await,
        MembershipStep::Done
    );
    assert_eq!(members(&cluster, 1), (vec![1, 17], vec![1]));
    cluster.crash(2, 0).await;
    cluster.commit_batch(2).await;
    cluster.start_replica(2).await;
    cluster.replace(3, ReplicaId(18)).await;
    let three_replicas = desired_replicas(&[(1, 1), (17, 2), (18, 3)]);
    assert_eq!(
        reconfigure(&cluster, 1, &three_replicas).await,
        MembershipStep::Done
    );
    assert_eq!(members(&cluster, 1), (vec![1, 17, 18], vec![1, 17, 18]));
    cluster.crash(1, 0).await;
    cluster.commit_batch(3).await;
    for number in [2, 3] {
        cluster.wait_for_catch_up(number).await;
        assert_eq!(cluster.applied_batches(number), one_through(3));
    }
}

/// A node that has lost its disk gets a new replica with a new id, which replaces the old one.
#[tokio::test(start_paused = true)]
async fn lost_replica_is_replaced() {
    let mut cluster = Cluster::start(8).await;
    for number in 1..=10 {
        cluster.commit_batch(number).await;
    }
    let leader = cluster.leader().await;
    let lost_node = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    let desired_with_replica =
        |new_id| desired_replicas(&[(new_id, lost_node), (leader, leader), (other, other)]);
    cluster.replace(lost_node, ReplicaId(17)).await;
    assert_eq!(
        reconfigure(&cluster, leader, &desired_with_replica(17)).await,
        MembershipStep::Done
    );
    cluster.commit_batch(11).await;
    cluster.wait_for_catch_up(lost_node).await;
    assert_eq!(cluster.applied_batches(lost_node), one_through(11));
    // The new replica is also lost, after its promotion. Another new replica replaces it.
    cluster.replace(lost_node, ReplicaId(18)).await;
    let leader = cluster.leader().await;
    assert_eq!(
        reconfigure(&cluster, leader, &desired_with_replica(18)).await,
        MembershipStep::Done
    );
    cluster.wait_for_catch_up(lost_node).await;
    // The new replica is a voter, so there is still a majority without the other follower.
    let other =
        (1..=3).find(|number| *number != lost_node && cluster.role(*number) != Role::Leader);
    cluster.crash(other.unwrap(), 0).await;
    cluster.commit_batch(12).await;
}

/// A new replica that is elected before its move has finished completes the move itself.
/// Regression, found by the simulation: the new leader waited for its own replica to catch up, and
/// the move never finished.
#[tokio::test(start_paused = true)]
async fn new_leader_completes_its_own_move() {
    let mut cluster = Cluster::start(12).await;
    cluster.commit_batch(1).await;
    let old_leader = cluster.leader().await;
    let lost_node = old_leader % 3 + 1;
    let other = (old_leader + 1) % 3 + 1;
    let desired = desired_replicas(&[(17, lost_node), (old_leader, old_leader), (other, other)]);
    cluster.replace(lost_node, ReplicaId(17)).await;
    assert_eq!(
        reconfigure(&cluster, old_leader, &desired).await,
        MembershipStep::Done
    );
    make_leader(&cluster, lost_node).await;
    assert_eq!(
        reconfigure(&cluster, lost_node, &desired).await,
        MembershipStep::Done
    );
}

/// Two of three disks are lost. The surviving replica continues alone under a new id with all of
/// its data, and new replicas are added.
#[tokio::test(start_paused = true)]
async fn recovers_from_last_surviving_replica() {
    let mut cluster = Cluster::start(9).await;
    for number in 1..=10 {
        cluster.commit_batch(number).await;
    }
    cluster.wait_for_catch_up(1).await;
    for number in 1..=3 {
        cluster.crash(number, 0).await;
    }
    cluster.recover(1).await;
    cluster.commit_batch(11).await;
    let new_id = ReplicaId(1).successor().0;
    assert_eq!(members(&cluster, 1), (vec![new_id], vec![new_id]));
    cluster.replace(2, ReplicaId(17)).await;
    cluster.replace(3, ReplicaId(18)).await;
    let desired = desired_replicas(&[(new_id, 1), (17, 2), (18, 3)]);
    assert_eq!(
        reconfigure(&cluster, 1, &desired).await,
        MembershipStep::Done
    );
    cluster.commit_batch(12).await;
    for number in 1..=3 {
        cluster.wait_for_catch_up(number).await;
        assert_eq!(cluster.applied_batches(number), one_through(12));
    }
    // The recovered replica can be restarted like any other replica.
    cluster.crash(1, 0).await;
    cluster.start_replica(1).await;
    cluster.commit_batch(13).await;
    cluster.wait_for_catch_up(1).await;
    assert_eq!(cluster.applied_batches(1), one_through(13));
}

/// If the other nodes were partitioned rather than lost, their group cannot overwrite the replica
/// that was recovered without them.
#[tokio::test(start_paused = true)]
async fn former_group_cannot_reach_recovered_replica() {
    let mut cluster = Cluster::start(10).await;
    cluster.commit_batch(1).await;
    cluster.wait_for_catch_up(1).await;
    cluster.isolate(1);
    cluster.crash(1, 0).await;
    cluster.commit_batch(2).await;
    cluster.recover(1).await;
    cluster.heal();
    tokio::time::sleep(10 * Timing::LOCAL.election_max).await;
    let new_id = ReplicaId(1).successor().0;
    assert_eq!(members(&cluster, 1), (vec![new_id], vec![new_id]));
    assert_eq!(cluster.role(1), Role::Leader);
    assert_eq!(cluster.applied_batches(1), one_through(1));
}

/// When the leader's replica moves to a fourth node, another replica becomes leader before the old
/// leader is demoted.
#[tokio::test(start_paused = true)]
async fn moving_leader_transfers_leadership_first() {
    let mut cluster = Cluster::start(31).await;
    cluster.commit_batch(1).await;
    let old_leader = cluster.leader().await;
    let next_leader = old_leader % 3 + 1;
    let other = (old_leader + 1) % 3 + 1;
    let desired = desired_replicas(&[(17, 4), (next_leader, next_leader), (other, other)]);
    cluster.replace(4, ReplicaId(17)).await;
    assert_eq!(
        reconfigure(&cluster, old_leader, &desired).await,
        MembershipStep::TransferLeader
    );
    make_leader(&cluster, next_leader).await;
    assert_eq!(
        reconfigure(&cluster, next_leader, &desired).await,
        MembershipStep::Done
    );
    cluster.crash(old_leader, 0).await;
    cluster.crash(other, 0).await;
    cluster.commit_batch(2).await;
    cluster.wait_for_catch_up(4).await;
    assert_eq!(cluster.applied_batches(4), one_through(2));
}

/// When the only voter moves, none of the current voters will remain, so the new replica is
/// promoted first and then becomes leader.
#[tokio::test(start_paused = true)]
async fn moves_sole_replica() {
    let mut cluster = Cluster::start_with_nodes(1, 32).await;
    cluster.commit_batch(1).await;
    cluster.replace(2, ReplicaId(17)).await;
    let desired = desired_replicas(&[(17, 2)]);
    assert_eq!(
        reconfigure(&cluster, 1, &desired).await,
        MembershipStep::TransferLeader
    );
    assert_eq!(members(&cluster, 1), (vec![1, 17], vec![1, 17]));
    make_leader(&cluster, 2).await;
    assert_eq!(
        reconfigure(&cluster, 2, &desired).await,
        MembershipStep::Done
    );
    cluster.crash(1, 0).await;
    cluster.commit_batch(2).await;
    assert_eq!(cluster.applied_batches(2), one_through(2));
}

/// The leader dies while a new, still unreachable replica is a learner. The next leader completes
/// the change or cancels it.
#[tokio::test(start_paused = true)]
async fn next_leader_resumes_membership_change() {
    for is_canceled in [false, true] {
        let mut cluster = Cluster::start(33).await;
        cluster.commit_batch(1).await;
        let old_leader = cluster.leader().await;
        let leaving_node = old_leader % 3 + 1;
        let remaining_node = (old_leader + 1) % 3 + 1;
        cluster.replace(4, ReplicaId(17)).await;
        cluster.isolate(4);
        let original_replicas = desired_replicas(&[
            (leaving_node, leaving_node),
            (old_leader, old_leader),
            (remaining_node, remaining_node),
        ]);
        let desired = desired_replicas(&[
            (17, 4),
            (old_leader, old_leader),
            (remaining_node, remaining_node),
        ]);
        let step = reconfigure(&cluster, old_leader, &desired).await;
        assert_eq!(step, MembershipStep::AwaitCatchUp(ReplicaId(17)));
        assert!(members(&cluster, old_leader).0.contains(&17));
        cluster.crash(old_leader, usize::MAX).await;
        let next_leader = cluster.leader().await;
        let desired = if is_canceled {
            original_replicas
        } else {
            cluster.heal();
            // The replica that is being removed may have become the leader.
            if next_leader == leaving_node {
                make_leader(&cluster, remaining_node).await;
            }
            desired
        };
        let leader = cluster.leader().await;
        assert_eq!(
            reconfigure(&cluster, leader, &desired).await,
            MembershipStep::Done
        );
    }
}

/// The second replica dies, and a third is added. The dead replica is not promoted even though it
/// was up to date when it died, because if it were a voter, losing the third replica would make the
/// shard unavailable. The third replica can replace it.
#[tokio::test(start_paused = true)]
async fn dead_learner_is_not_promoted_and_can_be_replaced() {
    let mut cluster = Cluster::start_with_nodes(1, 34).await;
    cluster.commit_batch(1).await;
    cluster.replace(2, ReplicaId(17)).await;
    let two_replicas = desired_replicas(&[(1, 1), (17, 2)]);
    assert_eq!(
        reconfigure(&cluster, 1, &two_replicas).await,
        MembershipStep::Done
    );
    cluster.crash(2, 0).await;
    tokio::time::sleep(Timing::LOCAL.election_max * 2).await;
    cluster.replace(3, ReplicaId(18)).await;
    let three_replicas = desired_replicas(&[(1, 1), (17, 2), (18, 3)]);
    let expected_step = MembershipStep::AwaitCatchUp(ReplicaId(17));
    assert_eq!(
        reconfigure(&cluster, 1, &three_replicas).await,
        expected_step
    );
    assert_eq!(members(&cluster, 1), (vec![1, 17, 18], vec![1]));
    let live_replicas = desired_replicas(&[(1, 1), (18, 3)]);
    assert_eq!(
        reconfigure(&cluster, 1, &live_replicas).await,
        MembershipStep::Done
    );
    assert_eq!(members(&cluster, 1), (vec![1, 18], vec![1]));
}
