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
        self.read_status_kib(k, "VmRSS:")
    }

    /// Highest memory that the process of node `k` has had, in KiB.
    ///
    /// # Errors
    /// When the node does not run.
    pub fn peak_memory_kib(&self, k: u16) -> Result<u64> {
        self.read_status_kib(k, "VmHWM:")
    }

    fn read_status_kib(&self, k: u16, key: &str) -> Result<u64> {
        let pid = self.local.node(k).pid().context("the node does not run")?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let value = status.lines().find_map(|line| line.strip_prefix(key));
        let kib = value.and_then(|rest| rest.split_whitespace().next());
        Ok(kib
            .context("/proc does not give the node's memory")?
            .parse()?)
    }
}
