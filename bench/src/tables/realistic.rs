//! Tables and charts for the realistic and soak scenarios.

use super::performance::{format_value, plot};
use super::table::Table;
use crate::baselines::Baseline;
use crate::measurements::{Measurement, ROOST, find};
use crate::scenarios::realistic::MACHINE_CPU_PERCENT_MAX;
use crate::scenarios::soak::curves::{CURVES, sample_metric};

const MESSAGES_METRIC: &str = "saturated: messages per server CPU-second";
const DELIVERIES_METRIC: &str = "saturated: deliveries per server CPU-second";
const P50_METRIC: &str = "paced: delivered p50";
const P99_METRIC: &str = "paced: delivered p99";

/// Renders one row per system, and marks latencies that were measured on a busy machine.
pub(super) fn table(measurements: &[Measurement]) -> String {
    let mut table = Table::new(&[
        "workload",
        "messages per CPU-second",
        "deliveries per CPU-second",
        "latency p50 / p99",
        "latency measured at",
    ]);
    for (system, label) in systems() {
        let lookup = |metric| find(measurements, "realistic", system, metric);
        let cell = |metric| lookup(metric).map_or("-".to_owned(), format_value);
        let load = lookup("paced: machine CPU").map_or("not measured".to_owned(), |cpu| {
            let is_busy = cpu.value > MACHINE_CPU_PERCENT_MAX;
            let mark = if is_busy { " (inflates latency)" } else { "" };
            format!(
                "{}, {:.0}% CPU{mark}",
                cell("paced: offered rate"),
                cpu.value
            )
        });
        let latency = format!("{} / {}", cell(P50_METRIC), cell(P99_METRIC));
        table.add_row(
            label,
            [
                cell(MESSAGES_METRIC),
                cell(DELIVERIES_METRIC),
                latency,
                load,
            ],
        );
    }
    table.finish()
}

/// Renders the systems' cost and latency as bar charts.
pub(super) fn plots(measurements: &[Measurement]) -> String {
    let charts = [
        (DELIVERIES_METRIC, "Deliveries per server CPU-second"),
        (P99_METRIC, "p99 delivery latency in ms"),
    ];
    let charts = charts.into_iter().filter_map(|(metric, title)| {
        let bar = |(system, label)| {
            Some((
                label,
                find(measurements, "realistic", system, metric)?.value,
            ))
        };
        let bars: Vec<_> = systems().into_iter().filter_map(bar).collect();
        (!bars.is_empty()).then(|| plot(title, &bars, "xychart-beta horizontal"))
    });
    charts.collect::<Vec<_>>().join("\n")
}

/// Renders each curve of the soak as a line chart.
pub(super) fn soak_plots(measurements: &[Measurement]) -> String {
    let lookup = |metric: &str| Some(find(measurements, "soak", ROOST, metric)?.value);
    let charts = CURVES.into_iter().filter_map(|(name, unit)| {
        let (minutes, growth) = (lookup("duration")?, lookup(&format!("{name}: growth"))?);
        let values: Vec<f64> = (1..)
            .map_while(|round| lookup(&sample_metric(name, round)))
            .collect();
        let top = 1.1 * values.iter().copied().fold(0.0, f64::max);
        let first_minute = minutes / values.len() as f64;
        Some(format!(
            "```mermaid\nxychart-beta\n    \
             title \"{name}: {growth:+.0}% from the middle third to the last\"\n    \
             x-axis \"minutes\" {first_minute:.1} --> {minutes:.1}\n    \
             y-axis \"{unit}\" 0 --> {top:.2}\n    line {values:.2?}\n```\n"
        ))
    });
    charts.collect::<Vec<_>>().join("\n")
}

/// Returns each system's name in the results, and its label.
fn systems() -> [(&'static str, &'static str); 3] {
    [
        (ROOST, "Roost, full workload"),
        (Baseline::RoostDirect.name(), "Roost, direct messages"),
        (Baseline::Ejabberd.name(), "ejabberd, direct messages"),
    ]
}
