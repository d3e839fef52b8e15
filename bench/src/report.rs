//! Human-readable results.

use crate::measurements::Measurement;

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

fn format_value(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        ..10.0 => format!("{value:.3}"),
        ..1000.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}
