//! Checks the bundled alerts and dashboards against the faults of a run.
//!
//! A real Prometheus scrapes the nodes and evaluates the rules with shortened timers:
//!
//! | State of the cluster | Alerts | Health tiles |
//! |---|---|---|
//! | Healthy | None is pending or firing | All are green |
//! | A node is lost | A warning fires, and no critical alert | The verdict is not green |
//! | A majority is lost | A critical alert fires | None is green |

mod dashboards;
mod prometheus;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dashboards::{Dashboards, Reading};
use prometheus::Prometheus;
use roost_test_harness::backups::Backups;
use roost_test_harness::cli_runner;
use roost_test_harness::test_cluster::TestCluster;
use tokio::time::{Instant, sleep};

/// Node settings without which a healthy cluster has a warning.
pub const SETTINGS: &str = "canary_interval_ms = 1000\n";

const RULES: &str = "dashboards/rules/roost.yaml";
/// Replaces every `for` in the rules. Elections are not shortened, so this must not be less than
/// the time that a failover may take.
const SHORT_FOR: &str = "10s";
/// Replaces every range in the rules.
const SHORT_RANGE: &str = "30s";
/// Period in which every query must have had data.
const HISTORY_MINUTES: u32 = 10;
/// Title of the tile that summarizes the cluster's health.
const VERDICT_TILE: &str = "overview: Verdict";
/// Timeout for the alerts and tiles to reflect the state of the cluster.
const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A Prometheus server that monitors the cluster under test.
#[derive(Debug)]
pub struct Monitoring {
    prometheus: Prometheus,
    dashboards: Dashboards,
    /// The series that the rules use.
    metric_names: BTreeSet<String>,
}

impl Monitoring {
    /// Starts Prometheus for a healthy cluster.
    ///
    /// # Errors
    /// Fails if Prometheus does not start, or [`Self::check_healthy`] fails.
    pub async fn start(cluster: &TestCluster) -> Result<Self> {
        let rules = fs::read_to_string(project_path(RULES)).context(RULES)?;
        let nodes = cluster.local.nodes().iter();
        let instances: Vec<String> = nodes.map(|node| node.http_address().to_string()).collect();
        let directory = cluster.directory().join("prometheus");
        let prometheus = Prometheus::start(&directory, &shorten_timers(&rules), &instances).await?;
        let dashboards = Dashboards::load(instances)?;
        // The backup's age is not exported before the first backup.
        let backups = Backups::create(cluster).await?;
        let backup = backups.run(&["backup"], &[]).await?;
        backup.expect(cli_runner::OK)?;

        let monitoring = Self {
            prometheus,
            dashboards,
            metric_names: metric_names(&rules),
        };
        monitoring.check_healthy().await?;
        Ok(monitoring)
    }

    /// Waits until no alert is pending or firing, and every health tile is green.
    ///
    /// # Errors
    /// Fails if that does not happen in time.
    pub async fn check_healthy(&self) -> Result<()> {
        wait_for("the cluster is healthy", async || {
            // The range spans several evaluations of every group of rules.
            let has_history = !self.prometheus.query("up offset 3s").await?.is_empty();
            let alerts = self.alerts("last_over_time(ALERTS[3s])").await?;
            if !has_history || !alerts.is_empty() {
                return Ok(Some(format!("{alerts:?} are pending or firing")));
            }
            let mut tiles = self.dashboards.read_health_tiles(&self.prometheus).await?;
            // The free disk space of the machine that runs the test may really be low.
            tiles.retain(|tile| !(tile.is_green() || tile.is_disk_space && tile.value.is_some()));
            Ok((!tiles.is_empty()).then(|| format!("these tiles are not green: {tiles:#?}")))
        })
        .await
    }

    /// Waits until the alerts and tiles reflect an active fault that has taken nodes out of the
    /// cluster. Returns the names of the alerts with the expected severity.
    ///
    /// # Errors
    /// Fails if that does not happen in time, or a critical alert fires despite a majority.
    pub async fn check_fault(&self, keeps_majority: bool) -> Result<BTreeSet<String>> {
        if keeps_majority {
            self.check_single_failure().await?;
            self.firing("warning").await
        } else {
            self.check_outage().await?;
            self.firing("critical").await
        }
    }

    /// Checks that every query in the dashboards and every series in the rules has had data, and
    /// that `plot.py` renders every panel. Call this after the faults, on a healthy cluster.
    ///
    /// # Errors
    /// Fails if a query is invalid or has had no data.
    pub async fn check_queries(&self) -> Result<()> {
        for query in self.dashboards.queries().chain(self.metric_names.clone()) {
            let history = format!("last_over_time(({query})[{HISTORY_MINUTES}m:5s])");
            let samples = self.prometheus.query(&history).await?;
            ensure!(!samples.is_empty(), "{query} has had no data");
        }
        wait_for("every query has had data", async || {
            let warnings = self.dashboards.plot().await?;
            Ok((!warnings.is_empty()).then_some(warnings))
        })
        .await
    }

    async fn check_single_failure(&self) -> Result<()> {
        wait_for("a node is lost", async || {
            let critical = self.firing("critical").await?;
            ensure!(critical.is_empty(), "a single failure fired {critical:?}");
            if self.firing("warning").await?.is_empty() {
                return Ok(Some("no warning fires".to_owned()));
            }
            let pending = self.alerts(r#"ALERTS{severity="critical"}"#).await?;
            if !pending.is_empty() {
                return Ok(Some(format!("{pending:?} are about to fire")));
            }
            let tiles = self.dashboards.read_health_tiles(&self.prometheus).await?;
            let verdict = tiles.iter().find(|tile| tile.title == VERDICT_TILE);
            let verdict = verdict.context("the overview has no verdict")?;
            Ok((verdict.color != "orange").then(|| format!("the verdict is {verdict:?}")))
        })
        .await
    }

    async fn check_outage(&self) -> Result<()> {
        wait_for("the cluster is unavailable", async || {
            let critical = self.firing("critical").await?;
            Ok(critical
                .is_empty()
                .then(|| "no critical alert fires".to_owned()))
        })
        .await?;
        // No waiting: the operator who responds to the alert must not see green.
        let mut tiles = self.dashboards.read_health_tiles(&self.prometheus).await?;
        tiles.retain(Reading::is_green);
        ensure!(tiles.is_empty(), "green during an outage: {tiles:#?}");
        Ok(())
    }

    async fn firing(&self, severity: &str) -> Result<BTreeSet<String>> {
        let query = format!(r#"ALERTS{{alertstate="firing",severity="{severity}"}}"#);
        self.alerts(&query).await
    }

    async fn alerts(&self, query: &str) -> Result<BTreeSet<String>> {
        let samples = self.prometheus.query(query).await?.into_iter();
        Ok(samples
            .filter_map(|mut sample| sample.labels.remove("alertname"))
            .collect())
    }
}

/// Polls until `find_mismatch` finds no difference between `state` and what the operator sees.
async fn wait_for(
    state: &str,
    mut find_mismatch: impl AsyncFnMut() -> Result<Option<String>>,
) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while let Some(mismatch) = find_mismatch().await? {
        ensure!(Instant::now() < deadline, "{state}, but {mismatch}");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn project_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Replaces every `for` and every range. Thresholds and offsets stay as they are.
fn shorten_timers(rules: &str) -> String {
    let shorten_range = |part: &str| match part.split_once(']') {
        Some((range, rest)) if range.starts_with(|first: char| first.is_ascii_digit()) => {
            format!("{SHORT_RANGE}]{rest}")
        }
        _ => part.to_owned(),
    };
    let shorten_line = |line: &str| match line.split_once("for: ") {
        Some((indent, _)) if indent.trim().is_empty() => format!("{indent}for: {SHORT_FOR}\n"),
        _ => Vec::from_iter(line.split('[').map(shorten_range)).join("[") + "\n",
    };
    rules.lines().map(shorten_line).collect()
}

/// Returns the metrics and recorded series that the rules mention.
fn metric_names(rules: &str) -> BTreeSet<String> {
    let is_separator = |next: char| !(next.is_ascii_alphanumeric() || "_:.".contains(next));
    let lines = rules.lines().filter(|line| !line.trim().starts_with('#'));
    lines
        .flat_map(|line| line.split(is_separator))
        .filter(|word| word.contains("roost_") || word.starts_with("process_"))
        // These are labels.
        .filter(|word| !["roost_target", "externalLabels.roost_runbook"].contains(word))
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortening_changes_only_timers() {
        assert_eq!(
            shorten_timers("  expr: a[1d] offset 26h > 30 * b[5m]\n  for: 2h\n  x: [for: y]\n"),
            "  expr: a[30s] offset 26h > 30 * b[30s]\n  for: 10s\n  x: [for: y]\n"
        );
    }
}
