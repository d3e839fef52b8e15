//! Memory usage of a node, as reported by the kernel.

use std::fs;

use anyhow::{Context as _, Result};

use super::TestCluster;

impl TestCluster {
    /// Returns a node's resident memory, in KiB.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn memory_kib(&self, node: u16) -> Result<u64> {
        self.read_status_kib(node, "VmRSS:")
    }

    /// Returns the peak resident memory of a node's process, in KiB.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn peak_memory_kib(&self, node: u16) -> Result<u64> {
        self.read_status_kib(node, "VmHWM:")
    }

    fn read_status_kib(&self, node: u16, key: &str) -> Result<u64> {
        let pid = self
            .local
            .node(node)
            .pid()
            .context("the node is not running")?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let value = status.lines().find_map(|line| line.strip_prefix(key));
        let kib = value.and_then(|rest| rest.split_whitespace().next());
        Ok(kib
            .context("/proc does not report the node's memory usage")?
            .parse()?)
    }
}
