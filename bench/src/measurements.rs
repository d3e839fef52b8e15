//! Benchmark results, stored as a JSON array of `{scenario, system, metric, value, unit, runs}`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

/// Roost's system name in the results.
pub(crate) const ROOST: &str = "roost";
/// System name for Roost with TLS clients.
pub(crate) const ROOST_TLS: &str = "roost-tls";

/// One metric of a system in a scenario: the median of its runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Measurement {
    /// The scenario's name, such as `offline-accept`.
    pub(crate) scenario: String,
    /// The name of the measured system.
    pub(crate) system: String,
    /// The name of the metric.
    pub(crate) metric: String,
    /// The median, in `unit`.
    pub(crate) value: f64,
    /// The unit of all values.
    pub(crate) unit: String,
    /// The value of each run, in run order, to show the run-to-run variation.
    pub(crate) runs: Vec<f64>,
}

/// The metrics of one run of a scenario, in print order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Run {
    metrics: Vec<(String, &'static str, f64)>,
    failures: Vec<String>,
}

impl Run {
    /// Adds a metric with its unit and value.
    pub(crate) fn add(&mut self, metric: impl Into<String>, unit: &'static str, value: f64) {
        self.metrics.push((metric.into(), unit, value));
    }

    /// Returns the value of a metric.
    pub(crate) fn get(&self, metric: &str) -> Option<f64> {
        let entry = self.metrics.iter().find(|(name, _, _)| name == metric);
        entry.map(|(_, _, value)| *value)
    }

    /// Adds all metrics of another run, prepending `prefix` to their names.
    pub(crate) fn extend(&mut self, prefix: &str, other: Self) {
        let prefixed = other
            .metrics
            .into_iter()
            .map(|(metric, unit, value)| (format!("{prefix}{metric}"), unit, value));
        self.metrics.extend(prefixed);
        self.failures.extend(other.failures);
    }

    /// Records a failed check. The run's results are still reported.
    pub(crate) fn fail(&mut self, reason: String) {
        self.failures.push(reason);
    }

    /// Returns an error that lists the failed checks, if there are any.
    pub(crate) fn verdict(&self) -> Result<()> {
        ensure!(self.failures.is_empty(), "{}", self.failures.join("; "));
        Ok(())
    }
}

/// Summarizes a system's runs of a scenario.
pub(crate) fn summarize(scenario: &str, system: &str, runs: &[Run]) -> Vec<Measurement> {
    let mut order: Vec<(&str, &str)> = Vec::new();
    let mut values: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
    for (metric, unit, value) in runs.iter().flat_map(|run| &run.metrics) {
        let runs = values.entry(metric).or_default();
        if runs.is_empty() {
            order.push((metric, unit));
        }
        runs.push(*value);
    }
    let measurement = |(metric, unit): (&str, &str)| Measurement {
        scenario: scenario.to_owned(),
        system: system.to_owned(),
        metric: metric.to_owned(),
        value: median(&values[metric]),
        unit: unit.to_owned(),
        runs: values[metric].clone(),
    };
    order.into_iter().map(measurement).collect()
}

/// Returns the median, or NaN if there are no values.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => f64::NAN,
        odd if odd % 2 == 1 => sorted[middle],
        _ => (sorted[middle - 1] + sorted[middle]) / 2.0,
    }
}

/// Returns the measurement of a metric.
///
/// # Errors
/// Fails if it has not been measured.
pub(crate) fn find<'a>(
    measurements: &'a [Measurement],
    scenario: &str,
    system: &str,
    metric: &str,
) -> Result<&'a Measurement> {
    let mut all = measurements.iter();
    all.find(|it| it.scenario == scenario && it.system == system && it.metric == metric)
        .with_context(|| format!("{scenario} has no measurement of `{metric}` for {system}"))
}

/// Merges measurements into the file, replacing older ones for the same scenario and system.
///
/// # Errors
/// Fails if the file is malformed or cannot be written.
pub(crate) fn merge(file: &Path, new: &[Measurement]) -> Result<()> {
    let path = file.display();
    let mut merged: Vec<Measurement> = match fs::read(file) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .with_context(|| format!("{path} does not contain measurements"))?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error).with_context(|| format!("failed to read {path}")),
    };
    merged.retain(|old| {
        !new.iter()
            .any(|new| (&new.scenario, &new.system) == (&old.scenario, &old.system))
    });
    merged.extend_from_slice(new);
    merged.sort_by(|a, b| (&a.scenario, &a.system).cmp(&(&b.scenario, &b.system)));
    let text = serde_json::to_string_pretty(&merged)? + "\n";
    fs::write(file, text).with_context(|| format!("failed to write {path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(value: f64) -> Run {
        let mut run = Run::default();
        run.add("rate", "msg/s", value);
        run
    }

    #[test]
    fn summary_is_the_median_and_retains_all_runs() {
        let all = summarize("offline-accept", ROOST, &[run(3.0), run(1.0), run(2.0)]);
        assert_eq!(all.len(), 1);
        assert_eq!((all[0].value, all[0].runs.len()), (2.0, 3));
        assert_eq!(median(&[1.0, 2.0]), 1.5);
    }

    #[test]
    fn merge_replaces_only_the_same_scenario() -> Result<()> {
        let file = std::env::temp_dir().join(format!("roost-bench-{}.json", std::process::id()));
        let measure = |scenario: &str, value| summarize(scenario, ROOST, &[run(value)]);
        merge(&file, &measure("realistic", 1.0))?;
        merge(&file, &measure("offline-accept", 1.0))?;
        merge(&file, &measure("realistic", 2.0))?;
        let all: Vec<Measurement> = serde_json::from_slice(&fs::read(&file)?)?;
        fs::remove_file(&file)?;
        let values: Vec<_> = all
            .iter()
            .map(|measurement| (measurement.scenario.as_str(), measurement.value))
            .collect();
        assert_eq!(values, [("offline-accept", 1.0), ("realistic", 2.0)]);
        Ok(())
    }
}
