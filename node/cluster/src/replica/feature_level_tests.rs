//! A leader proposes no command of a level that is not active, and no message without room on a majority of the disks.

#![allow(clippy::unwrap_used)]

use roost_base::versions::FEATURE_LEVEL;

use super::*;
use crate::testing::{add, leader, limits, parts};

/// A leader whose node knows this active level.
async fn replica(level: u32) -> Arc<Replica> {
    let group = leader().await;
    let limits = limits();
    let parts = Parts {
        rules: Arc::new(move || Rules { limits, level }),
        ..parts(&group)
    };
    Replica::start(group.replica(), parts)
}

/// Proposes a command of this level as another node does. Returns the level of the state afterwards.
async fn propose(replica: &Replica, feature_level: u32) -> Result<u32, Error> {
    let proposal = Proposal {
        feature_level,
        ..proposal::encode(add("bob"))
    };
    let request = shard_request::Request::Propose(proposal);
    replica.handle(request).await?;
    Ok(reader(&replica.view()).applied().unwrap().level)
}

#[tokio::test(start_paused = true)]
async fn a_leader_makes_no_command_of_a_level_that_is_not_active() {
    let rejected = replica(0).await.propose(add("bob")).await;
    assert!(matches!(rejected, Err(Error::Internal(_))), "{rejected:?}");
}

/// Goal: messages do not wait until every leader has heard that the level has risen.
#[tokio::test(start_paused = true)]
async fn a_leader_takes_the_level_of_a_sender_if_it_understands_it() {
    let replica = replica(0).await;
    assert_eq!(
        propose(&replica, FEATURE_LEVEL).await.unwrap(),
        FEATURE_LEVEL
    );
    let newer = propose(&replica, FEATURE_LEVEL + 1).await;
    assert!(matches!(newer, Err(Error::Internal(_))), "{newer:?}");
}

/// Goal: a shard rejects messages because of the disks of its own replicas, not because of other disks in the cluster.
#[tokio::test(start_paused = true)]
async fn messages_need_room_at_a_majority_of_the_voters() {
    let group = leader().await;
    let voter = *group.state().now().members.values().next().unwrap();
    let parts = parts(&group);
    let vitals = Arc::clone(&parts.vitals);
    let replica = Replica::start(group.replica(), parts);
    let full = clock::Reading {
        disk_low: true,
        ..clock::Reading::default()
    };
    for other in 10..15 {
        vitals.note(NodeId::from_random([other; 16]), full, 0);
    }
    assert!(replica.majority_has_room());
    vitals.note(voter, full, 0);
    assert!(!replica.majority_has_room());
}
