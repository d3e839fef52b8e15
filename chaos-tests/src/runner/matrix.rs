//! The matrix: runs every fault until it has enough runs and enough accepted messages.
//!
//! Each run appends a line to a file. The remaining work and the table in `docs/REFERENCE.md` are computed from that file alone.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::Verdict;
use super::catalog::{KINDS, Kind};
use super::requirements::Needs;
use super::scenario::Scenario;

/// Minimum of messages accepted under each fault.
const ACCEPTED_MIN: u64 = 10_000;
/// The same for all runs together.
const TOTAL_MIN: u64 = 1_000_000;
/// Minimum number of runs for faults that measure unavailability.
const RUNS_MIN: &[(&str, usize)] = &[
    ("kill-leader", 200),
    ("isolate-leader", 50),
    ("one-way-out", 10),
    ("one-way-in", 10),
    ("latency", 10),
    ("disk-stalls", 10),
];
/// Maximum number of faults in one run, so that an interrupted run loses little.
const FAULTS_MAX: usize = 8;

/// A run, as stored in the file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Run {
    /// The tested commit.
    pub commit: String,
    /// Its seed.
    pub seed: u64,
    /// Messages per second that all clients together sent. 0: as many as the cluster accepted.
    pub rate: f64,
    /// Messages accepted in all.
    pub accepted: u64,
    /// Lost messages.
    pub lost: usize,
    /// Duplicated messages.
    pub duplicated: usize,
    /// Reordered messages.
    pub reordered: usize,
    /// Other violations.
    pub other: usize,
    /// Other failures.
    pub failures: Vec<String>,
    /// Its faults.
    pub faults: Vec<Struck>,
}

/// One fault of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Struck {
    /// Name of the fault.
    pub fault: String,
    /// Messages accepted while it lasted.
    pub accepted: u64,
    /// The longest time in which a shard with a majority did not answer a waiting client.
    pub unavailable_ms: u64,
    /// Time until the cluster was whole again.
    pub recovery_ms: u64,
    /// After the kill of a leader: time until its shards accepted messages again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_again_ms: Option<u64>,
}

impl Run {
    /// The part of a verdict that is stored.
    #[must_use]
    pub fn of(verdict: &Verdict, commit: &str, rate: f64) -> Self {
        Self {
            commit: commit.to_owned(),
            seed: verdict.seed,
            rate,
            accepted: verdict.accepted,
            lost: verdict.lost,
            duplicated: verdict.duplicated,
            reordered: verdict.reordered,
            other: verdict.other_violations,
            failures: verdict.failures.clone(),
            faults: verdict
                .faults
                .iter()
                .map(|row| Struck {
                    fault: row.fault.clone(),
                    accepted: row.accepted,
                    unavailable_ms: row.longest_unavailable_ms,
                    recovery_ms: row.recovery_ms,
                    served_again_ms: row.served_again_ms,
                })
                .collect(),
        }
    }

    /// Whether the run had no violation and no other failure.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.failures.is_empty() && self.lost + self.duplicated + self.reordered + self.other == 0
    }
}

/// Reads all runs.
///
/// # Errors
/// When the file exists and cannot be read.
pub fn read(file: &Path) -> Result<Vec<Run>> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        text => text.with_context(|| file.display().to_string())?,
    };
    let runs = text.lines().map(serde_json::from_str);
    runs.collect::<Result<_, _>>()
        .context("the file of the matrix has an invalid line")
}

/// Appends a run to the file.
///
/// # Errors
/// When the file cannot be written.
pub fn add(file: &Path, run: &Run) -> Result<()> {
    let mut open = File::options().create(true).append(true).open(file)?;
    let mut line = serde_json::to_vec(run)?;
    line.push(b'\n');
    Ok(open.write_all(&line)?)
}

/// The next run: the faults with the fewest accepted messages that are possible here and that can share a cluster. `None`
/// when the matrix is complete.
#[must_use]
pub fn next(runs: &[Run], is_root: bool) -> Option<Scenario> {
    let sums = sums(runs);
    let passed = runs.iter().filter(|run| run.passed());
    let total: u64 = passed.map(|run| run.accepted).sum();
    // Faults that change the nodes need a cluster of their own, and an order.
    let possible = |kind: &&Kind| !kind.needs.grows && (is_root || !kind.needs.root);
    let lacks = |kind: &&Kind| {
        let sum = sums.get(kind.name).copied().unwrap_or_default();
        sum.accepted < ACCEPTED_MIN || sum.runs < runs_min(kind)
    };
    let mut open: Vec<&Kind> = KINDS.iter().filter(possible).filter(lacks).collect();
    if open.is_empty() && total < TOTAL_MIN {
        open = KINDS.iter().filter(possible).collect();
    }
    open.sort_by_key(|kind| sums.get(kind.name).map_or(0, |sum| sum.accepted));
    let first = *open.first()?;
    let mates = open.iter().filter(|kind| shares(kind.needs, first.needs));
    let mut faults: Vec<Kind> = mates.map(|kind| **kind).take(FAULTS_MAX).collect();
    // If only runs are missing, not messages, repeat the first fault.
    if faults
        .iter()
        .all(|kind| sum_of(&sums, kind).accepted >= ACCEPTED_MIN)
    {
        faults = vec![*first; FAULTS_MAX];
    }
    Some(Scenario {
        name: "matrix".to_owned(),
        faults,
        signs_up: false,
    })
}

fn shares(one: Needs, other: Needs) -> bool {
    one == other
}

fn runs_min(kind: &Kind) -> usize {
    let wanted = RUNS_MIN.iter().find(|(name, _)| *name == kind.name);
    wanted.map_or(1, |(_, runs)| *runs)
}

/// Totals of one fault.
#[derive(Clone, Copy, Debug, Default)]
struct Sum {
    runs: usize,
    accepted: u64,
}

fn sum_of(sums: &BTreeMap<&str, Sum>, kind: &Kind) -> Sum {
    sums.get(kind.name).copied().unwrap_or_default()
}

/// Only runs that passed count.
fn sums(runs: &[Run]) -> BTreeMap<&str, Sum> {
    let mut sums: BTreeMap<&str, Sum> = BTreeMap::new();
    for struck in runs
        .iter()
        .filter(|run| run.passed())
        .flat_map(|run| &run.faults)
    {
        let sum = sums.entry(&struck.fault).or_default();
        sum.runs += 1;
        sum.accepted += struck.accepted;
    }
    sums
}

/// A row for every fault that has runs, in the order of [`KINDS`], and the runs that did not pass.
#[must_use]
pub fn table(runs: &[Run]) -> String {
    let mut table = String::from(
        "| fault | promise | runs | accepted | lost | duplicated | reordered | unavailable ms: p50, p99, max | recovery ms: p50, max |\n\
         |---|---|---|---|---|---|---|---|---|\n",
    );
    for kind in KINDS {
        let of_kind = |run: &&Run| run.faults.iter().any(|struck| struck.fault == kind.name);
        let with: Vec<&Run> = runs.iter().filter(of_kind).collect();
        let struck: Vec<&Struck> = with
            .iter()
            .flat_map(|run| &run.faults)
            .filter(|struck| struck.fault == kind.name)
            .collect();
        if struck.is_empty() {
            continue;
        }
        let sum = |count: fn(&Run) -> usize| with.iter().map(|run| count(run)).sum::<usize>();
        let gaps = sorted(struck.iter().map(|struck| struck.unavailable_ms));
        let recoveries = sorted(struck.iter().map(|struck| struck.recovery_ms));
        // Without a majority, no availability is promised.
        let (unavailable, when) = if kind.fault().keeps_majority() {
            let gaps = format!("{}, {}, {}", at(&gaps, 50), at(&gaps, 99), at(&gaps, 100));
            (gaps, "")
        } else {
            ("-".to_owned(), " before it")
        };
        table += &format!(
            "| `{}` | {} | {} | {}{when} | {} | {} | {} | {unavailable} | {}, {} |\n",
            kind.name,
            kind.promise(),
            struck.len(),
            struck.iter().map(|struck| struck.accepted).sum::<u64>(),
            sum(|run| run.lost),
            sum(|run| run.duplicated),
            sum(|run| run.reordered),
            at(&recoveries, 50),
            at(&recoveries, 100),
        );
    }
    let passed = runs.iter().filter(|run| run.passed()).count();
    let accepted: u64 = runs.iter().map(|run| run.accepted).sum();
    let saturating = runs.iter().filter(|run| run.rate == 0.0).count();
    table += &format!(
        "\n{} runs, {accepted} messages accepted in all; {passed} runs passed. {saturating} of them sent as much as the \
         cluster accepted.\n",
        runs.len()
    );
    let struck = runs.iter().flat_map(|run| &run.faults);
    let again = sorted(struck.filter_map(|struck| struck.served_again_ms));
    if !again.is_empty() {
        table += &format!(
            "\nFrom the kill of a leader until all its shards had accepted a message sent after it: {} ms at p50, {} ms at p99, \
             {} ms at most, in {} kills.\n",
            at(&again, 50),
            at(&again, 99),
            at(&again, 100),
            again.len()
        );
    }
    for run in runs.iter().filter(|run| !run.passed()) {
        let why = run
            .failures
            .first()
            .map_or("violations", |why| why.as_str());
        let why: String = why
            .lines()
            .next()
            .unwrap_or_default()
            .chars()
            .take(200)
            .collect();
        table += &format!(
            "\n- Seed {} at {} did not pass: {why}",
            run.seed, run.commit
        );
    }
    table
}

fn sorted(values: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values
}

/// The percentile of sorted values.
fn at(sorted: &[u64], percent: usize) -> u64 {
    sorted[(sorted.len() * percent).div_ceil(100).max(1) - 1]
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn run(faults: &[(&str, u64)], lost: usize) -> Run {
        Run {
            commit: "abc".to_owned(),
            seed: 1,
            rate: 0.0,
            accepted: faults.iter().map(|(_, accepted)| accepted).sum(),
            lost,
            duplicated: 0,
            reordered: 0,
            other: 0,
            failures: Vec::new(),
            faults: faults
                .iter()
                .map(|(fault, accepted)| Struck {
                    fault: (*fault).to_owned(),
                    accepted: *accepted,
                    unavailable_ms: *accepted,
                    recovery_ms: 1,
                    served_again_ms: Some(*accepted),
                })
                .collect(),
        }
    }

    #[test]
    fn the_least_tested_fault_is_next_and_failed_runs_do_not_count() {
        let all: Vec<(&str, u64)> = KINDS.iter().map(|kind| (kind.name, 2_000_000)).collect();
        let mut runs = vec![run(&all, 0); 200];
        assert!(next(&runs, true).is_none());
        runs = vec![run(&all, 0)];
        let again = next(&runs, true).unwrap();
        assert!(
            again
                .faults
                .iter()
                .all(|kind| kind.name == again.faults[0].name)
        );
        runs = vec![run(&all, 1)];
        let names = next(&runs, true).unwrap().faults;
        assert!(names.len() > 1 && names[0].name != names[1].name);
    }

    #[test]
    fn the_table_sums_up_the_runs_of_a_fault() {
        let text = table(&[run(&[("kill-one", 7), ("kill-one", 9)], 0)]);
        assert!(
            text.contains("nothing lost | 2 | 16 | 0 | 0 | 0 | 7, 9, 9 | 1, 1 |"),
            "{text}"
        );
    }
}
