//! Tests for a leader whose disk is stalled.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use super::*;
use crate::testing::{add, leader, node, replica_config};

fn add_bob() -> shard_request::Request {
    shard_request::Request::Propose(proposal_encoding::encode(add("bob")))
}

/// While a leader's disk is stalled, pending and new requests fail immediately, so that their
/// callers try another node. Regression: sends waited for the disk long after another node had
/// become leader. A paused proposal stands in for one whose sync never returns.
#[tokio::test(start_paused = true)]
async fn leader_with_stalled_disk_fails_requests_immediately() {
    let (stalled_sender, disk_stalled) = watch::channel(false);
    let group = leader().await;
    let config = ReplicaConfig {
        disk_stalled,
        ..replica_config(&group)
    };
    let replica = Replica::start(group.replica(), config);
    let mut current_leader = replica.leader();
    current_leader
        .wait_for(|leader| *leader == Some(node(1)))
        .await
        .unwrap();

    replica.proposer.set_paused(true);
    let pending = Arc::clone(&replica);
    let pending = tokio::spawn(async move { pending.handle(add_bob()).await });
    tokio::task::yield_now().await;
    let started = tokio::time::Instant::now();
    stalled_sender.send(true).unwrap();
    let response = pending.await.unwrap();
    assert!(matches!(response, Err(Error::Unknown)), "{response:?}");
    let response = replica.handle(add_bob()).await;
    assert!(matches!(response, Err(Error::Unknown)), "{response:?}");
    assert_eq!(started.elapsed(), Duration::ZERO);
    current_leader.wait_for(Option::is_none).await.unwrap();
    assert!(!replica.is_serving());

    stalled_sender.send(false).unwrap();
    replica.proposer.set_paused(false);
    current_leader
        .wait_for(|leader| *leader == Some(node(1)))
        .await
        .unwrap();
    replica.handle(add_bob()).await.unwrap();
}
