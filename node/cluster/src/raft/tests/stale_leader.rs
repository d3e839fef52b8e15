//! Tests for a leader that is partitioned from its followers but has not noticed yet.

use std::collections::BTreeSet;
use std::time::Duration;

use roost_base::ids::UserId;

use super::cluster_fixture::Cluster;
use crate::blobs::BlobId;
use crate::replica::Replica;
use crate::testing::replica_config;

/// The other replicas may already have elected a new leader that accepted the file.
#[tokio::test(start_paused = true)]
async fn stale_leader_does_not_report_files_as_orphans() {
    let cluster = Cluster::start(1).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let replica = Replica::start(group.replica(), replica_config(&group));
    let file = BlobId::generate(&UserId::parse("bob").unwrap());

    cluster.isolate(leader);
    assert!(replica.is_serving());
    let orphans = replica.find_orphan_media(BTreeSet::from([file])).await;
    assert!(orphans.is_err(), "{orphans:?}");
}
