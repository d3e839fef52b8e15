//! A leader proposes no command of a level that is not active, and no message without room on a majority of the disks.

#![allow(clippy::unwrap_used)]

use roost_base::versions::FEATURE_LEVEL;

use super::*;
use crate::testing::{add, leader, limits, replica_config};

/// A leader whose node knows this active level.
async fn replica(level: u32) -> Arc<Replica> {
    let group = leader().await;
    let limits = limits();
    let parts = ReplicaConfig {
        rules: Arc::new(move || BatchRules { limits, level }),
        ..replica_config(&group)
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
async fn leader_rejects_command_of_inactive_level() {
    let rejected = replica(0).await.propose(add("bob")).await;
    assert!(matches!(rejected, Err(Error::Internal(_))), "{rejected:?}");
}

/// Goal: messages do not wait until every leader has heard that the level has risen.
#[tokio::test(start_paused = true)]
async fn leader_adopts_sender_level_if_supported() {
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
async fn messages_require_disk_space_on_majority_of_voters() {
    let group = leader().await;
    let voter = *group.state().current().members.values().next().unwrap();
    let parts = replica_config(&group);
    let peer_health = Arc::clone(&parts.peer_health);
    let replica = Replica::start(group.replica(), parts);
    let full = clock::HealthReading {
        disk_low: true,
        ..clock::HealthReading::default()
    };
    for other in 10..15 {
        peer_health.record(NodeId::from_random([other; 16]), full, 0);
    }
    assert!(replica.majority_has_disk_space());
    peer_health.record(voter, full, 0);
    assert!(!replica.majority_has_disk_space());
}
