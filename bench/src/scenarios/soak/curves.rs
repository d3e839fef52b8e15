//! Resource usage of all nodes over time, and the rule that it must level off.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;

use crate::measurements::Run;
use crate::procfs::{self, Usage, mib};
use crate::progress;
use crate::roost::{Roost, directory_bytes};
use crate::workload::Counts;

/// The name and unit of each curve.
pub(crate) const CURVES: [(&str, &str); 6] = [
    ("RSS", "MiB"),
    ("disk size", "MiB"),
    ("disk writes", "MiB/s"),
    ("open files", "files"),
    ("CPU", "cores"),
    ("delivered p99", "ms"),
];
/// The curves that depend on other load on the machine.
const TIMING_CURVES: [&str; 2] = ["CPU", "delivered p99"];
const GROWTH_PERCENT_MAX: f64 = 20.0;

pub(super) struct Curves {
    start: Instant,
    previous: (Instant, Usage),
    samples: Vec<[f64; CURVES.len()]>,
    /// Receives each sample immediately, so that an aborted run leaves its results.
    csv: File,
}

impl Curves {
    pub(super) fn new(roost: &Roost, csv: &Path) -> Result<Self> {
        let mut csv = File::create(csv)?;
        let headings = CURVES.map(|(name, unit)| format!("{name} ({unit})"));
        writeln!(csv, "time (s),{}", headings.join(","))?;
        Ok(Self {
            start: Instant::now(),
            previous: (Instant::now(), procfs::usage(&roost.target().pids)?),
            samples: Vec::new(),
            csv,
        })
    }

    /// Adds a sample. `counts` is the activity since the previous one.
    pub(super) fn sample(&mut self, roost: &Roost, counts: &Counts) -> Result<()> {
        let pids = roost.target().pids;
        let usage = procfs::usage(&pids)?;
        let (since, before) = std::mem::replace(&mut self.previous, (Instant::now(), usage));
        let seconds = since.elapsed().as_secs_f64();
        let sizes = roost
            .cluster
            .nodes()
            .iter()
            .map(|node| directory_bytes(&node.data_dir()));
        let sample = [
            mib(usage.memory_bytes),
            mib(sizes.sum::<Result<u64>>()?),
            mib(usage.written_bytes.saturating_sub(before.written_bytes)) / seconds,
            procfs::open_files(&pids)? as f64,
            (usage.cpu - before.cpu).as_secs_f64() / seconds,
            counts.latencies.quantile_ms(0.99),
        ];
        self.samples.push(sample);
        let time = self.start.elapsed().as_secs();
        let values = sample.map(|it| format!("{it:.2}"));
        writeln!(self.csv, "{time},{}", values.join(","))?;
        let parts = CURVES.iter().zip(values);
        let parts: Vec<_> = parts
            .map(|((name, unit), value)| format!("{name} {value} {unit}"))
            .collect();
        progress::log(
            "soak",
            &format!("{time} s: {}, {} retries", parts.join(", "), counts.retries),
        );
        Ok(())
    }

    /// Adds the curves to the results, and fails the run for each one that keeps growing.
    pub(super) fn report(&self, run: &mut Run, checks_timing: bool) {
        let mut summary = Run::default();
        for (index, (name, unit)) in CURVES.into_iter().enumerate() {
            let values: Vec<f64> = self.samples.iter().map(|sample| sample[index]).collect();
            for (round, value) in (1..).zip(&values) {
                run.add(sample_metric(name, round), unit, *value);
            }
            let growth = growth_percent(&values);
            summary.add(format!("{name}: growth"), "%", growth);
            if growth > GROWTH_PERCENT_MAX && (checks_timing || !TIMING_CURVES.contains(&name)) {
                run.fail(format!(
                    "{name} grew by {growth:.0}% from the middle third to the last"
                ));
            }
        }
        run.extend("", summary);
        run.add("duration", "min", self.start.elapsed().as_secs_f64() / 60.0);
    }
}

/// Returns the name of a sample in the results. Rounds are numbered from 1.
pub(crate) fn sample_metric(curve: &str, round: u32) -> String {
    format!("{curve}: round {round}")
}

/// Returns the percentage by which the mean of the last third exceeds that of the middle third.
fn growth_percent(values: &[f64]) -> f64 {
    let mut thirds = values
        .rchunks(values.len() / 3)
        .map(|third| third.iter().sum::<f64>());
    let last = thirds.next().unwrap_or_default();
    let middle = thirds.next().unwrap_or_default();
    100.0 * (last - middle) / middle.max(f64::EPSILON)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warm_up_and_oscillation_are_not_growth() {
        assert_eq!(growth_percent(&[0.0, 1.0, 9.0, 5.0, 5.0, 9.0]), 0.0);
        assert_eq!(growth_percent(&[0.0; 3]), 0.0);
    }

    #[test]
    fn growth_compares_the_last_third_with_the_middle_third() {
        assert_eq!(
            growth_percent(&[7.0, 7.0, 10.0, 10.0, 11.0, 13.0]),
            GROWTH_PERCENT_MAX
        );
        assert!(growth_percent(&[1.0, 2.0, 3.0, 4.0, 5.0, 6.0]) > GROWTH_PERCENT_MAX);
    }
}
