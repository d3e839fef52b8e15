//! Tests a workload of many concurrent users, without injected faults.

use anyhow::{Result, ensure};
use roost_chaos_tests::workload::{self, WorkloadConfig};
use roost_test_harness::test_cluster::{Setup, TestCluster};

use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

/// All guarantees hold for two-way conversations between users with several devices that go online
/// and offline. Runs the seeded workload on three nodes, and checks its history.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn fault_free_workload_upholds_all_guarantees() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3)).await?;
    let mut participants = Vec::new();
    for (user, device) in [
        (ANN, "phone"),
        (ANN, "laptop"),
        (BOB, "phone"),
        (BOB, "laptop"),
        (CAROL, "phone"),
    ] {
        participants.push(cluster.add_device(user, device).await?);
    }
    let plan = WorkloadConfig {
        seed: 1,
        messages: 300,
        pipeline_depth: 32,
        clients: 3,
        timeout: STEP_TIMEOUT,
    };
    let totals = workload::run(&cluster.history, &cluster.servers(), &participants, plan).await?;
    ensure!(totals.accepted == 1500, "{totals:?}");
    cluster.finish().await
}
