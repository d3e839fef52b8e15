//! Evaluates the dashboards' panels the way Grafana does.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_test_harness::test_cluster::with_timeout;
use serde_json::Value;
use tokio::process::Command;

use super::prometheus::{ADDRESS, JOB, Prometheus};
use super::{HISTORY_MINUTES, project_path};

const DIRECTORY: &str = "dashboards/grafana";
const PLOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Color of a tile without thresholds.
const DEFAULT_COLOR: &str = "green";

/// The dashboards that have queries.
#[derive(Debug)]
pub(super) struct Dashboards {
    panels_by_name: BTreeMap<String, Vec<Value>>,
    /// The values of the `$instance` variable.
    instances: Vec<String>,
}

/// One value that a tile shows.
#[derive(Debug)]
pub(super) struct Reading {
    /// The dashboard's name and the tile's title.
    pub(super) title: String,
    /// `None` if there is no data.
    pub(super) value: Option<f64>,
    pub(super) color: String,
    pub(super) is_disk_space: bool,
}

impl Reading {
    pub(super) fn is_green(&self) -> bool {
        self.color.contains("green")
    }
}

impl Dashboards {
    pub(super) fn load(instances: Vec<String>) -> Result<Self> {
        ensure!(!instances.is_empty(), "the cluster has no nodes");
        let mut panels_by_name = BTreeMap::new();
        for file in fs::read_dir(project_path(DIRECTORY))? {
            let path = file?.path();
            let dashboard: Value = serde_json::from_str(&fs::read_to_string(&path)?)?;
            let panels = items(&dashboard["panels"]).filter(|panel| panel["targets"].is_array());
            let name = path.file_stem().unwrap_or_default().to_string_lossy();
            panels_by_name.insert(name.into_owned(), Vec::from_iter(panels.cloned()));
        }
        panels_by_name.retain(|_, panels| !panels.is_empty());
        ensure!(!panels_by_name.is_empty(), "no dashboards found");
        Ok(Self {
            panels_by_name,
            instances,
        })
    }

    /// Returns the queries of all panels, for the first node.
    pub(super) fn queries(&self) -> impl Iterator<Item = String> {
        let panels = self.panels_by_name.values().flatten();
        let targets = panels.flat_map(|panel| items(&panel["targets"]));
        targets.map(|target| interpolate(target, &self.instances[0]))
    }

    /// Evaluates every tile that can be green, for every node that it can show.
    pub(super) async fn read_health_tiles(&self, prometheus: &Prometheus) -> Result<Vec<Reading>> {
        let mut readings = Vec::new();
        for (name, panels) in &self.panels_by_name {
            for tile in panels.iter().filter(|panel| is_health_tile(panel)) {
                let title = format!("{name}: {}", tile["title"].as_str().unwrap_or_default());
                let defaults = &tile["fieldConfig"]["defaults"];
                for value in self.values(prometheus, tile).await.context(title.clone())? {
                    readings.push(Reading {
                        title: title.clone(),
                        value,
                        color: color(defaults, value).to_owned(),
                        is_disk_space: tile["targets"].to_string().contains("disk_free"),
                    });
                }
            }
        }
        Ok(readings)
    }

    /// Renders every dashboard with `plot.py`, and returns its warnings about empty panels.
    pub(super) async fn plot(&self) -> Result<String> {
        let mut warnings = String::new();
        for name in self.panels_by_name.keys() {
            let mut command = Command::new(project_path("dashboards/plot.py"));
            command
                .args(["--prometheus", &format!("http://{ADDRESS}"), "--job", JOB])
                .args(["--instance", &self.instances[0]])
                .args(["--minutes", &HISTORY_MINUTES.to_string()])
                .args(["--out", "/dev/null"])
                .arg(project_path(&format!("{DIRECTORY}/{name}.json")))
                .kill_on_drop(true);
            let output = with_timeout(PLOT_TIMEOUT, "plot.py", command.output()).await??;
            let stderr = String::from_utf8(output.stderr)?;
            ensure!(output.status.success(), "{name}: {stderr}");
            warnings += &stderr;
        }
        Ok(warnings)
    }

    async fn values(&self, prometheus: &Prometheus, tile: &Value) -> Result<Vec<Option<f64>>> {
        let mut values = Vec::new();
        for target in items(&tile["targets"]) {
            // Every reducer returns the only sample of an instant query. With a range query, the
            // tile would show a value from before the outage.
            ensure!(target["instant"] == true, "the query must be instant");
            let instances = self.instances.iter();
            let mut queries = Vec::from_iter(instances.map(|it| interpolate(target, it)));
            queries.dedup();
            for query in queries {
                let samples = prometheus.query(&query).await?;
                values.extend(samples.is_empty().then_some(None));
                let numbers = samples.iter().map(|sample| sample.value);
                values.extend(numbers.map(|number| (!number.is_nan()).then_some(number)));
            }
        }
        Ok(values)
    }
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn is_health_tile(panel: &Value) -> bool {
    let config = &panel["fieldConfig"];
    let can_be_green =
        config.to_string().contains("green") || config["defaults"]["thresholds"].is_null();
    matches!(panel["type"].as_str(), Some("stat" | "gauge" | "bargauge")) && can_be_green
}

/// Returns a target's query with values in place of Grafana's variables.
fn interpolate(target: &Value, instance: &str) -> String {
    let query = target["expr"].as_str().unwrap_or_default();
    query
        .replace("$__rate_interval", "20s")
        .replace("$__range", "1h")
        .replace("$job", JOB)
        .replace("$shard", ".*")
        .replace("$instance", instance)
}

/// Returns the color of the first matching value mapping, or else of the highest threshold reached.
/// The first threshold is the base, which also applies if there is no data.
fn color(defaults: &Value, value: Option<f64>) -> &str {
    let mapped = items(&defaults["mappings"]).find_map(|mapping| {
        let options = &mapping["options"];
        match value {
            Some(value) => options[value.to_string()]["color"].as_str(),
            None if options["match"] == "null+nan" => options["result"]["color"].as_str(),
            None => None,
        }
    });
    let reached = items(&defaults["thresholds"]["steps"]).take_while(|step| {
        let threshold = step["value"].as_f64();
        threshold.is_none_or(|threshold| value.is_some_and(|value| value >= threshold))
    });
    let threshold_color = reached.last().and_then(|step| step["color"].as_str());
    mapped.or(threshold_color).unwrap_or(DEFAULT_COLOR)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn no_data_takes_the_base_color_unless_it_is_mapped() {
        let steps = json!([{"color": "green", "value": null}, {"color": "red", "value": 1}]);
        let mut defaults = json!({"thresholds": {"steps": steps}});
        assert_eq!(color(&defaults, None), "green");
        defaults["mappings"] =
            json!([{"options": {"match": "null+nan", "result": {"color": "gray"}}}]);
        let colors = [None, Some(0.0), Some(1.0)].map(|value| color(&defaults, value));
        assert_eq!(colors, ["gray", "green", "red"]);
    }

    #[test]
    fn no_tile_is_green_without_data() -> Result<()> {
        let dashboards = Dashboards::load(vec!["node".to_owned()])?;
        let panels = dashboards.panels_by_name.values().flatten();
        let tiles = Vec::from_iter(panels.filter(|panel| is_health_tile(panel)));
        assert!(!tiles.is_empty());
        for tile in tiles {
            let color = color(&tile["fieldConfig"]["defaults"], None);
            assert!(!color.contains("green"), "{}", tile["title"]);
        }
        Ok(())
    }
}
