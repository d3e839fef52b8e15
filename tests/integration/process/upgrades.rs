//! Tests for feature level upgrades while a node is down.

use anyhow::{Result, ensure};
use roost_chaos_tests::nemesis::clock_skew;
use roost_chaos_tests::nemesis::clock_skew::ClockSkew;
use roost_test_harness::cli_runner;
use roost_test_harness::cli_runner::Cli;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};

use crate::STEP_TIMEOUT;

const TWO_DAYS_SKEW: ClockSkew = ClockSkew {
    offset_seconds: 2 * 24 * 60 * 60,
    drift_ms_per_second: 0,
};

/// A node that went down after its upgrade can still be rolled back: neither the deadline nor
/// `upgrade finish` raises the feature level.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn feature_level_is_not_raised_while_a_node_is_down() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(1)).await?;
    let level = cluster.admin()?.status().await?.active_level;
    cluster.local.kill_all().await?;
    for node_number in 1..=3 {
        clock_skew::prepare(&mut cluster, node_number)?;
        let env = &mut cluster.local.node_mut(node_number).overrides_mut().env;
        env.insert("ROOST_FAILPOINT_NEXT_LEVEL".into(), "1".into());
    }
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let admin = cluster.admin_via(1)?;
    poll_until(
        STEP_TIMEOUT,
        "the automatic upgrade countdown to start",
        async || Ok((admin.status().await?.auto_upgrade_ms > 0).then_some(())),
    )
    .await?;

    cluster.kill(3).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let cli = cli.with_admin_server(cluster.local.node(1).admin_url());
    let expect_finish_rejected = async || {
        let rejection = poll_until(
            STEP_TIMEOUT,
            "the meta shard to elect a leader",
            async || {
                let output = cli.run(&["upgrade", "finish"]).await?;
                Ok([cli_runner::OK, cli_runner::REJECTED]
                    .contains(&output.code)
                    .then_some(output))
            },
        );
        let rejection = rejection.await?.expect(cli_runner::REJECTED)?;
        ensure!(
            rejection.stderr.contains("start node-3"),
            "{}",
            rejection.stderr
        );
        Ok(())
    };
    for node_number in [1, 2] {
        TWO_DAYS_SKEW.apply(&cluster, node_number)?;
    }
    // Each rejection takes two controller rounds, both after the deadline.
    for _ in 0..3 {
        expect_finish_rejected().await?;
    }
    ensure!(admin.status().await?.active_level == level);

    cluster.restart(3).await?;
    poll_until(STEP_TIMEOUT, "the upgrade to finish", async || {
        Ok(admin.finish_upgrade().await.ok())
    })
    .await?;
    ensure!(admin.status().await?.active_level == level + 1);
    cluster.tear_down().await
}
