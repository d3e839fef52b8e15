//! Paired runs: two builds run the same scenario at the same time.
//!
//! Consecutive runs of one build differ by 10% or more, because the machine's speed varies. Two
//! clusters that run together see the same machine, so the ratio of their costs is accurate to
//! a few percent. Latency cannot be measured this way, because it needs an idle machine.
//!
//! Each *side* is a `bench` process with its own cluster. It writes a [`Report`] per line to
//! standard output, and reads a line from standard input to pass a [`barrier`].

use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::measurements::{Measurement, median};
use crate::progress;
use crate::roost::{self, BINARY_ENV};

/// Environment variable with the name of a side. It is unset in any other process.
const SIDE_ENV: &str = "ROOST_BENCH_SIDE";
/// The name of the side that this build is compared with.
pub(crate) const OTHER_SIDE: &str = "other";
/// The value of `--against` that selects ejabberd instead of a build.
pub(crate) const EJABBERD: &str = "ejabberd";

#[derive(Serialize, Deserialize)]
enum Report {
    AtBarrier,
    Finished(Vec<Measurement>),
}

/// Returns the name of the side that this process is, if any.
pub(crate) fn side() -> Option<String> {
    std::env::var(SIDE_ENV).ok()
}

/// Waits until the other side has reached the same call. Returns at once outside a paired run.
///
/// # Errors
/// Fails if the process that started this side has exited.
pub(crate) async fn barrier() -> Result<()> {
    if side().is_some() {
        send(&Report::AtBarrier)?;
        let read = tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new()));
        ensure!(read.await?? > 0, "the paired run has ended");
    }
    Ok(())
}

/// Reports this side's results.
///
/// # Errors
/// Fails if they cannot be encoded.
pub(crate) fn finish(measurements: Vec<Measurement>) -> Result<()> {
    send(&Report::Finished(measurements))
}

#[allow(clippy::print_stdout, reason = "a side reports on standard output")]
fn send(report: &Report) -> Result<()> {
    println!("{}", serde_json::to_string(report)?);
    Ok(())
}

/// Runs this process's command line on both builds, `pairs` times, and prints the ratios.
///
/// # Errors
/// Fails if a side fails, or if the scenario has no barrier.
#[allow(clippy::print_stdout, reason = "results go to standard output")]
pub(crate) async fn compare(other: &Path, pairs: usize) -> Result<()> {
    let exists = other == EJABBERD || other.is_file();
    ensure!(exists, "{} is not a file", other.display());
    let generator = std::env::current_exe()?;
    // The clients' behavior affects the cost, so a build uses its own generator if it has one.
    let other_generator = Some(other.with_file_name("bench")).filter(|path| path.is_file());
    let other_generator = other_generator.as_ref().unwrap_or(&generator);
    let mut results = Vec::new();
    for pair in 0..pairs {
        progress::log("paired", &format!("pair {} of {pairs}", pair + 1));
        let mut sides = [
            Side::start("this", &generator, roost::binary()?)?,
            Side::start(OTHER_SIDE, other_generator, other.into())?,
        ];
        results.push(run_pair(&mut sides, pair % 2).await?);
    }
    println!("{}", format_ratios(&results));
    Ok(())
}

/// Returns the results of both sides. The side with the index `first` passes each barrier first.
async fn run_pair(sides: &mut [Side; 2], first: usize) -> Result<[Vec<Measurement>; 2]> {
    let mut has_barrier = false;
    loop {
        let [this, other] = sides;
        match tokio::try_join!(this.next_report(), other.next_report())? {
            (Report::AtBarrier, Report::AtBarrier) => {
                has_barrier = true;
                sides[first].resume().await?;
                sides[1 - first].resume().await?;
            }
            (Report::Finished(these), Report::Finished(others)) => {
                ensure!(has_barrier, "this scenario does not support --against");
                tokio::try_join!(this.process.wait(), other.process.wait())?;
                return Ok([these, others]);
            }
            _ => bail!("the builds' generators have different phases"),
        }
    }
}

/// A side's process. Dropping it closes its input, which stops it and its nodes.
struct Side {
    name: &'static str,
    process: Child,
    reports: Lines<BufReader<ChildStdout>>,
}

impl Side {
    fn start(name: &'static str, generator: &Path, node: OsString) -> Result<Self> {
        let mut process = Command::new(generator)
            .args(std::env::args_os().skip(1))
            .env(SIDE_ENV, name)
            .env(BINARY_ENV, node)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("failed to start {}", generator.display()))?;
        let output = process.stdout.take().expect("the output is piped");
        Ok(Self {
            name,
            process,
            reports: BufReader::new(output).lines(),
        })
    }

    async fn next_report(&mut self) -> Result<Report> {
        let line = self.reports.next_line().await?;
        let line = line.with_context(|| format!("the run of the {} build failed", self.name))?;
        Ok(serde_json::from_str(&line)?)
    }

    async fn resume(&mut self) -> Result<()> {
        let input = self.process.stdin.as_mut().expect("the input is piped");
        Ok(input.write_all(b"\n").await?)
    }
}

/// Returns a table with the median ratio of each cost, its range, and both builds' medians.
fn format_ratios(pairs: &[[Vec<Measurement>; 2]]) -> String {
    let is_cost =
        |unit: &str| unit.ends_with("CPU-s") || unit.ends_with("message") || unit == "MiB";
    let mut table = format!(
        "{:56} {:>6} {:>16} {:>10} {:>10}",
        "this build relative to the other", "ratio", "range", "this", "other"
    );
    let metrics = pairs.first().into_iter().flat_map(|[these, _]| these);
    for Measurement { metric, .. } in metrics.filter(|it| is_cost(&it.unit)) {
        let value = |side: &[Measurement]| Some(side.iter().find(|it| it.metric == *metric)?.value);
        let values = pairs.iter();
        let (these, others): (Vec<f64>, Vec<f64>) = values
            .filter_map(|[these, others]| value(these).zip(value(others)))
            .unzip();
        let mut ratios: Vec<f64> = these.iter().zip(&others).map(|(a, b)| a / b).collect();
        ratios.sort_by(f64::total_cmp);
        if let (Some(lowest), Some(highest)) = (ratios.first(), ratios.last()) {
            table += &format!(
                "\n{metric:56} {:6.3} {:>16} {:10.2} {:10.2}",
                median(&ratios),
                format!("{lowest:.3} to {highest:.3}"),
                median(&these),
                median(&others)
            );
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurements::{ROOST, Run, summarize};

    #[test]
    fn ratio_is_taken_within_each_pair_and_omits_latency() {
        let side = |throughput| {
            let mut run = Run::default();
            run.add("throughput", "msg/CPU-s", throughput);
            run.add("p99", "ms", 1.0);
            summarize("realistic", ROOST, &[run])
        };
        let pairs = [(110.0, 100.0), (240.0, 200.0), (65.0, 50.0)];
        let table = format_ratios(&pairs.map(|(this, other)| [side(this), side(other)]));
        let rows: Vec<_> = table.lines().skip(1).collect();
        assert_eq!(rows.len(), 1, "{table}");
        let cells: Vec<_> = rows[0].split_whitespace().collect();
        assert_eq!(
            cells.join(" "),
            "throughput 1.200 1.100 to 1.300 110.00 100.00"
        );
    }
}
