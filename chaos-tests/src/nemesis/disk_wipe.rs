//! Replaces a node's disk with an empty one. The node must not rejoin under its former identity.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::poll_until;

/// Metric for the Raft role of each of a node's replicas.
const ROLE_METRIC: &str = "roost_raft_role";

/// Restarts a node on an empty disk. Healing puts the old disk back.
#[derive(Debug, Default)]
pub struct DiskWipe {
    node: u16,
}

impl DiskWipe {
    fn saved_dir(&self, ctx: &FaultContext) -> PathBuf {
        ctx.cluster.directory().join(format!("old-{}", self.node))
    }

    /// Checks that the node is not ready and has no replicas, so it cannot vote.
    async fn check_excluded(&self, ctx: &FaultContext) -> Result<()> {
        let response = ctx.cluster.local.node(self.node).get("/readyz").await?;
        ensure!(
            response.status != 200,
            "the wiped node reports that it is ready"
        );
        let role = ctx.cluster.metric(self.node, ROLE_METRIC).await?;
        ensure!(role.unwrap_or(0.0) == 0.0, "the wiped node has a replica");
        Ok(())
    }

    /// Moves the contents of one directory to another.
    fn move_all(from: &Path, to: &Path) -> Result<()> {
        let status = std::process::Command::new("cp")
            .arg("-a")
            .arg(from.join("."))
            .arg(to)
            .status()?;
        ensure!(status.success(), "failed to copy {}", from.display());
        for entry in fs::read_dir(from)? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(path)?
            } else {
                fs::remove_file(path)?
            }
        }
        Ok(())
    }
}

impl Fault for DiskWipe {
    fn description(&self) -> String {
        "node restarted with a wiped disk".to_owned()
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.bad_disk_node()?;
            ctx.cluster
                .record_fault(format!("disk of node {} wiped", self.node));
            let saved_dir = self.saved_dir(ctx);
            let node = ctx.cluster.local.node_mut(self.node);
            node.kill().await?;
            fs::create_dir_all(&saved_dir)?;
            Self::move_all(&node.data_dir(), &saved_dir)?;
            node.start()?;
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let node = ctx.cluster.local.node(self.node);
            let reason = poll_until(
                EFFECT_TIMEOUT,
                "the wiped node to report why it is not ready",
                async || {
                    let Ok(response) = node.get("/readyz").await else {
                        return Ok(None);
                    };
                    ensure!(
                        response.status != 200,
                        "the wiped node reports that it is ready"
                    );
                    let reason = response.body.trim().to_owned();
                    // Every node reports that it is starting during startup, so ignore that reason.
                    Ok(Some(reason)
                        .filter(|reason| !reason.is_empty() && !reason.contains("is starting")))
                },
            );
            let reason = reason.await?;
            self.check_excluded(ctx).await?;
            Ok(format!(
                "node {} is not ready and has no voting replicas: {reason}",
                self.node
            ))
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            self.check_excluded(ctx).await?;
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            let saved_dir = self.saved_dir(ctx);
            let node = ctx.cluster.local.node_mut(self.node);
            node.kill().await?;
            let directory = node.data_dir();
            let discard_dir = ctx.cluster.directory().join("discarded");
            fs::create_dir_all(&discard_dir)?;
            Self::move_all(&directory, &discard_dir)?;
            Self::move_all(&saved_dir, &directory)?;
            fs::remove_dir_all(discard_dir)?;
            ctx.start(&[self.node])
        })
    }
}
