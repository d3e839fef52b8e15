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
use super::catalog::{FAULTS, FaultSpec};
use super::requirements::Requirements;
use super::scenario::Scenario;

/// Minimum of messages accepted under each fault.
const ACCEPTED_MIN: u64 = 10_000;
/// The same for all runs together.
const TOTAL_ACCEPTED_MIN: u64 = 1_000_000;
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
    pub faults: Vec<FaultRecord>,
}

/// One fault of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FaultRecord {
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
    pub fn from_verdict(verdict: &Verdict, commit: &str, rate: f64) -> Self {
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
                .map(|stats| FaultRecord {
                    fault: stats.fault.clone(),
                    accepted: stats.accepted,
                    unavailable_ms: stats.longest_unavailable_ms,
                    recovery_ms: stats.recovery_ms,
                    served_again_ms: stats.served_again_ms,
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
pub fn append(file: &Path, run: &Run) -> Result<()> {
    let mut handle = File::options().create(true).append(true).open(file)?;
    let mut line = serde_json::to_vec(run)?;
    line.push(b'\n');
    Ok(handle.write_all(&line)?)
}

/// The next run: the faults with the fewest accepted messages that are possible here and that can share a cluster. `None`
/// when the matrix is complete.
#[must_use]
pub fn next_scenario(runs: &[Run], is_root: bool) -> Option<Scenario> {
    let totals = totals_by_fault(runs);
    let passed = runs.iter().filter(|run| run.passed());
    let total: u64 = passed.map(|run| run.accepted).sum();
    // Faults that change the nodes need a cluster of their own, and an order.
    let is_runnable =
        |spec: &&FaultSpec| !spec.requirements.membership && (is_root || !spec.requirements.root);
    let is_incomplete = |spec: &&FaultSpec| {
        let current = totals.get(spec.name).copied().unwrap_or_default();
        current.accepted < ACCEPTED_MIN || current.runs < runs_min(spec)
    };
    let mut candidates: Vec<&FaultSpec> = FAULTS
        .iter()
        .filter(is_runnable)
        .filter(is_incomplete)
        .collect();
    if candidates.is_empty() && total < TOTAL_ACCEPTED_MIN {
        candidates = FAULTS.iter().filter(is_runnable).collect();
    }
    candidates.sort_by_key(|spec| totals.get(spec.name).map_or(0, |current| current.accepted));
    let first = *candidates.first()?;
    let compatible = candidates
        .iter()
        .filter(|spec| can_share_cluster(spec.requirements, first.requirements));
    let mut faults: Vec<FaultSpec> = compatible.map(|spec| **spec).take(FAULTS_MAX).collect();
    // If only runs are missing, not messages, repeat the first fault.
    if faults
        .iter()
        .all(|spec| totals_for(&totals, spec).accepted >= ACCEPTED_MIN)
    {
        faults = vec![*first; FAULTS_MAX];
    }
    Some(Scenario {
        name: "matrix".to_owned(),
        faults,
        has_sign_ups: false,
    })
}

fn can_share_cluster(one: Requirements, other: Requirements) -> bool {
    one == other
}

fn runs_min(spec: &FaultSpec) -> usize {
    let entry = RUNS_MIN.iter().find(|(name, _)| *name == spec.name);
    entry.map_or(1, |(_, runs)| *runs)
}

/// Totals of one fault.
#[derive(Clone, Copy, Debug, Default)]
struct FaultTotals {
    runs: usize,
    accepted: u64,
}

fn totals_for(totals: &BTreeMap<&str, FaultTotals>, spec: &FaultSpec) -> FaultTotals {
    totals.get(spec.name).copied().unwrap_or_default()
}

/// Only runs that passed count.
fn totals_by_fault(runs: &[Run]) -> BTreeMap<&str, FaultTotals> {
    let mut totals: BTreeMap<&str, FaultTotals> = BTreeMap::new();
    for record in runs
        .iter()
        .filter(|run| run.passed())
        .flat_map(|run| &run.faults)
    {
        let entry = totals.entry(&record.fault).or_default();
        entry.runs += 1;
        entry.accepted += record.accepted;
    }
    totals
}

/// A row for every fault that has runs, in the order of [`KINDS`], and the runs that did not pass.
#[must_use]
pub fn format_table(runs: &[Run]) -> String {
    let mut table = String::from(
        "| fault | promise | runs | accepted | lost | duplicated | reordered | unavailable ms: p50, p99, max | recovery ms: p50, max |\n\
         |---|---|---|---|---|---|---|---|---|\n",
    );
    for spec in FAULTS {
        let has_fault = |run: &&Run| run.faults.iter().any(|records| records.fault == spec.name);
        let matching_runs: Vec<&Run> = runs.iter().filter(has_fault).collect();
        let records: Vec<&FaultRecord> = matching_runs
            .iter()
            .flat_map(|run| &run.faults)
            .filter(|records| records.fault == spec.name)
            .collect();
        if records.is_empty() {
            continue;
        }
        let sum =
            |count: fn(&Run) -> usize| matching_runs.iter().map(|run| count(run)).sum::<usize>();
        let outages = sorted(records.iter().map(|records| records.unavailable_ms));
        let recoveries = sorted(records.iter().map(|records| records.recovery_ms));
        // Without a majority, no availability is promised.
        let (unavailable, suffix) = if spec.build().keeps_majority() {
            let outages = format!(
                "{}, {}, {}",
                percentile(&outages, 50),
                percentile(&outages, 99),
                percentile(&outages, 100)
            );
            (outages, "")
        } else {
            ("-".to_owned(), " before it")
        };
        table += &format!(
            "| `{}` | {} | {} | {}{suffix} | {} | {} | {} | {unavailable} | {}, {} |\n",
            spec.name,
            spec.guarantee(),
            records.len(),
            records.iter().map(|records| records.accepted).sum::<u64>(),
            sum(|run| run.lost),
            sum(|run| run.duplicated),
            sum(|run| run.reordered),
            percentile(&recoveries, 50),
            percentile(&recoveries, 100),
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
    let records = runs.iter().flat_map(|run| &run.faults);
    let failovers = sorted(records.filter_map(|records| records.served_again_ms));
    if !failovers.is_empty() {
        table += &format!(
            "\nFrom the kill of a leader until all its shards had accepted a message sent after it: {} ms at p50, {} ms at p99, \
             {} ms at most, in {} kills.\n",
            percentile(&failovers, 50),
            percentile(&failovers, 99),
            percentile(&failovers, 100),
            failovers.len()
        );
    }
    for run in runs.iter().filter(|run| !run.passed()) {
        let reason = run
            .failures
            .first()
            .map_or("violations", |reason| reason.as_str());
        let reason: String = reason
            .lines()
            .next()
            .unwrap_or_default()
            .chars()
            .take(200)
            .collect();
        table += &format!(
            "\n- Seed {} at {} did not pass: {reason}",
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
fn percentile(sorted: &[u64], percent: usize) -> u64 {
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
                .map(|(fault, accepted)| FaultRecord {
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
    fn picks_least_tested_fault_and_ignores_failed_runs() {
        let all: Vec<(&str, u64)> = FAULTS.iter().map(|spec| (spec.name, 2_000_000)).collect();
        let mut runs = vec![run(&all, 0); 200];
        assert!(next_scenario(&runs, true).is_none());
        runs = vec![run(&all, 0)];
        let again = next_scenario(&runs, true).unwrap();
        assert!(
            again
                .faults
                .iter()
                .all(|spec| spec.name == again.faults[0].name)
        );
        runs = vec![run(&all, 1)];
        let names = next_scenario(&runs, true).unwrap().faults;
        assert!(names.len() > 1 && names[0].name != names[1].name);
    }

    #[test]
    fn table_aggregates_runs_per_fault() {
        let text = format_table(&[run(&[("kill-one", 7), ("kill-one", 9)], 0)]);
        assert!(
            text.contains("nothing lost | 2 | 16 | 0 | 0 | 0 | 7, 9, 9 | 1, 1 |"),
            "{text}"
        );
    }
}
