//! Tables for docs/internals/performance.md, comparing measurements with the goals and with other
//! systems.

use anyhow::{Context as _, Result};
use serde::Deserialize;

use super::table::{Table, format_number};
use crate::measurements::{Measurement, ROOST, find, median};
use crate::scenarios::latency_curve;

/// The metric by which systems are compared.
const RATE_METRIC: &str = "per server CPU-second";

const GOALS_TOML: &str = include_str!("../../goals.toml");

/// A metric shown in the document.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReportedMetric {
    scenario: String,
    /// Defaults to Roost without TLS.
    system: Option<String>,
    metric: String,
    description: String,
    /// The initial goal and the next goal.
    #[serde(default = "no_goals")]
    goals: [String; 2],
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GoalsFile {
    metric: Vec<ReportedMetric>,
}

fn no_goals() -> [String; 2] {
    ["-", "-"].map(str::to_owned)
}

/// Dimensions of the scaling scenario: metric name prefix, metric name suffix, and axis label.
const GROWTH_AXES: [(&str, &str, &str); 5] = [
    (
        "1000 queues of ",
        " entries",
        "entries in each of 1,000 queues",
    ),
    ("16 queues of ", " entries", "entries in each of 16 queues"),
    ("", " users", "users"),
    ("", " shards", "shards"),
    ("bodies of ", " bytes", "body size in bytes"),
];

/// Renders the table of Roost's results and goals.
///
/// # Errors
/// Fails if `goals.toml` is malformed.
pub(super) fn goals(measurements: &[Measurement]) -> Result<String> {
    let file: GoalsFile = toml::from_str(GOALS_TOML).context("bench/goals.toml")?;
    let headings = [
        "scenario",
        "metric",
        "median",
        "runs",
        "first goal",
        "next goal",
    ];
    let mut table = Table::new(&headings);
    for row in file.metric {
        let system = row.system.as_deref().unwrap_or(ROOST);
        let measurement = find(measurements, &row.scenario, system, &row.metric);
        let median = measurement.map_or_else(|| "not measured".to_owned(), format_value);
        let runs = measurement.map(format_runs).unwrap_or_default();
        let [first, next] = row.goals;
        table.add_row(&row.scenario, [row.description, median, runs, first, next]);
    }
    Ok(table.finish())
}

/// Renders the table of cost per message as the data and the cluster grow.
pub(super) fn growth(measurements: &[Measurement]) -> String {
    let headings = [
        "dimension",
        "values",
        "messages per server CPU-second",
        "lowest relative to highest",
    ];
    let mut table = Table::new(&headings);
    for (steps, axis) in growth_series(measurements) {
        let names: Vec<&str> = steps.iter().map(|(name, _)| *name).collect();
        let rates: Vec<f64> = steps.iter().map(|(_, rate)| *rate).collect();
        let max = rates.iter().copied().fold(0.0, f64::max);
        let min = rates.iter().copied().fold(max, f64::min);
        let join = |values: Vec<String>| values.join(", ");
        table.add_row(
            axis,
            [
                join(names.iter().map(|name| (*name).to_owned()).collect()),
                join(rates.iter().copied().map(format_number).collect()),
                format!("{:.0}%", 100.0 * min / max),
            ],
        );
    }
    table.finish()
}

/// Returns the steps of each dimension, in measurement order.
fn growth_series(measurements: &[Measurement]) -> Vec<(Vec<(&str, f64)>, &'static str)> {
    let is_scaling = |result: &&Measurement| result.scenario == "scaling" && result.system == ROOST;
    let steps = |prefix: &str, suffix: &str| {
        let results = measurements.iter().filter(is_scaling);
        let steps = results.filter_map(|result| {
            let step = result.metric.strip_prefix(prefix)?.strip_suffix(suffix)?;
            let is_number = step.chars().all(|c| c.is_ascii_digit());
            is_number.then_some((step, result.value))
        });
        steps.collect::<Vec<_>>()
    };
    let series = GROWTH_AXES
        .into_iter()
        .map(|(prefix, suffix, axis)| (steps(prefix, suffix), axis));
    series.filter(|(steps, _)| !steps.is_empty()).collect()
}

/// Renders the table that compares all measured systems with Roost.
pub(super) fn systems(measurements: &[Measurement]) -> String {
    let headings = [
        "system",
        "offline-accept: messages per server CPU-second (runs)",
        "relative to Roost",
        "sync calls, one message at a time",
        "online-delivery: messages per server CPU-second (runs)",
        "relative to Roost",
        "online-delivery at 1,000/s: delivered p50 / p99",
        "idle-sessions: memory per session",
        "reconnect-storm: all delivered",
    ];
    let mut table = Table::new(&headings);
    for system in system_names(measurements) {
        let lookup = |scenario: &str, metric: &str| find(measurements, scenario, system, metric);
        if lookup("offline-accept", RATE_METRIC).is_none() {
            continue;
        }
        let cell = |scenario: &str, metric: &str| {
            lookup(scenario, metric).map_or("-".to_owned(), format_value)
        };
        let rate = |scenario: &str| {
            let measurement = lookup(scenario, RATE_METRIC);
            measurement.map_or("-".to_owned(), |result| {
                format!("{} ({})", format_number(result.value), format_runs(result))
            })
        };
        let ratio = |scenario: &str| {
            let pair =
                lookup(scenario, RATE_METRIC).zip(find(measurements, scenario, ROOST, RATE_METRIC));
            pair.map_or("-".to_owned(), |(other, roost)| {
                format!("{:.2}", median_ratio(&other.runs, &roost.runs))
            })
        };
        let syncs = match system {
            // Roost's sync count is not measured here. A test that traces the nodes verifies that a
            // response is sent only after two syncs.
            ROOST => "2 or more".to_owned(),
            _ => cell("offline-accept", "sync calls, one message at a time"),
        };
        let latency = ["1,000/s: delivered p50", "1,000/s: delivered p99"];
        let [p50, p99] = latency.map(|metric| cell("online-delivery", metric));
        let cells = [
            rate("offline-accept"),
            ratio("offline-accept"),
            syncs,
            rate("online-delivery"),
            ratio("online-delivery"),
            format!("{p50} / {p99}"),
            cell("idle-sessions", "memory per session"),
            cell("reconnect-storm", "all delivered and acknowledged"),
        ];
        table.add_row(&format!("`{system}`"), cells);
    }
    table.finish()
}

/// Renders delivery latency by offered load.
pub(super) fn latency_curve(measurements: &[Measurement]) -> String {
    let rates = latency_curve::RATES.map(|rate| format!("{rate}/s"));
    let mut headings = vec!["delivery latency in ms"];
    headings.extend(rates.iter().map(String::as_str));
    let mut table = Table::new(&headings);
    for percentile in ["p50", "p99"] {
        for system in system_names(measurements) {
            let latencies = rates.iter().map(|rate| {
                let metric = format!("{rate}: delivered {percentile}");
                Some(find(measurements, "latency-curve", system, &metric)?.value)
            });
            let Some(latencies) = latencies.collect::<Option<Vec<f64>>>() else {
                continue;
            };
            let cells = latencies.iter().copied().map(format_number);
            table.add_row(&format!("`{system}` {percentile}"), cells);
        }
    }
    table.finish()
}

/// Returns the median of the pairwise ratios of interleaved runs.
fn median_ratio(runs: &[f64], reference: &[f64]) -> f64 {
    let ratios: Vec<f64> = runs
        .iter()
        .zip(reference)
        .map(|(other, reference)| other / reference)
        .collect();
    median(&ratios)
}

/// Returns the system names: Roost first, then the others in file order.
fn system_names(measurements: &[Measurement]) -> Vec<&str> {
    let mut names = vec![ROOST];
    for result in measurements {
        if !names.contains(&result.system.as_str()) {
            names.push(&result.system);
        }
    }
    names
}

pub(super) fn format_value(result: &Measurement) -> String {
    let unit = match result.unit.as_str() {
        // The heading or the table row already names this unit.
        "msg/CPU-s" | "messages" | "per message" => "",
        unit => unit,
    };
    format!("{} {unit}", format_number(result.value))
        .trim_end()
        .to_owned()
}

fn format_runs(result: &Measurement) -> String {
    let runs: Vec<String> = result.runs.iter().copied().map(format_number).collect();
    runs.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurements::{Run, summarize};

    /// Returns a single-run measurement.
    fn measurement(scenario: &str, system: &str, metric: &str, value: f64) -> Measurement {
        let mut run = Run::default();
        run.add(metric, "", value);
        summarize(scenario, system, &[run]).remove(0)
    }

    #[test]
    fn compares_systems_with_roost() {
        let all = [
            measurement("offline-accept", "other", RATE_METRIC, 2_500.0),
            measurement("offline-accept", ROOST, RATE_METRIC, 5_000.0),
        ];
        let table = systems(&all);
        let lines: Vec<&str> = table.lines().skip(2).collect();
        assert!(
            lines[0].starts_with("| `roost` | 5,000 (5,000) | 1.00 |"),
            "{table}"
        );
        assert!(
            lines[1].starts_with("| `other` | 2,500 (2,500) | 0.50 |"),
            "{table}"
        );
    }

    #[test]
    fn growth_table_shows_lowest_to_highest_ratio() {
        let all = [
            measurement("scaling", ROOST, "8 shards", 100.0),
            measurement("scaling", ROOST, "128 shards", 90.0),
            measurement("scaling", ROOST, "1000 users", 50.0),
        ];
        let table = growth(&all);
        assert!(
            table.contains("| shards | 8, 128 | 100, 90 | 90% |"),
            "{table}"
        );
    }
}
