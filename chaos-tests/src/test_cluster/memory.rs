//! Memory of a node, as the kernel counts it.

use std::fs;

use anyhow::{Context as _, Result};

use super::TestCluster;

impl TestCluster {
    /// Current memory of node `k`, in KiB.
    ///
    /// # Errors
    /// When the node does not run.
    pub fn memory_kib(&self, k: u16) -> Result<u64> {
        self.memory(k, "VmRSS:")
    }

    /// Highest memory that the process of node `k` has had, in KiB.
    ///
    /// # Errors
    /// When the node does not run.
    pub fn highest_memory_kib(&self, k: u16) -> Result<u64> {
        self.memory(k, "VmHWM:")
    }

    fn memory(&self, k: u16, line: &str) -> Result<u64> {
        let pid = self.local.node(k).pid().context("the node does not run")?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let found = status.lines().find_map(|text| text.strip_prefix(line));
        let kib = found.and_then(|rest| rest.split_whitespace().next());
        Ok(kib
            .context("/proc does not give the node's memory")?
            .parse()?)
    }
}
