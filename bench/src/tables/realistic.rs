//! Tables and charts for the realistic and soak scenarios.

use super::performance::format_value;
use super::svg::{self, Bar, BarChart, LineChart};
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
        (P99_METRIC, "p99 delivery latency"),
    ];
    let charts = charts.map(|(metric, title)| {
        let bars = systems().into_iter().filter_map(|(system, label)| {
            let result = find(measurements, "realistic", system, metric)?;
            Some(Bar {
                label: format!("{label}: {}", format_value(result)),
                value: result.value,
            })
        });
        BarChart {
            title,
            bars: bars.collect(),
        }
    });
    svg::bar_charts(&charts)
}

/// Renders each curve of the soak as a line chart.
pub(super) fn soak_plots(measurements: &[Measurement]) -> String {
    let lookup = |metric: &str| Some(find(measurements, "soak", ROOST, metric)?.value);
    let charts = CURVES.into_iter().filter_map(|(name, unit)| {
        let growth = lookup(&format!("{name}: growth"))?;
        Some(LineChart {
            title: format!("{name} ({unit}): {growth:+.0}%"),
            minutes: lookup("duration")?,
            values: (1..)
                .map_while(|round| lookup(&sample_metric(name, round)))
                .collect(),
        })
    });
    svg::line_charts(&charts.collect::<Vec<_>>())
}

/// Returns each system's name in the results, and its label.
fn systems() -> [(&'static str, &'static str); 3] {
    [
        (ROOST, "Roost, full workload"),
        (Baseline::RoostDirect.name(), "Roost, direct messages"),
        (Baseline::Ejabberd.name(), "ejabberd, direct messages"),
    ]
}
