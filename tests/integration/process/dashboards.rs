//! Checks the bundled Prometheus rules and Grafana dashboards.
//!
//! The chaos scenario `alerts` evaluates them against a running cluster.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use roost_test_harness::test_cluster::with_timeout;
use serde_json::Value;
use tokio::process::Command;

use crate::STEP_TIMEOUT;

const RULES: &str = "dashboards/rules/roost.yaml";
const RULE_TESTS: &str = "dashboards/rules/roost.test.yaml";
const RUNBOOK: &str = "docs/operate/runbook.md";
/// The dashboard that has one panel per runbook section.
const RUNBOOK_DASHBOARD: &str = "dashboards/grafana/runbook.json";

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
    for rule in rules.split("- alert: ").skip(1) {
        let alert = rule.lines().next().unwrap_or_default();
        let page = format!(r#"{{{{ or $externalLabels.roost_runbook "{RUNBOOK}" }}}}"#);
        let link = format!("runbook_url: >-\n        {page}#{}\n", alert.to_lowercase());
        ensure!(
            rule.contains(&link),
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
#[ignore = "run with `cargo xtask test slow`"]
async fn alert_rules_pass_promtool_tests_slow() -> Result<()> {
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
    Ok(())
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn alert_rules_are_valid_and_have_tests() -> Result<()> {
    let mut check = Command::new("promtool");
    check.args(["check", "rules"]).arg(project_path(RULES));
    let output = check.kill_on_drop(true).output();
    let output = with_timeout(STEP_TIMEOUT, "promtool to check the rules", output).await??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{stderr}");
    let tests = read_file(RULE_TESTS)?;
    for alert in alerts(&read_file(RULES)?) {
        ensure!(
            tests.contains(&format!("alertname: {alert}\n")),
            "{alert} has no test"
        );
    }
    Ok(())
}
