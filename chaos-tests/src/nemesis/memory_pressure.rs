//! Limits a node's memory so that it can allocate almost nothing. The node either keeps running
//! within the limit or is OOM-killed.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use crate::hosts::sandbox;
use roost_test_harness::test_cluster::poll_until;

/// Additional memory that the node may use, including its share of the page cache.
const HEADROOM_BYTES: u64 = 8 << 20;

/// Moves a node into a cgroup with a memory limit.
#[derive(Debug, Default)]
pub struct MemoryLimit {
    node: u16,
    cgroup: Option<PathBuf>,
}

impl MemoryLimit {
    /// Moves the node out of the cgroup, if it is still running, and removes the cgroup. Fails
    /// while the kernel is still cleaning up an OOM-killed process; the caller may retry.
    fn remove_limit(&mut self) -> Result<()> {
        let Some(cgroup) = &self.cgroup else {
            return Ok(());
        };
        let pids = fs::read_to_string(cgroup.join("cgroup.procs"))?;
        for pid in pids.lines() {
            // The process may exit concurrently.
            let _ = fs::write(sandbox::memory_cgroup_root().join("cgroup.procs"), pid);
        }
        fs::remove_dir(cgroup).with_context(|| format!("failed to remove {}", cgroup.display()))?;
        self.cgroup = None;
        Ok(())
    }

    fn read_counter(&self, file: &str) -> Result<u64> {
        let cgroup = self.cgroup.as_ref().context("no memory limit is active")?;
        let text = fs::read_to_string(cgroup.join(file))?;
        text.trim()
            .parse()
            .context("the cgroup file does not contain a number")
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        // Only needed after a failure. The parent process cleans up anything that cannot be removed
        // here.
        let _ = self.remove_limit();
    }
}

impl Fault for MemoryLimit {
    fn description(&self) -> String {
        format!("memory limited to {} MiB of headroom", HEADROOM_BYTES >> 20)
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_leader().await?.0;
            let pid = ctx.cluster.local.node(self.node).pid();
            let pid = pid.context("the node is not running")?;
            ctx.cluster
                .record_fault(format!("memory limit on node {}", self.node));
            let cgroup = sandbox::memory_cgroup_root().join(sandbox::cgroup_name());
            fs::create_dir(&cgroup)
                .with_context(|| format!("failed to create {}", cgroup.display()))?;
            self.cgroup = Some(cgroup.clone());
            fs::write(
                cgroup.join("memory.limit_in_bytes"),
                HEADROOM_BYTES.to_string(),
            )?;
            fs::write(cgroup.join("cgroup.procs"), pid.to_string())?;
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let limit_reached = poll_until(
                EFFECT_TIMEOUT,
                "the node to reach its memory limit",
                async || {
                    let hits = self.read_counter("memory.failcnt")?;
                    Ok((hits > 0).then_some(hits))
                },
            );
            let hits = limit_reached.await?;
            let is_running = ctx.cluster.local.node_mut(self.node).is_running();
            let state = if is_running {
                "it is still running"
            } else {
                "it was OOM-killed"
            };
            Ok(format!(
                "node {} hit its memory limit {hits} times; {state}",
                self.node
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster
                .record_fault(format!("lifting the memory limit on node {}", self.node));
            poll_until(
                EFFECT_TIMEOUT,
                "the memory limit to be removed",
                async || Ok(self.remove_limit().ok()),
            )
            .await?;
            ctx.start(&[self.node])
        })
    }
}
