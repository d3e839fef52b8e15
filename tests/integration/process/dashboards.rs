//! Checks the bundled Prometheus rules and Grafana dashboards against a running cluster.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use roost_client::{SendOptions, Status};
use roost_test_harness::backups::Backups;
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use serde_json::Value;
use tokio::process::{Child, Command};

use crate::{ANN, BOB, STEP_TIMEOUT};

const RULES: &str = "dashboards/rules/roost.yaml";
const RULE_TESTS: &str = "dashboards/rules/roost.test.yaml";
const RUNBOOK: &str = "docs/operate/runbook.md";
/// The dashboard that has one panel per runbook section.
const RUNBOOK_DASHBOARD: &str = "dashboards/grafana/runbook.json";
/// Number of messages to send so that the rate panels have data.
const MESSAGES: usize = 50;

fn project_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

fn read_file(path: &str) -> Result<String> {
    fs::read_to_string(project_path(path)).with_context(|| format!("failed to read {path}"))
}

/// Loads all dashboards with their names.
fn load_dashboards() -> Result<Vec<(String, Value)>> {
    let files = fs::read_dir(project_path("dashboards/grafana"))?;
    let mut dashboards = Vec::new();
    for file in files {
        let path = file?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        dashboards.push((
            name.into_owned(),
            serde_json::from_str(&fs::read_to_string(&path)?)?,
        ));
    }
    ensure!(dashboards.len() > 1, "no dashboards found");
    Ok(dashboards)
}

fn panels(dashboard: &Value) -> impl Iterator<Item = &Value> {
    dashboard["panels"].as_array().into_iter().flatten()
}

/// Splits the runbook into sections, each a title and a body. There is one section per alert, plus
/// a few others.
fn sections(runbook: &str) -> Vec<(&str, &str)> {
    let sections = runbook.split("\n## ").skip(1);
    sections
        .filter_map(|section| section.split_once("\n\n"))
        .collect()
}

fn alerts(rules: &str) -> BTreeSet<&str> {
    let lines = rules.lines().map(str::trim);
    lines
        .filter_map(|line| line.strip_prefix("- alert: "))
        .collect()
}

/// Every alert links to its runbook section.
#[test]
fn every_alert_has_a_runbook_section() -> Result<()> {
    let rules = read_file(RULES)?;
    let runbook = read_file(RUNBOOK)?;
    let alerts = alerts(&rules);
    let sections = sections(&runbook);
    let names = sections.iter().map(|(name, _)| *name);
    let documented_alerts: BTreeSet<&str> =
        names.filter(|name| name.starts_with("Roost")).collect();
    assert_eq!(alerts, documented_alerts);
    for alert in &alerts {
        let link = format!("runbook: {RUNBOOK}#{}\n", alert.to_lowercase());
        ensure!(
            rules.contains(&link),
            "{alert} does not link to its section of the runbook"
        );
    }
    Ok(())
}

/// Returns the URL of a runbook section in Grafana. `section` is its title or its anchor.
fn section_url(dashboard: &Value, section: &str) -> Result<String> {
    let anchor = |title: &str| title.to_lowercase().replace(' ', "-");
    let panel = panels(dashboard)
        .find(|panel| panel["title"].as_str().map(anchor) == Some(anchor(section)))
        .with_context(|| format!("{RUNBOOK_DASHBOARD} has no panel for {section:?}"))?;
    Ok(format!("/d/roost-runbook?viewPanel={}", panel["id"]))
}

/// Adapts a section's links to Grafana. Links to other sections open their panels, and links to
/// files become paths, because Grafana does not serve those files.
fn panel_text(dashboard: &Value, mut section: &str) -> Result<String> {
    let mut text = String::new();
    while let Some((before, after)) = section.split_once("](") {
        let (before, label) = before.rsplit_once('[').context("a link has no label")?;
        let (target, after) = after.split_once(')').context("a link is not closed")?;
        text += before;
        text += &if let Some(anchor) = target.strip_prefix('#') {
            format!("[{label}]({})", section_url(dashboard, anchor)?)
        } else if target.contains("://") {
            format!("[{label}]({target})")
        } else if let Some(path) = target.strip_prefix("../../") {
            format!("{label} (`{path}`)")
        } else if let Some(path) = target.strip_prefix("../") {
            format!("{label} (`docs/{path}`)")
        } else {
            format!("{label} (`docs/operate/{target}`)")
        };
        section = after;
    }
    Ok(text + section.trim_end())
}

#[test]
fn runbook_dashboard_matches_the_runbook() -> Result<()> {
    let runbook = read_file(RUNBOOK)?;
    let actual = read_file(RUNBOOK_DASHBOARD)?;
    let dashboard: Value = serde_json::from_str(&actual)?;
    let (titles, bodies): (Vec<_>, Vec<_>) = sections(&runbook).into_iter().unzip();
    let panel_titles: Vec<_> = panels(&dashboard).map(|panel| &panel["title"]).collect();
    assert_eq!(
        panel_titles, titles,
        "{RUNBOOK_DASHBOARD} needs one panel per section, each with a distinct text"
    );
    let mut expected = actual;
    let mut is_current = true;
    for (panel, body) in panels(&dashboard).zip(bodies) {
        let text = serde_json::to_string(&panel_text(&dashboard, body)?)?;
        let old_text = panel["options"]["content"].to_string();
        is_current &= old_text == text;
        expected = expected.replace(&old_text, &text);
    }
    if !is_current {
        fs::write(project_path(RUNBOOK_DASHBOARD), expected)?;
        bail!("{RUNBOOK_DASHBOARD} was regenerated; commit it");
    }
    Ok(())
}

/// Grafana addresses panels by number, so each link's title names the section that it must open.
#[test]
fn panel_links_open_the_named_runbook_section() -> Result<()> {
    let runbook = serde_json::from_str(&read_file(RUNBOOK_DASHBOARD)?)?;
    for (name, dashboard) in load_dashboards()? {
        let links = panels(&dashboard).filter_map(|panel| panel["links"].as_array());
        for link in links.flatten() {
            let title = link["title"].as_str().unwrap_or_default();
            let url = section_url(&runbook, title.trim_start_matches("Runbook: "))?;
            assert_eq!(link["url"], url, "{name}: {title}");
        }
    }
    Ok(())
}

/// Each alert fires when it should, and only then. Runs `promtool` on the test series stored next
/// to the rules.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn alert_rules_pass_promtool_tests() -> Result<()> {
    let mut test = Command::new("promtool");
    test.args(["test", "rules"]).arg(project_path(RULE_TESTS));
    test.kill_on_drop(true);
    // The evaluation needs about 30 CPU-seconds, and shares the CPU with other tests.
    let output = with_timeout(
        5 * STEP_TIMEOUT,
        "promtool to finish the rule tests",
        test.output(),
    )
    .await??;
    let stdout = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.success(),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let tests = read_file(RULE_TESTS)?;
    for alert in alerts(&read_file(RULES)?) {
        ensure!(
            tests.contains(&format!("alertname: {alert}\n")),
            "{alert} has no test"
        );
    }
    Ok(())
}

/// Every panel has data, and every metric used in a rule exists. A real Prometheus scrapes three
/// nodes under a light load that covers all panels, and evaluates every query.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn every_query_returns_data() -> Result<()> {
    let cluster =
        TestCluster::start(Setup::nodes(3).toml("canary_interval_ms = 500").tls()).await?;
    let prometheus = Prometheus::start(&cluster).await?;
    generate_load(&cluster).await?;
    Backups::create(&cluster)
        .await?
        .run(&["backup"], &[])
        .await?
        .expect(0)?;
    let mut queries = vec![];
    for (name, dashboard) in load_dashboards()? {
        for panel in panels(&dashboard) {
            let targets = panel["targets"].as_array().into_iter().flatten();
            for query in targets.filter_map(|target| target["expr"].as_str()) {
                queries.push((
                    format!("{name}: {}", panel["title"]),
                    prometheus.interpolate(query),
                ));
            }
        }
    }
    ensure!(queries.len() > 40, "found only {} queries", queries.len());
    queries.extend(
        metric_names(&read_file(RULES)?)
            .into_iter()
            .map(|metric| (RULES.to_owned(), metric)),
    );
    for (source, query) in &queries {
        let description = format!("a query in {source} to return data: {query}");
        poll_until(STEP_TIMEOUT, &description, async || {
            Ok((!prometheus.query(query).await?.is_empty()).then_some(()))
        })
        .await?;
    }
    for (name, dashboard) in load_dashboards()? {
        if panels(&dashboard).any(|panel| panel["targets"].is_array()) {
            let description = format!("plot.py to find data for every panel of {name}");
            poll_until(STEP_TIMEOUT, &description, async || {
                let warnings = prometheus.plot(&name).await?;
                Ok(warnings.is_empty().then_some(()))
            })
            .await?;
        }
    }
    cluster.finish().await
}

/// Returns the metric names in the rules' expressions. Includes recorded series, because Prometheus
/// evaluates the rules.
fn metric_names(rules: &str) -> BTreeSet<String> {
    let expressions = rules.lines().filter(|line| {
        let line = line.trim();
        line.starts_with("expr:")
            || line.starts_with("< on")
            || line.starts_with("shard:")
            || line.starts_with("100 *")
    });
    expressions
        .flat_map(|line| line.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':')))
        .filter(|word| word.contains("roost_") || word.starts_with("process_"))
        .map(str::to_owned)
        .collect()
}

/// Generates traffic: messages that are delivered and read, a rejected message, and a session that
/// closes.
async fn generate_load(cluster: &TestCluster) -> Result<()> {
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann).watch())?;
    let listener = RecordingClient::listen(&cluster.history, cluster.client_options(&bob), None)?;
    for number in 0..MESSAGES {
        let pending = sender
            .send(BOB, &format!("m-{number}"), "hello", None)
            .await?;
        let response = sender.wait_for_response(pending, STEP_TIMEOUT).await?;
        let received = listener.receive(1, STEP_TIMEOUT).await?;
        let last = received.last().context("no message arrived")?.cursor();
        listener.ack(last, STEP_TIMEOUT).await?;
        listener.mark_read(ANN, last, STEP_TIMEOUT).await?;
        sender
            .wait_for_status(&response, Status::Read, STEP_TIMEOUT)
            .await?;
    }
    let rejection = sender
        .client()
        .send("nobody", "hello", SendOptions::default())
        .await?
        .await?;
    ensure!(
        !rejection.is_accepted(),
        "a message to an unknown account was accepted"
    );
    sender.close().await;
    listener.close().await;
    Ok(())
}

struct Prometheus {
    url: String,
    instance: String,
    _process: Child,
}

impl Prometheus {
    async fn start(cluster: &TestCluster) -> Result<Self> {
        let directory = cluster.directory().join("prometheus");
        fs::create_dir(&directory)?;
        let targets: Vec<String> = cluster
            .local
            .nodes()
            .iter()
            .map(|node| node.http_address().to_string())
            .collect();
        let config = serde_json::json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [project_path(RULES)],
            "scrape_configs": [{"job_name": "roost", "static_configs": [{"targets": targets}]}],
        });
        // JSON is valid YAML.
        let file = directory.join("prometheus.yaml");
        fs::write(&file, config.to_string())?;
        let address = format!("127.0.0.1:{}", roost_dev_cluster::free_base_port(1)? + 1);
        let process = Command::new("prometheus")
            .arg(format!("--config.file={}", file.display()))
            .arg(format!(
                "--storage.tsdb.path={}",
                directory.join("data").display()
            ))
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(directory.join("log"))?)
            .kill_on_drop(true)
            .spawn()
            .context("failed to start prometheus")?;
        Ok(Self {
            url: format!("http://{address}"),
            instance: targets
                .into_iter()
                .next()
                .context("the cluster has no nodes")?,
            _process: process,
        })
    }

    /// Renders a dashboard with `plot.py`, and returns its warnings about empty panels.
    async fn plot(&self, dashboard: &str) -> Result<String> {
        let mut command = Command::new(project_path("dashboards/plot.py"));
        command
            .args(["--prometheus", &self.url, "--instance", &self.instance])
            .args(["--minutes", "1", "--out", "/dev/null"])
            .arg(project_path(&format!(
                "dashboards/grafana/{dashboard}.json"
            )))
            .kill_on_drop(true);
        let output = with_timeout(STEP_TIMEOUT, "plot.py", command.output()).await??;
        let stderr = String::from_utf8(output.stderr)?;
        ensure!(output.status.success(), "{dashboard}: {stderr}");
        Ok(stderr)
    }

    /// Substitutes values for the Grafana variables in a panel's query.
    fn interpolate(&self, query: &str) -> String {
        [
            ("$__rate_interval", "20s"),
            ("$__range", "1m"),
            ("$job", "roost"),
            ("$shard", ".*"),
            ("$instance", self.instance.as_str()),
        ]
        .iter()
        .fold(query.to_owned(), |query, (variable, value)| {
            query.replace(variable, value)
        })
    }

    /// Returns the series that a query matches, one per line. The result is empty while Prometheus
    /// is starting.
    async fn query(&self, query: &str) -> Result<String> {
        let mut command = Command::new("promtool");
        command
            .args(["query", "instant", &self.url, query])
            .kill_on_drop(true);
        let response = with_timeout(
            Duration::from_secs(10),
            "a response from Prometheus",
            command.output(),
        )
        .await??;
        let error = String::from_utf8_lossy(&response.stderr);
        ensure!(!error.contains("parse error"), "{query}: {error}");
        Ok(String::from_utf8_lossy(&response.stdout).trim().to_owned())
    }
}
