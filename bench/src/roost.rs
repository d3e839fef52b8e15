//! Roost under test: three node processes with the shipped configuration, and the resources that they use.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use roost_local::{Certificate, Cluster, Config, Node, free_base_port};

use crate::measurements::ROOST;
use crate::plan::Plan;
use crate::target::Target;
use crate::users::{self, Users};

/// The environment variable that names the binary under test.
const BINARY_ENV: &str = "ROOST_BIN";
/// The metric that counts the syncs of a node's write-ahead log.
const SYNCS_METRIC: &str = "roost_storage_sync_latency_seconds_count";
/// Time for a node to stop on request, before it is killed.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Time-out until the nodes are ready. It is long, because row G measures a start over much data.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Nodes of a cluster, unless more join it.
pub(crate) const NODES: u16 = 3;
/// Settings for loads that few users send.
const UNLIMITED: &str = "[session]\nmessages_per_second = 0\nbytes_per_second = 0\n";
/// How long the certificate for clients is valid.
const CERTIFICATE_DAYS: u32 = 30;

/// A cluster that exists for one run. Dropping it kills the nodes and leaves their data and logs, so that a failure can
/// be investigated. The next run removes them.
pub(crate) struct Roost {
    pub(crate) cluster: Cluster,
    directory: PathBuf,
    pub(crate) certificate: Option<PathBuf>,
}

impl Roost {
    /// Starts an empty cluster, in which users may send without a limit. Deletes what is in its directory.
    ///
    /// # Errors
    /// When no binary is named, or the cluster does not become ready.
    pub(crate) async fn start(plan: &Plan, shards: u32) -> Result<Self> {
        Self::start_with(plan, shards, UNLIMITED).await
    }

    /// The same with these settings instead, as TOML.
    ///
    /// # Errors
    /// As [`Roost::start`].
    pub(crate) async fn start_with(plan: &Plan, shards: u32, toml: &str) -> Result<Self> {
        Self::start_initial_nodes(plan, shards, toml, NODES).await
    }

    /// As [`Roost::start`], with room for more nodes, up to `nodes` in all, that are not started yet.
    ///
    /// # Errors
    /// As [`Roost::start`].
    pub(crate) async fn start_with_spare_nodes(
        plan: &Plan,
        shards: u32,
        nodes: u16,
    ) -> Result<Self> {
        Self::start_initial_nodes(plan, shards, UNLIMITED, nodes).await
    }

    async fn start_initial_nodes(plan: &Plan, shards: u32, toml: &str, nodes: u16) -> Result<Self> {
        let directory = plan.cluster_dir();
        let binary = std::env::var_os(BINARY_ENV)
            .with_context(|| format!("{BINARY_ENV} must name the roost binary to measure"))?;
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        let mut config = Config::new(binary, &directory)
            .nodes(nodes)
            .bootstrap_nodes(NODES)
            .shards(shards)
            .ready_timeout(READY_TIMEOUT)
            .base_port(free_base_port(nodes)?)
            .toml(toml);
        let mut certificate = None;
        if plan.tls {
            fs::create_dir_all(&directory)?;
            let generated = Certificate::generate(&directory, CERTIFICATE_DAYS)?;
            config = config.tls(&generated.certificate, generated.key);
            certificate = Some(generated.certificate);
        }
        let mut cluster = Cluster::prepare(config)?;
        for k in 1..=NODES {
            cluster.node_mut(k).start()?;
        }
        for k in 1..=NODES {
            cluster.node_mut(k).wait_ready().await?;
        }
        Ok(Self {
            cluster,
            directory,
            certificate,
        })
    }

    fn running(&self) -> impl Iterator<Item = &Node> {
        let nodes = self.cluster.nodes().iter();
        nodes.filter(|node| node.pid().is_some())
    }

    /// The addresses for administrators of the nodes that run.
    pub(crate) fn admin_urls(&self) -> Vec<String> {
        self.running().map(Node::admin_url).collect()
    }

    pub(crate) fn target(&self) -> Target {
        Target {
            name: ROOST,
            baseline_protocol: None,
            servers: self.running().map(Node::client_url).collect(),
            certificate: self.certificate.clone(),
            pids: self.running().filter_map(Node::pid).collect(),
        }
    }

    /// Creates accounts.
    ///
    /// # Errors
    /// When an account cannot be created.
    pub(crate) async fn add_users(&self, users: Users) -> Result<()> {
        users::add(&self.admin_urls(), &self.cluster.admin_token()?, users).await
    }

    /// The number of replicas of each message.
    pub(crate) fn replicas(&self) -> f64 {
        f64::from(NODES)
    }

    /// The syncs of all nodes' write-ahead logs since they started.
    ///
    /// # Errors
    /// When a node does not answer.
    pub(crate) async fn syncs(&self) -> Result<f64> {
        self.sum_metric(SYNCS_METRIC).await
    }

    /// The sum of a metric of all nodes.
    ///
    /// # Errors
    /// When a node does not answer, or does not have the metric.
    pub(crate) async fn sum_metric(&self, name: &str) -> Result<f64> {
        let mut sum = 0.0;
        for node in self.running() {
            sum += parse_metric(&node.get("/metrics").await?.body, name)
                .with_context(|| format!("{} has no {name}", node.name()))?;
        }
        Ok(sum)
    }

    /// Bytes of all files of all nodes.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub(crate) fn disk_bytes(&self) -> Result<u64> {
        directory_bytes(&self.directory)
    }

    /// Stops the nodes and removes their data.
    ///
    /// # Errors
    /// When the nodes cannot be stopped.
    pub(crate) async fn stop(mut self) -> Result<()> {
        self.cluster.stop(STOP_GRACE_PERIOD).await?;
        fs::remove_dir_all(&self.directory)?;
        Ok(())
    }
}

fn parse_metric(text: &str, name: &str) -> Option<f64> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    line.rsplit(' ').next()?.parse().ok()
}

fn directory_bytes(path: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => bytes += directory_bytes(&entry.path())?,
            Ok(metadata) => bytes += metadata.len(),
            // The store may remove files during the scan.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_metric_by_name() {
        let text = format!("# HELP {SYNCS_METRIC} x\n{SYNCS_METRIC} 42\nother 7\n");
        assert_eq!(parse_metric(&text, SYNCS_METRIC), Some(42.0));
        assert_eq!(parse_metric(&text, "absent"), None);
    }
}
