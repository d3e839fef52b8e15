//! Slows down disk syncs on all nodes while a leader is killed.
//!
//! Votes are synced to disk, so each election involves several slow syncs. A node built with
//! debug assertions reads the delay from a file on every sync
//! (`roost_base::failpoints::sync_delay`).

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::process::{Kill, KillTarget};
use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::{TestCluster, poll_until};

/// Delay added to each sync, longer than openraft's vote timeout.
const DELAY_MS: u64 = 250;
/// Node metrics for the total duration and the number of syncs.
const SYNC_SECONDS_METRIC: &str = "roost_storage_sync_latency_seconds_sum";
const SYNC_COUNT_METRIC: &str = "roost_storage_sync_latency_seconds_count";

/// Configures all nodes to read their sync delay from a file. Call this before they start. The
/// initial delay is 0.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn prepare(cluster: &mut TestCluster) -> Result<()> {
    set_delay(cluster, 0)?;
    let file = delay_file(cluster);
    for node_number in 1..=cluster.local.nodes().len() as u16 {
        let env = &mut cluster.local.node_mut(node_number).overrides_mut().env;
        env.insert("ROOST_FAILPOINT_SYNCS".into(), file.clone().into());
    }
    Ok(())
}

fn set_delay(cluster: &TestCluster, delay_ms: u64) -> Result<()> {
    // Replace the file atomically, because a node may be reading it.
    let temp_file = delay_file(cluster).with_extension("tmp");
    fs::write(&temp_file, delay_ms.to_string())?;
    Ok(fs::rename(temp_file, delay_file(cluster))?)
}

fn delay_file(cluster: &TestCluster) -> PathBuf {
    cluster.directory().join("sync-delay")
}

/// Delays syncs on all nodes, then kills a leader.
#[derive(Debug)]
pub struct SlowSyncs {
    kill: Kill,
}

impl Default for SlowSyncs {
    fn default() -> Self {
        Self {
            kill: Kill::new(KillTarget::Leader),
        }
    }
}

impl Fault for SlowSyncs {
    fn description(&self) -> String {
        format!(
            "each sync takes {DELAY_MS} ms longer on all nodes, and {}",
            self.kill.description()
        )
    }

    fn targets(&self) -> Vec<u16> {
        self.kill.targets()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster
                .record_fault(format!("each sync takes {DELAY_MS} ms longer"));
            set_delay(&ctx.cluster, DELAY_MS)?;
            for node_number in 1..=ctx.nodes() {
                wait_for_slow_syncs(ctx, node_number).await?;
            }
            self.kill.inject(ctx).await
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let kill_evidence = self.kill.verify(ctx).await?;
            let dead_nodes = self.kill.targets();
            for user in &ctx.users {
                ctx.wait_for_other_leader(user, &dead_nodes).await?;
            }
            Ok(format!(
                "all nodes report syncs slower than {DELAY_MS} ms; {kill_evidence}; other nodes \
                 took over"
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault("syncs are no longer delayed");
            set_delay(&ctx.cluster, 0)?;
            self.kill.heal(ctx).await
        })
    }
}

/// Waits until the node's own metrics show slow syncs.
async fn wait_for_slow_syncs(ctx: &FaultContext, node_number: u16) -> Result<()> {
    let read_metrics = async || -> Result<(f64, f64)> {
        let seconds = ctx
            .cluster
            .metric(node_number, SYNC_SECONDS_METRIC)
            .await?
            .unwrap_or_default();
        let syncs = ctx
            .cluster
            .metric(node_number, SYNC_COUNT_METRIC)
            .await?
            .unwrap_or_default();
        Ok((seconds, syncs))
    };
    let (seconds, syncs) = read_metrics().await?;
    let description = format!("node {node_number} to report slow syncs");
    poll_until(EFFECT_TIMEOUT, &description, async || {
        let (seconds_now, syncs_now) = read_metrics().await?;
        let count = syncs_now - syncs;
        let is_slow = count >= 2.0 && (seconds_now - seconds) * 1_000.0 >= count * DELAY_MS as f64;
        Ok(is_slow.then_some(()))
    })
    .await
    .context(
        "the metrics do not show slow syncs; is the node a release build, which has no failpoints?",
    )
}
