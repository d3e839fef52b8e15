//! Tests for a cluster whose disks are all slow.

use std::fs;

use anyhow::{Result, ensure};
use roost_client::{Client, SendOptions};
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};

use crate::{ANN, BOB, STEP_TIMEOUT};

/// If every sync takes longer than the limit for a hung disk, the nodes get used to it and keep
/// accepting messages (contract C8).
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn uniformly_slow_disks_are_not_treated_as_hung() -> Result<()> {
    let mut cluster = TestCluster::prepare(Setup::nodes(3).shards(1), |config| config)?;
    let delay_file = cluster.directory().join("sync-delay");
    let set_delay = |milliseconds: &str| {
        // Replace the file atomically, because a node may be reading it.
        let temp_file = delay_file.with_extension("tmp");
        fs::write(&temp_file, milliseconds).and_then(|()| fs::rename(&temp_file, &delay_file))
    };
    set_delay("0")?;
    for node_number in 1..=3 {
        let env = &mut cluster.local.node_mut(node_number).overrides_mut().env;
        env.insert("ROOST_FAILPOINT_SYNCS".into(), delay_file.clone().into());
    }
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = Client::connect(cluster.client_options(&cluster.add_device(ANN, "phone").await?))?;
    cluster.add_device(BOB, "phone").await?;
    let send_and_count_stalls = async || {
        for _ in 0..3 {
            let send = async { ann.send(BOB, "x", SendOptions::default()).await?.await };
            let response = with_timeout(STEP_TIMEOUT, "a response", send).await??;
            ensure!(response.error.is_none(), "{response:?}");
        }
        let mut stalls = Vec::new();
        for node_number in 1..=3 {
            let metric = cluster.metric(node_number, "roost_storage_sync_stalls_total");
            stalls.push(metric.await?);
        }
        Ok(stalls)
    };

    set_delay("700")?;
    let at_first = send_and_count_stalls().await?;
    let later = send_and_count_stalls().await?;
    ensure!(later == at_first, "stalls: {at_first:?}, then {later:?}");
    set_delay("0")?;
    cluster.finish().await
}
