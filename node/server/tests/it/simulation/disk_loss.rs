//! A node that has lost its disk, in a cluster without other faults.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::cluster::NODES;
use super::scenario::Stage;
use super::{plan, run};

/// Time from the node's start until it has a replica of every shard again.
const WITHIN: Duration = Duration::from_secs(6);
/// The same for a new cluster.
const FOUNDED_WITHIN: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(50);

/// Goal: the new replicas of the node exist as soon as they are ordered, not when the node next reads the placement by
/// chance. Method: in virtual time, for each node in turn, because it matters where the meta shard's leader is.
#[test]
fn an_emptied_node_has_its_replicas_again_within_seconds() {
    run::runtime().block_on(async {
        let stage = Stage::set(plan(1)).await;
        let cluster = &stage.cluster;
        let whole = async || {
            while !cluster.is_whole() {
                sleep(LOOK).await;
            }
        };
        let founded = timeout(FOUNDED_WITHIN, whole()).await;
        founded.expect("a new cluster lacks nothing");
        for number in 0..NODES {
            cluster.crash(number, 0);
            cluster.wipe(number);
            cluster.power_on(number).await;
            let again = timeout(WITHIN, whole()).await;
            assert!(again.is_ok(), "node {number}: {:?}", cluster.lacks());
        }
    });
}
