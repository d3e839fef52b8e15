//! Human-readable results: plain text, and an HTML page with a bar per system and metric and a tick
//! mark per run.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::measurements::{Measurement, ROOST};

const BAR_WIDTH: f64 = 420.0;
const BAR_HEIGHT: u32 = 14;
const STYLE: &str = "body{font:14px sans-serif;margin:2em;max-width:70em}td{padding:2px \
     10px;vertical-align:middle}td.n{text-align:right;white-space:nowrap}h2{margin-top:1.5em}\
     caption{text-align:left}";

/// Prints one line per measurement.
#[allow(clippy::print_stdout, reason = "results go to standard output")]
pub(crate) fn print(measurements: &[Measurement]) {
    for measurement in measurements {
        let runs: Vec<String> = measurement
            .runs
            .iter()
            .map(|value| format_value(*value))
            .collect();
        println!(
            "{:15} {:10} {:44} {:>12} {:22} [{}]",
            measurement.scenario,
            measurement.system,
            measurement.metric,
            format_value(measurement.value),
            measurement.unit,
            runs.join(" ")
        );
    }
}

/// Writes the HTML page.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn write(file: &Path, measurements: &[Measurement]) -> Result<()> {
    fs::write(file, render_page(measurements))
        .with_context(|| format!("failed to write {}", file.display()))
}

fn render_page(measurements: &[Measurement]) -> String {
    let mut scenarios: Vec<&str> = measurements
        .iter()
        .map(|measurement| measurement.scenario.as_str())
        .collect();
    scenarios.dedup();
    let mut html = format!(
        "<!doctype html><meta charset=\"utf-8\"><title>Roost benchmark \
         results</title><style>{STYLE}</style>\n<h1>Roost benchmark results</h1>\n<p>Medians; \
         each tick is one run. docs/internals/performance.md explains the method.</p>\n"
    );
    for scenario in scenarios {
        let in_scenario: Vec<&Measurement> = measurements
            .iter()
            .filter(|measurement| measurement.scenario == scenario)
            .collect();
        render_section(&mut html, scenario, &in_scenario);
    }
    html
}

fn render_section(html: &mut String, scenario: &str, measurements: &[&Measurement]) {
    let mut metrics: Vec<&str> = Vec::new();
    for measurement in measurements {
        if !metrics.contains(&measurement.metric.as_str()) {
            metrics.push(&measurement.metric);
        }
    }
    let _ = writeln!(html, "<h2>{}</h2>\n<table>", escape_html(scenario));
    for metric in metrics {
        let with_metric = measurements
            .iter()
            .filter(|measurement| measurement.metric == metric);
        let max = with_metric
            .clone()
            .flat_map(|measurement| &measurement.runs);
        let max = max.copied().fold(0.0, f64::max);
        for measurement in with_metric {
            let _ = writeln!(
                html,
                "<tr><td>{}</td><td>{}</td><td class=\"n\">{} {}</td><td>{}</td></tr>",
                escape_html(metric),
                escape_html(&measurement.system),
                format_value(measurement.value),
                escape_html(&measurement.unit),
                render_bar(measurement, max)
            );
        }
    }
    html.push_str("</table>\n");
}

fn render_bar(measurement: &Measurement, max: f64) -> String {
    let scale = |value: f64| {
        if max > 0.0 {
            value / max * BAR_WIDTH
        } else {
            0.0
        }
    };
    let color = match measurement.system.as_str() {
        ROOST => "#2b6cb0",
        _ => "#a0aec0",
    };
    let mut svg = format!(
        "<svg width=\"{BAR_WIDTH}\" height=\"{BAR_HEIGHT}\"><rect width=\"{:.1}\" \
         height=\"{BAR_HEIGHT}\" fill=\"{color}\"/>",
        scale(measurement.value)
    );
    for run in &measurement.runs {
        let x = scale(*run);
        let _ = write!(
            svg,
            "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y2=\"{BAR_HEIGHT}\" stroke=\"black\"/>"
        );
    }
    svg + "</svg>"
}

fn format_value(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        ..10.0 => format!("{value:.3}"),
        ..1000.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurements::{Run, summarize};

    #[test]
    fn page_escapes_names_and_plots_every_run() {
        let mut runs = [Run::default(), Run::default()];
        runs[0].add("a < b", "msg/s", 1.0);
        runs[1].add("a < b", "msg/s", 3.0);
        let page = render_page(&summarize("offline-accept", ROOST, &runs));
        assert!(
            page.contains("a &lt; b") && page.contains("2.000 msg/s"),
            "{page}"
        );
        assert_eq!(page.matches("<line").count(), 2);
    }
}
