//! The feature level while a node is down.

use anyhow::{Result, ensure};
use roost_chaos_tests::cli::{self, Cli};
use roost_chaos_tests::nemesis::clock::{self, Wrong};
use roost_chaos_tests::test_cluster::{Lab, Setup, until};

use crate::LIMIT;

const TWO_DAYS: Wrong = Wrong {
    ahead: 2 * 24 * 60 * 60,
    gains_ms: 0,
};

/// Goal: a node that went down after its upgrade can still roll back. Method: upgrade all nodes,
/// kill one, and advance the clocks. Neither the deadline nor `upgrade finish` raises the level.
#[tokio::test]
async fn the_level_does_not_rise_while_a_node_is_down() -> Result<()> {
    let mut lab = Lab::start(Setup::nodes(3).shards(1)).await?;
    let level = lab.admin()?.status().await?.active_level;
    lab.cluster.kill_all().await?;
    for k in 1..=3 {
        clock::prepare(&mut lab, k)?;
        let env = &mut lab.cluster.node_mut(k).overrides_mut().env;
        env.insert("ROOST_FAILPOINT_NEXT_LEVEL".into(), "1".into());
    }
    lab.cluster.start_all()?;
    lab.cluster.wait_ready().await?;
    let admin = lab.admin_through(1)?;
    until(LIMIT, "the countdown", async || {
        Ok((admin.status().await?.level_rises_ms > 0).then_some(()))
    })
    .await?;

    lab.kill(3).await?;
    let cli = Cli::new(&lab.cluster, lab.directory())?;
    let cli = cli.admin_through(lab.cluster.node(1).admin_url());
    let finish = async || {
        let refused = until(LIMIT, "a leader of meta", async || {
            let output = cli.run(&["upgrade", "finish"]).await?;
            Ok([cli::OK, cli::REFUSED]
                .contains(&output.code)
                .then_some(output))
        });
        let refused = refused.await?.expect(cli::REFUSED)?;
        ensure!(
            refused.stderr.contains("start node-3"),
            "{}",
            refused.stderr
        );
        Ok(())
    };
    for k in [1, 2] {
        TWO_DAYS.tell(&lab, k)?;
    }
    // Each refusal takes two rounds of the controller, in which the deadline has passed.
    for _ in 0..3 {
        finish().await?;
    }
    ensure!(admin.status().await?.active_level == level);

    lab.restart(3).await?;
    until(LIMIT, "the upgrade ends", async || {
        Ok(admin.finish_upgrade().await.ok())
    })
    .await?;
    ensure!(admin.status().await?.active_level == level + 1);
    lab.forget().await
}
