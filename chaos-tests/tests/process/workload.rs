//! Many users at once, without faults.

use anyhow::{Result, ensure};
use roost_chaos_tests::test_cluster::{Setup, TestCluster};
use roost_chaos_tests::workload::{self, Plan};

use crate::{ANN, BOB, CAROL, LIMIT};

/// Goal: conversations in both directions between users with several devices, which go online and offline, keep every
/// promise. Method: run the seeded workload on three nodes and check its history.
#[tokio::test]
async fn an_ordinary_day_keeps_every_promise() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3).alone()).await?;
    let mut cast = Vec::new();
    for (user, device) in [
        (ANN, "phone"),
        (ANN, "laptop"),
        (BOB, "phone"),
        (BOB, "laptop"),
        (CAROL, "phone"),
    ] {
        cast.push(cluster.add_device(user, device).await?);
    }
    let plan = Plan {
        seed: 1,
        messages: 300,
        pipeline: 32,
        clients: 3,
        limit: LIMIT,
    };
    let totals = workload::run(&cluster.history, &cluster.servers(), &cast, plan).await?;
    ensure!(totals.accepted == 1500, "{totals:?}");
    cluster.pass().await
}
