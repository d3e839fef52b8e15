//! The fault matrix, which repeats every fault until it has been run often enough and enough
//! messages have been accepted under it.
//!
//! Each run appends a line to a file. The remaining work and the table in `docs/reference/chaos.md`
//! are computed from that file alone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::Verdict;
use super::fault_catalog::{FAULTS, FaultSpec};
use super::fault_requirements::Requirements;
use super::scenario::Scenario;

/// Minimum number of messages accepted under each fault.
const ACCEPTED_MIN: u64 = 10_000;
/// Minimum number of messages accepted across all runs.
const TOTAL_ACCEPTED_MIN: u64 = 1_000_000;
/// Minimum number of runs for the faults that are used to measure unavailability.
const RUNS_MIN_BY_FAULT: &[(&str, usize)] = &[
    ("kill-leader", 200),
    ("isolate-leader", 50),
    ("one-way-out", 10),
    ("one-way-in", 10),
    ("latency", 10),
    ("disk-stalls", 10),
];
/// Maximum number of faults per run, so that an interruption loses little work.
const FAULTS_MAX: usize = 8;

/// A run, as stored in the file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Run {
    /// The commit under test.
    pub commit: String,
    /// The run's seed.
    pub seed: u64,
    /// Total messages per second across all clients; 0 means as many as the cluster accepted.
    pub rate: f64,
    /// Total messages accepted.
    pub accepted: u64,
    /// Files that were sent and downloaded intact.
    pub files: u64,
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
    /// The faults injected.
    pub faults: Vec<FaultRecord>,
}

/// The result of one fault in a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FaultRecord {
    /// Name of the fault.
    pub fault: String,
    /// Messages accepted during the fault.
    pub accepted: u64,
    /// Longest period during which a shard with a majority did not respond to a waiting client.
    pub unavailable_ms: u64,
    /// Time until the cluster was healthy again.
    pub recovery_ms: u64,
    /// Time from a leader kill until the leader's shards accepted messages again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_ms: Option<u64>,
}

impl Run {
    /// Extracts the part of a verdict that is stored in the matrix file.
    #[must_use]
    pub fn from_verdict(verdict: &Verdict, commit: &str, rate: f64) -> Self {
        Self {
            commit: commit.to_owned(),
            seed: verdict.seed,
            rate,
            accepted: verdict.accepted,
            files: verdict.files,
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
                    failover_ms: stats.failover_ms,
                })
                .collect(),
        }
    }

    /// Whether the run had no violations and no other failures.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.failures.is_empty() && self.lost + self.duplicated + self.reordered + self.other == 0
    }
}

/// Reads all runs.
///
/// # Errors
/// Fails if the file exists but cannot be read.
pub fn read(file: &Path) -> Result<Vec<Run>> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        text => text.with_context(|| file.display().to_string())?,
    };
    let runs = text.lines().map(serde_json::from_str);
    runs.collect::<Result<_, _>>()
        .context("the matrix file contains an invalid line")
}

/// Appends a run to the file.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn append(file: &Path, run: &Run) -> Result<()> {
    let mut handle = File::options().create(true).append(true).open(file)?;
    let mut line = serde_json::to_vec(run)?;
    line.push(b'\n');
    Ok(handle.write_all(&line)?)
}

/// Returns the next scenario to run. It consists of the faults with the fewest accepted messages,
/// limited to those that can run on this machine and on the same cluster. Returns `None` if the
/// matrix is complete.
#[must_use]
pub fn next_scenario(runs: &[Run], is_root: bool) -> Option<Scenario> {
    let totals = totals_by_fault(runs);
    let passed_runs = runs.iter().filter(|run| run.passed());
    let total: u64 = passed_runs.map(|run| run.accepted).sum();
    // Membership faults need their own cluster and a fixed order.
    let is_runnable =
        |spec: &&FaultSpec| !spec.requirements.membership && (is_root || !spec.requirements.root);
    let is_incomplete = |spec: &&FaultSpec| {
        let fault_totals = totals.get(spec.name).copied().unwrap_or_default();
        fault_totals.accepted < ACCEPTED_MIN || fault_totals.runs < runs_min(spec)
    };
    let mut candidates: Vec<&FaultSpec> = FAULTS
        .iter()
        .filter(is_runnable)
        .filter(is_incomplete)
        .collect();
    if candidates.is_empty() && total < TOTAL_ACCEPTED_MIN {
        candidates = FAULTS.iter().filter(is_runnable).collect();
    }
    candidates.sort_by_key(|spec| {
        totals
            .get(spec.name)
            .map_or(0, |fault_totals| fault_totals.accepted)
    });
    let first = *candidates.first()?;
    let compatible_specs = candidates
        .iter()
        .filter(|spec| can_share_cluster(spec.requirements, first.requirements));
    let mut faults: Vec<FaultSpec> = compatible_specs
        .map(|spec| **spec)
        .take(FAULTS_MAX)
        .collect();
    // If the faults have enough messages but too few runs, repeat the first fault.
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

fn can_share_cluster(a: Requirements, b: Requirements) -> bool {
    a == b
}

fn runs_min(spec: &FaultSpec) -> usize {
    let entry = RUNS_MIN_BY_FAULT
        .iter()
        .find(|(name, _)| *name == spec.name);
    entry.map_or(1, |(_, runs)| *runs)
}

/// Totals for one fault.
#[derive(Clone, Copy, Debug, Default)]
struct FaultTotals {
    runs: usize,
    accepted: u64,
}

fn totals_for(totals: &BTreeMap<&str, FaultTotals>, spec: &FaultSpec) -> FaultTotals {
    totals.get(spec.name).copied().unwrap_or_default()
}

/// Returns the totals for each fault, counting only runs that passed.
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

/// Formats a table with a row for every fault that has been run, in the order of [`FAULTS`],
/// followed by a list of the failed runs.
#[must_use]
pub fn format_table(runs: &[Run]) -> String {
    let mut table = String::from(
        "| fault | guarantee | runs | accepted | lost | duplicated | reordered | unavailable ms: \
         p50, p99, max | recovery ms: p50, max |\n|---|---|---|---|---|---|---|---|---|\n",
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
        // Availability is not guaranteed without a majority.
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
    let passed_count = runs.iter().filter(|run| run.passed()).count();
    let accepted: u64 = runs.iter().map(|run| run.accepted).sum();
    let commits: BTreeSet<&str> = runs.iter().map(|run| &*run.commit).collect();
    let saturating_count = runs.iter().filter(|run| run.rate == 0.0).count();
    table += &format!(
        "\n{} runs at commit {}, with {} faults: {accepted} messages accepted and {} files \
         downloaded in total; {passed_count} runs passed. {saturating_count} of them saturated the \
         cluster.\n",
        runs.len(),
        Vec::from_iter(commits).join(", "),
        runs.iter().map(|run| run.faults.len()).sum::<usize>(),
        runs.iter().map(|run| run.files).sum::<u64>(),
    );
    table += &format_failovers(runs);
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
        table += &format!("\n- Seed {} at {} failed: {reason}", run.seed, run.commit);
    }
    table
}

/// Formats the failover times separately for each fault, because they depend on the sync time.
fn format_failovers(runs: &[Run]) -> String {
    let mut text = String::from(
        "\nFailover time, from killing a leader until all its shards accepted a message sent \
         after the kill:\n\n",
    );
    for spec in FAULTS {
        let records = runs.iter().flat_map(|run| &run.faults);
        let records = records.filter(|record| record.fault == spec.name);
        let times = sorted(records.filter_map(|record| record.failover_ms));
        if !times.is_empty() {
            text += &format!(
                "- `{}`: p50 {} ms, p99 {} ms, max {} ms, over {} kills\n",
                spec.name,
                percentile(&times, 50),
                percentile(&times, 99),
                percentile(&times, 100),
                times.len()
            );
        }
    }
    text
}

fn sorted(values: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values
}

/// Returns a percentile of sorted values.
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
            files: 0,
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
                    failover_ms: Some(*accepted),
                })
                .collect(),
        }
    }

    #[test]
    fn picks_least_tested_fault_and_ignores_failed_runs() {
        let all_faults: Vec<(&str, u64)> =
            FAULTS.iter().map(|spec| (spec.name, 2_000_000)).collect();
        let mut runs = vec![run(&all_faults, 0); 200];
        assert!(next_scenario(&runs, true).is_none());
        runs = vec![run(&all_faults, 0)];
        let scenario = next_scenario(&runs, true).unwrap();
        assert!(
            scenario
                .faults
                .iter()
                .all(|spec| spec.name == scenario.faults[0].name)
        );
        runs = vec![run(&all_faults, 1)];
        let names = next_scenario(&runs, true).unwrap().faults;
        assert!(names.len() > 1 && names[0].name != names[1].name);
    }

    #[test]
    fn table_aggregates_runs_per_fault() {
        let faults = [("kill-one", 7), ("kill-one", 9), ("syncs-slow", 5_000)];
        let text = format_table(&[run(&faults, 0)]);
        assert!(
            text.contains("- `kill-one`: p50 7 ms, p99 9 ms, max 9 ms, over 2 kills"),
            "{text}"
        );
        assert!(
            text.contains("nothing lost | 2 | 16 | 0 | 0 | 0 | 7, 9, 9 | 1, 1 |"),
            "{text}"
        );
    }
}
