//! Roost under test: three node processes with the default configuration, and their resource usage.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use roost_dev_cluster::{Certificate, Cluster, Config, Node, free_base_port};

use crate::measurements::ROOST;
use crate::scenario_options::ScenarioOptions;
use crate::target::Target;
use crate::users::{self, Users};

/// Environment variable with the path of the binary under test.
pub(crate) const BINARY_ENV: &str = "ROOST_BIN";
/// Metric that counts the syncs of a node's write-ahead log.
const SYNCS_METRIC: &str = "roost_storage_sync_latency_seconds_count";
/// Time that a node gets to stop gracefully before it is killed.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Timeout for the nodes to become ready, even with a thousand shards.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Default number of nodes in a cluster.
pub(crate) const NODES: u16 = 3;
/// Settings that disable rate limits, for loads sent by only a few users.
pub(crate) const NO_RATE_LIMITS: &str =
    "[session]\nmessages_per_second = 0\nbytes_per_second = 0\n";
/// Validity period of the certificate presented to clients.
const CERTIFICATE_DAYS: u32 = 30;

/// A cluster that lives for one run. Dropping it kills the nodes but keeps their data and logs for
/// debugging. The next run removes them.
pub(crate) struct Roost {
    pub(crate) cluster: Cluster,
    pub(crate) directory: PathBuf,
    pub(crate) certificate: Option<PathBuf>,
}

impl Roost {
    /// Starts an empty cluster without per-user rate limits, after clearing its directory.
    ///
    /// # Errors
    /// Fails if no binary is specified or the cluster does not become ready.
    pub(crate) async fn start(options: &ScenarioOptions, shards: u32) -> Result<Self> {
        Self::start_with(options, shards, NO_RATE_LIMITS).await
    }

    /// Like [`Roost::start`], but with the given TOML settings.
    ///
    /// # Errors
    /// Same as [`Roost::start`].
    pub(crate) async fn start_with(
        options: &ScenarioOptions,
        shards: u32,
        toml: &str,
    ) -> Result<Self> {
        Self::start_nodes(options, shards, NODES, |config| config.toml(toml)).await
    }

    /// Like [`Roost::start_with`], but the cluster has only one node.
    ///
    /// # Errors
    /// Same as [`Roost::start`].
    pub(crate) async fn start_single_node(options: &ScenarioOptions, toml: &str) -> Result<Self> {
        Self::start_nodes(options, options.shards, 1, |config| config.toml(toml)).await
    }

    /// Like [`Roost::start_with`], but `configure` can change any part of the configuration.
    ///
    /// # Errors
    /// Same as [`Roost::start`].
    pub(crate) async fn start_configured(
        options: &ScenarioOptions,
        configure: impl FnOnce(Config) -> Config,
    ) -> Result<Self> {
        Self::start_nodes(options, options.shards, NODES, configure).await
    }

    /// Like [`Roost::start_configured`], with this number of shards and nodes.
    ///
    /// # Errors
    /// Same as [`Roost::start`].
    pub(crate) async fn start_nodes(
        options: &ScenarioOptions,
        shards: u32,
        nodes: u16,
        configure: impl FnOnce(Config) -> Config,
    ) -> Result<Self> {
        let directory = options.cluster_dir();
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        let mut config = configure(Config::new(binary()?, &directory))
            .nodes(nodes)
            .shards(shards)
            .ready_timeout(READY_TIMEOUT)
            .base_port(free_base_port(nodes)?);
        let mut certificate = None;
        if options.tls {
            fs::create_dir_all(&directory)?;
            let generated = Certificate::generate(&directory, CERTIFICATE_DAYS)?;
            config = config.tls(&generated.certificate, generated.key);
            certificate = Some(generated.certificate);
        }
        let mut cluster = Cluster::prepare(config)?;
        cluster.start_all()?;
        cluster.wait_ready().await?;
        Ok(Self {
            cluster,
            directory,
            certificate,
        })
    }

    fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        let nodes = self.cluster.nodes().iter();
        nodes.filter(|node| node.pid().is_some())
    }

    /// Returns the admin URLs of the running nodes.
    pub(crate) fn admin_urls(&self) -> Vec<String> {
        self.running_nodes().map(Node::admin_url).collect()
    }

    pub(crate) fn target(&self) -> Target {
        Target {
            name: ROOST,
            baseline_protocol: None,
            servers: self.running_nodes().map(Node::client_url).collect(),
            certificate: self.certificate.clone(),
            pids: self.running_nodes().filter_map(Node::pid).collect(),
        }
    }

    /// Like [`Roost::target`], for sessions over WebSocket.
    pub(crate) fn websocket_target(&self) -> Target {
        let url = |node: &Node| node.web_url().replacen("http", "ws", 1) + "/session";
        Target {
            servers: self.running_nodes().map(url).collect(),
            ..self.target()
        }
    }

    /// Creates accounts.
    ///
    /// # Errors
    /// Fails if an account cannot be created.
    pub(crate) async fn add_users(&self, users: Users) -> Result<()> {
        users::add(&self.admin_urls(), &self.cluster.admin_token()?, users).await
    }

    /// Returns the replication factor.
    pub(crate) fn replication_factor(&self) -> f64 {
        f64::from(NODES)
    }

    /// Returns the total number of write-ahead log syncs on all nodes since they started.
    ///
    /// # Errors
    /// Fails if a node does not respond.
    pub(crate) async fn sync_count(&self) -> Result<f64> {
        self.sum_metric(SYNCS_METRIC).await
    }

    /// Returns the sum of a metric across all nodes.
    ///
    /// # Errors
    /// Fails if a node does not respond or lacks the metric.
    pub(crate) async fn sum_metric(&self, name: &str) -> Result<f64> {
        let mut sum = 0.0;
        for node in self.running_nodes() {
            sum += parse_metric(&node.get("/metrics").await?.body, name)
                .with_context(|| format!("{} does not export the metric {name}", node.name()))?;
        }
        Ok(sum)
    }

    /// Returns the current metrics of all nodes.
    ///
    /// # Errors
    /// Fails if a node does not respond.
    pub(crate) async fn metrics(&self) -> Result<Metrics> {
        let mut text = String::new();
        for node in self.running_nodes() {
            text += &node.get("/metrics").await?.body;
        }
        Ok(Metrics(text))
    }

    /// Returns the total size of all nodes' files, in bytes.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub(crate) fn disk_bytes(&self) -> Result<u64> {
        directory_bytes(&self.directory)
    }

    /// Stops the nodes and removes their data.
    ///
    /// # Errors
    /// Fails if the nodes cannot be stopped.
    pub(crate) async fn stop(mut self) -> Result<()> {
        self.cluster.stop(STOP_GRACE_PERIOD).await?;
        fs::remove_dir_all(&self.directory)?;
        Ok(())
    }
}

/// Returns the path of the binary under test.
///
/// # Errors
/// Fails if [`BINARY_ENV`] is not set.
pub(crate) fn binary() -> Result<OsString> {
    std::env::var_os(BINARY_ENV)
        .with_context(|| format!("{BINARY_ENV} must be set to the roost binary to measure"))
}

/// The metrics of all nodes, in the Prometheus text format.
pub(crate) struct Metrics(String);

impl Metrics {
    /// Like [`Metrics::sum`], for a counter that is absent until its first event.
    pub(crate) fn counter(&self, name: &str) -> f64 {
        parse_metric(&self.0, name).unwrap_or_default()
    }

    /// Returns the sum of a metric across all nodes.
    ///
    /// # Errors
    /// Fails if no node exports the metric.
    pub(crate) fn sum(&self, name: &str) -> Result<f64> {
        parse_metric(&self.0, name).with_context(|| format!("no node exports the metric {name}"))
    }
}

/// Returns the sum of a metric's series, or `None` if it has none.
fn parse_metric(text: &str, name: &str) -> Option<f64> {
    let series = text.lines().filter_map(|line| line.strip_prefix(name));
    let series = series.filter(|rest| rest.starts_with([' ', '{']));
    let values = series.filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok());
    values.reduce(|sum, value| sum + value)
}

/// Returns the total size of the files under a directory, in bytes.
pub(crate) fn directory_bytes(directory: &Path) -> Result<u64> {
    Ok(list_files(directory)?.values().sum())
}

/// Returns the path and size in bytes of each file under a directory.
pub(crate) fn list_files(directory: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let listed = match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => list_files(&path),
            other => other.map(|metadata| [(path, metadata.len())].into()),
        };
        match listed {
            // A node may remove files and directories during the scan.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            listed => files.extend(listed?),
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_metric_by_name() {
        let text = format!("# HELP {SYNCS_METRIC} x\n{SYNCS_METRIC} 42\nother 7\n");
        assert_eq!(parse_metric(&text, SYNCS_METRIC), Some(42.0));
        assert_eq!(parse_metric(&text, "absent"), None);
        let text = "term{shard=\"0\"} 2\nterm{shard=\"1\"} 3\nterms 9\n";
        assert_eq!(parse_metric(text, "term"), Some(5.0));
    }
}
