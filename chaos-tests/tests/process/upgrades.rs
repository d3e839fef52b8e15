//! The feature level while a node is down.

use anyhow::{Result, ensure};
use roost_chaos_tests::cli::{self, Cli};
use roost_chaos_tests::nemesis::clock::{self, Wrong};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until};

use crate::LIMIT;

const TWO_DAYS: Wrong = Wrong {
    ahead: 2 * 24 * 60 * 60,
    gains_ms: 0,
};

/// Goal: a node that went down after its upgrade can still roll back. Method: upgrade all nodes,
/// kill one, and advance the clocks. Neither the deadline nor `upgrade finish` raises the level.
#[tokio::test]
async fn the_level_does_not_rise_while_a_node_is_down() -> Result<()> {
    let mut cluster = TestCluster::start(Setup::nodes(3).shards(1)).await?;
    let level = cluster.admin()?.status().await?.active_level;
    cluster.local.kill_all().await?;
    for k in 1..=3 {
        clock::prepare(&mut cluster, k)?;
        let env = &mut cluster.local.node_mut(k).overrides_mut().env;
        env.insert("ROOST_FAILPOINT_NEXT_LEVEL".into(), "1".into());
    }
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let admin = cluster.admin_through(1)?;
    until(LIMIT, "the countdown", async || {
        Ok((admin.status().await?.auto_upgrade_ms > 0).then_some(()))
    })
    .await?;

    cluster.kill(3).await?;
    let cli = Cli::new(&cluster.local, cluster.directory())?;
    let cli = cli.admin_through(cluster.local.node(1).admin_url());
    let finish = async || {
        let rejected = until(LIMIT, "a leader of meta", async || {
            let output = cli.run(&["upgrade", "finish"]).await?;
            Ok([cli::OK, cli::REJECTED]
                .contains(&output.code)
                .then_some(output))
        });
        let rejected = rejected.await?.expect(cli::REJECTED)?;
        ensure!(
            rejected.stderr.contains("start node-3"),
            "{}",
            rejected.stderr
        );
        Ok(())
    };
    for k in [1, 2] {
        TWO_DAYS.tell(&cluster, k)?;
    }
    // Each rejection takes two rounds of the controller, in which the deadline has passed.
    for _ in 0..3 {
        finish().await?;
    }
    ensure!(admin.status().await?.active_level == level);

    cluster.restart(3).await?;
    until(LIMIT, "the upgrade ends", async || {
        Ok(admin.finish_upgrade().await.ok())
    })
    .await?;
    ensure!(admin.status().await?.active_level == level + 1);
    cluster.forget().await
}
