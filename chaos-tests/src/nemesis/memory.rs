//! A node that may allocate hardly any more memory. It goes on within the limit, or the kernel kills it.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use crate::hosts::sandbox;
use crate::test_cluster::poll_until;

/// Memory that the node may take in addition, including its share of the page cache.
const HEADROOM_BYTES: u64 = 8 << 20;

/// A control group with a memory limit, into which a node is moved.
#[derive(Debug, Default)]
pub struct MemoryLimit {
    node: u16,
    cgroup: Option<PathBuf>,
}

impl MemoryLimit {
    /// Moves the node out of the control group, if it still runs, and removes the group. Fails while the kernel still cleans
    /// up a process that it killed in the group; the caller may try again.
    fn remove_limit(&mut self) -> Result<()> {
        let Some(cgroup) = &self.cgroup else {
            return Ok(());
        };
        let pids = fs::read_to_string(cgroup.join("cgroup.procs"))?;
        for pid in pids.lines() {
            // The process may end at this moment.
            let _ = fs::write(sandbox::memory_cgroup_root().join("cgroup.procs"), pid);
        }
        fs::remove_dir(cgroup).with_context(|| format!("removing {}", cgroup.display()))?;
        self.cgroup = None;
        Ok(())
    }

    fn read_counter(&self, file: &str) -> Result<u64> {
        let cgroup = self.cgroup.as_ref().context("there is no memory limit")?;
        let text = fs::read_to_string(cgroup.join(file))?;
        text.trim()
            .parse()
            .context("the file of the control group holds no number")
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        // Only needed after a failure. The outer process removes what cannot be removed here.
        let _ = self.remove_limit();
    }
}

impl Fault for MemoryLimit {
    fn description(&self) -> String {
        format!("memory limit: {} MiB more", HEADROOM_BYTES >> 20)
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            self.node = ctx.random_leader().await?.0;
            let pid = ctx.cluster.local.node(self.node).pid();
            let pid = pid.context("no process")?;
            ctx.cluster
                .record_fault(format!("memory limit on node {}", self.node));
            let cgroup = sandbox::memory_cgroup_root().join(sandbox::cgroup_name());
            fs::create_dir(&cgroup).with_context(|| format!("making {}", cgroup.display()))?;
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
            let hit = poll_until(
                EFFECT_TIMEOUT,
                "the node reaches its memory limit",
                async || {
                    let hits = self.read_counter("memory.failcnt")?;
                    Ok((hits > 0).then_some(hits))
                },
            );
            let hits = hit.await?;
            let is_running = ctx.cluster.local.node_mut(self.node).is_running();
            let state = if is_running {
                "it still runs"
            } else {
                "the kernel killed it"
            };
            Ok(format!(
                "node {} reached its memory limit {hits} times; {state}",
                self.node
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster
                .record_fault(format!("no memory limit on node {}", self.node));
            poll_until(EFFECT_TIMEOUT, "the memory limit is removed", async || {
                Ok(self.remove_limit().ok())
            })
            .await?;
            ctx.start(&[self.node])
        })
    }
}
