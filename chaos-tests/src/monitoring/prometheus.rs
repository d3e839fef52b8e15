//! A Prometheus server and its query API.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_test_harness::test_cluster::poll_until;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

/// Name of the job that scrapes the nodes. The rules must recognize it by its metrics.
pub(super) const JOB: &str = "chaos";
/// Every run has its own network namespace, so the port is free.
pub(super) const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9090);
/// Timeout for the server to start, and for each query.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A server that runs until it is dropped.
#[derive(Debug)]
pub(super) struct Prometheus {
    _process: Child,
}

/// One series in the result of an instant query.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) labels: BTreeMap<String, String>,
    pub(super) value: f64,
}

impl Prometheus {
    /// Starts a server that scrapes `targets` and evaluates `rules` every second.
    pub(super) async fn start(directory: &Path, rules: &str, targets: &[String]) -> Result<Self> {
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yaml"],
            "scrape_configs": [{"job_name": JOB, "static_configs": [{"targets": targets}]}],
        });
        fs::create_dir(directory)?;
        fs::write(directory.join("rules.yaml"), rules)?;
        // JSON is valid YAML.
        fs::write(directory.join("prometheus.yaml"), config.to_string())?;
        let mut process = Command::new("prometheus")
            .args(["--config.file=prometheus.yaml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={ADDRESS}"))
            .current_dir(directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(directory.join("log"))?)
            .kill_on_drop(true)
            .spawn()
            .context("failed to start prometheus")?;
        poll_until(TIMEOUT, "Prometheus to be ready", async || {
            let is_running = process.try_wait()?.is_none();
            ensure!(is_running, "Prometheus exited; see {}", directory.display());
            let response = roost_dev_cluster::get(ADDRESS, "/-/ready", TIMEOUT).await;
            Ok(response.ok().filter(|response| response.status == 200))
        })
        .await?;
        Ok(Self { _process: process })
    }

    /// Evaluates an instant query.
    pub(super) async fn query(&self, query: &str) -> Result<Vec<Sample>> {
        let encoded = Vec::from_iter(query.bytes().map(|byte| format!("%{byte:02x}")));
        let path = format!("/api/v1/query?query={}", encoded.concat());
        let response = roost_dev_cluster::get(ADDRESS, &path, TIMEOUT).await?;
        ensure!(response.status == 200, "{query}: {}", response.body);
        let body: Value = serde_json::from_str(&response.body)?;
        let results = body["data"]["result"].as_array().into_iter().flatten();
        results
            .map(|result| {
                let value = result["value"][1].as_str().context("expected a vector")?;
                Ok(Sample {
                    labels: serde_json::from_value(result["metric"].clone())?,
                    value: value.parse()?,
                })
            })
            .collect()
    }
}
