//! Splits and snapshots on a disk that accepts messages, but has no room for a copy (contract C12).

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::{Fault, FaultContext, FaultFuture, HEALTHY_TIMEOUT};
use roost_test_harness::test_cluster::poll_until;

/// Free space that the fault leaves. It is above the run's reserve of 1%, and below the 6% that a
/// copy must leave.
const FREE_PERCENT: u64 = 4;
const WAITING_METRIC: &str = "roost_storage_waiting_copies";

/// The work that needs space.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// The number of shards doubles.
    Split,
    /// The node loses its store, and needs a snapshot of every shard.
    Snapshot,
}

/// Nearly fills a node's disk, and starts work that copies shards. The work must wait and say why,
/// the node must keep running, and the work must finish once there is space.
#[derive(Debug)]
pub struct NearlyFullDisk {
    work: Work,
    node: u16,
}

impl NearlyFullDisk {
    /// Creates the fault for the given work.
    #[must_use]
    pub fn new(work: Work) -> Self {
        Self { work, node: 0 }
    }

    fn filler(&self, ctx: &FaultContext) -> PathBuf {
        ctx.cluster.local.node(self.node).data_dir().join("filler")
    }

    fn subject(&self) -> &'static str {
        match self.work {
            Work::Split => "split",
            Work::Snapshot => "snapshot",
        }
    }
}

/// Grows a file until at most [`FREE_PERCENT`] of its disk is free.
fn fill(filler: &Path) -> Result<()> {
    let file = fs::File::options().create(true).append(true).open(filler)?;
    let disk = statvfs(filler)?;
    let free_blocks_max = disk.f_blocks * FREE_PERCENT / 100;
    let bytes = disk.f_bavail.saturating_sub(free_blocks_max) * disk.f_frsize;
    if bytes > 0 {
        fallocate(
            &file,
            FallocateFlags::empty(),
            file.metadata()?.len(),
            bytes,
        )?;
    }
    Ok(())
}

impl Fault for NearlyFullDisk {
    fn description(&self) -> String {
        format!("{}s on a nearly full disk", self.subject())
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.bad_disk_node()?;
            ctx.cluster
                .record_fault(format!("{} of node {}", self.description(), self.node));
            match self.work {
                Work::Split => {
                    fill(&self.filler(ctx))?;
                    let target = 2 * ctx.cluster.shards();
                    Ok(ctx.cluster.admin()?.set_shard_target(target).await?)
                }
                Work::Snapshot => {
                    ctx.cluster.kill(self.node).await?;
                    fs::remove_dir_all(ctx.cluster.local.node(self.node).data_dir().join("store"))?;
                    fill(&self.filler(ctx))?;
                    ctx.start(&[self.node])
                }
            }
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let description = format!("a {} to wait for disk space", self.subject());
            let is_reason = |it: &String| it.contains(self.subject()) && it.contains("disk space");
            poll_until(HEALTHY_TIMEOUT, &description, async || {
                fill(&self.filler(ctx))?;
                let waiting = ctx.cluster.metric(self.node, WAITING_METRIC).await;
                let is_counted = waiting.is_ok_and(|count| count > Some(0.0));
                let status = ctx.cluster.admin()?.status().await;
                let problems = status.map(|it| it.problems).unwrap_or_default();
                Ok(problems
                    .into_iter()
                    .map(|it| it.message)
                    .find(is_reason)
                    .filter(|_| is_counted))
            })
            .await
        })
    }

    fn advance<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, bool> {
        Box::pin(async move {
            let is_running = ctx.cluster.local.node_mut(self.node).is_running();
            ensure!(is_running, "node {} has exited", self.node);
            Ok(true)
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster
                .record_fault(format!("space freed on the disk of node {}", self.node));
            fs::remove_file(self.filler(ctx))?;
            if let Work::Split = self.work {
                let target = 2 * ctx.cluster.shards();
                poll_until(HEALTHY_TIMEOUT, "the splits to finish", async || {
                    Ok((super::shard_split::shard_count(ctx).await? == target).then_some(()))
                })
                .await?;
                ctx.cluster.set_shards(target);
            }
            Ok(())
        })
    }
}
