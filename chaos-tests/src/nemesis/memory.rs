//! A node that may allocate hardly any more memory. It goes on within the limit, or the kernel kills it.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::hosts::sandbox;
use crate::test_cluster::until;

/// Memory that the node may take in addition, including its share of the page cache.
const MORE_BYTES: u64 = 8 << 20;

/// A control group with a memory limit, into which a node is moved.
#[derive(Debug, Default)]
pub struct MemoryLimit {
    node: u16,
    group: Option<PathBuf>,
}

impl MemoryLimit {
    /// Moves the node out of the control group, if it still runs, and removes the group. Fails while the kernel still cleans
    /// up a process that it killed in the group; the caller may try again.
    fn lift(&mut self) -> Result<()> {
        let Some(group) = &self.group else {
            return Ok(());
        };
        let inside = fs::read_to_string(group.join("cgroup.procs"))?;
        for process in inside.lines() {
            // The process may end at this moment.
            let _ = fs::write(sandbox::memory_groups().join("cgroup.procs"), process);
        }
        fs::remove_dir(group).with_context(|| format!("removing {}", group.display()))?;
        self.group = None;
        Ok(())
    }

    fn count(&self, file: &str) -> Result<u64> {
        let group = self.group.as_ref().context("there is no memory limit")?;
        let text = fs::read_to_string(group.join(file))?;
        text.trim()
            .parse()
            .context("the file of the control group holds no number")
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        // Only needed after a failure. The outer process removes what cannot be removed here.
        let _ = self.lift();
    }
}

impl Fault for MemoryLimit {
    fn name(&self) -> String {
        format!("memory limit: {} MiB more", MORE_BYTES >> 20)
    }

    fn victims(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.node = field.any_leader().await?.0;
            let process = field.cluster.local.node(self.node).pid();
            let process = process.context("no process")?;
            field
                .cluster
                .fault(format!("memory limit on node {}", self.node));
            let group = sandbox::memory_groups().join(sandbox::group_name());
            fs::create_dir(&group).with_context(|| format!("making {}", group.display()))?;
            self.group = Some(group.clone());
            fs::write(group.join("memory.limit_in_bytes"), MORE_BYTES.to_string())?;
            fs::write(group.join("cgroup.procs"), process.to_string())?;
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let hit = until(
                EFFECT_LIMIT,
                "the node reaches its memory limit",
                async || {
                    let hits = self.count("memory.failcnt")?;
                    Ok((hits > 0).then_some(hits))
                },
            );
            let hits = hit.await?;
            let lives = field.cluster.local.node_mut(self.node).is_running();
            let state = if lives {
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

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field
                .cluster
                .fault(format!("no memory limit on node {}", self.node));
            until(EFFECT_LIMIT, "the memory limit is removed", async || {
                Ok(self.lift().ok())
            })
            .await?;
            field.start(&[self.node])
        })
    }
}
