//! Tests that a leader rejects commands whose feature level is not active, and rejects messages
//! unless a majority of replicas has disk space.

#![allow(clippy::unwrap_used)]

use roost_base::versions::FEATURE_LEVEL;

use super::*;
use crate::testing::{add, leader, limits, replica_config};

/// Starts a leader whose node has the given active feature level.
async fn replica(level: u32) -> Arc<Replica> {
    let group = leader().await;
    let limits = limits();
    let config = ReplicaConfig {
        rules: Arc::new(move || BatchRules {
            limits,
            level,
            shards: 1,
        }),
        ..replica_config(&group)
    };
    Replica::start(group.replica(), config)
}

/// Proposes a command with the given feature level, as another node would. Returns the resulting
/// feature level of the state.
async fn propose(replica: &Replica, feature_level: u32) -> Result<u32, Error> {
    let proposal = Proposal {
        feature_level,
        ..proposal_encoding::encode(add("bob"))
    };
    let request = shard_request::Request::Propose(proposal);
    replica.handle(request).await?;
    Ok(reader(&replica.view()).applied().unwrap().feature_level)
}

#[tokio::test(start_paused = true)]
async fn leader_rejects_command_of_inactive_level() {
    let result = replica(0).await.propose(add("bob")).await;
    assert!(matches!(result, Err(Error::Internal(_))), "{result:?}");
}

/// Messages do not have to wait until every leader has learned that the feature level was raised.
#[tokio::test(start_paused = true)]
async fn leader_adopts_sender_level_if_supported() {
    let replica = replica(0).await;
    assert_eq!(
        propose(&replica, FEATURE_LEVEL).await.unwrap(),
        FEATURE_LEVEL
    );
    let result = propose(&replica, FEATURE_LEVEL + 1).await;
    assert!(matches!(result, Err(Error::Internal(_))), "{result:?}");
}

/// A shard rejects messages only if the disks of its own replicas are full. Other disks in the
/// cluster do not matter.
#[tokio::test(start_paused = true)]
async fn messages_require_disk_space_on_majority_of_voters() {
    let group = leader().await;
    let voter = *group.state().current().members.values().next().unwrap();
    let config = replica_config(&group);
    let peer_health = Arc::clone(&config.peer_health);
    let replica = Replica::start(group.replica(), config);
    let disk_low_reading = clock::HealthReading {
        disk_low: true,
        ..clock::HealthReading::default()
    };
    for other in 10..15 {
        peer_health.record(NodeId::from_random([other; 16]), disk_low_reading, 0);
    }
    assert!(replica.majority_has_disk_space());
    peer_health.record(voter, disk_low_reading, 0);
    assert!(!replica.majority_has_disk_space());
}
