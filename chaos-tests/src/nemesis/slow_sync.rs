//! Slow syncs on all nodes at once, while a leader is killed.
//!
//! Votes are synced, so each election takes several slow syncs. A node built with the feature `failpoints` reads from a file,
//! at each sync, how long to delay it (`roost_base::failpoints::sync_delay`).

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::process::{Kill, Victims};
use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::test_cluster::{TestCluster, until};

/// Delay of each sync: longer than openraft waits for a vote.
const DELAY_MS: u64 = 250;
/// Metrics of the node: total duration of its syncs, and their number.
const SECONDS: &str = "roost_storage_sync_latency_seconds_sum";
const SYNCS: &str = "roost_storage_sync_latency_seconds_count";

/// Lets all nodes read the delay of their syncs from a file, before they start. The delay begins at 0.
///
/// # Errors
/// When the file cannot be written.
pub fn prepare(cluster: &mut TestCluster) -> Result<()> {
    tell(cluster, 0)?;
    let file = file(cluster);
    for k in 1..=cluster.local.nodes().len() as u16 {
        let env = &mut cluster.local.node_mut(k).overrides_mut().env;
        env.insert("ROOST_FAILPOINT_SYNCS".into(), file.clone().into());
    }
    Ok(())
}

fn tell(cluster: &TestCluster, delay_ms: u64) -> Result<()> {
    // Replace the file atomically, because a node may be reading it.
    let draft = file(cluster).with_extension("draft");
    fs::write(&draft, delay_ms.to_string())?;
    Ok(fs::rename(draft, file(cluster))?)
}

fn file(cluster: &TestCluster) -> PathBuf {
    cluster.directory().join("sync-delay")
}

/// See the module.
#[derive(Debug)]
pub struct SlowDisks {
    kill: Kill,
}

impl Default for SlowDisks {
    fn default() -> Self {
        Self {
            kill: Kill::of(Victims::Leader),
        }
    }
}

impl Fault for SlowDisks {
    fn name(&self) -> String {
        format!(
            "each sync takes {DELAY_MS} ms longer on all nodes, and {}",
            self.kill.name()
        )
    }

    fn victims(&self) -> Vec<u16> {
        self.kill.victims()
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field
                .cluster
                .fault(format!("each sync takes {DELAY_MS} ms longer"));
            tell(&field.cluster, DELAY_MS)?;
            for k in 1..=field.nodes() {
                wait_slow(field, k).await?;
            }
            self.kill.inject(field).await
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let killed = self.kill.prove(field).await?;
            let dead = self.kill.victims();
            for user in &field.users {
                field.wait_other_leader(user, &dead).await?;
            }
            Ok(format!(
                "all nodes measure syncs of over {DELAY_MS} ms; {killed}; other nodes lead"
            ))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field.cluster.fault("syncs are no longer delayed");
            tell(&field.cluster, 0)?;
            self.kill.heal(field).await
        })
    }
}

/// Waits until the node's own metrics show slow syncs.
async fn wait_slow(field: &Field, k: u16) -> Result<()> {
    let read = async || -> Result<(f64, f64)> {
        let seconds = field.cluster.metric(k, SECONDS).await?.unwrap_or_default();
        let syncs = field.cluster.metric(k, SYNCS).await?.unwrap_or_default();
        Ok((seconds, syncs))
    };
    let (seconds, syncs) = read().await?;
    let what = format!("node {k} measures slow syncs");
    until(EFFECT_LIMIT, &what, async || {
        let (seconds_now, syncs_now) = read().await?;
        let count = syncs_now - syncs;
        let is_slow = count >= 2.0 && (seconds_now - seconds) * 1_000.0 >= count * DELAY_MS as f64;
        Ok(is_slow.then_some(()))
    })
    .await
    .context("its metrics do not show them; is the node built with the feature `failpoints`?")
}
