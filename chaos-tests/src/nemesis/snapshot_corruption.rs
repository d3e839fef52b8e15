//! Corrupts snapshots in transit. TLS must close the connection so that corrupt data never reaches
//! a replica, and the leader must resend the snapshots.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep};

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use crate::hosts::{CorruptionKind, Corruptor};
use roost_test_harness::test_cluster::poll_until;

/// Number of snapshots to corrupt.
const CORRUPTIONS: usize = 3;
/// Initial downtime of the node, longer than the other nodes retain log entries for it. The
/// downtime grows with each attempt until the node needs a snapshot.
const DOWNTIME: Duration = Duration::from_secs(24);
const ATTEMPTS_MAX: u32 = 4;
/// Timeout for a snapshot transfer to start after the node is ready. It is short because a ready
/// node has almost caught up.
const SNAPSHOT_START_TIMEOUT: Duration = Duration::from_secs(3);
const REJECTED_METRIC: &str = "roost_raft_rejected_snapshots_total";
const INSTALLED_METRIC: &str = "roost_raft_installed_snapshots_total";

/// Keeps a node down until the other nodes have purged the log entries that it is missing, then
/// corrupts the snapshots sent to it.
#[derive(Debug)]
pub struct SnapshotCorruption {
    kind: CorruptionKind,
    node: u16,
    corruptor: Option<Arc<Corruptor>>,
}

impl SnapshotCorruption {
    /// Creates the fault with the given kind of corruption.
    #[must_use]
    pub fn new(kind: CorruptionKind) -> Self {
        Self {
            kind,
            node: 0,
            corruptor: None,
        }
    }

    /// Returns the number of snapshots corrupted so far.
    fn corrupted_count(&self) -> usize {
        self.corruptor
            .as_ref()
            .map_or(0, |corruptor| corruptor.applied())
    }

    /// Kills the node, waits, and restarts it. Returns whether a snapshot was sent to it.
    async fn restart_after(&self, ctx: &mut FaultContext, downtime: Duration) -> Result<bool> {
        ctx.cluster
            .record_fault(format!("node {} is down for {downtime:?}", self.node));
        ctx.cluster.local.node_mut(self.node).kill().await?;
        sleep(downtime).await;
        ctx.start(&[self.node])?;
        ctx.cluster.local.wait_ready().await?;
        let deadline = Instant::now() + SNAPSHOT_START_TIMEOUT;
        while self.corrupted_count() == 0 && Instant::now() < deadline {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(self.corrupted_count() > 0)
    }
}

impl Fault for SnapshotCorruption {
    fn description(&self) -> String {
        match self.kind {
            CorruptionKind::BitFlip => "bits flipped in snapshots in transit",
            CorruptionKind::Truncate => "snapshots truncated in transit",
        }
        .to_owned()
    }

    fn is_self_healing(&self) -> bool {
        true
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_node();
            let corruptor = Arc::new(Corruptor::new(
                self.kind,
                CORRUPTIONS,
                ctx.cluster.key_log(),
            ));
            self.corruptor = Some(Arc::clone(&corruptor));
            ctx.hosts.corrupt_snapshots(self.node, corruptor).await?;
            for attempt in 1..=ATTEMPTS_MAX {
                if self.restart_after(ctx, DOWNTIME * attempt).await? {
                    return Ok(());
                }
            }
            anyhow::bail!("node {} never needed a snapshot", self.node)
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let installed_count =
                poll_until(EFFECT_TIMEOUT, "a snapshot to be installed", async || {
                    let installed_count = ctx.cluster.metric(self.node, INSTALLED_METRIC).await;
                    Ok(installed_count.ok().flatten().filter(|count| *count > 0.0))
                });
            let installed_count = installed_count.await?;
            let rejected_count = ctx.cluster.metric(self.node, REJECTED_METRIC).await?;
            ensure!(
                rejected_count.unwrap_or_default() == 0.0,
                "corrupt data reached a replica on node {}",
                self.node
            );
            Ok(format!(
                "snapshots corrupted {} times; no corrupt data reached node {}, which installed \
                 {installed_count} snapshots",
                self.corrupted_count(),
                self.node,
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault("snapshot corruption stopped");
            ctx.hosts.heal().await?;
            ctx.verify_all_links_up().await
        })
    }
}
